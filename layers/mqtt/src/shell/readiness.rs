//! The state of this machine's broker, for its findings.
//!
//! This state is separate from the broker's lock, because a frozen thread may hold that lock.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_protocol::finding::Finding;
use quorate_protocol::ids::Revision;
use quorate_protocol::rpc::kv::DeviceCounts;
use quorate_transport::sync::Mutex;

use crate::findings::{
    MQTT_BROKER_STOPPED, MQTT_LOG_FILLING, MQTT_PREFIX_MOVED, MQTT_ROUTER_LAGGING,
    MQTT_ROUTER_STALLED,
};

/// A router is stalled if the same message has been the next to route for this long.
const STALLED_AFTER: Duration = Duration::from_secs(10);

/// A router lags if a message has waited for this long.
const LAGGING_AFTER: Duration = Duration::from_secs(3);

/// The maximum number of waiting messages whose arrival is remembered.
const ARRIVALS_MAX: usize = 60;

/// The percentage of its size limit at which the message log is reported.
const LOG_PERCENT_MAX: u64 = 80;

const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);

/// Clones share their state.
#[derive(Clone, Debug, Default)]
pub(super) struct Readiness(Arc<Mutex<BrokerState>>);

#[derive(Debug, Default)]
enum BrokerState {
    /// No broker has run yet, or this shard cannot run one. The machine is ready without a broker.
    #[default]
    Unused,
    PrefixMoved,
    Running {
        /// The last time at which the broker's thread was known to make progress.
        heartbeat: Instant,
        lease_ttl: Duration,
        /// The next message that this broker has to route, and since when it has been the next.
        next_to_route: Option<(Revision, Instant)>,
        /// Some of the waiting messages, and when they were first seen.
        arrivals: VecDeque<(Revision, Instant)>,
    },
    Stopped {
        why: String,
    },
}

impl Readiness {
    pub(super) fn set_running(&self, lease_ttl: Duration) {
        *self.0.lock() = BrokerState::Running {
            heartbeat: Instant::now(),
            lease_ttl,
            next_to_route: None,
            arrivals: VecDeque::new(),
        };
    }

    pub(super) fn set_stopped(&self, why: &str) {
        *self.0.lock() = BrokerState::Stopped { why: why.to_owned() };
    }

    pub(super) fn set_prefix_moved(&self) {
        *self.0.lock() = BrokerState::PrefixMoved;
    }

    pub(super) fn set_unused(&self) {
        *self.0.lock() = BrokerState::Unused;
    }

    /// Notes the revisions of the first and the last message that this broker has to route.
    pub(super) fn set_unrouted(&self, ends: Option<[Revision; 2]>, now: Instant) {
        let BrokerState::Running { next_to_route, arrivals, .. } = &mut *self.0.lock() else {
            return;
        };
        let next = ends.map(|[first, _]| first);
        if next_to_route.map(|(revision, _)| revision) != next {
            *next_to_route = next.map(|revision| (revision, now));
        }
        arrivals.retain(|(revision, _)| next.is_some_and(|next| *revision >= next));
        arrivals.extend(ends.map(|[_, last]| (last, now)));
        arrivals.truncate(ARRIVALS_MAX);
    }

    /// Records heartbeats. Must run on the broker's thread.
    pub(super) async fn beat(&self) -> ! {
        loop {
            tokio::time::sleep(HEARTBEAT_INTERVAL).await;
            if let BrokerState::Running { heartbeat, .. } = &mut *self.0.lock() {
                *heartbeat = Instant::now();
            }
        }
    }

