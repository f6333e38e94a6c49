//! The parameters of a run, drawn from its seed.

use quorate_protocol::command::{Range, STATE_MACHINE_VERSION};
use quorate_protocol::ids::{ClusterId, ShardId};
use quorate_protocol::record::Key;
use quorate_protocol::seeded::SeededRng;
use quorate_protocol::settings::Settings;
use quorate_protocol::time::Millis;
use quorate_store::SessionLimits;

use crate::fault::Fault;
use crate::network::{Delay, Network};
use crate::plan::{Disk, Habits, NEXT_VERSION, Plan as ClusterPlan};
use crate::rng::RngExt as _;

/// The longest time that a message is held up.
pub(super) const DELAY_MAX: Millis = Millis(1_500);

/// The largest number of shards in a random run, not counting replacements.
const SHARDS_MAX: u64 = 4;

/// The faults of a shard's machines. A fault that is listed twice is twice as frequent.
const FAULTS: &[Fault] = &[
    Fault::Kill,
    Fault::Kill,
    Fault::Power,
    Fault::PowerAll,
    Fault::Stop,
    Fault::Stop,
    Fault::Pause,
    Fault::Isolate,
    Fault::CutTwoWay,
    Fault::SlowDisk,
    Fault::ServerKill,
    Fault::Heal,
    Fault::Heal,
];

#[derive(Clone, Debug)]
pub(super) struct Plan {
    pub(super) shards: u32,
    /// Whether the last shard is added while faults are injected, rather than before.
    pub(super) adds_late: bool,
    /// The last shard is emptied and removed.
    pub(super) removes: bool,
    /// The number of times that shards lose data and are recovered.
    pub(super) disaster_rounds: u32,
    /// The percentage of shards that have three nodes. The others have one.
    pub(super) replicated_percent: u64,
    /// Whether access control is on, with the clients' permissions repeatedly revoked and granted.
    pub(super) has_users: bool,
    /// The state machine version of all shards.
    pub(super) version: u32,
    /// Whether the operator sets quotas.
    pub(super) has_quotas: bool,
    /// Whether the run ends with a request that deletes too many keys.
    pub(super) deletes_too_many: bool,
    pub(super) compacts: bool,
    pub(super) keys: Vec<Key>,
    pub(super) clients: u64,
    pub(super) watchers: u64,
    /// The duration of the fault injection phase.
    pub(super) duration: Millis,
    /// The maximum pauses between two client operations, two operator commands, and two faults.
    pub(super) client_pause: Millis,
    pub(super) operator_pause: Millis,
    pub(super) fault_pause: Millis,
    /// The maximum lifetime of a client.
    pub(super) lifetime: Millis,
    /// The timeout of a request, including all its retries.
    pub(super) timeout: Millis,
    pub(super) latency_us_max: u64,
    pub(super) lost_permille: u64,
    pub(super) delayed_permille: u64,
    /// Whether many commits arrive only after the participants have asked for the outcome.
    pub(super) delays_commits: bool,
    /// The size of a snapshot part and of a watch response, and a quarter of the size of a slice.
    pub(super) part_bytes: usize,
    pub(super) sessions: SessionLimits,
}

