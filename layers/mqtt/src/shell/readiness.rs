//! Tells `/readyz` whether this machine's broker can serve devices.
//!
//! This state is separate from the broker's lock, because a frozen thread may hold that lock.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_transport::sync::Mutex;

const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);

/// Clones share their state.
#[derive(Clone, Debug, Default)]
pub(super) struct Readiness(Arc<Mutex<BrokerState>>);

#[derive(Debug, Default)]
enum BrokerState {
    /// No broker has run yet, or another shard owns the broker's keys. The machine is ready without a broker.
    #[default]
    Unused,
    Running {
        /// The last time at which the broker's thread was known to make progress.
        heartbeat: Instant,
        lease_ttl: Duration,
    },
    Stopped {
        why: String,
    },
}

impl Readiness {
    pub(super) fn set_running(&self, lease_ttl: Duration) {
        *self.0.lock() = BrokerState::Running { heartbeat: Instant::now(), lease_ttl };
    }

    pub(super) fn set_stopped(&self, why: &str) {
        *self.0.lock() = BrokerState::Stopped { why: why.to_owned() };
    }

    pub(super) fn set_unused(&self) {
        *self.0.lock() = BrokerState::Unused;
    }

    /// Records heartbeats. Must run on the broker's thread.
    pub(super) async fn beat(&self) -> Infallible {
        loop {
            tokio::time::sleep(HEARTBEAT_INTERVAL).await;
            if let BrokerState::Running { heartbeat, .. } = &mut *self.0.lock() {
                *heartbeat = Instant::now();
            }
        }
    }

    /// Fails with the reason why devices should use another machine.
    pub(super) fn check(&self, now: Instant) -> Result<(), String> {
        match &*self.0.lock() {
            BrokerState::Running { heartbeat, lease_ttl } if now > *heartbeat + *lease_ttl => {
                Err(format!(
                    "the MQTT broker has made no progress for {} seconds, so it has lost its lease",
                    (now - *heartbeat).as_secs()
                ))
            }
            BrokerState::Unused | BrokerState::Running { .. } => Ok(()),
            BrokerState::Stopped { why } => Err(format!("the MQTT broker has stopped: {why}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEASE_TTL: Duration = Duration::from_secs(5);

    #[test]
    fn only_a_broker_that_is_needed_can_make_a_machine_unready() {
        let readiness = Readiness::default();
        let later = Instant::now() + 1_000 * LEASE_TTL;
        assert_eq!(readiness.check(later), Ok(()));
        let start = Instant::now();
        readiness.set_running(LEASE_TTL);
        assert_eq!(readiness.check(start + LEASE_TTL), Ok(()));
        assert!(readiness.check(later).is_err());
        readiness.set_stopped("no lease");
        assert_eq!(readiness.check(start), Err("the MQTT broker has stopped: no lease".to_owned()));
        readiness.set_unused();
        assert_eq!(readiness.check(later), Ok(()));
    }
}
