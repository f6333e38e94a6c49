//! An operator who runs `quorate init` once, and `quorate recover` until the cluster is available.
//!
//! The product reads the sources, makes every decision, and builds the first state. This module takes the place of the
//! command's calls and of the keepers. A machine that has not answered retires its data as soon as the new cluster
//! starts, so two clusters never run at once.

use quorate_protocol::command::Range;
use quorate_protocol::ids::{ClusterId, DiskId};
use quorate_protocol::rpc::recovery::{Disk, Founder, Founding, MachineSurvey, Retired};
use quorate_server::member::record::Record;
use quorate_server::recovery::first::{first_founding, first_version};
use quorate_server::recovery::{Choice, Findings, Obstacle, RecoverySource, founding};
use quorate_store::Store;

use super::{Due, World};
use crate::address::end_of;
use crate::check::history::Recovered;
use crate::host::data::Data;
use crate::host::time_of_day;
use crate::keys::lock;
use crate::message::Endpoint;
use crate::observer::Observer;
use crate::rng::RngExt;
use crate::server::Written;
use crate::snapshot::snapshot_of;

/// The time after which the operator runs the command again.
const RETRY_MS: u64 = 300;

/// The longest time between two steps of one run.
const STEP_MS_MAX: u64 = 30;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Manner {
    /// The operator waits until all machines answer, and keeps their best data.
    Careful,
    /// The operator does not wait, sometimes chooses another source, and is sometimes interrupted. With `is_forced`, the
    /// operator also replaces a cluster that could continue.
    Hasty { is_forced: bool },
}

pub(crate) struct Recovery {
    manner: Manner,
    /// The number of applied entries when the command said that it is not needed, and no view was proposed.
    refused_at: Option<usize>,
    run: Option<Run>,
}

/// One run of the command, after its plan.
struct Run {
    findings: Findings,
    /// The data of each source.
    data: Vec<Data>,
    /// The source in `--from`.
    from: Option<usize>,
    /// The machines that have answered, and how many of them have retired their data.
    machines: Vec<Endpoint>,
    retired: usize,
}

impl Recovery {
    pub(super) fn new(manner: Manner) -> Self {
        Self { manner, refused_at: None, run: None }
    }
}

impl World {
    /// Founds the first cluster on machines that have not started yet.
    pub(super) fn init(&mut self) {
        let mut machines = self.machines();
        machines.retain(|end| !matches!(end, Endpoint::Host(host) if *host > self.plan.founders));
        let surveys: Vec<_> = machines.iter().map(|end| self.survey(*end)).collect();
        let rng = &mut self.rng;
        let planned = first_founding(&surveys, || u128::from(rng.next_u64()));
        let mut founding = planned.expect("the machines are empty");
        founding.cluster = self.plan.cluster;
        founding.settings = self.plan.settings.clone();
        let mut store = Store::with_limits(self.plan.session_limits);
        store.start_first(
            founding.first,
            first_version(&surveys),
            time_of_day(self.scheduler.now()),
        );
        let state = snapshot_of(&mut store);
        self.checks.founded(&Record::founded(DiskId::default(), &founding), store);
        for founder in &founding.founders {
            self.install(founder, &founding, &state);
        }
    }

    fn install(&mut self, founder: &Founder, founding: &Founding, state: &[u8]) {
        if let Some((address, disk_id, node)) = &founder.node
            && let Some(Endpoint::Host(host)) = end_of(address)
        {
            let it = self.hosts.get_mut(&host).expect("hosts are never removed");
            it.install(&self.plan, (*disk_id, founding.cluster, *node), state);
        }
        if let Some((address, disk_id)) = &founder.server
            && let Some(Endpoint::ServerHost(server_id)) = end_of(address)
        {
            self.server(server_id).install(Record::founded(*disk_id, founding));
        }
    }

    /// Backs up the state of a node. A recovery gives the leases of a backup to root, which the permissions
    /// checker does not model.
    pub(super) fn back_up(&mut self, host: u32) {
        let store = self.steady_driver(host).and_then(|it| it.caught_up_store());
        let Some(store) = store.filter(|_| !self.plan.has_users) else { return };
        let data = Data::backup(self.plan.cluster, store);
        // Only a real read would notice a flipped bit.
        if !self.checks.may_differ && (self.backup.is_none() || self.rng.percent(50)) {
            self.backup = Some(data);
        }
    }

