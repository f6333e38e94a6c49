//! `lock` and `elect`: run a command while holding a lock, or being the leader.

use std::convert::Infallible;
use std::io::IsTerminal;
use std::os::unix::process::{CommandExt, parent_id};
use std::pin::pin;
use std::process::{Child, Command};
use std::time::Duration;

use quorate_client::router::command::Get;
use quorate_client::router::{
    BreakOutcome, LOCKS_PREFIX, Listing, LockQueue, ReadOptions, Router, is_in_queue,
};
use quorate_client::{Client, Election, Lock, Loss};
use rustix::process::{
    Pid, Signal, WaitOptions, getpid, kill_process, kill_process_group, set_child_subreaper,
    set_parent_process_death_signal, waitpgid,
};
use rustix::system::uname;
use serde::Serialize;

use super::keys::prefix_range;
use crate::args::{self, LeaseTime};
use quorate_cli_common::args::{Format, RequestArgs};
use quorate_cli_common::connect::variable_for_child;
use quorate_cli_common::exit::{Code, Failure};
use quorate_cli_common::output::{CommandOutput, escaped, json_line, print_data, print_message};
use quorate_cli_common::signals::Signals;

/// The prefix of the keys of elections.
const ELECTIONS: &str = "elections/";

/// The maximum interval between checks of whether the command has exited.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The time that a command gets to stop after its lock is lost, before it is killed.
pub(super) const STOP_TIMEOUT: Duration = Duration::from_secs(2);
/// The time after which `lock` and `elect` print that they are waiting.
const SILENT_WAIT: Duration = Duration::from_millis(500);

pub(crate) async fn lock(
    client: &Router,
    args: args::Lock,
) -> Result<Option<CommandOutput>, Failure> {
    let args::Lock { name, key, command, break_lock, lease, common, .. } = args;
    let (prefix, name) = if key.is_some() { ("", key) } else { (LOCKS_PREFIX, name) };
    if args.list {
        return list(client, prefix, name.as_deref(), common.request).await.map(|()| None);
    }
    let name = name.expect("clap requires one");
    let key = format!("{prefix}{name}");
    let what = format!("the lock {name}");
    if break_lock {
        return take_away(client, &key, &what, lease.wait).await.map(Some);
    }
    hold(client, &key, &what, &process_name(), lease, &command).await.map(|()| None)
}

