//! Starts, runs and ends the processes on the machines, and carries out their effects.

use quorate_node::driver;
use quorate_protocol::rpc::appoint::AppointeeRequest;
use quorate_protocol::seeded::SeededRng;
use quorate_protocol::time::Moment;

use super::{Due, TICK_MS, World};
use crate::check::Checks;
use crate::host::Host;
use crate::host::process::{Out, Process, REFUSED};
use crate::message::{Caller, Endpoint, Purpose, Request, Response};
use crate::plan::NEXT_VERSION;
use crate::rng::RngExt;
use crate::server::{Server, ServerOut};

impl World {
    pub(crate) fn host(&mut self, host: u32) -> &mut Host {
        self.hosts.get_mut(&host).expect("hosts are never removed")
    }

    pub(crate) fn start(&mut self, host: u32) {
        if self.kept_down.contains(&Endpoint::Host(host)) {
            return;
        }
        let now = self.scheduler.now();
        let Self { hosts, plan, .. } = self;
        let it = hosts.get_mut(&host).expect("hosts are never removed");
        if it.process.is_some() {
            return;
        }
        it.is_off = false;
        match it.start(now, plan) {
            Ok(started) => {
                let life = it.life;
                let address = it.address.clone();
                self.checks.spec.node_started(&started.process);
                if started.rot {
                    self.figures.count("rot found");
                }
                if let Some(node) = it.node() {
                    self.checks.durable.found(node, &started.entries);
                    self.checks.durable.saved(node, started.applied);
                }
                if let Some((left, found)) = &started.metas {
                    self.checks.promises.found(&address, left, found);
                }
                let now = self.scheduler.now();
                self.checks.trace.log(|| format!("{now} {address} starts"));
                self.figures.count("start");
                self.next_beat.remove(&host);
                self.after_ms(1, Due::HostTick { host, life });
                // Sends the registration that the new process has queued.
                self.with(host, |_, _, _, _| ());
            }
            Err(why) => self.start_failed(host, &why),
        }
    }

    /// Handles a failed start, which is allowed only while the node's disk is faulty. The disk is then repaired, and
    /// the node started again.
    pub(super) fn start_failed(&mut self, host: u32, why: &str) {
        let it = self.host(host);
        if it.disk_is_healthy() {
            return self.report_failure(format!("h{host} does not start: {why}"));
        }
        it.exited();
        it.repair_disk();
        self.figures.count("start failed");
        self.after_ms(50, Due::Start { host });
    }

    /// Kills a process or, with `power`, cuts the power of its machine. It starts again later.
    pub(crate) fn kill(&mut self, host: u32, power: bool) -> bool {
        let away_ms = self.rng.between(1, self.plan.away_ms);
        self.kill_for(host, power, away_ms)
    }

    /// Like `kill`, but restarts the process after `away_ms` milliseconds.
    pub(crate) fn kill_for(&mut self, host: u32, power: bool, away_ms: u64) -> bool {
        let Self { hosts, rng, .. } = self;
        let it = hosts.get_mut(&host).expect("hosts are never removed");
        if it.process.is_none() {
            return false;
        }
        if power {
            it.cut_power(rng);
            it.is_off = true;
        } else {
            it.kill(rng);
        }
        self.after_ms(away_ms, Due::Start { host });
        if !power {
            self.connections_close(Endpoint::Host(host));
        }
        true
    }

    /// Begins a planned stop.
    pub(crate) fn stop(&mut self, host: u32) -> bool {
        let runs = self.hosts[&host].process.as_ref().is_some_and(|it| !it.driver.is_stopping());
        if runs {
            self.with(host, |process, checks, now, _| process.stop(now, checks));
        }
        runs
    }

    /// Handles a process that exited by itself, and schedules its restart.
    pub(super) fn exited(&mut self, host: u32, why: &str) {
        let now = self.scheduler.now();
        self.checks.trace.log(|| format!("{now} h{host} ends: {why}"));
        let it = self.host(host);
        it.exited();
        it.repair_disk();
        let away = self.rng.between(1, self.plan.away_ms);
        self.after_ms(away, Due::Start { host });
        self.connections_close(Endpoint::Host(host));
    }

    /// Handles a node that has learned of its removal. Its machine restarts with an empty disk, as a new node.
    fn was_removed(&mut self, host: u32, why: &str) {
        if !self.removed.remove(&host) {
            return self.report_failure(format!("h{host} was not removed, but ends: {why}"));
        }
        self.figures.count("removed");
        self.exited(host, why);
        let Self { hosts, rng, .. } = self;
        hosts.get_mut(&host).expect("hosts are never removed").wipe(rng);
    }

