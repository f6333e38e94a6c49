//! Measures how long requests take, and which steps take the time.

use std::collections::{BTreeMap, VecDeque};
use std::path::Path;
use std::time::{Duration, Instant};

use quorate_protocol::command::Answer;
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::NodeId;
use quorate_protocol::metrics::{Counts, Histogram, Metrics, SLOW_MAX, SlowRequest, now_ms};
use quorate_protocol::record::Key;
use quorate_protocol::rpc::kv::{ChangeReply, KvRequest, KvResponse, ReadReply, Refused, Timing};
use quorate_store::Store;
use quorate_transport::Traced as _;
use quorate_transport::admission::limits::limits;

use super::heartbeats::RoundTrip;
use super::slow_log::{SLOW, SlowLog};
use crate::core::event::Ticket;

/// The maximum number of batches, and of log writes, that are tracked at a time.
const TRACKED_MAX: usize = 1 << 12;

/// A slow request is forgotten after this long.
const SLOW_LASTS_MS: u64 = 600_000;

/// A log write counts as recent for at least this long.
const RECENT: Duration = Duration::from_secs(120);

/// The round trips to a node are forgotten if it does not answer for this long.
const ROUND_TRIP_LASTS: Duration = Duration::from_secs(5);

/// The number of batches or heartbeats in a row for which a member must be slow.
const MEMBER_SAMPLES: usize = 8;

/// The maximum number of characters that are shown of a key.
const KEY_CHARS_MAX: usize = 48;

/// A request that waits for its answer.
pub(super) struct PendingRequest {
    at: Instant,
    what: &'static str,
    key: Option<Key>,
}

impl PendingRequest {
    pub(super) fn new(request: &KvRequest) -> Self {
        Self { at: Instant::now(), what: request.rpc(), key: request.key() }
    }
}

/// A batch that this node ordered.
struct Batch {
    last: EntryId,
    ordered: Instant,
    /// When this node had the batch on its own disk.
    synced: Option<Instant>,
    /// When a majority had the batch, and the member that completed it.
    committed: Option<(Instant, NodeId)>,
}

/// The times that a member has needed to acknowledge batches. One batch is timed at once.
#[derive(Default)]
struct MemberTimes {
    timed: Option<(EntryId, Instant)>,
    recent: VecDeque<(Instant, Duration)>,
}

/// The collected metrics, and the measurements in progress.
#[derive(Default)]
pub(super) struct Meter {
    meters: Metrics,
    /// Answered requests, by operation and outcome.
    requests: BTreeMap<(&'static str, &'static str), u64>,
    coordinator: Option<NodeId>,
    /// The batches that still have unanswered changes, oldest first.
    batches: VecDeque<Batch>,
    log_writes: VecDeque<(Ticket, Instant)>,
    members: BTreeMap<NodeId, MemberTimes>,
    /// The member whose acknowledgement arrived last.
    last_member: NodeId,
    apply_began: Option<Instant>,
    recent_log: Recent,
    slow_requests: SlowLog,
    slow_writes: SlowLog,
    slow_ticks: SlowLog,
    /// The end and the length of the last long time in which this thread did not run.
    stopped: Option<(Instant, Duration)>,
    tick_delays: Histogram,
    recent_ticks: Recent,
    /// The round trips of the last heartbeats to each node, newest first, each with the time of its end.
    round_trips: BTreeMap<NodeId, VecDeque<(Instant, RoundTrip)>>,
}

/// A histogram at the last two times that its recent values were set aside, and the later of those times.
#[derive(Default)]
struct Recent([Histogram; 2], Option<Instant>);

impl Recent {
    fn p99_us(&mut self, all: &Histogram) -> Option<u64> {
        let Self([older, newer], at) = self;
        if at.get_or_insert_with(Instant::now).elapsed() > RECENT {
            *older = std::mem::replace(newer, all.clone());
            *at = Some(Instant::now());
        }
        all.since(older).quantile_us(0.99)
    }
}

impl Meter {
    pub(super) fn log_write_begins(&mut self, ticket: Ticket) {
        if self.log_writes.len() < TRACKED_MAX {
            self.log_writes.push_back((ticket, Instant::now()));
        }
    }

