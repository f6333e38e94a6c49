//! `register`: keeps a key in the store while a command runs and passes its health check.

use std::pin::pin;
use std::process::Stdio;
use std::time::Duration;

use quorate_cli_io::exit::{Code, Failure};
use quorate_cli_io::output::print_message;
use quorate_cli_io::signals::Signals;
use quorate_client::router::command::{Item, Operation, Put, Txn};
use quorate_client::router::{Leases, ReadOptions, Refused, Router, wait_for_key};
use quorate_client::{Client, Error, Key, Lease, LeaseId, Value};
use rustix::process::Signal;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::keys::{LOCK_LOST, fenced, unfenced};
use super::running::RunningCommand;
use super::shards;
use crate::args;

/// The delay before the key is written again.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Runs the command. An outage of the cluster does not stop it, and neither does a failing check.
pub(super) async fn register(
    client: &Router,
    args: &args::Register,
    value: Vec<u8>,
) -> Result<(), Failure> {
    let key = Key::from(args.key.as_str());
    let mut registration = Registration { client, args, key, value: value.into(), lease: None };
    let mut signals = Signals::listen(&[Signal::TERM, Signal::INT])?;
    tokio::select! {
        begun = registration.begin() => begun?,
        _ = signals.next() => return Err(Failure::unavailable("interrupted")),
    }
    let ended = match RunningCommand::start(&args.command, None) {
        Ok(mut running) => {
            // Pinned, so that a signal does not cancel a write of the key.
            let mut keeping = pin!(registration.follow_check());
            loop {
                tokio::select! {
                    ended = running.wait() => break ended,
                    never = &mut keeping => match never {},
                    signal = signals.next() => running.forward(signal),
                }
            }
        }
        Err(failure) => Err(failure),
    };
    registration.withdraw().await;
    ended
}

struct Registration<'a> {
    client: &'a Router,
    args: &'a args::Register,
    key: Key,
    value: Value,
    /// `None` while the key is withdrawn.
    lease: Option<Lease>,
}