    /// Returns the broker's most serious problem.
    pub(super) fn finding(&self, now: Instant) -> Option<Finding> {
        match &*self.0.lock() {
            BrokerState::Running { heartbeat, lease_ttl, .. } if now > *heartbeat + *lease_ttl => {
                Some(MQTT_BROKER_STOPPED.found(format!(
                    "the MQTT broker has made no progress for {} seconds, so it has lost its lease",
                    (now - *heartbeat).as_secs()
                )))
            }
            BrokerState::Running { next_to_route: Some((_, since)), .. }
                if now > *since + STALLED_AFTER =>
            {
                let seconds = (now - *since).as_secs();
                let what = format!(
                    "the MQTT router has not routed a waiting message for {seconds} seconds"
                );
                Some(MQTT_ROUTER_STALLED.found(what))
            }
            BrokerState::Running { arrivals, .. } => {
                let lag = Some(now - arrivals.front()?.1).filter(|lag| *lag > LAGGING_AFTER)?;
                Some(
                    MQTT_ROUTER_LAGGING
                        .found(format!("the MQTT router lags by {} seconds", lag.as_secs())),
                )
            }
            BrokerState::Unused => None,
            BrokerState::PrefixMoved => Some(
                MQTT_PREFIX_MOVED
                    .found("MQTT clients are refused, because another shard owns topics"),
            ),
            BrokerState::Stopped { why } => {
                Some(MQTT_BROKER_STOPPED.found(format!("the MQTT broker has stopped: {why}")))
            }
        }
    }
}

pub(super) fn full_log(counts: DeviceCounts) -> Option<Finding> {
    let percent = counts.log_bytes.saturating_mul(100).checked_div(counts.log_bytes_max)?;
    (percent > LOG_PERCENT_MAX).then(|| {
        MQTT_LOG_FILLING.found(format!(
            "queued messages for MQTT devices use {percent}% of mqtt_log_bytes; at the limit, the \
             users with the largest backlogs lose their oldest messages"
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEASE_TTL: Duration = Duration::from_secs(60);

    #[test]
    fn only_a_broker_that_is_needed_can_make_a_machine_unready() {
        let readiness = Readiness::default();
        let later = Instant::now() + 1_000 * LEASE_TTL;
        assert_eq!(readiness.finding(later), None);
        let start = Instant::now();
        readiness.set_running(LEASE_TTL);
        assert_eq!(readiness.finding(start + LEASE_TTL), None);
        assert!(readiness.finding(later).unwrap().is(&MQTT_BROKER_STOPPED));
        readiness.set_stopped("no lease");
        assert_eq!(readiness.finding(start).unwrap().what, "the MQTT broker has stopped: no lease");
        readiness.set_unused();
        assert_eq!(readiness.finding(later), None);
    }

    #[test]
    fn a_router_lags_while_its_messages_wait_long() {
        let readiness = Readiness::default();
        readiness.set_running(LEASE_TTL);
        let start = Instant::now();
        let lags = |(ends, seconds): ([u64; 2], _)| {
            let now = start + Duration::from_secs(seconds);
            readiness.set_unrouted(Some(ends.map(Revision)), now);
            readiness.finding(now).is_some_and(|it| it.is(&MQTT_ROUTER_LAGGING))
        };
        assert_eq!(
            [([1, 5], 0), ([3, 9], 4), ([6, 9], 8), ([10, 11], 12)].map(lags),
            [false, true, true, false]
        );
    }

    #[test]
    fn a_router_is_stalled_only_while_the_same_message_waits() {
        let readiness = Readiness::default();
        readiness.set_running(LEASE_TTL);
        let start = Instant::now();
        let is_stalled = |next: Option<u64>, seconds| {
            let now = start + Duration::from_secs(seconds);
            readiness.set_unrouted(next.map(|it| [Revision(it); 2]), now);
            readiness.finding(now).is_some_and(|it| it.is(&MQTT_ROUTER_STALLED))
        };
        let steps = [(Some(1), 0), (Some(2), 9), (Some(2), 18), (Some(2), 20), (None, 40)];
        assert_eq!(
            steps.map(|(next, at)| is_stalled(next, at)),
            [false, false, false, true, false]
        );
    }
}
