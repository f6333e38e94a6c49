//! The parameters of a run, drawn from its seed: cluster size, network quality, kinds of faults.
//!
//! Each run has only some kinds of faults, at its own rate. Many runs with a few frequent faults each explore more
//! states than runs in which everything fails at once.

use quorate_protocol::access::Serial;
use quorate_protocol::command::STATE_MACHINE_VERSION;
use quorate_protocol::ids::ClusterId;
use quorate_protocol::seeded::SeededRng;
use quorate_protocol::settings::Settings;
use quorate_protocol::time::Millis;
use quorate_store::SessionLimits;

use crate::fault::Fault;
use crate::network::{Chance, Delay, Network};
use crate::rng::RngExt;

/// The state machine version of a simulated next release, which changes nothing else.
pub(crate) const NEXT_VERSION: u32 = STATE_MACHINE_VERSION + 1;

/// The id of the first cluster of a run without shards.
pub(crate) const CLUSTER: ClusterId = ClusterId(7);

#[derive(Clone, Debug)]
pub(crate) struct Plan {
    /// The cluster that runs now. A recovery changes it, and the settings.
    pub(crate) cluster: ClusterId,
    /// The initial number of nodes.
    pub(crate) nodes: u32,
    /// The number of nodes after all joins.
    pub(crate) nodes_max: u32,
    /// The number of registry members.
    pub(crate) server_count: u32,
    /// The number of nodes that `quorate init` finds. Zero if the only server is a trial, which founds itself.
    pub(crate) founders: u32,
    pub(crate) observers: u32,
    /// The longest time between two faults of observers.
    pub(crate) observer_fault_gap_ms: u64,
    /// The number of clients, including the lease keeper and the administrator.
    pub(crate) clients: usize,
    /// Whether clients are users, whose permissions and passwords change during the run.
    pub(crate) has_users: bool,
    pub(crate) keys: u64,
    /// The minimum size of a value. Larger values fill the log, and so cause more checkpoints.
    pub(crate) value_bytes: usize,
    /// The newest state machine version that the coordinators support.
    pub(crate) supported_version: u32,
    /// Whether the machines run different releases, and the operator tries to finish the upgrade.
    pub(crate) is_upgrading: bool,
    /// The percentage of commands that come from [`unusual`](crate::unusual).
    pub(crate) unusual_percent: u64,
    /// The number of different certificates that the machines have. Zero means that they have none.
    pub(crate) certificates: u32,
    pub(crate) habits: Habits,
    /// The size of a snapshot part.
    pub(crate) part_bytes: usize,
    /// The limits on the client sessions and responses that the store keeps.
    pub(crate) session_limits: SessionLimits,
    pub(crate) settings: Settings,
    /// The network conditions while faults are injected.
    pub(crate) network: Network,
    /// Each link delivers messages in the order sent.
    pub(crate) delivers_in_order: bool,
    pub(crate) disk: Disk,
    /// Clocks run at different rates.
    pub(crate) clocks_drift: bool,
    /// Every process learns the true time of day when it starts.
    pub(crate) knows_time_of_day: bool,
    /// The duration of the fault injection phase.
    pub(crate) faults_ms: u64,
    /// The longest time between two faults.
    pub(crate) fault_gap_ms: u64,
    /// The longest time until a process restarts.
    pub(crate) away_ms: u64,
    /// The kinds of faults of this run; a kind listed twice is twice as frequent.
    pub(crate) faults: Vec<Fault>,
    /// Whether a disaster strikes at some time, besides any among the faults.
    pub(crate) has_disaster: bool,
    /// The longest pause between two requests of a client.
    pub(crate) think_ms: u64,
}

/// Choices that the real shell leaves to chance. Some runs make the rare ones often.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Habits {
    /// The percentage of inputs after which more inputs follow in the same batch.
    pub(crate) unsettled_percent: u64,
    /// The percentage of a node's rare steps that a fault follows at once.
    pub(crate) ambush_percent: u64,
    /// The maximum size of one read from the log.
    pub(crate) read_bytes: usize,
    /// The maximum size of the writes that are merged into one group. The product keeps it below half of the log's limit.
    pub(crate) merged_bytes: usize,
}

impl Habits {
    pub(crate) const USUAL: Self =
        Self { unsettled_percent: 5, ambush_percent: 0, read_bytes: 2_000, merged_bytes: 12 << 10 };
}

/// The behaviour of disks while faults are injected.
#[derive(Clone, Debug)]
pub(crate) struct Disk {
    pub(crate) sync_us: (u64, u64),
    pub(crate) segment_bytes: u64,
    /// The longest time for one step of a checkpoint.
    pub(crate) save_ms: u64,
}