    /// Records that this write and all earlier ones are durable.
    pub(super) fn log_is_written(&mut self, ticket: Ticket) {
        while let Some((_, began)) = self.log_writes.pop_front_if(|(at, _)| *at <= ticket) {
            let took = began.elapsed();
            record(&mut self.meters.log, took);
            if took >= SLOW
                && !self.was_stopped_since(began)
                && let Some(left_out) = self.slow_writes.take(began + took, took)
            {
                let left_out = (left_out > 0).then_some(left_out);
                tracing::warn!(
                    left_out,
                    "slow disk: writing the log on this machine took {} ms",
                    took.as_millis()
                );
            }
        }
    }

    /// Returns for how long the oldest unfinished log write has been waiting.
    pub(super) fn log_waits_for(&self) -> Duration {
        let began = self.log_writes.front().map(|(_, began)| *began);
        began.filter(|it| !self.was_stopped_since(*it)).map(|it| it.elapsed()).unwrap_or_default()
    }

    /// Returns the 99th percentile of the recent log writes.
    pub(super) fn recent_log_write_us(&mut self) -> Option<u64> {
        self.recent_log.p99_us(&self.meters.log)
    }

    pub(super) fn tick_is_late_by(&mut self, delay: Duration) {
        record(&mut self.tick_delays, delay);
        if delay >= SLOW / 2 {
            self.stopped = Some((Instant::now(), delay));
        }
        if delay >= SLOW * 2
            && let Some(left_out) = self.slow_ticks.take(Instant::now(), delay)
        {
            let left_out = (left_out > 0).then_some(left_out);
            let ms = delay.as_millis();
            tracing::warn!(
                left_out,
                "slow process: this node was frozen, starved or busy for {ms} ms"
            );
        }
    }

    /// Returns whether this thread has not run for most of the time since `began`. Neither a disk nor another node is then
    /// to blame for that time.
    pub(super) fn was_stopped_since(&self, began: Instant) -> bool {
        self.stopped.is_some_and(|(until, length)| length.min(until - began) > began.elapsed() / 2)
    }

    /// Returns the 99th percentile of the delays of recent ticks.
    pub(super) fn recent_tick_delay_us(&mut self) -> Option<u64> {
        self.recent_ticks.p99_us(&self.tick_delays)
    }

    pub(super) fn note_round_trip(&mut self, node: NodeId, round_trip: RoundTrip) {
        let times = self.round_trips.entry(node).or_default();
        times.truncate(MEMBER_SAMPLES - 1);
        times.push_front((Instant::now(), round_trip));
    }

    /// Returns the share of each node's recent answers that were late.
    pub(super) fn late_shares(&self) -> Vec<(NodeId, f32)> {
        let newest = self.round_trips.iter().map(|(node, times)| (*node, times[0]));
        let recent = newest.filter(|(_, (at, _))| at.elapsed() < ROUND_TRIP_LASTS);
        recent.map(|(node, (_, it))| (node, it.late_share)).collect()
    }

    /// Returns the shortest recent round trip to each node. A pause of a process affects only some round trips.
    pub(super) fn best_round_trips(&mut self) -> Vec<(NodeId, Duration)> {
        self.round_trips.retain(|_, times| times[0].0.elapsed() < ROUND_TRIP_LASTS);
        let measured = self.round_trips.iter().filter(|(_, times)| times.len() == MEMBER_SAMPLES);
        let best = measured
            .filter_map(|(node, times)| Some((*node, times.iter().map(|(_, it)| it.time).min()?)));
        best.collect()
    }

    pub(super) fn ordered(&mut self, last: EntryId) {
        if self.batches.len() == TRACKED_MAX {
            self.batches.pop_front();
        }
        self.batches.push_back(Batch {
            last,
            ordered: Instant::now(),
            synced: None,
            committed: None,
        });
    }

    /// Records that the entries up to `last` were sent to another member.
    pub(super) fn sent(&mut self, to: NodeId, last: EntryId) {
        self.members.entry(to).or_default().timed.get_or_insert_with(|| (last, Instant::now()));
    }

    /// Records that a member has the entries up to `through` on disk.
    pub(super) fn acknowledged(&mut self, member: NodeId, is_own: bool, through: EntryId) {
        self.last_member = member;
        if is_own {
            let unsynced = self.batches.iter_mut().rev().take_while(|it| it.synced.is_none());
            for batch in unsynced.filter(|it| it.last <= through) {
                batch.synced = Some(Instant::now());
            }
        } else if let Some(times) = self.members.get_mut(&member)
            && let Some((_, sent)) = times.timed.take_if(|(last, _)| *last <= through)
        {
            times.recent.truncate(MEMBER_SAMPLES - 1);
            times.recent.push_front((sent, sent.elapsed()));
        }
    }

