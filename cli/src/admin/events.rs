//! `quorate events`: when the coordinator or the members changed, and how long writes paused.

use quorate_admin::events;
use quorate_admin::health::Health;
use quorate_cli_io::args::Format;
use quorate_cli_io::connect::ClusterTarget;
use quorate_cli_io::data::time;
use quorate_cli_io::exit::{Code, Failure};
use quorate_cli_io::output::{json_line, print_data, print_message};

use crate::args::Events;

pub(crate) async fn events(args: Events) -> Result<Code, Failure> {
    let target = ClusterTarget::with_login(&args.connect)?;
    let client = target.client_of(&target.addresses)?;
    let health = Health::take(&client, args.timeout).await;
    let (_, server) = health
        .found
        .server
        .as_ref()
        .map_err(|why| Failure::from(why.clone()).hint_if(Code::Unavailable, target.hint))?;
    for event in &server.events {
        print_data(match args.output.format() {
            Format::Json => json_line(events::json(event)),
            Format::Text => {
                format!("{}  {}\n", time::to_the_second(event.at), events::describe(event))
            }
        })?;
    }
    if args.output.format() == Format::Text {
        let nodes = health.found.nodes.iter().filter(|it| it.node.is_some());
        let places: Vec<_> =
            nodes.map(|it| format!("{} is {}", it.name(), health.machine_address(it))).collect();
        if !places.is_empty() {
            print_message(&places.join(", "));
        }
    }
    // An outage becomes an event only when it ends.
    if let Some(why) = health.outage() {
        print_message(&format!("right now, {why}; see `quorate status`"));
    }
    Ok(Code::Done)
}