impl Plan {
    pub(crate) fn new(rng: &mut SeededRng) -> Self {
        let loses_data = rng.percent(20);
        let nodes = rng.one_of(&[1, 2, 3, 3, 3, 3, 3, 4, 5, 5, 5, 5]);
        let nodes = if loses_data { nodes.max(3) } else { nodes };
        let (network, delivers_in_order) = draw_network(rng);
        let disk = Disk {
            sync_us: rng.one_of(&[(100, 400), (200, 4_000), (2_000, 25_000)]),
            segment_bytes: rng.one_of(&[8 << 10, 12 << 10, 32 << 10]),
            save_ms: rng.one_of(&[1, 5, 60, 400]),
        };
        let server_count = rng.one_of(&[1, nodes | 1, nodes | 1, 3, 5]);
        let has_users = rng.percent(35);
        let mut plan = Self {
            cluster: CLUSTER,
            nodes,
            nodes_max: nodes + 2,
            server_count,
            founders: rng.one_of(&[
                nodes,
                nodes,
                nodes.min(server_count),
                u32::from(server_count > 1),
            ]),
            observers: rng.one_of(&[0, 0, 0, 1, 1, 2]),
            observer_fault_gap_ms: rng.one_of(&[400, 1_500, 5_000]),
            clients: rng.one_of(&[3, 4, 5, 6]) + usize::from(has_users),
            has_users,
            keys: rng.one_of(&[1, 2, 4]),
            value_bytes: if has_users { 0 } else { rng.one_of(&[0, 300, 1_500]) },
            supported_version: rng.one_of(&[
                NEXT_VERSION,
                STATE_MACHINE_VERSION,
                STATE_MACHINE_VERSION,
                STATE_MACHINE_VERSION,
            ]),
            is_upgrading: false,
            unusual_percent: 0,
            certificates: rng.one_of(&[0, 1, 9]),
            habits: Habits::USUAL,
            part_bytes: rng.one_of(&[1, 300, 1 << 20]),
            session_limits: SessionLimits {
                sessions: rng.one_of(&[1, 2, 4, 64, 64, 64]),
                answer_bytes: rng.one_of(&[600, 2_000, 1 << 20, 1 << 20, 1 << 20]),
            },
            settings: settings(rng, disk.segment_bytes),
            network,
            delivers_in_order,
            disk,
            clocks_drift: rng.percent(30),
            knows_time_of_day: rng.percent(70),
            faults_ms: rng.one_of(&[3_000, 5_000, 8_000]),
            fault_gap_ms: if loses_data {
                rng.one_of(&[150, 500])
            } else {
                rng.one_of(&[120, 400, 1_200])
            },
            away_ms: rng.one_of(&[80, 600, 2_500]),
            faults: if loses_data { damage_faults(rng) } else { faults(rng) },
            has_disaster: rng.percent(65),
            think_ms: rng.one_of(&[6, 30, 80]),
        };
        if plan.has_disaster && rng.percent(25) {
            let weight = plan.faults.len().div_ceil(8);
            plan.faults.extend(std::iter::repeat_n(Fault::Disaster, weight));
        }
        // As in the product, the log must have space for the largest batch.
        plan.settings.log_bytes_max =
            plan.settings.log_bytes_max.max(100 * plan.value_bytes as u64);
        plan.add_rare_behaviour(rng);
        plan
    }

    /// Returns the plan of a cluster with the default settings, and without clients or faults.
    pub(crate) fn calm(rng: &mut SeededRng) -> Self {
        let nodes = rng.one_of(&[3, 3, 5]);
        Self {
            nodes,
            server_count: nodes,
            founders: nodes,
            observers: 0,
            clients: 0,
            has_users: false,
            is_upgrading: false,
            habits: Habits { read_bytes: usize::MAX, merged_bytes: usize::MAX, ..Habits::USUAL },
            part_bytes: quorate_node::driver::PART_BYTES,
            session_limits: SessionLimits::default(),
            settings: Settings::default(),
            network: Network::reliable(Delay::Micros(50, 2_000)),
            delivers_in_order: true,
            disk: Disk { sync_us: (200, 200), segment_bytes: 1 << 20, save_ms: 1 },
            clocks_drift: false,
            faults: Vec::new(),
            has_disaster: false,
            ..Self::new(rng)
        }
    }

    /// Gives some runs behaviour that is legal, but rare in production.
    fn add_rare_behaviour(&mut self, rng: &mut SeededRng) {
        if rng.percent(25) {
            self.habits.unsettled_percent = rng.one_of(&[30, 60]);
        }
        if rng.percent(15) {
            self.habits.read_bytes = 1;
        }
        if rng.percent(15) {
            self.settings = with_early_timeouts(&self.settings);
        }
        if rng.percent(15) {
            self.is_upgrading = true;
            self.supported_version = NEXT_VERSION;
            let weight = self.faults.len().div_ceil(4);
            self.faults.extend(std::iter::repeat_n(Fault::SwapRelease, weight));
        }
        if rng.percent(25) {
            self.habits.ambush_percent = 50;
            let weight = self.faults.len().div_ceil(4);
            self.faults.extend(std::iter::repeat_n(Fault::LaggingSuccessor, weight));
        }
        if !self.has_users && rng.percent(25) {
            self.unusual_percent = 30;
        }
        if rng.percent(15) {
            // The state is often full, and the history is limited by its size.
            let key_bytes = self.value_bytes as u64 + 200;
            let of_users = if self.has_users { 4 << 10 } else { 0 };
            self.settings.state_bytes_max = of_users + key_bytes * rng.one_of(&[2, 4, 16]);
        }
        if self.server_count >= 3 && rng.percent(8) {
            self.faults = machine_faults(rng);
            self.has_disaster = false;
        }
        match rng.below(200) {
            // The cluster is idle between faults.
            0..10 => {
                self.think_ms = 4_000;
                self.fault_gap_ms = 5_000;
                self.faults_ms = 15_000;
            }
            10 => self.faults_ms = 60_000,
            _ => {}
        }
    }

