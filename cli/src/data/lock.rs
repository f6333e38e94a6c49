//! `lock` and `elect`: run a command while holding a lock, or being the leader.

use std::pin::pin;
use std::time::Duration;

use quorate_client::router::command::Get;
use quorate_client::router::{
    BreakOutcome, LOCKS_PREFIX, Listing, LockQueue, ReadOptions, Router, is_in_queue,
};
use quorate_client::{Client, Loss};
use rustix::process::Signal;
use rustix::system::uname;
use serde::Serialize;

use super::keys::{PARTIAL, prefix_range};
use super::running::{RunningCommand, STOP_TIMEOUT};
use crate::args::{self, LeaseTime};
use quorate_cli_io::args::{Format, RequestArgs};
use quorate_cli_io::exit::{Code, Failure};
use quorate_cli_io::output::{CommandOutput, escaped, json_line, print_data, print_message};
use quorate_cli_io::signals::Signals;

/// The time after which `lock` and `elect` print that they are waiting.
const SILENT_WAIT: Duration = Duration::from_millis(500);

pub(crate) async fn lock(
    client: &Router,
    args: args::Lock,
) -> Result<Option<CommandOutput>, Failure> {
    let args::Lock { name, command, break_lock, lease, common, .. } = args;
    if args.list {
        return list(client, Kind::Lock, name.as_deref(), common.request).await.map(|()| None);
    }
    let name = name.expect("clap requires one");
    let what = format!("the lock {name}");
    if break_lock {
        return take_away(client, &name, &what, lease.wait).await.map(Some);
    }
    hold(client, &name, &what, &process_name(), lease, &command).await.map(|()| None)
}

pub(crate) async fn elect(
    client: &Router,
    args: args::Elect,
) -> Result<Option<CommandOutput>, Failure> {
    let args::Elect { name, command, value, resign, lease, common, .. } = args;
    if args.list {
        return list(client, Kind::Election, name.as_deref(), common.request).await.map(|()| None);
    }
    let name = name.expect("clap requires one");
    let what = format!("the election {name}");
    if resign {
        return take_away(client, &name, &what, lease.wait).await.map(Some);
    }
    let value = value.unwrap_or_else(process_name);
    hold(client, &name, &what, &value, lease, &command).await.map(|()| None)
}

/// The JSON output for a lock that nobody holds. `()` serializes as `null`.
#[derive(Serialize)]
struct NotHeldJson {
    by: (),
}

#[derive(Serialize)]
struct ReleasedJson {
    by: String,
    token: u64,
    forced: bool,
}

/// Releases a lock that another process holds, for `lock --break` and `elect --resign`.
async fn take_away(
    client: &Router,
    name: &str,
    what: &str,
    wait: Option<Duration>,
) -> Result<CommandOutput, Failure> {
    let queue = LockQueue::named(client, name);
    let mut breaking = pin!(queue.break_lock(wait));
    let broken = match tokio::time::timeout(STOP_TIMEOUT * 2, &mut breaking).await {
        Ok(broken) => broken,
        Err(_) => {
            print_message(&format!(
                "waiting until {what} is released or expires; use --wait 0 to release it by force"
            ));
            breaking.await
        }
    };
    let Some(BreakOutcome { holder, is_forced }) = broken? else {
        return Ok(CommandOutput::unmet(format!("no client holds {what}"), NotHeldJson { by: () }));
    };
    let by = escaped(holder.value.as_bytes());
    let token = holder.created.0;
    if is_forced {
        print_message(&format!(
            "warning: {what} was released by force; the command of {by} may still be running"
        ));
    }
    Ok(CommandOutput::done("released", ReleasedJson { by, token, forced: is_forced }))
}

/// The default name of this process in the queue of a lock.
fn process_name() -> String {
    let host = uname();
    format!("{} process {}", host.nodename().to_string_lossy(), std::process::id())
}