    /// Takes the operator's next step.
    pub(super) fn recover(&mut self) {
        let Some(mut recovery) = self.recovery.take() else { return };
        let is_hasty = recovery.manner != Manner::Careful && !self.healed;
        let mut after_ms = self.rng.between(1, STEP_MS_MAX);
        match recovery.run.take() {
            None if recovery.refused_at.is_some_and(|at| self.has_continued(at)) => return,
            None => {
                recovery.run = self.plan_recovery(&mut recovery, is_hasty);
                if recovery.run.is_none() {
                    after_ms = RETRY_MS;
                }
            }
            Some(_) if is_hasty && self.rng.percent(2) => {
                self.figures.count("retirement interrupted");
            }
            Some(mut run) if run.retired < run.machines.len() => {
                self.retire_next(&mut run);
                recovery.run = Some(run);
            }
            Some(run) => {
                let is_interrupted = is_hasty && self.rng.percent(15);
                self.found_successor(&run, is_interrupted);
                if !is_interrupted {
                    return;
                }
                self.figures.count("founding interrupted");
                recovery.manner = Manner::Hasty { is_forced: false };
                after_ms = self.rng.between(1, 1_000);
            }
        }
        self.recovery = Some(recovery);
        self.after_ms(after_ms, Due::Recover);
    }

    /// Returns whether the cluster has a registry, and has applied more than this number of entries.
    fn has_continued(&self, entries: usize) -> bool {
        self.registry().is_some()
            && self.fingerprints_agree()
            && self.checks.applied.len() > entries
    }

    fn machines(&self) -> Vec<Endpoint> {
        let servers = self.servers.keys().copied().map(Endpoint::ServerHost);
        servers.chain(self.hosts.keys().copied().map(Endpoint::Host)).collect()
    }

    fn named(&self) -> Vec<String> {
        let servers = self.servers.values().map(|it| it.address().clone());
        servers.chain(self.hosts.values().map(|it| it.address.clone())).collect()
    }

    /// Returns whether a keeper answers. A machine that waits for a recovery runs no other simulated process.
    fn answers(&self, end: Endpoint) -> bool {
        let is_up = match end {
            Endpoint::Host(host) => self.hosts[&host].process.is_some(),
            Endpoint::ServerHost(server_id) => self.servers[&server_id].is_up(),
            Endpoint::Observer(_) | Endpoint::Client(_) => false,
        };
        self.kept_down.contains(&end) || (is_up && self.paused_until(end).is_none())
    }

    fn survey(&self, end: Endpoint) -> MachineSurvey {
        let host = match end {
            Endpoint::ServerHost(server_id) => return self.servers[&server_id].survey(),
            Endpoint::Host(host) => &self.hosts[&host],
            Endpoint::Observer(_) | Endpoint::Client(_) => unreachable!("it is no machine"),
        };
        let retired = |(cluster, data): &(ClusterId, Option<Data>)| Retired {
            is_unreadable: false,
            lacking: None,
            name: String::new(),
            cluster: *cluster,
            state: data.as_ref().map(|it| it.summary),
            settings: Some(self.first_settings[cluster].clone()),
        };
        MachineSurvey {
            disk: Disk { cluster: host.cluster(), id: host.disk_id() },
            node: Some(host.address.clone()),
            applied: host.applied(),
            supported_version: host.supported_version,
            is_empty: host.cluster() == ClusterId::default(),
            retired: host.retired.iter().map(retired).collect(),
            ..MachineSurvey::default()
        }
    }

    fn add_source(&self, run: &mut Run, live: Option<DiskId>, data: Data) -> usize {
        let settings = Some(self.first_settings[&data.summary.end.cluster].clone());
        run.findings.sources.push(RecoverySource {
            saved_at: None,
            name: String::new(),
            live,
            state: data.summary,
            settings,
        });
        run.data.push(data);
        run.data.len() - 1
    }