    pub(crate) fn certificate_of(&self, host: u32) -> Option<Serial> {
        host.checked_rem(self.certificates).map(|number| Serial([number as u8 + 1; 16]))
    }

    /// Whether all clocks run at the same rate, and none jumps.
    pub(crate) fn has_steady_clocks(&self) -> bool {
        !self.clocks_drift && !self.faults.contains(&Fault::ClockJump)
    }
}

/// The defaults, but with limits so small that a short run reaches them.
fn settings(rng: &mut SeededRng, segment_bytes: u64) -> Settings {
    let log_tail_bytes = segment_bytes * rng.one_of(&[1, 2, 8]);
    Settings {
        key_pattern: String::new(),
        // The log must hold several entries of the largest size, or the server refuses every change of a setting.
        key_bytes_max: 256,
        value_bytes_max: 2 << 10,
        history_keep_ms: Millis(rng.one_of(&[0, 100, 2_000])),
        history_bytes_min: rng.one_of(&[0, 0, 0, 4 << 10]),
        log_tail_bytes,
        log_bytes_max: (log_tail_bytes * 4).max(rng.one_of(&[32 << 10, 96 << 10, 256 << 10])),
        stop_grace_ms: Millis(4_000),
        stop_timeout_ms: Millis(2_000),
        one_copy: rng.percent(10),
        ..Settings::default()
    }
}

/// Shortens the timeouts so much that ordinary delays exceed them.
fn with_early_timeouts(settings: &Settings) -> Settings {
    Settings {
        heartbeat_ms: Millis(40),
        suspect_after_ms: Millis(120),
        voting_window_ms: Millis(120),
        activation_timeout_ms: Millis(120),
        update_interval_ms: Millis(60),
        reconnect_attempts: 2,
        resign_after_ms: Millis(250),
        ..settings.clone()
    }
}

/// Chooses the faults for a run that focuses on data loss. It has few other faults, because `World::may_damage` allows
/// a loss only while the cluster is fully healthy.
fn damage_faults(rng: &mut SeededRng) -> Vec<Fault> {
    let mut faults = Fault::DAMAGE.to_vec();
    // These extra faults make it likely that one node recovers lost data while a second node lags and a third is down.
    faults.extend([Fault::Amnesia, Fault::Amnesia, Fault::Heal, Fault::Heal, Fault::SlowDisk]);
    // A change of a setting also makes the floors durable, which a rollback of a disk needs.
    faults.push(Fault::Operate);
    let others = [Fault::Kill, Fault::Pause, Fault::CutTwoWay, Fault::Stop, Fault::SlowLink];
    faults.extend(others.into_iter().filter(|_| rng.percent(40)));
    faults
}

/// Chooses the faults for a run in which machines get other addresses. The other faults of the operator know only the
/// first address of each machine.
fn machine_faults(rng: &mut SeededRng) -> Vec<Fault> {
    let mut faults = vec![Fault::MoveMachine, Fault::ReplaceMachine, Fault::Heal, Fault::Operate];
    let others = [Fault::Kill, Fault::Pause, Fault::ServerKill, Fault::ServerCut, Fault::HandOver];
    faults.extend(others.into_iter().filter(|_| rng.percent(50)));
    faults
}

fn faults(rng: &mut SeededRng) -> Vec<Fault> {
    if rng.percent(5) {
        return vec![Fault::KillInTurn];
    }
    let chosen_percent = rng.one_of(&[25, 50, 80]);
    let mut faults = Vec::new();
    for fault in Fault::ALL {
        if rng.percent(chosen_percent) {
            let weight = rng.between(1, 3);
            faults.extend(std::iter::repeat_n(*fault, usize::try_from(weight).unwrap_or(1)));
        }
    }
    if faults.is_empty() {
        faults.push(Fault::Kill);
    }
    faults
}

/// The network while faults are injected, and whether it keeps the order of messages.
fn draw_network(rng: &mut SeededRng) -> (Network, bool) {
    let chance = |permille| Chance::permille_if(permille > 0, permille);
    let loss = chance(rng.one_of(&[0, 0, 5, 20, 60]));
    let duplication = chance(rng.one_of(&[0, 0, 10, 50]));
    let in_order = rng.percent(65);
    let (low_us, high_us) = rng.one_of(&[(50, 300), (200, 2_000), (500, 12_000)]);
    let late = Some((chance(rng.one_of(&[0, 5, 40])), Delay::Millis(5, 250)));
    let latency = Delay::Micros(low_us, high_us);
    (Network { latency, slow: None, late, loss, duplication }, in_order)
}
