//! Fault injection, and the end of all faults.
//!
//! Faults that only stop or delay something can be injected at any time. Data loss is restricted, because a quorum
//! store tolerates it only on a minority of the nodes. A node therefore loses data only while all nodes are members and
//! have recovered from the previous loss.

use quorate_node::driver::Driver;
use quorate_protocol::time::{Millis, Moment, Timestamp};

use super::{Due, World};
use crate::fault::{Fault, PAUSE_MAX};
use crate::host::Host;
use crate::host::time_of_day;
use crate::message::Endpoint;
use crate::rng::RngExt;

impl World {
    /// Injects a random fault, and schedules the next one.
    pub(crate) fn fault(&mut self) {
        if self.healed {
            return;
        }
        self.inject_any_fault();
        let gap = self.rng.between(1, self.plan.fault_gap_ms);
        self.after_ms(gap, Due::Fault);
    }

    /// Injects one of the plan's faults, at a random host.
    pub(crate) fn inject_any_fault(&mut self) {
        let fault = {
            let faults = self.plan.faults.clone();
            self.rng.one_of(&faults)
        };
        let host = self.random_host();
        self.inject_now(fault, host);
    }

    /// Sometimes strikes a host that is taking a rare and short step, which random faults would seldom hit.
    pub(super) fn ambush(&mut self, host: u32) {
        let percent = self.plan.habits.ambush_percent;
        if percent > 0 && self.rng.percent(percent) {
            let fault = self.rng.one_of(Fault::AMBUSHES);
            let after_ms = self.rng.one_of(&[0, 0, 5]);
            self.after_ms(after_ms, Due::Strike { fault, host });
        }
    }

    pub(super) fn strike(&mut self, fault: Fault, host: u32) {
        if !self.healed {
            self.inject_now(fault, host);
        }
    }

    fn inject_now(&mut self, fault: Fault, host: u32) {
        let is_allowed = !fault.is_damage() || self.may_damage(host);
        if is_allowed && self.inject(fault, host) {
            let now = self.scheduler.now();
            self.checks.trace.log(|| format!("{now} fault {} at h{host}", fault.name()));
            self.figures.fault(fault.name());
            if fault.is_damage() {
                self.damaged = Some(self.frontier());
                self.damages += 1;
            }
        }
    }

    pub(super) fn random_server(&mut self) -> u32 {
        let registry_members = u64::from(self.plan.server_count);
        u32::try_from(self.rng.between(1, registry_members)).unwrap_or(1)
    }

    /// Replaces a server's disk, provided that all other servers have the newest state. Like the nodes, the registry
    /// tolerates data loss only on a minority.
    fn wipe_server(&mut self) -> bool {
        if self.plan.server_count < 3 || !self.may_wipe_server() || self.recovery.is_some() {
            return false;
        }
        let server_id = self.random_server();
        self.kill_server(server_id, 5);
        let Self { servers, rng, .. } = self;
        servers.get_mut(&server_id).expect("servers are never removed").change_disk(rng);
        true
    }

    pub(super) fn random_host(&mut self) -> u32 {
        let hosts: Vec<u32> = self.hosts.keys().copied().collect();
        self.rng.one_of(&hosts)
    }

    /// Whether the cluster can lose the data of one node now: all nodes run, are members, and have recovered from the
    /// previous loss.
    fn may_damage(&self, host: u32) -> bool {
        let Some(state) = self.registry() else { return false };
        let Some(view) = &state.active else { return false };
        let settled = self.registry_is_durable()
            && self.recovery.is_none()
            && state.proposed.is_none()
            && state.directory.values().all(|it| !it.lost_data && !it.removed);
        let since = self.damaged.unwrap_or_default();
        let whole = self.hosts.values().all(|it| {
            it.process.as_ref().is_some_and(|process| {
                let node = process.driver.node();
                let replica = process.driver.node().replica();
                node.node().is_some_and(|node| view.members.contains(node))
                    && node.is_registered()
                    && !replica.lost_data()
                    && replica.has_state()
                    && replica.durable_applied() >= since
                    && process.driver.store().is_some_and(|store| !store.is_damaged())
                    && !process.driver.is_stopping()
            })
        });
        settled
            && whole
            && self.fingerprints_agree()
            && view.members.len() >= 3
            && self.hosts.contains_key(&host)
    }