/// Runs a command while holding the lock. The command's environment contains the fencing token, so that `quorate`
/// refuses the command's changes once the lock is lost.
async fn hold(
    client: &Router,
    name: &str,
    what: &str,
    value: &str,
    LeaseTime { ttl, wait }: LeaseTime,
    command: &[String],
) -> Result<(), Failure> {
    let mut signals = Signals::listen(&[Signal::TERM, Signal::INT])?;
    let mut interrupted = false;
    let give_up = async {
        signals.next().await;
        interrupted = true;
    };
    let client = Client::from(client.clone());
    let taken = tokio::select! {
        taken = client.elect_until(name, value, ttl, wait, give_up) => taken?,
        never = report_wait(&client, name, what, value) => match never {},
    };
    let Some(mut lock) = taken else {
        return Err(match interrupted {
            true => Failure::unavailable("interrupted"),
            false => Failure::new(
                Code::Unmet,
                format!("the command was not run, because another process holds {what}"),
            ),
        });
    };
    let mut running = match RunningCommand::start(command, Some(&lock)) {
        Ok(running) => running,
        Err(failure) => {
            let _ = lock.unlock().await;
            return Err(failure);
        }
    };
    // The command must exit before the lease expires, because another process then gets the lock.
    let timeout = STOP_TIMEOUT.min(ttl / 3);
    let ended = loop {
        tokio::select! {
            ended = running.wait() => break ended,
            loss = lock.lost_within(timeout) => {
                let stopped = format!("{what} was lost, so the command was stopped");
                let lost = match &loss {
                    Loss::Unknown(error) => Failure::from(error.clone()).hint(stopped),
                    _ => Failure::unavailable(stopped),
                };
                match loss {
                    // The next holder may already be running.
                    Loss::Gone => running.kill(),
                    Loss::Asked | Loss::Expiring | Loss::Unknown(_) => running.stop(timeout).await,
                }
                if loss == Loss::Expiring {
                    // The cluster is not responding, so unlocking would only block.
                    return Err(lost);
                }
                break Err(lost);
            }
            signal = signals.next() => running.forward(signal),
        }
    };
    if let Err(error) = lock.unlock().await {
        print_message(&format!("cannot release {what}, so it will expire after --ttl: {error}"));
    }
    ended
}

/// Prints the current holder once, if the wait is noticeable. `own` is this process's name in the queue.
async fn report_wait(client: &Client, name: &str, what: &str, own: &str) -> ! {
    tokio::time::sleep(SILENT_WAIT).await;
    if let Ok(Some(holder)) = client.leader(name).await
        && holder.value.as_bytes() != own.as_bytes()
    {
        // A lock held by an etcd client has no holder name.
        let name = Some(escaped(holder.value.as_bytes())).filter(|name| !name.is_empty());
        let name = name.unwrap_or_else(|| "another client".to_owned());
        print_message(&format!("waiting for {what}, held by {name} with token {}", holder.token));
    }
    std::future::pending().await
}

#[derive(Serialize)]
struct TurnJson<'a> {
    #[serde(flatten)]
    queue: Queue<'a>,
    by: String,
    holds: bool,
    token: u64,
}

#[derive(Serialize)]
#[serde(rename_all = "snake_case")]
enum Queue<'a> {
    Lock(&'a str),
    Election(&'a str),
}

/// The words that a list uses. Locks and elections share their names and their keys.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Lock,
    Election,
}

/// Prints the holder of each lock, or the leader of each election, followed by its queue. With `only`, prints just the
/// lock or election of that name.
async fn list(
    client: &Router,
    kind: Kind,
    only: Option<&str>,
    request: RequestArgs,
) -> Result<(), Failure> {
    let has = if kind == Kind::Election { "led by" } else { "held by" };
    let options = ReadOptions::default().timeout(request.timeout);
    let within = only
        .map_or_else(|| prefix_range(LOCKS_PREFIX), |name| LockQueue::named(client, name).range());
    let mut listing =
        Listing::new(client, Get::of(within.clone()), options).readable_part_of(within.clone());
    let mut all = Vec::new();
    while let Some(items) = listing.next().await? {
        all.extend(items);
    }
    if listing.is_partial() {
        print_message(PARTIAL);
    }
    let name = |key: &[u8]| {
        let key = escaped(key);
        let (name, lease) = key[LOCKS_PREFIX.len()..].rsplit_once('/').unwrap_or((&key, ""));
        (name.to_owned(), lease.to_owned())
    };
    all.retain(|item| {
        let key = item.key.as_bytes();
        let end = key.iter().rposition(|byte| *byte == b'/').unwrap_or(0);
        // The keys of the lock `a/b` also start with the prefix of the lock `a`, so exclude them when listing only `a`.
        let is_selected = only.is_none() || end + 1 == within.first().len();
        is_in_queue(item, &key[..end]) && is_selected
    });
    all.sort_by_key(|item| (name(item.key.as_bytes()).0, item.created));
    let mut before = None;
    for item in all {
        let (name, lease) = name(item.key.as_bytes());
        let holder = if item.value.is_empty() { lease } else { escaped(item.value.as_bytes()) };
        let holds = before.as_ref() != Some(&name);
        let line = match request.format() {
            Format::Text => {
                let what = if holds { has } else { "awaited by" };
                format!("{name}\t{what} {holder}\ttoken {}\n", item.created)
            }
            Format::Json => {
                let queue = if kind == Kind::Election {
                    Queue::Election(&name)
                } else {
                    Queue::Lock(&name)
                };
                json_line(TurnJson { queue, by: holder, holds, token: item.created.0 })
            }
        };
        print_data(line)?;
        before = Some(name);
    }
    Ok(())
}