impl Plan {
    pub(super) fn draw(rng: &mut SeededRng) -> Self {
        let shards = rng.between(2, SHARDS_MAX);
        let few_sessions = SessionLimits { sessions: 4, answer_bytes: 4_000 };
        let version = if rng.percent(15) { NEXT_VERSION } else { STATE_MACHINE_VERSION };
        let disaster_rounds = rng.one_of(&[0, 0, 1, 1, 1, 2]);
        let has_users = rng.percent(30);
        let deletes_too_many = has_users && disaster_rounds == 0 && rng.percent(5);
        Self {
            shards: shards as u32,
            adds_late: shards > 2 && rng.percent(30),
            removes: disaster_rounds == 0 && rng.percent(40),
            disaster_rounds,
            replicated_percent: rng.one_of(&[if disaster_rounds == 0 { 0 } else { 50 }, 50, 100]),
            has_users,
            version,
            has_quotas: rng.percent(50),
            deletes_too_many,
            compacts: rng.percent(50),
            keys: keys(rng.between(shards, 10)),
            clients: rng.between(2, 4),
            watchers: rng.between(0, 2),
            duration: Millis(rng.one_of(&[600, 1_500, 3_000])),
            client_pause: Millis(rng.one_of(&[10, 50, 150])),
            operator_pause: Millis(rng.one_of(&[40, 150, 600])),
            fault_pause: Millis(rng.one_of(&[150, 500, 2_000])),
            lifetime: Millis(rng.one_of(&[150, 1_500, 10_000])),
            timeout: Millis(rng.one_of(&[100, 400, 3_000])),
            latency_us_max: rng.one_of(&[1_000, 4_000, 15_000]),
            lost_permille: rng.one_of(&[0, 10, 60]),
            delayed_permille: rng.one_of(&[0, 20, 80]),
            delays_commits: false,
            part_bytes: if deletes_too_many { 1 << 18 } else { rng.one_of(&[1, 125, 2_500]) },
            sessions: if rng.percent(15) { few_sessions } else { SessionLimits::default() },
        }
    }

    /// Draws the parameters of a shard's cluster. The cluster has no clients or observers of its own.
    pub(super) fn draw_cluster(&self, cluster: ClusterId, rng: &mut SeededRng) -> ClusterPlan {
        let nodes = if rng.percent(self.replicated_percent) { 3 } else { 1 };
        let server_count = if rng.percent(25) { nodes } else { 1 };
        let mut settings = Settings::default();
        let mut segment_bytes = 1 << 20;
        let has_large_entries = self.deletes_too_many || u64::from(self.shards) > SHARDS_MAX;
        if !has_large_entries {
            // A short log makes the nodes write checkpoints, and restart from them.
            segment_bytes = 8 << 10;
            settings.log_tail_bytes = segment_bytes;
            settings.log_bytes_max = rng.one_of(&[40 << 10, 256 << 10]);
        }
        ClusterPlan {
            cluster,
            nodes,
            nodes_max: nodes,
            server_count,
            founders: nodes,
            observers: 0,
            observer_fault_gap_ms: 0,
            clients: 0,
            has_users: self.has_users,
            keys: 0,
            value_bytes: 0,
            supported_version: self.version,
            is_upgrading: false,
            unusual_percent: 0,
            certificates: 0,
            habits: Habits::USUAL,
            part_bytes: self.part_bytes,
            session_limits: self.sessions,
            settings,
            network: Network::reliable(Delay::Micros(50, 300)),
            delivers_in_order: true,
            disk: Disk { sync_us: (100, 1_000), segment_bytes, save_ms: 5 },
            clocks_drift: false,
            knows_time_of_day: true,
            faults_ms: 0,
            fault_gap_ms: 0,
            away_ms: rng.one_of(&[50, 500]),
            faults: FAULTS.to_vec(),
            has_disaster: false,
            think_ms: 0,
        }
    }

    pub(super) fn all_shards(&self) -> impl Iterator<Item = ShardId> + use<> {
        (1..=self.shards).map(ShardId)
    }

    pub(super) fn any_shard(&self, rng: &mut SeededRng) -> ShardId {
        ShardId(rng.between(1, self.shards.into()) as u32)
    }

    /// Returns the range between two indexes into `keys`. The first and the last index stand for the ends of the key
    /// space.
    pub(super) fn span(&self, from: usize, to: usize) -> Range {
        let first = if from == 0 { Key::default() } else { self.keys[from].clone() };
        Range::Span(first, self.keys.get(to).cloned())
    }

    pub(super) fn any_span(&self, rng: &mut SeededRng) -> Range {
        let count = self.keys.len() as u64;
        let from = rng.below(count);
        self.span(from as usize, rng.between(from + 1, count) as usize)
    }

    /// The keys that a shard gets before the faults begin.
    pub(super) fn share(&self, shard: ShardId) -> Range {
        let place = |shard: u32| self.keys.len() * shard as usize / self.shards as usize;
        self.span(place(shard.0 - 1), place(shard.0))
    }
}

pub(super) fn keys(count: u64) -> Vec<Key> {
    (0..count).map(|number| format!("k{number:03}").into()).collect()
}