impl Registration<'_> {
    /// Writes the key, unless a health check must pass first.
    async fn begin(&mut self) -> Result<(), Failure> {
        // Granting a lease has no timeout, so first wait for a coordinator with the command's timeout.
        self.client.connection().committed(self.args.common.request.timeout).await?;
        self.check_not_permanent().await?;
        // With a health check, this grant only verifies that the user may create leases.
        let lease = self.grant().await?;
        if self.args.check.is_none() {
            self.write(lease.id()).await?;
            self.lease = Some(lease);
        }
        Ok(())
    }

    /// Refuses to take over a permanent key, which would be deleted when the command ends.
    async fn check_not_permanent(&self) -> Result<(), Failure> {
        let options = ReadOptions::default().timeout(self.args.common.request.timeout);
        let found = match self.client.query(Txn::get(self.key.clone()), options).await {
            // A user who has only write permission cannot check the key.
            Err(Error::Refused(Refused::Denied(_))) => return Ok(()),
            found => found?.result,
        };
        if found.item().is_some_and(|item| item.lease == LeaseId::NONE) {
            let why = format!(
                "{} is a permanent key, which `register` would overwrite and later delete; choose \
                 another key, or delete this one first",
                self.args.key
            );
            return Err(Failure::new(Code::Unmet, why));
        }
        Ok(())
    }

    async fn grant(&self) -> Result<Lease, Error> {
        Client::from(self.client.clone()).lease_for(self.key.clone(), self.args.ttl).await
    }

    async fn write(&self, lease: LeaseId) -> Result<(), Failure> {
        let put = Put::of(self.key.clone(), self.value.clone()).with_lease(lease);
        let txn = fenced(Txn::of([Operation::Put(put)]), &self.args.holding)?;
        let committed = shards::commit(self.client, txn, self.args.common.request.timeout).await?;
        unfenced(&committed).map(drop).ok_or_else(|| Failure::new(Code::Unmet, LOCK_LOST))
    }

    /// Deletes the key by revoking its lease, so that a write still in flight cannot recreate it.
    async fn withdraw(&mut self) {
        let Some(lease) = self.lease.take() else { return };
        if let Err(error) = lease.revoke().await {
            let key = &self.args.key;
            print_message(&format!("cannot delete {key}, so it will expire after --ttl: {error}"));
        }
    }

    /// Keeps the key while the check passes, or always if there is no check.
    async fn follow_check(&mut self) -> ! {
        let args::Register { key, check, check_interval: interval, .. } = self.args;
        let Some(command) = check else { self.keep().await };
        let mut check = Check { command, interval: *interval, next_at: Instant::now() };
        if let Err(why) = check.run().await {
            print_message(&format!(
                "{key} will not be written until the health check passes: {why}"
            ));
            check.until_it_passes().await;
        }
        loop {
            print_message(&format!("the health check passed; writing {key}"));
            let why = tokio::select! {
                never = self.keep() => match never {},
                why = check.until_it_fails() => why,
            };
            print_message(&format!("the health check failed; deleting {key}: {why}"));
            self.withdraw().await;
            check.until_it_passes().await;
        }
    }

    /// Rewrites the key whenever it is missing or has become permanent. Grants a new lease if the old one was lost.
    async fn keep(&mut self) -> ! {
        // Do not overwrite a key that has a different lease. Another process registered that key, and the two processes
        // would overwrite each other forever.
        let is_lost =
            |item: Option<&Item>| item.is_none_or(|it| it.lease == LeaseId::NONE).then_some(());
        let mut is_written = self.lease.is_some();
        let mut is_reported = false;
        loop {
            if let Some(lease) = self.lease.as_mut().filter(|_| is_written) {
                tokio::select! {
                    () = lease.ended() => {}
                    // A user who has only write permission cannot watch the key, so errors are ignored.
                    Ok(()) = wait_for_key(self.client, &self.key, is_lost) => is_written = false,
                }
            }
            let failure = self.restore(&mut is_written).await.err();
            if let Some(why) = failure.as_ref().filter(|_| !is_reported) {
                print_message(&format!("cannot write {}; trying again: {why}", self.args.key));
            }
            is_reported = failure.is_some();
            sleep(RETRY_INTERVAL).await;
        }
    }

    async fn restore(&mut self, is_written: &mut bool) -> Result<(), Failure> {
        if self.needs_lease().await? {
            // Store the lease before writing, so that it is revoked even if the command exits during the write.
            self.lease = Some(self.grant().await?);
            *is_written = false;
        }
        if let Some(lease) = self.lease.as_ref().filter(|_| !*is_written) {
            self.write(lease.id()).await?;
            *is_written = true;
        }
        Ok(())
    }

    /// Returns whether a new lease is needed. Asks the cluster instead of trusting the local timer, because leases do
    /// not expire while there is no coordinator.
    async fn needs_lease(&self) -> Result<bool, Error> {
        let Some(lease) = &self.lease else { return Ok(true) };
        let leases = Leases::of_key(self.client, &self.key);
        let request = self.args.common.request;
        Ok(leases.keep_alive(lease.id(), request.timeout).await?.is_none())
    }
}

/// The command of `--check`.
struct Check<'a> {
    command: &'a str,
    interval: Duration,
    next_at: Instant,
}

impl Check<'_> {
    /// Runs the check when it is due. A run that takes longer than the interval counts as failed.
    async fn run(&mut self) -> Result<(), Failure> {
        sleep_until(self.next_at).await;
        self.next_at = Instant::now() + self.interval;
        let words = ["sh", "-c", self.command].map(str::to_owned);
        let running = RunningCommand::start_with(&words, |starter| {
            starter.stdin(Stdio::null()).stdout(Stdio::null());
            Ok(())
        })?;
        let mut unfinished = KillOnDrop(Some(running));
        let running = unfinished.0.as_mut().expect("it was just started");
        let Ok(outcome) = timeout(self.interval, running.wait()).await else {
            return Err(Failure::unavailable("the check took longer than --check-interval"));
        };
        unfinished.0 = None;
        outcome
    }

    async fn until_it_passes(&mut self) {
        while self.run().await.is_err() {}
    }

    async fn until_it_fails(&mut self) -> Failure {
        loop {
            if let Err(why) = self.run().await {
                return why;
            }
        }
    }
}

struct KillOnDrop(Option<RunningCommand>);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        if let Some(running) = &mut self.0 {
            running.kill();
        }
    }
}