    /// Returns whether no node has a flipped fingerprint. Such a node will lose its state once the flip is noticed.
    pub(super) fn fingerprints_agree(&self) -> bool {
        let Some(flipped_at) = self.fingerprint_flipped_at else { return true };
        let stores = || self.drivers().filter_map(Driver::store);
        let Some(index) = stores().map(|it| it.applied().index).min() else { return true };
        let fingerprints: Vec<_> = stores().map(|it| it.fingerprint_at(index)).collect();
        index > flipped_at && fingerprints.windows(2).all(|pair| pair[0] == pair[1])
    }

    /// Injects a fault. Returns `false` if the fault has no effect in the current state.
    fn inject(&mut self, fault: Fault, host: u32) -> bool {
        let end = Endpoint::Host(host);
        match fault {
            Fault::Kill => self.kill(host, false),
            Fault::KillInTurn => self.kill_next_follower(),
            Fault::LaggingSuccessor => self.let_successor_lag(),
            Fault::RemoveNode => self.remove_node(host),
            Fault::Power => self.kill(host, true),
            Fault::PowerAll => {
                for server_id in 1..=self.plan.server_count {
                    self.kill_server(server_id, 0);
                }
                self.hosts.keys().copied().collect::<Vec<_>>().into_iter().for_each(|host| {
                    self.kill(host, true);
                });
                (1..=self.plan.observers).for_each(|observer| self.end_observer(observer, true));
                true
            }
            Fault::KillAll => {
                self.hosts.keys().copied().collect::<Vec<_>>().into_iter().for_each(|host| {
                    self.kill(host, false);
                });
                true
            }
            Fault::Pause => self.pause(host),
            Fault::ClockJump => {
                let ms = self.rng.one_of(&[5, 300, 4_000]);
                self.host(host).clock.jump(ms);
                true
            }
            Fault::WallClockJump => self.jump_wall_clock(host),
            Fault::CutOneWay
            | Fault::CutTwoWay
            | Fault::Isolate
            | Fault::Ring
            | Fault::Split
            | Fault::Clog
            | Fault::Reset
            | Fault::SlowLink
            | Fault::NarrowLink
            | Fault::Deaf => self.inject_network_fault(fault, end),
            Fault::SlowDisk | Fault::StallDisk | Fault::FailSync | Fault::FullDisk => {
                self.inject_disk_fault(fault, host);
                true
            }
            Fault::Stop => self.stop(host),
            Fault::ServerKill
            | Fault::ServerOutage
            | Fault::ServerPause
            | Fault::SlowServerDisk
            | Fault::ServerWipe
            | Fault::RemoveServer
            | Fault::ServerCut => self.inject_server_fault(fault),
            Fault::Disaster => self.prepare_disaster(host),
            Fault::Join => self.join(),
            Fault::HandOver => self.hand_over(host),
            Fault::Operate => self.operate(),
            Fault::SwapRelease => self.swap_release(host),
            Fault::RollBackDisk => self.roll_back_disk(host),
            Fault::Heal => {
                self.net.heal();
                true
            }
            Fault::MoveMachine => self.move_machine(host),
            Fault::ReplaceMachine => self.replace_machine(host),
            Fault::DamageRecord | Fault::DamageFingerprint => self.damage_memory(fault, host),
            Fault::Amnesia => self.prepare_amnesia(host),
            Fault::FlipLog | Fault::CorruptCheckpoint | Fault::RevertCheckpoint | Fault::Wipe => {
                let power = self.rng.percent(50);
                self.kill(host, power) && self.damage_disk(fault, host)
            }
        }
    }