    /// Returns the shortest of each member's last times, if the newest one is recent.
    pub(super) fn best_member_times(&self) -> Vec<(NodeId, Duration)> {
        let known = self.members.iter().filter(|(_, it)| {
            it.recent.len() == MEMBER_SAMPLES && it.recent[0].0.elapsed() < RECENT
        });
        known
            .filter_map(|(node, it)| Some((*node, it.recent.iter().map(|(_, took)| *took).min()?)))
            .collect()
    }

    /// Records that all entries up to `through` are committed.
    pub(super) fn committed(&mut self, through: EntryId) {
        let last_committed = self.batches.iter().rposition(|batch| batch.committed.is_some());
        for batch in self.batches.range_mut(last_committed.map_or(0, |at| at + 1)..) {
            if batch.last > through {
                return;
            }
            let now = Instant::now();
            record(&mut self.meters.commit, now - batch.ordered);
            batch.committed = Some((now, self.last_member));
        }
    }

    /// Stops measuring uncommitted batches: another coordinator may commit them much later.
    pub(super) fn stepped_down(&mut self) {
        self.members.clear();
        self.batches.retain(|batch| batch.committed.is_some());
    }

    pub(super) fn apply_begins(&mut self) {
        self.apply_began = Some(Instant::now());
    }

    pub(super) fn is_applied(&mut self) {
        if let Some(began) = self.apply_began.take() {
            record(&mut self.meters.apply, began.elapsed());
        }
    }

    /// Notes the coordinator of the newest active view.
    pub(super) fn follows(&mut self, coordinator: NodeId) {
        let before = self.coordinator.replace(coordinator);
        self.meters.counts.elections += u64::from(before.is_some_and(|it| it != coordinator));
    }

    pub(super) fn coordinator(&self) -> NodeId {
        self.coordinator.unwrap_or_default()
    }