pub(crate) async fn elect(
    client: &Router,
    args: args::Elect,
) -> Result<Option<CommandOutput>, Failure> {
    let args::Elect { name, command, value, resign, lease, common, .. } = args;
    if args.list {
        return list(client, ELECTIONS, name.as_deref(), common.request).await.map(|()| None);
    }
    let name = name.expect("clap requires one");
    let key = format!("{ELECTIONS}{name}");
    let what = format!("the election {name}");
    if resign {
        return take_away(client, &key, &what, lease.wait).await.map(Some);
    }
    let value = value.unwrap_or_else(process_name);
    hold(client, &key, &what, &value, lease, &command).await.map(|()| None)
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
    key: &str,
    what: &str,
    wait: Option<Duration>,
) -> Result<CommandOutput, Failure> {
    let queue = LockQueue::new(client, key);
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
    key: &str,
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
    let election = Client::from(client.clone()).election(key);
    let taken = tokio::select! {
        taken = election.campaign_until(value, ttl, wait, give_up) => taken?,
        never = report_wait(&election, what, value) => match never {},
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
                let lost = Failure::unavailable(format!("{what} was lost, so the command was stopped"));
                match loss {
                    // The next holder may already be running.
                    Loss::Gone => running.kill(),
                    Loss::Asked | Loss::Expiring => running.stop(timeout).await,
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
async fn report_wait(election: &Election, what: &str, own: &str) -> Infallible {
    tokio::time::sleep(SILENT_WAIT).await;
    if let Ok(Some(holder)) = election.leader().await
        && holder.value.as_bytes() != own.as_bytes()
    {
        // A lock held by an etcd client has no holder name.
        let name = Some(escaped(holder.value.as_bytes())).filter(|name| !name.is_empty());
        let name = name.unwrap_or_else(|| "another client".to_owned());
        print_message(&format!("waiting for {what}, held by {name} with token {}", holder.token));
    }
    std::future::pending().await
}

/// Replaces this process with the command of `lock`, `elect` or `register`, and asks the kernel to kill the command
/// when the parent process dies. Otherwise the command would keep running after another process gets the lock, or after
/// the registered key expires.
pub(crate) fn held_command(parent: u32, command: &[String]) -> Result<Code, Failure> {
    let (program, rest) = command.split_first().expect("clap requires one");
    set_parent_process_death_signal(Some(Signal::KILL))
        .map_err(Failure::cannot("run a command"))?;
    // The parent may have died before the death signal was set.
    if parent_id() != parent {
        return Err(Failure::unavailable(format!(
            "{program} was not run, because its parent process has exited"
        )));
    }
    Err(Failure::cannot_run(program, &Command::new(program).args(rest).exec()))
}

pub(super) struct RunningCommand {
    child: Child,
    /// Whether the command has its own process group, so that signals also reach its children. False on a terminal,
    /// because only the foreground process group can read from the terminal.
    has_group: bool,
    /// Whether the command has been sent a signal. If so, it counts as finished only when its whole process group has
    /// exited.
    is_signalled: bool,
}

impl RunningCommand {
    pub(super) fn start(command: &[String], lock: Option<&Lock>) -> Result<Self, Failure> {
        Self::start_with(command, |starter| {
            let Some(lock) = lock else { return Ok(()) };
            let token = lock.token().to_string();
            let mut holding = format!("{}@{token}", String::from_utf8_lossy(lock.key().as_bytes()));
            // If this process itself runs under a lock, the command needs both.
            let outer = std::env::var("QUORATE_HOLDING").unwrap_or_default();
            if !outer.is_empty() {
                holding = format!("{outer}\n{holding}");
            }
            starter.env("QUORATE_TOKEN", &token).env("QUORATE_HOLDING", holding);
            Ok(())
        })
    }

    /// Starts the command through [`held_command`]. Call this on the main thread, because the kernel kills the command
    /// when the thread that started it exits.
    pub(super) fn start_with(
        command: &[String],
        configure: impl FnOnce(&mut Command) -> Result<(), Failure>,
    ) -> Result<Self, Failure> {
        let has_group = !std::io::stdin().is_terminal();
        // This path refers to the running program even if an upgrade has replaced its file.
        let mut starter = Command::new("/proc/self/exe");
        starter.args(["run-held", &std::process::id().to_string(), "--"]).args(command);
        configure(starter.envs(variable_for_child()))?;
        if has_group {
            starter.process_group(0);
        }
        let child = starter.spawn().map_err(|error| {
            // Mention /proc in the error. If /proc is not mounted, "file not found" would wrongly seem to refer to the
            // user's command.
            Failure::cannot_run(&format!("{} through /proc/self/exe", command[0]), &error)
        })?;
        Ok(Self { child, has_group, is_signalled: false })
    }

    /// Waits until the command exits. If the command fails, this process fails too.
    pub(super) async fn wait(&mut self) -> Result<(), Failure> {
        // Poll quickly at first: most `watch --cursor` commands exit immediately, and the next one has to wait for
        // them.
        let mut pause = Duration::from_millis(1);
        loop {
            match self.child.try_wait().map_err(Failure::cannot("wait for the command"))? {
                Some(_) if self.is_signalled && self.reap_group() => {}
                Some(status) if status.success() => return Ok(()),
                Some(status) => return Err(Failure::command_failed(status)),
                None => {}
            }
            tokio::time::sleep(pause).await;
            pause = POLL_INTERVAL.min(pause * 2);
        }
    }

    /// Reaps those of the command's children that outlived it and have now exited. Returns whether any are still
    /// running.
    fn reap_group(&self) -> bool {
        loop {
            match waitpgid(Pid::from_child(&self.child), WaitOptions::NOHANG) {
                Ok(Some(_)) => {}
                Ok(None) => return true,
                Err(_) => return false,
            }
        }
    }

    pub(super) fn forward(&mut self, signal: Signal) {
        // On a terminal, Ctrl-C has reached the command already.
        if self.has_group || signal != Signal::INT {
            self.send(signal);
        }
    }

    fn send(&mut self, signal: Signal) {
        // A shell exits on a signal without waiting for its children. Become a subreaper, so that those children are
        // reparented to this process and it can wait for them.
        self.is_signalled = self.has_group && set_child_subreaper(Some(getpid())).is_ok();
        let id = Pid::from_child(&self.child);
        // Sending fails if the command has already exited.
        let _ =
            if self.has_group { kill_process_group(id, signal) } else { kill_process(id, signal) };
    }

    pub(super) async fn stop(&mut self, timeout: Duration) {
        self.send(Signal::TERM);
        let _ = tokio::time::timeout(timeout * 2 / 3, self.wait()).await;
        // Kill the command even if it has exited, because its children may still be running.
        self.kill();
    }

    pub(super) fn kill(&mut self) {
        self.send(Signal::KILL);
        let _ = self.child.wait();
    }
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

/// Prints the holder of each lock, or the leader of each election, followed by its queue. With `only`, prints just the
/// lock or election of that name.
async fn list(
    client: &Router,
    prefix: &str,
    only: Option<&str>,
    request: RequestArgs,
) -> Result<(), Failure> {
    let has = if prefix == ELECTIONS { "led by" } else { "held by" };
    let options = ReadOptions::default().timeout(request.timeout);
    let within = only.map_or_else(|| prefix.to_owned(), |name| format!("{prefix}{name}/"));
    let mut all = Listing::new(client, Get::of(prefix_range(&within)), options).all().await?;
    let name = |key: &[u8]| {
        let key = escaped(key);
        let (name, lease) = key[prefix.len()..].rsplit_once('/').unwrap_or((&key, ""));
        (name.to_owned(), lease.to_owned())
    };
    all.retain(|item| {
        let key = item.key.as_bytes();
        let end = key.iter().rposition(|byte| *byte == b'/').unwrap_or(0);
        // The keys of the lock `a/b` also start with the prefix of the lock `a`, so exclude them when listing only `a`.
        let is_selected = only.is_none() || end + 1 == within.len();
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
                let queue =
                    if prefix == ELECTIONS { Queue::Election(&name) } else { Queue::Lock(&name) };
                json_line(TurnJson { queue, by: holder, holds, token: item.created.0 })
            }
        };
        print_data(line)?;
        before = Some(name);
    }
    Ok(())
}