    fn inject_network_fault(&mut self, fault: Fault, end: Endpoint) -> bool {
        match fault {
            Fault::CutOneWay | Fault::CutTwoWay => {
                let other = Endpoint::Host(self.random_host());
                self.net.cut(end, other);
                if fault == Fault::CutTwoWay {
                    self.net.cut(other, end);
                }
                end != other
            }
            Fault::Isolate => {
                self.isolate(end);
                true
            }
            Fault::Ring => self.ring(),
            Fault::Split => self.split(),
            Fault::Clog => {
                let other = Endpoint::Host(self.random_host());
                let until = self.scheduler.now() + Millis(self.rng.between(20, 1_500));
                self.net.clog(end, other, until);
                true
            }
            Fault::Reset => {
                let ends = self.ends();
                let other = self.rng.one_of(&ends);
                self.reset(end, other);
                true
            }
            Fault::SlowLink => {
                let ms = self.rng.one_of(&[0, 20, 90]);
                self.net.slow(end, ms);
                true
            }
            Fault::NarrowLink => {
                let bytes_per_ms = self.rng.one_of(&[2, 20]);
                self.net.narrow(end, bytes_per_ms);
                true
            }
            Fault::Deaf => {
                let server = Endpoint::ServerHost(self.random_server());
                let deaf = self.rng.one_of(&[end, server]);
                self.net.deafen(deaf);
                true
            }
            _ => false,
        }
    }

    fn jump_wall_clock(&mut self, host: u32) -> bool {
        let hours = self.rng.one_of(&[-24, -1, 1, 24]);
        let now = self.checks.now;
        let time = time_of_day(now).0.saturating_add_signed(hours * 3_600_000);
        self.host(host).set_wall_clock(now, Timestamp(time));
        true
    }

    fn inject_server_fault(&mut self, fault: Fault) -> bool {
        match fault {
            Fault::ServerKill => {
                let away = self.rng.one_of(&[0, 50, 700]);
                let server_id = self.random_server();
                self.kill_server(server_id, away)
            }
            Fault::ServerOutage => {
                (1..=self.plan.server_count).for_each(|server_id| {
                    self.kill_server(server_id, 2_000);
                });
                true
            }
            Fault::ServerPause => {
                let server_id = self.random_server();
                let ms = self.rng.between(200, 3_000);
                let until = self.scheduler.now() + Millis(ms);
                self.server(server_id).paused_until = Some(until);
                true
            }
            Fault::SlowServerDisk => {
                let delay = Millis(self.rng.one_of(&[0, 100, 700]));
                let only = self.rng.percent(50).then(|| self.random_server());
                let servers = self.servers.iter_mut();
                let struck =
                    servers.filter(|(server_id, _)| only.is_none_or(|only| only == **server_id));
                struck.for_each(|(_, server)| server.disk_delay = delay);
                true
            }
            Fault::RemoveServer => {
                let server_id = self.random_server();
                self.remove_server(server_id)
            }
            Fault::ServerWipe => self.wipe_server(),
            Fault::ServerCut => {
                let server = Endpoint::ServerHost(self.random_server());
                for other in self.ends() {
                    if self.rng.percent(50) {
                        self.net.cut(server, other);
                        self.net.cut(other, server);
                    }
                }
                true
            }
            _ => false,
        }
    }

    fn inject_disk_fault(&mut self, fault: Fault, host: u32) {
        match fault {
            Fault::SlowDisk => {
                self.host(host).slowness = self.rng.one_of(&[1, 8, 40]);
            }
            Fault::StallDisk => {
                let until = self.scheduler.now() + Millis(self.rng.between(100, 4_000));
                self.host(host).stalled_until = until;
            }
            Fault::FailSync => {
                let syncs = self.rng.below(3);
                self.host(host).fail_sync_after(syncs);
            }
            Fault::FullDisk => {
                self.host(host).fill_disk();
            }
            _ => {}
        }
    }

