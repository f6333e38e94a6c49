//! `watch` prints future changes, `history` past ones.

use std::io::Write;
use std::process::{Command, Stdio};

use quorate_client::command::{self, KeyChange, Range, Txn};
use quorate_client::{Client, Error, ReadOptions, Revision, put_bytes};
use quorate_protocol::access::Name;
use serde_json::json;

use super::keys::{first, prefix_range};
use super::time;
use crate::args::{self, Format, RequestArgs};
use crate::common::exit::Failure;
use crate::common::output::{escaped, print_data, print_message};

pub(crate) async fn history(client: &Client, args: args::KeyArgs) -> Result<(), Failure> {
    let args::KeyArgs { key, common } = args;
    let options = ReadOptions::default().timeout(common.request.timeout);
    let now = client.query(Txn::get(key.as_str()), options).await?.result;
    let oldest = client.history(&key, &now, |changes| print(&changes, common.request)).await?;
    if let Some(oldest) = oldest {
        print_message(&command::CommandError::Compacted { oldest }.to_string());
    }
    Ok(())
}

pub(crate) async fn watch(client: &Client, args: args::Watch) -> Result<(), Failure> {
    let args::Watch { key, prefix, after, limit, exec, common } = args;
    if let Some(key) = key.as_ref().filter(|key| key.ends_with('/')) {
        print_message(&format!("this watches one key; for all keys below it, use --prefix {key}"));
    }
    let range = match (key, prefix) {
        (Some(key), _) => Range::Key(key.into()),
        (None, prefix) => prefix_range(&prefix.unwrap_or_default()),
    };
    let newest = first(client, common.request, range.clone()).await?.result.revision;
    let after = match after {
        // The nodes would wait for this revision, and skip all changes before it.
        Some(after) if after > newest.0 => {
            let failure = Failure::from(Error::Failed(command::CommandError::Future { newest }));
            return Err(failure.hint("revisions begin again in a restored cluster"));
        }
        // Revision 1 is the empty state, so there are no changes before it.
        Some(after) => Revision(after.max(1)),
        None => newest,
    };
    let mut changes = client.changes(range, after);
    let (mut left, mut last) = (limit.unwrap_or(u64::MAX), Revision(0));
    let mut interrupted = std::pin::pin!(tokio::signal::ctrl_c());
    loop {
        let next = async {
            match left {
                0 => changes.next_until(last).await,
                _ => changes.next().await.map(Some),
            }
        };
        let happened = tokio::select! {
            happened = next => happened?,
            _ = &mut interrupted => return Ok(()),
        };
        let Some(mut happened) = happened else { return Ok(()) };
        // The limit never divides a revision. Otherwise `--after` would skip the rest of it.
        happened.retain(|change| {
            let is_due = left > 0 || change.revision == last;
            if is_due {
                (left, last) = (left.saturating_sub(1), change.revision);
            }
            is_due
        });
        match &exec {
            None => print(&happened, common.request)?,
            Some(command) => {
                for change in &happened {
                    run(command, change);
                    // Check for Ctrl-C. The runtime only notices it when this task yields.
                    tokio::select! {
                        biased;
                        _ = &mut interrupted => return Ok(()),
                        () = tokio::task::yield_now() => {}
                    }
                }
            }
        }
    }
}

fn what(change: &KeyChange) -> &'static str {
    if change.item.is_some() { "write" } else { "delete" }
}

fn print(changes: &[KeyChange], request: RequestArgs) -> Result<(), Failure> {
    let mut text = String::new();
    for change in changes {
        let value = change.item.as_ref().map(|item| item.value.as_bytes());
        let user = change.user.as_ref().map(Name::as_str);
        text += &match request.format() {
            Format::Text => {
                let (revision, key) = (change.revision, escaped(change.key.as_bytes()));
                let value = value.map(|value| format!("\t{}", escaped(value))).unwrap_or_default();
                let (time, user) = (time::local(change.time), user.unwrap_or("-"));
                format!("{revision}\t{time}\t{user}\t{}\t{key}{value}\n", what(change))
            }
            Format::Json => {
                let mut line = json!({ "revision": change.revision.0, "change": what(change) });
                line["time"] = json!(time::utc(change.time));
                line["user"] = json!(user);
                put_bytes(&mut line, "key", change.key.as_bytes());
                if let Some(value) = value {
                    put_bytes(&mut line, "value", value);
                }
                format!("{line}\n")
            }
        };
    }
    print_data(text)
}

/// Runs the command for a change. If it fails, prints a message, and the watch continues.
fn run(command: &str, change: &KeyChange) {
    let value = change.item.as_ref().map(|item| item.value.as_bytes()).unwrap_or_default();
    let started = Command::new("sh")
        .args(["-c", command])
        .env("QUORATE_KEY", escaped(change.key.as_bytes()))
        .env("QUORATE_CHANGE", what(change))
        .env("QUORATE_REVISION", change.revision.to_string())
        .stdin(Stdio::piped())
        .spawn();
    let ended = started.and_then(|mut child| {
        if let Some(mut stdin) = child.stdin.take() {
            // The command need not read its input.
            let _ = stdin.write_all(value);
        }
        child.wait()
    });
    match ended {
        Ok(status) if status.success() => {}
        Ok(status) => {
            print_message(&format!(
                "revision {}: the command ended with {status}",
                change.revision
            ));
        }
        Err(error) => print_message(&format!("cannot run the command: {error}")),
    }
}
