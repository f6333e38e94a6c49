//! The parameters of a run, drawn from its seed.

use quorate_protocol::command::Range;
use quorate_protocol::ids::ShardId;
use quorate_protocol::record::Key;
use quorate_protocol::seeded::SeededRng;
use quorate_protocol::time::Millis;
use quorate_store::SessionLimits;

use crate::rng::RngExt as _;

/// The longest time that a message is held up.
pub(super) const DELAY_MAX: Millis = Millis(1_500);

#[derive(Clone, Debug)]
pub(super) struct Plan {
    pub(super) shards: u32,
    /// Whether the last shard is added while faults are injected, rather than before.
    pub(super) adds_late: bool,
    /// The last shard is emptied and removed.
    pub(super) removes: bool,
    /// Whether one shard reverts to an earlier state when the faults end.
    pub(super) loses_data: bool,
    /// Whether access control is on, with the clients' permissions repeatedly revoked and granted.
    pub(super) has_users: bool,
    /// All shards have state machine version 2, and the operator sets quotas.
    pub(super) has_quotas: bool,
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
    pub(super) slice_bytes: u64,
    /// The size limit of a watch response.
    pub(super) watch_bytes: usize,
    pub(super) sessions: SessionLimits,
}

impl Plan {
    pub(super) fn draw(rng: &mut SeededRng) -> Self {
        let shards = rng.between(2, 4);
        let few_sessions = SessionLimits { sessions: 4, answer_bytes: 4_000 };
        Self {
            shards: shards as u32,
            adds_late: shards > 2 && rng.percent(30),
            removes: rng.percent(25),
            loses_data: rng.percent(10),
            has_users: rng.percent(25),
            has_quotas: rng.percent(50),
            compacts: rng.percent(50),
            keys: keys(rng.between(shards, 10)),
            clients: rng.between(2, 4),
            watchers: rng.between(0, 2),
            duration: Millis(rng.one_of(&[400, 1_000, 2_000])),
            client_pause: Millis(rng.one_of(&[10, 50, 150])),
            operator_pause: Millis(rng.one_of(&[40, 150, 600])),
            fault_pause: Millis(rng.one_of(&[150, 500, 2_000])),
            lifetime: Millis(rng.one_of(&[150, 1_500, 10_000])),
            timeout: Millis(rng.one_of(&[100, 400, 3_000])),
            latency_us_max: rng.one_of(&[1_000, 4_000, 15_000]),
            lost_permille: rng.one_of(&[0, 10, 60]),
            delayed_permille: rng.one_of(&[0, 20, 80]),
            slice_bytes: rng.one_of(&[1, 500, 10_000]),
            watch_bytes: rng.one_of(&[1, 200, 10_000]),
            sessions: if rng.percent(15) { few_sessions } else { SessionLimits::default() },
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