    /// Kills the follower whose process has been started least often.
    fn kill_next_follower(&mut self) -> bool {
        let coordinator =
            self.registry().and_then(|state| state.active.as_ref()).map(|it| it.coordinator);
        let followers =
            self.hosts.values().filter(|it| it.process.is_some() && it.node() != coordinator);
        let next = followers.min_by_key(|it| it.life).map(|it| it.name);
        next.is_some_and(|host| self.kill_for(host, false, 500))
    }

    /// Holds back the coordinator's messages to the member that will win the next election, and then kills the coordinator.
    fn let_successor_lag(&mut self) -> bool {
        let Some(view) = self.registry().and_then(|it| it.active.as_ref()) else { return false };
        let host_of = |node| self.checks.copies.hosts.get(&node).copied();
        let successor = view.members.without(view.coordinator).iter().next().and_then(host_of);
        let Some((host, successor)) = host_of(view.coordinator).zip(successor) else {
            return false;
        };
        let after_ms = self.rng.between(20, 500);
        let until = self.scheduler.now() + Millis(after_ms + self.rng.between(100, 1_500));
        self.net.clog(Endpoint::Host(host), Endpoint::Host(successor), until);
        self.after_ms(after_ms, Due::Strike { fault: Fault::Kill, host });
        true
    }

    pub(crate) fn isolate(&mut self, end: Endpoint) {
        for other in self.ends() {
            self.net.cut(end, other);
            self.net.cut(other, end);
        }
    }

    /// Injects the first part of [`Fault::Amnesia`].
    fn prepare_amnesia(&mut self, lags: u32) -> bool {
        self.isolate(Endpoint::Host(lags));
        let after = self.rng.between(30, 400);
        // Add one, because `inject_any_fault` counts this damage right after this function returns.
        let damages = self.damages + 1;
        self.after_ms(after, Due::Amnesia { lags, damages });
        true
    }

    /// Restores the disk of a host from its copy, provided that the registry's durable floor will reveal the loss.
    fn roll_back_disk(&mut self, host: u32) -> bool {
        let durable = self.checks.copies.registry.as_ref().zip(self.hosts[&host].node());
        let known = durable.and_then(|(state, node)| state.directory.get(&node));
        let floor = known.map(|known| known.floor).unwrap_or_default();
        self.kill(host, true) && self.host(host).restore_image(floor)
    }

    /// Injects the second part of [`Fault::Amnesia`], after the host `lags` has been isolated for a while.
    pub(crate) fn amnesia(&mut self, lags: u32) {
        let mut others: Vec<u32> = self.hosts.keys().copied().filter(|it| *it != lags).collect();
        let loses = self.rng.one_of(&others);
        others.retain(|it| *it != loses);
        let away = self.rng.one_of(&others);
        if self.healed || !self.is_settled_member(away) {
            return;
        }
        // The third node stays down for long enough that the other two could form a view.
        if self.kill_for(loses, true, 50) && self.damage_disk(Fault::FlipLog, loses) {
            self.kill_for(away, true, 3_000);
            self.net.heal();
            self.figures.count("amnesiac");
        }
    }

    /// Whether a node runs and is a member of the active view, and no other view is proposed.
    fn is_settled_member(&self, host: u32) -> bool {
        let node =
            self.hosts[&host].process.as_ref().and_then(|process| process.driver.node().node());
        let Some(state) = self.registry() else { return false };
        let view = state.active.as_ref().filter(|_| state.proposed.is_none());
        node.zip(view).is_some_and(|(node, view)| view.members.contains(node))
    }

    fn damage_disk(&mut self, fault: Fault, host: u32) -> bool {
        let Self { hosts, rng, .. } = self;
        let Some(it) = hosts.get_mut(&host) else { return false };
        match fault {
            Fault::FlipLog => it.flip_log(rng),
            Fault::CorruptCheckpoint => it.corrupt_checkpoint(),
            Fault::RevertCheckpoint => it.revert_checkpoint(),
            Fault::Wipe => {
                it.wipe(rng);
                true
            }
            _ => false,
        }
    }

