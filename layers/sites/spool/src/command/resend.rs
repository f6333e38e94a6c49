//! `quorate spool --resend`: publishes the refused lines again.
//!
//! They cannot return to the queue, whose times only rise. They therefore get no receipt, and the file stays. Sending a
//! line twice is harmless, because a database counts one reading for each device time.

use quorate_admin::json::take_bytes;
use quorate_cli_io::connect::ClusterTarget;
use quorate_cli_io::exit::{Code, Failure};
use quorate_cli_io::output::print_message;
use quorate_client::router::command::{Operation, Publish, Txn};
use quorate_client::router::{ChangeOptions, Refused};
use quorate_client::{Error, device_time};
use quorate_protocol::units::counted;
use serde_json::Value as Json;

use super::args::Spool;
use super::shared::disk_failure;
use crate::files::{self, Identity, REFUSED};

pub(super) async fn resend(args: &Spool) -> Result<Code, Failure> {
    let Identity { key, .. } = Identity::read(&args.dir).map_err(Failure::usage)?;
    let text = files::read_refused(&args.dir).map_err(disk_failure(&args.dir))?;
    let path = args.dir.join(REFUSED);
    let path = path.display();
    if text.is_empty() {
        print_message(&format!("{path} has no lines; if you have moved that file, move it back"));
        return Ok(Code::Done);
    }
    let cluster = ClusterTarget::with_login(&args.connect)?;
    let client = cluster.client_of(&cluster.addresses)?;
    client.connection().links().wait_for_transfers();
    let mut failures = Vec::new();
    for (line, number) in text.lines().zip(1..) {
        let Some(event) = event_of(&key, line) else {
            failures.push(format!("line {number} of that file is damaged"));
            continue;
        };
        let options = ChangeOptions::default().timeout(args.timeout);
        match client.txn_with(Txn::of([Operation::Publish(event)]), options).await {
            Err(Error::Refused(Refused::InvalidValue { why, .. })) => {
                failures.push(format!("line {number} of that file is still refused: {why}"));
            }
            sent => {
                drop(sent.map_err(|it| Failure::from(it).hint("it is safe to run this again"))?);
            }
        }
    }
    let sent = counted(text.lines().count() - failures.len(), "line");
    if let Some(first) = failures.first() {
        let failed = failures.len();
        return Err(Failure::refused(format!(
            "published {sent} of {path}, but not {failed}; {first}"
        )));
    }
    print_message(&format!("published {sent}; once your database has them, delete {path}"));
    Ok(Code::Done)
}

fn event_of(key: &str, line: &str) -> Option<Publish> {
    let fields: Json = serde_json::from_str(line).ok()?;
    let time: jiff::Timestamp = fields["device_time"].as_str()?.parse().ok()?;
    Some(Publish {
        key: key.into(),
        value: take_bytes(&fields, "value")?.into(),
        headers: device_time::encode(time.as_microsecond().try_into().ok()?),
    })
}
