//! The second phase of a run: the cluster must become available with a bare majority, whatever happened before.
//!
//! All faults end, but as many nodes and servers as the cluster tolerates stay down or partitioned. A node that has
//! lost data and has not recovered counts as one of these failures.

use std::collections::BTreeSet;

use quorate_protocol::time::Millis;

use super::World;
use crate::check::Violation;
use crate::message::Endpoint;
use crate::rng::RngExt;

/// The time allowed for a majority to become available again. After many failed proposals, a single activation timeout
/// takes up to 96 s.
const RECOVERY_MS: u64 = 120_000;

impl World {
    /// Takes down or partitions a minority of the machines, and waits until a new change is acknowledged.
    pub(super) fn run_with_majority(&mut self) -> Option<Violation> {
        let deadline = self.scheduler.now() + Millis(RECOVERY_MS);
        if let Some(wrong) = self.run_until(deadline, |world| world.recovery.is_none()) {
            return Some(wrong);
        }
        if self.recovery.is_some() {
            let what = format!("no recovery in {RECOVERY_MS} ms: {}", self.describe());
            return Some(Violation { checker: "recovery", what });
        }
        let mut minority: Vec<_> = [self.spare_hosts(), self.spare_servers()].concat();
        // No client can find a majority of which it has never heard, as when a recovery has added its machines.
        if !self.connections.iter().any(|it| it.knows_other_than(self.plan.cluster, &minority)) {
            minority.clear();
        }
        for end in &minority {
            self.take_away(*end);
        }
        let begun = self.scheduler.now();
        let before = self.checks.durable.newest_written();
        self.checks.trace.log(|| format!("{begun} without {minority:?}"));
        let serves = |world: &Self| world.checks.durable.newest_acknowledged() > before;
        if let Some(wrong) = self.run_until(begun + Millis(RECOVERY_MS), serves) {
            return Some(wrong);
        }
        if !serves(self) {
            let what =
                format!("no change in {RECOVERY_MS} ms without {minority:?}: {}", self.describe());
            return Some(Violation { checker: "majority", what });
        }
        if !minority.is_empty() {
            self.figures.count("served with a bare majority");
        }
        if self.scheduler.now() > begun + Millis(10_000) {
            self.figures.count("a majority took over 10 s");
        }
        self.kept_down.clear();
        None
    }

    fn take_away(&mut self, end: Endpoint) {
        if self.rng.percent(50) {
            return self.isolate(end);
        }
        self.kept_down.insert(end);
        match end {
            Endpoint::Host(host) => drop(self.kill_for(host, false, 1)),
            Endpoint::ServerHost(server_id) => drop(self.kill_server(server_id, 1)),
            Endpoint::Observer(_) | Endpoint::Client(_) => {}
        }
    }

    /// Chooses random machines to take down, so that the remaining nodes are a bare majority.
    fn spare_hosts(&mut self) -> Vec<Endpoint> {
        let copies = &self.checks.copies;
        let Some(state) = copies.registry.as_ref() else { return Vec::new() };
        // Take no machine down in these cases. With `one_copy`, the guarantee covers a majority of the members, not of
        // the machines. Without an active view, the machines have not formed a cluster yet.
        let may_lose_data = !self.removed.is_empty() || !self.fingerprints_agree();
        if !copies.is_enabled || state.active.is_none() || may_lose_data {
            return Vec::new();
        }
        let is_sound = |host: &u32| {
            let Some(process) = &self.hosts[host].process else { return false };
            let node = process.driver.node();
            let replica = process.driver.node().replica();
            let known = node.node().and_then(|node| state.directory.get(&node));
            let is_member = node.node().is_some_and(|node| state.members().contains(node));
            let has_recovered = self.damaged.is_none_or(|at| {
                is_member && replica.durable_applied() >= at && replica.has_state()
            });
            known.is_some_and(|known| !known.lost_data && replica.position() >= known.floor)
                && !replica.lost_data()
                && has_recovered
        };
        let sound: Vec<_> = copies.machines.iter().copied().filter(is_sound).collect();
        let spare = sound.len().saturating_sub(copies.machines.len() / 2 + 1);
        self.some_of(sound.into_iter().map(Endpoint::Host).collect(), spare)
    }

    /// Chooses random servers to take down, so that the others are a bare majority. Chooses none while the registry
    /// membership is changing, or while `quorate init` still waits for the first leader.
    fn spare_servers(&mut self) -> Vec<Endpoint> {
        let stores: BTreeSet<_> = self.servers.values().map(|it| it.disk().disk_id).collect();
        let is_settled = self.servers.values().all(|server| {
            server
                .disk()
                .registry_members()
                .is_some_and(|registry_members| registry_members.keys().eq(stores.iter()))
                && !server.disk().is_empty()
        });
        let registry_members: Vec<_> =
            self.servers.keys().copied().map(Endpoint::ServerHost).collect();
        let spare =
            if is_settled && self.removed_servers == 0 { registry_members.len() / 2 } else { 0 };
        self.some_of(registry_members, spare)
    }

    fn some_of(&mut self, mut ends: Vec<Endpoint>, count: usize) -> Vec<Endpoint> {
        while ends.len() > count {
            let stays = self.rng.one_of(&ends);
            ends.retain(|end| *end != stays);
        }
        ends
    }
}