    /// Returns the collected metrics, together with statistics about the node and the machine.
    pub(super) fn results(
        &mut self,
        store: Option<&Store>,
        watchers: usize,
        state_room: u64,
        data: &Path,
    ) -> Metrics {
        self.forget_old();
        let requests = self.requests.iter();
        let requests = requests.map(|((what, outcome), count)| {
            (what.trim_start_matches("store.").to_owned(), (*outcome).to_owned(), *count)
        });
        let counts = Counts {
            requests: requests.collect(),
            watchers: watchers as u64,
            leases: store.map_or(0, |store| store.leases().len()) as u64,
            state_bytes_max: state_room,
            ..self.meters.counts
        };
        Metrics {
            counts,
            costliest: store.map(Store::costliest).unwrap_or_default(),
            work: store.map_or(0, Store::work),
            quotas: store.map(Store::fullest_quotas).unwrap_or_default(),
            quota_count: store.map_or(0, Store::quota_count) as u64,
            now_ms: now_ms(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            disk_free_bytes: free_bytes(data).unwrap_or(0),
            state_bytes_max: limits().state_bytes,
            ..self.meters.clone()
        }
    }

    /// Records that a request was answered, and adds the times to the response to a change.
    pub(super) fn answered(&mut self, asked: PendingRequest, response: &mut KvResponse) {
        *self.requests.entry((asked.what, outcome(response))).or_default() += 1;
        if let Some(why) = response.refused() {
            self.meters.refused += 1;
            self.meters.denied += u64::from(matches!(why, Refused::Denied(_)));
            return;
        }
        let histogram = match response {
            KvResponse::Read(_) => &mut self.meters.reads,
            KvResponse::Change(_) => &mut self.meters.changes,
            // Do not measure the latency of watches, which are meant to wait.
            _ => return,
        };
        let total = asked.at.elapsed();
        record(histogram, total);
        let mut measured = None;
        if let KvResponse::Change(ChangeReply::Applied { entry_id, timing, .. }) = response {
            // Changes are answered in order. A retry counts only the time since its own arrival.
            while self.batches.pop_front_if(|batch| batch.last < *entry_id).is_some() {}
            if let Some(Batch { ordered, synced, committed: Some((committed, last)), .. }) =
                self.batches.front()
                && *committed >= asked.at
            {
                let began = asked.at.max(*ordered);
                let queue = began - asked.at;
                let commit = *committed - began;
                record(&mut self.meters.queue, queue);
                let disk = synced.map_or(commit, |at| commit.min(at - began));
                let short = |took: Duration| u32::try_from(took.as_micros()).unwrap_or(u32::MAX);
                *timing = Timing {
                    queue_us: short(queue),
                    majority_us: short(commit),
                    disk_us: short(disk),
                    apply_us: short(total.saturating_sub(queue + commit)),
                    last: *last,
                };
                measured = Some(*timing);
            }
        }
        if total >= SLOW {
            self.note_slow(asked, total, measured);
        }
    }

    fn forget_old(&mut self) {
        let oldest = now_ms().saturating_sub(SLOW_LASTS_MS);
        self.meters.slow.retain(|it| it.at_ms >= oldest);
    }

    /// Logs a slow request, and keeps it for the dashboard.
    fn note_slow(&mut self, asked: PendingRequest, total: Duration, timing: Option<Timing>) {
        let key = match asked.key {
            // The key of a user who does not exist may be a mistyped password.
            Some(key) if key.is_system() => "of a system key".to_owned(),
            Some(key) => {
                format!("\"{}\"", String::from_iter(key.to_string().chars().take(KEY_CHARS_MAX)))
            }
            None => "without a key".to_owned(),
        };
        let what = format!("{} {key}", asked.what.trim_start_matches("store."));
        if let Some(left_out) = self.slow_requests.take(asked.at + total, total) {
            let left_out = (left_out > 0).then_some(left_out);
            let parts = timing.map(|it| match self.was_stopped_since(asked.at) {
                true => format!(": {it}; longest wait: this process"),
                false => format!(": {it}; longest wait: {}", it.longest_wait(self.coordinator())),
            });
            let took_ms = total.as_secs_f64() * 1e3;
            tracing::warn!(
                left_out,
                "slow request: {what} took {took_ms:.1} ms{}",
                parts.unwrap_or_default()
            );
        }
        self.forget_old();
        let Timing { queue_us, majority_us, apply_us, .. } = timing.unwrap_or_default();
        let slow = &mut self.meters.slow;
        slow.push(SlowRequest {
            at_ms: now_ms(),
            what,
            total_us: micros(total),
            queue_us: queue_us.into(),
            commit_us: majority_us.into(),
            apply_us: apply_us.into(),
        });
        slow.sort_by_key(|it| std::cmp::Reverse(it.total_us));
        slow.truncate(SLOW_MAX);
    }
}

#[must_use]
pub fn free_bytes(directory: &Path) -> Option<u64> {
    rustix::fs::statvfs(directory).ok().map(|disk| disk.f_bavail.saturating_mul(disk.f_frsize))
}

/// Returns a one-word label for a request's outcome. A transaction whose condition is not met has still run, so it is
/// "ok".
fn outcome(response: &KvResponse) -> &'static str {
    match response {
        KvResponse::Read(ReadReply::Served { answer: Answer::Failed(_), .. })
        | KvResponse::Change(ChangeReply::Applied { answer: Answer::Failed(_), .. }) => "failed",
        KvResponse::Change(ChangeReply::Unknown) => "unknown",
        KvResponse::Change(ChangeReply::Expired { .. }) => "expired",
        _ => match response.refused() {
            Some(Refused::Denied(_)) => "denied",
            Some(_) => "refused",
            None => "ok",
        },
    }
}

fn record(histogram: &mut Histogram, took: Duration) {
    histogram.record(micros(took));
}

fn micros(took: Duration) -> u64 {
    u64::try_from(took.as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_request_does_not_show_a_system_key() {
        let mut meter = Meter::default();
        let key = Some(Key::from(&b"\xff\xffuser/secret"[..]));
        meter.note_slow(PendingRequest { at: Instant::now(), what: "store.read", key }, SLOW, None);
        assert_eq!(meter.meters.slow[0].what, "read of a system key");
    }

    #[test]
    fn what_another_coordinator_commits_is_not_measured() {
        let mut meter = Meter::default();
        meter.ordered(EntryId::new(1, 1));
        meter.committed(EntryId::new(1, 1));
        meter.ordered(EntryId::new(1, 2));
        meter.stepped_down();
        meter.committed(EntryId::new(3, 4));
        assert_eq!(meter.meters.commit.counts.iter().sum::<u64>(), 1);
    }
}