    pub(crate) fn server(&mut self, server_id: u32) -> &mut Server {
        self.servers.get_mut(&server_id).expect("servers are never removed")
    }

    pub(crate) fn start_server(&mut self, server_id: u32) {
        if self.kept_down.contains(&Endpoint::ServerHost(server_id)) {
            return;
        }
        let now = self.scheduler.now();
        let Self { servers, rng, .. } = self;
        let server = servers.get_mut(&server_id).expect("servers are never removed");
        if !server.is_up() {
            server.start(now, rng);
            self.checks.spec.server_started(server.disk());
            let life = server.life;
            self.after_ms(1, Due::ServerTick { server_id, life });
        }
    }

    pub(crate) fn kill_server(&mut self, server_id: u32, away_ms: u64) -> bool {
        let Self { servers, rng, written, checks, .. } = self;
        let server = servers.get_mut(&server_id).expect("servers are never removed");
        if !server.is_up() {
            return false;
        }
        server.crash(rng, written, checks);
        self.after_ms(away_ms, Due::ServerStart { server_id });
        self.connections_close(Endpoint::ServerHost(server_id));
        true
    }

    /// Like `when_awake`, but for a server.
    pub(super) fn when_server_awake(
        &mut self,
        server_id: u32,
        life: u64,
        due: Due,
        then: impl FnOnce(&mut Self),
    ) {
        let server = &self.servers[&server_id];
        if !server.is_up() || server.life != life {
            return;
        }
        match server.paused_until.filter(|until| *until > self.scheduler.now()) {
            Some(until) => self.scheduler.schedule(until, due),
            None => then(self),
        }
    }

    pub(crate) fn server_step(&mut self, server_id: u32, event: quorate_server::member::Event) {
        let now = self.scheduler.now();
        self.checks.trace.log(|| format!("{now} server{server_id} <- {event:?}"));
        let out = self.server(server_id).step(now, event);
        self.carry_out_server(server_id, out);
    }

    pub(super) fn host_tick(&mut self, host: u32, life: u64) {
        self.after_ms(TICK_MS, Due::HostTick { host, life });
        let now = self.scheduler.now();
        let beats = self.next_beat.get(&host).is_none_or(|at| now >= *at);
        if beats {
            self.next_beat.insert(host, now + self.plan.settings.heartbeat_ms);
        }
        self.with(host, |process, checks, now, _| {
            process.tick(now, checks);
            if beats {
                process.beat();
            }
        });
        let expiry_us = self.expiry_us;
        let it = self.host(host);
        let begun =
            it.process.as_mut().filter(|_| expiry_us > 0).map_or(0, Process::count_new_expiries);
        if begun > 0 {
            it.paused_until = Some(Moment(now.0 + begun * expiry_us));
        }
        let local = it.clock.now(now);
        if it.process.as_ref().is_some_and(|process| process.driver.may_end(local)) {
            self.exited(host, "stopped as planned");
        }
    }

    /// Calls `act` with the process of a host, and carries out the effects.
    pub(super) fn with(
        &mut self,
        host: u32,
        act: impl FnOnce(&mut Process, &mut Checks, Moment, &mut SeededRng),
    ) {
        let Some(it) = self.hosts.get_mut(&host) else { return };
        let now = it.clock.now(self.scheduler.now());
        let life = it.life;
        let Some(process) = &mut it.process else { return };
        act(process, &mut self.checks, now, &mut self.rng);
        let out = process.settle(&mut self.checks, &mut self.rng);
        let caller = Caller { end: Endpoint::Host(host), life };
        for out in out {
            self.carry_out(caller, host, out);
        }
    }