    fn damage_memory(&mut self, fault: Fault, host: u32) -> bool {
        let key = crate::keys::key(self.rng.below(self.plan.keys));
        let process = self.hosts.get_mut(&host).and_then(|it| it.process.as_mut());
        let Some(store) = process.and_then(|it| it.driver.store_to_damage()) else { return false };
        if fault == Fault::DamageFingerprint {
            store.damage_fingerprint();
            self.fingerprint_flipped_at = Some(store.applied().index);
        } else if !store.damage(&key) {
            return false;
        }
        self.checks.may_differ = true;
        true
    }

    fn pause(&mut self, host: u32) -> bool {
        let until = self.scheduler.now() + Millis(self.rng.between(200, PAUSE_MAX.0));
        let it = self.host(host);
        let runs = it.process.is_some() && it.paused_until.is_none();
        if runs {
            it.paused_until = Some(until);
        }
        runs
    }

    fn ends(&self) -> Vec<Endpoint> {
        let servers = self.servers.keys().map(|server_id| Endpoint::ServerHost(*server_id));
        let observers = self.observers.keys().copied().map(Endpoint::Observer);
        self.hosts
            .keys()
            .map(|host| Endpoint::Host(*host))
            .chain(servers)
            .chain(observers)
            .collect()
    }

    /// Cuts the links between hosts that are not neighbours on a ring.
    fn ring(&mut self) -> bool {
        let hosts: Vec<u32> = self.hosts.keys().copied().collect();
        // The smallest number of neighbours on each side that, together with the host itself, form a majority.
        let reach = (hosts.len() / 2).div_ceil(2);
        for (a, one) in hosts.iter().enumerate() {
            for (b, other) in hosts.iter().enumerate() {
                let apart = a.abs_diff(b).min(hosts.len() - a.abs_diff(b));
                if apart > reach {
                    self.net.cut(Endpoint::Host(*one), Endpoint::Host(*other));
                }
            }
        }
        hosts.len() > 3
    }

    fn split(&mut self) -> bool {
        let ends = self.ends();
        let side: Vec<bool> = ends.iter().map(|_| self.rng.percent(50)).collect();
        for (a, one) in ends.iter().enumerate() {
            for (b, other) in ends.iter().enumerate() {
                if side[a] != side[b] {
                    self.net.cut(*one, *other);
                }
            }
        }
        true
    }

    fn join(&mut self) -> bool {
        let next = self.hosts.keys().max().map_or(1, |host| host + 1);
        if self.hosts.len() as u32 >= self.plan.nodes_max {
            return false;
        }
        let host = Host::new(next, &self.plan, &mut self.rng);
        self.hosts.insert(next, host);
        self.after_ms(1, Due::Start { host: next });
        true
    }

    /// Ends all faults, and restarts everything. Lost data stays lost.
    pub(crate) fn heal(&mut self) {
        let was_healed = std::mem::replace(&mut self.healed, true);
        self.net.heal();
        self.net.stop_losses();
        let now = self.scheduler.now();
        self.checks.trace.log(|| format!("{now} healed"));
        for host in self.hosts.values_mut() {
            host.slowness = 1;
            host.stalled_until = Moment(0);
            host.is_off = false;
            host.repair_disk();
        }
        for host in self.hosts.keys().copied().collect::<Vec<_>>() {
            self.host(host).paused_until = None;
            self.start(host);
        }
        for server_id in 1..=self.plan.server_count {
            self.server(server_id).paused_until = None;
            // The servers' disks stay slow while the cluster has only a bare majority.
            if was_healed {
                self.server(server_id).disk_delay = Millis(0);
            }
            self.start_server(server_id);
        }
        self.heal_observers();
    }
}
