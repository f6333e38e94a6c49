//! Runs in which a healthy cluster meets one gray failure, and must stay available.
//!
//! The other runs mix faults that may stop the cluster, so they can require progress only after all faults have ended.

use quorate_protocol::access::Author;
use quorate_protocol::command::{Command, Lifetime, OPERATIONS_MAX, Operation, Put, Txn};
use quorate_protocol::entry::Token;
use quorate_protocol::ids::{ClientId, RequestNumber};
use quorate_protocol::rpc::kv::{Change, ChangeReply, KvRequest, KvResponse};
use quorate_protocol::time::Millis;

use super::World;
use crate::address;
use crate::check::Violation;
use crate::message::{Endpoint, OutsideRequest, OutsideResponse};
use crate::rng::RngExt;

/// The longest pause of writes, besides the time that bytes need on a link.
const STALL_MAX: Millis = Millis(5_000);
const RETRY_INTERVAL: Millis = Millis(200);

/// The values that a machine behind a narrow link has missed.
const MISSED_VALUES: u64 = 6;
const VALUE_BYTES: u64 = 500_000;

/// The time that a slow machine needs to begin the expiry of one key.
const EXPIRY_US: u64 = 50;

impl World {
    pub(super) fn run_gray(&mut self) -> Result<(), Violation> {
        self.healed = true;
        self.wait_until("the cluster is whole", Millis(20_000), Self::is_whole)?;
        let rest = Millis(self.rng.below(3_000));
        self.wait(rest)?;
        match self.rng.below(5) {
            0 | 1 => self.run_deaf(),
            2 | 3 => self.run_narrow(),
            _ => self.run_expiries(),
        }
    }

    /// The registry's leader accepts no connection, and the coordinator does the same or is killed.
    fn run_deaf(&mut self) -> Result<(), Violation> {
        self.figures.count("gray: deaf");
        let coordinator = self.coordinator_host();
        let leader = self.servers.iter().find(|(_, it)| it.state().is_some()).map(|(id, _)| *id);
        if let Some(leader) = leader.filter(|_| self.rng.percent(70)) {
            self.net.deafen(Endpoint::ServerHost(leader));
        }
        match self.rng.percent(70) {
            true => self.net.deafen(Endpoint::Host(coordinator)),
            false => self.keep_down(coordinator),
        }
        self.commit(&Txn::put("after", "v"), STALL_MAX)
    }

    /// The majority needs a machine that lags, and has a narrow link.
    fn run_narrow(&mut self) -> Result<(), Violation> {
        self.figures.count("gray: narrow");
        let coordinator = self.coordinator_host();
        let mut others = Vec::from_iter(self.hosts.keys().copied());
        let followers = Vec::from_iter(others.iter().copied().filter(|it| *it != coordinator));
        let slow = self.rng.one_of(&followers);
        self.keep_down(slow);
        for number in 0..MISSED_VALUES {
            self.commit(&Txn::put(number.to_string(), vec![0; VALUE_BYTES as usize]), STALL_MAX)?;
        }
        let bytes_per_ms = self.rng.one_of(&[100, 250, 1_000]);
        self.net.narrow(Endpoint::Host(slow), bytes_per_ms);
        self.kept_down.clear();
        self.start(slow);
        others.retain(|it| *it != slow);
        for _ in 0..self.hosts.len() / 2 {
            let host = others.swap_remove(self.rng.below(others.len() as u64) as usize);
            self.keep_down(host);
        }
        let missed = MISSED_VALUES * VALUE_BYTES;
        let timeout = Millis(STALL_MAX.0 + missed * 12 / 10 / bytes_per_ms);
        self.commit(&Txn::put("after", "v"), timeout)
    }

    /// Many TTLs end together, on machines whose steps take time.
    fn run_expiries(&mut self) -> Result<(), Violation> {
        self.figures.count("gray: expiries");
        let ttl = Millis(3_000);
        let ends_at = self.scheduler.now() + ttl;
        for part in 0..4 {
            let lifetime = Lifetime::Ttl(ends_at.since(self.scheduler.now()));
            let put = |key| Put { lifetime, ..Put::of(format!("{part}/{key}").into(), "".into()) };
            let puts = Vec::from_iter((0..OPERATIONS_MAX).map(|key| Operation::Put(put(key))));
            self.commit(&Txn::of(puts), STALL_MAX)?;
        }
        self.expiry_us = EXPIRY_US;
        let views = self.checks.epochs.views();
        let is_over = |world: &Self| world.drivers().all(|it| it.status().keys == 0);
        self.wait_until("all TTLs have ended", Millis(30_000), is_over)?;
        let changes = self.checks.epochs.views() - views;
        if changes > 0 {
            return Err(self.gray_violation(&format!("the view has changed {changes} times")));
        }
        Ok(())
    }

    fn keep_down(&mut self, host: u32) {
        self.kept_down.insert(Endpoint::Host(host));
        self.kill_for(host, false, 1);
    }

    /// Returns the host of the coordinator in the newest view that any node knows.
    fn coordinator_host(&self) -> u32 {
        let view = self.drivers().filter_map(|it| it.node().view()).max_by_key(|it| it.epoch);
        self.checks.copies.hosts[&view.expect("the cluster has been whole").coordinator]
    }

    /// Sends a transaction to the coordinator until it is applied.
    fn commit(&mut self, txn: &Txn, timeout: Millis) -> Result<(), Violation> {
        let deadline = self.scheduler.now() + timeout;
        let first_call = self.next_call;
        while self.scheduler.now() < deadline {
            let request = RequestNumber(self.next_call);
            let start_index = self.frontier().index;
            let token = Token { client: ClientId(1), request, done: request, start_index };
            let change = Change { token, command: Command::Txn(txn.clone()), shard: None };
            let request = Box::new(KvRequest::Change { change, user: None });
            let to = address::for_clients(Endpoint::Host(self.coordinator_host()));
            self.call_from_outside(&to, OutsideRequest::Kv(Author::MACHINE, request));
            self.wait(RETRY_INTERVAL)?;
            for (call, outcome) in self.take_outside_outcomes() {
                if let Ok(OutsideResponse::Kv(response)) = outcome
                    && matches!(*response, KvResponse::Change(ChangeReply::Applied { .. }))
                    && call.0 >= first_call
                {
                    return Ok(());
                }
            }
        }
        Err(self.gray_violation(&format!("no change in {timeout}")))
    }

    fn wait(&mut self, time: Millis) -> Result<(), Violation> {
        self.run_until(self.scheduler.now() + time, |_| false).map_or(Ok(()), Err)
    }

    fn wait_until(
        &mut self,
        what: &str,
        timeout: Millis,
        holds: impl Fn(&Self) -> bool,
    ) -> Result<(), Violation> {
        self.run_until(self.scheduler.now() + timeout, &holds).map_or(Ok(()), Err)?;
        let fails = || self.gray_violation(&format!("not within {timeout}: {what}"));
        holds(self).then_some(()).ok_or_else(fails)
    }

    fn gray_violation(&self, what: &str) -> Violation {
        let kinds = self.figures.events.keys().filter(|it| it.starts_with("gray"));
        let what = format!("{:?}: {what}: {}", Vec::from_iter(kinds), self.describe());
        Violation { checker: "gray failure", what }
    }
}