    pub(super) fn carry_out(&mut self, caller: Caller, host: u32, out: Out) {
        match out {
            Out::Call { to, node, request, then, timeout_ms } => {
                if matches!(then, Purpose::Driver(driver::CallPurpose::Pulled(..))) {
                    self.ambush(host);
                }
                self.call_node(caller, &to, node, request, then, timeout_ms);
            }
            Out::Server { request, then, after_ms: 0 } => self.call_server(caller, request, then),
            Out::Server { request, then, after_ms } => {
                self.after_ms(after_ms, Due::AskServer { caller, request, then });
            }
            Out::Answer(call, response) => self.answer(caller.end, call, response),
            Out::LogBusy => {
                let (low, high) = self.plan.disk.sync_us;
                let span = if self.healed { low } else { self.rng.between(low, high) };
                let it = &self.hosts[&host];
                let at = Moment(self.scheduler.now().0 + span * it.slowness).max(it.stalled_until);
                self.scheduler.schedule(at, Due::LogDone { host, life: caller.life });
            }
            Out::SaveBusy => {
                let most = if self.healed { 1 } else { self.plan.disk.save_ms };
                let span = self.rng.between(1, most);
                self.after_ms(span, Due::SaveDone { host, life: caller.life });
            }
            Out::ApplyMore => self
                .scheduler
                .schedule(self.scheduler.now(), Due::ApplyMore { host, life: caller.life }),
            Out::Identify(cluster, node) => {
                self.checks.copies.hosts.insert(node, host);
                self.host(host).set_identity(cluster, node);
            }
            Out::Saved(checkpoint) => {
                self.host(host).save_checkpoint(checkpoint);
                self.ambush(host);
            }
            Out::Discard => self.host(host).discard_checkpoints(),
            Out::Count(event) => self.figures.count(event),
            Out::Broken(why) | Out::Exit(why) if why.contains("was removed from the registry") => {
                self.was_removed(host, &why);
            }
            Out::Broken(why) if why.contains("install the newer release") => {
                self.figures.count("too old for the data");
                self.exited(host, &why);
                self.host(host).supported_version = NEXT_VERSION;
            }
            Out::Broken(why) => self.report_failure(format!("h{host}: {why}")),
            Out::Exit(why) => {
                let has_damaged_itself =
                    why.contains("does not match its hash") && !self.checks.may_differ;
                if why.starts_with(REFUSED) || has_damaged_itself {
                    self.report_failure(format!("h{host}: {why}"));
                }
                self.figures.count("gave up");
                self.exited(host, &why);
            }
        }
    }

    pub(super) fn carry_out_server(&mut self, server_id: u32, mut out: Vec<ServerOut>) {
        use quorate_server::core::effect::Effect;
        let end = Endpoint::ServerHost(server_id);
        let caller = Caller { end, life: self.servers[&server_id].life };
        let timeout_ms = self.plan.settings.suspect_after_ms.0;
        let Some(process) = self.servers[&server_id].member() else { return };
        out.retain(|it| {
            let ServerOut::Changed(record) = it else { return true };
            self.checks.spec.server_changed(record);
            false
        });
        self.checks.spec.server_stepped(process);
        for out in out {
            self.checks.trace.log(|| format!("    server{server_id} -> {out:?}"));
            match out {
                ServerOut::Changed(_) => unreachable!("the specification has taken it"),
                ServerOut::Answer(call, answer) => {
                    self.checks.spec.server_answered(&answer);
                    self.answer(end, call, Response::Registry(answer));
                }
                ServerOut::Say(call, said) => {
                    self.answer(end, call, Response::RegistryMember(said));
                }
                ServerOut::Ask(ask, to, address, question) => {
                    let member = self.servers[&server_id].member();
                    let peer_timeout = member.expect("it is up").ask_timeout(ask);
                    let request = Request::RegistryMember(to, question);
                    self.call_registry_member(
                        caller,
                        &address,
                        request,
                        Purpose::Asked(ask),
                        peer_timeout.0,
                    );
                }
                ServerOut::DiskBusy => {
                    let (low, high) = self.plan.disk.sync_us;
                    let span = if self.healed { low } else { self.rng.between(low, high) };
                    let at =
                        Moment(self.scheduler.now().0 + span) + self.servers[&server_id].disk_delay;
                    self.scheduler.schedule(at, Due::ServerDisk { server_id, life: caller.life });
                }
                ServerOut::Stopped(why) => {
                    self.report_failure(format!("the server stopped: {why}"));
                }
                ServerOut::Effect(Effect::Survey(round, nodes)) => {
                    for (node, to) in nodes {
                        let then = Purpose::Surveyed(round, node);
                        let request = appointee(AppointeeRequest::Survey {});
                        self.call_node(caller, &to, node, request, then, timeout_ms);
                    }
                }
                ServerOut::Effect(Effect::Appoint(node, address, appointment)) => {
                    self.checks.epochs.appointed(&appointment.view);
                    let then = Purpose::Appointed(appointment.view.epoch);
                    let request =
                        appointee(AppointeeRequest::Appoint { appointment: *appointment });
                    self.call_node(caller, &address, node, request, then, timeout_ms);
                }
                ServerOut::Effect(Effect::Announce(nodes, announcement)) => {
                    for (node, to) in nodes {
                        let announcement = (*announcement).clone();
                        let request = appointee(AppointeeRequest::Announce { announcement });
                        self.call_node(caller, &to, node, request, Purpose::Nothing, timeout_ms);
                    }
                }
                ServerOut::Effect(_) => {}
            }
        }
    }
}

fn appointee(request: AppointeeRequest) -> Request {
    Request::Node(Box::new(driver::Request::Appoint(Box::new(request))))
}