    /// Surveys the machines, and reads the sources. Returns `None` if the operator waits, or the command refuses.
    fn plan_recovery(&mut self, recovery: &mut Recovery, is_hasty: bool) -> Option<Run> {
        let mut machines = self.machines();
        if !is_hasty && !machines.iter().all(|end| self.answers(*end)) {
            return None;
        }
        machines.retain(|end| self.answers(*end));
        let findings = Findings {
            machines: machines.iter().map(|end| self.survey(*end)).collect(),
            ..Findings::default()
        };
        let mut run = Run { findings, data: Vec::new(), from: None, machines, retired: 0 };
        for host in self.hosts.values().filter(|it| self.answers(Endpoint::Host(it.name))) {
            if let Some(data) = host.read(&self.plan, host.applied()) {
                self.add_source(&mut run, Some(host.disk_id()), data);
            }
            for data in host.retired.iter().filter_map(|(_, data)| data.clone()) {
                self.add_source(&mut run, None, data);
            }
        }
        if run.findings.choose() == Choice::Nothing || (is_hasty && self.rng.percent(15)) {
            let others =
                self.observers.values().filter_map(Observer::read).chain(self.backup.clone());
            let others: Vec<_> = others.collect();
            run.from =
                self.rng.pick(&others).map(|data| self.add_source(&mut run, None, data.clone()));
        }

        let is_forced = recovery.manner == Manner::Hasty { is_forced: true };
        let force = Vec::from_iter(is_forced.then_some(self.plan.cluster));
        let checked = run.findings.check(&self.named(), &force);
        let now = self.scheduler.now();
        self.checks.trace.log(|| format!("{now} recover: {checked:?} {:?}", run.findings));
        match checked {
            Ok(()) => {
                recovery.refused_at = None;
                return Some(run);
            }
            Err(Obstacle::NoServer | Obstacle::NoNode) => {}
            Err(Obstacle::NotNeeded(_)) => {
                self.figures.count("recovery not needed");
                recovery.manner = Manner::Careful;
                // The lost nodes may already have accepted a proposed view, which then needs them.
                if self.registry().is_some_and(|it| it.proposed.is_none()) {
                    recovery.refused_at.get_or_insert(self.checks.applied.len());
                }
            }
            Err(
                why
                @ (Obstacle::NotNamed(_) | Obstacle::Unreachable(_) | Obstacle::ArchiveInUse(_)),
            ) => {
                self.report_failure(format!("the recovery is refused: {why:?}"));
            }
        }
        None
    }

    /// Retires the data of one more machine, which then waits. That data replaces the machine's source.
    fn retire_next(&mut self, run: &mut Run) {
        let end = run.machines[run.retired];
        let seen = run.findings.machines[run.retired].disk.id;
        run.retired += 1;
        self.retire(end);
        self.kept_down.insert(end);
        let index = run.findings.sources.iter().position(|it| it.live == Some(seen));
        if let (Endpoint::Host(host), Some(index)) = (end, index)
            && let Some((_, Some(data))) = self.hosts[&host].retired.last()
        {
            run.findings.sources[index].state = data.summary;
            run.data[index] = data.clone();
        }
    }

    fn retire(&mut self, end: Endpoint) {
        match end {
            Endpoint::Host(host) => {
                let applied = self.hosts[&host].applied();
                self.kill_for(host, false, 1);
                let Self { hosts, plan, rng, .. } = self;
                hosts.get_mut(&host).expect("hosts are never removed").retire(plan, applied, rng);
            }
            Endpoint::ServerHost(server_id) => {
                self.kill_server(server_id, 1);
                let Self { servers, rng, .. } = self;
                servers.get_mut(&server_id).expect("servers are never removed").retire(rng);
            }
            Endpoint::Observer(_) | Endpoint::Client(_) => unreachable!("it is no machine"),
        }
    }

    /// Returns the source to keep, and whether the command has proposed it.
    fn choose(&mut self, run: &Run) -> (Option<usize>, bool) {
        let (event, kept) = match (run.from, run.findings.choose()) {
            (Some(index), _) => ("recovered from a backup or an observer", Some(index)),
            (None, Choice::Nothing) => ("recovered from nothing", None),
            (None, Choice::Best(index)) => {
                self.figures.count("recovered from the proposed source");
                return (Some(index), true);
            }
            (None, Choice::Ambiguous) => {
                let with_writes = (0..run.data.len()).filter(|it| run.data[*it].summary.has_writes);
                (
                    "recovered from a chosen source",
                    self.rng.pick(&Vec::from_iter(with_writes)).copied(),
                )
            }
        };
        self.figures.count(event);
        (kept, false)
    }

