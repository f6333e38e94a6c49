//! `quorate settings`: shows and changes the settings of a cluster.

use std::time::Duration;

use quorate_admin::{Operator, shards};
use quorate_client::router::command::Range;
use quorate_client::router::{ReadOptions, Router, ShardId};
use quorate_mqtt::devices::fixed_prefix;

use crate::args::{self, SettingsCommand};
use quorate_cli_io::args::Format;
use quorate_cli_io::connect::ClusterTarget;
use quorate_cli_io::exit::{Code, Failure};
use quorate_cli_io::output::{Terminal, print_data, table};
use quorate_protocol::units::quote_for_shell;

pub(crate) async fn settings(args: args::Settings) -> Result<Code, Failure> {
    let args::Settings { command, timeout, output, connect } = args;
    let client = ClusterTarget::with_login(&connect)?.connect(timeout).await?;
    perform(&client, command, timeout, output.format()).await?;
    Ok(Code::Done)
}

/// Changes a setting if `command` asks for that. Then prints one setting or all settings.
pub(crate) async fn perform(
    client: &Router,
    command: Option<SettingsCommand>,
    timeout: Duration,
    format: Format,
) -> Result<(), Failure> {
    let settings = match &command {
        Some(SettingsCommand::Set { name, value }) => {
            if name == "mqtt_prefix" {
                check_prefix(client, value, timeout).await?;
            }
            shards::set_setting(client, (name, value), timeout, &Terminal).await?
        }
        _ => Operator::new(client).settings(timeout).await?,
    };
    let mut rows: Vec<_> = settings.iter().map(|(name, value)| [name.to_owned(), value]).collect();
    let mut text = table(&rows);
    if let Some(SettingsCommand::Get { name: wanted }) = command {
        rows.retain(|[name, _]| *name == wanted);
        let [[_, value]] = rows.as_slice() else {
            return Err(Failure::usage(format!(
                "unknown setting '{wanted}'; run `quorate settings` to list all settings"
            )));
        };
        text = format!("{value}\n");
    }
    print_data(match format {
        Format::Text => text,
        Format::Json => {
            let fields = rows.into_iter().map(|[name, value]| (name, value.into()));
            format!("{}\n", serde_json::Value::Object(fields.collect()))
        }
    })
}

/// Refuses to change `mqtt_prefix` once devices have used it, because the gateways keep the original prefix. Also refuses a
/// prefix that the first shard does not own, because the broker runs only there.
async fn check_prefix(client: &Router, wanted: &str, timeout: Duration) -> Result<(), Failure> {
    let wanted = wanted.trim();
    let fixed = fixed_prefix(client, ReadOptions::default().timeout(timeout)).await?;
    if let Some(fixed) = fixed.filter(|fixed| fixed != wanted) {
        return Err(Failure::usage(format!(
            "mqtt_prefix is permanently set to '{fixed}', because devices have already used it; a \
             different prefix requires a new cluster"
        )));
    }
    let first = client.shard(ShardId::FIRST).unwrap_or_else(|_| client.clone());
    let Some(status) = first.shard_status(timeout).await? else { return Ok(()) };
    let keys = Range::prefix(&wanted.into());
    let mut moving = status.order.iter().chain(&status.outgoing);
    if let Some((_, to)) = moving.find(|(range, _)| range.overlaps(&keys)) {
        let why = format!("keys with the prefix '{wanted}' are being moved to {to}");
        return Err(Failure::refused(why)
            .hint("the MQTT broker runs only on shard 1; choose another prefix"));
    }
    let owners = status.map.split(&keys);
    match owners.iter().find(|(_, owner)| *owner != ShardId::FIRST) {
        Some((_, owner)) => Err(Failure::refused(format!(
            "{owner} owns keys with the prefix '{wanted}', but the MQTT broker runs only on shard 1"
        ))
        .hint(format!(
            "move those keys with `quorate shard move 1 --prefix={}`, or choose another prefix",
            quote_for_shell(wanted)
        ))),
        None => Ok(()),
    }
}