    fn found_successor(&mut self, run: &Run, is_interrupted: bool) {
        let Run { findings, data, machines, .. } = run;
        let (index, is_proposed) = self.choose(run);
        let kept = index.map(|index| &findings.sources[index]);
        let mut store = match index {
            Some(index) => data[index].load(&self.plan),
            None => Store::with_limits(self.plan.session_limits),
        };
        let now = time_of_day(self.scheduler.now());
        let (_, first) = findings.start(now);
        let settings = findings.settings(kept, store.shard_identity(), &self.named());
        let waiting: Vec<_> = machines.iter().map(|end| self.survey(*end)).collect();
        let rng = &mut self.rng;
        let founding = founding(&waiting, (settings, first), || {
            u128::from(rng.next_u64()) << 64 | u128::from(rng.next_u64())
        });
        store.start_successor(founding.site(), first, now);
        let start = snapshot_of(&mut store);

        // The silent machines leave the old cluster now. An earlier run may have retired some of them.
        for end in self.machines().into_iter().filter(|end| !machines.contains(end)) {
            self.retire(end);
        }
        let known = waiting.iter().flat_map(|it| &it.retired).map(|it| it.cluster);
        let planned = |cluster: &ClusterId| {
            findings.machines.iter().any(|it| {
                it.disk.cluster == *cluster || it.retired.iter().any(|it| it.cluster == *cluster)
            })
        };
        if let Some(cluster) =
            known.filter(planned).find(|it| !founding.settings.lineage.succeeds(*it))
        {
            self.report_failure(format!("{cluster} was displaced, but is no predecessor"));
        }
        let loses_nothing = kept.is_some_and(|it| findings.loses_nothing(it));
        if loses_nothing {
            self.figures.count("recovered without a loss");
        }
        let recovered = Recovered {
            founding: &founding,
            start: start.clone(),
            kept: index.map(|index| &data[index].contents),
            covered: data.iter().filter(|_| is_proposed).map(|it| &it.contents).collect(),
            loses_nothing,
        };
        let record = Record::founded(DiskId::default(), &founding);
        let lock_holder = store.items(&Range::Key(lock())).next().map(|item| item.lease);
        let now = self.scheduler.now();
        self.checks.trace.log(|| format!("{now} founds from {kept:?}: {founding:?}"));
        self.checks.recovered(recovered, &record, &store, lock_holder);
        self.written = Written::after(record.step());
        self.start_successor(&founding, &start, is_interrupted);
    }

    /// Starts the machines again. After an interruption, some founders have no state.
    fn start_successor(&mut self, founding: &Founding, state: &[u8], is_interrupted: bool) {
        if self.first_settings.len() == 1 {
            self.figures.count("run with a recovery");
        }
        self.first_settings.insert(founding.cluster, founding.settings.clone());
        self.plan.cluster = founding.cluster;
        self.plan.settings = founding.settings.clone();
        self.damaged = Some(founding.first);
        self.damages += 1;
        self.fingerprint_flipped_at = None;
        self.removed.clear();
        for founder in &founding.founders {
            if !(is_interrupted && self.rng.percent(35)) {
                self.install(founder, founding, state);
            }
        }
        self.kept_down.clear();
        let clients = (0..self.plan.clients.max(1)).map(Endpoint::Client);
        let callers: Vec<_> =
            clients.chain(self.observers.keys().copied().map(Endpoint::Observer)).collect();
        for end in self.machines() {
            // No response of the old cluster is on its way for this long.
            callers.iter().for_each(|caller| self.reset(*caller, end));
            let after_ms = self.rng.between(1, STEP_MS_MAX);
            match end {
                Endpoint::Host(host) => self.after_ms(after_ms, Due::Start { host }),
                Endpoint::ServerHost(server_id) => {
                    self.after_ms(after_ms, Due::ServerStart { server_id });
                }
                Endpoint::Observer(_) | Endpoint::Client(_) => unreachable!("it is no machine"),
            }
        }
    }
}
