//! Derives the broker's limits from the cluster's settings.

use std::convert::Infallible;
use std::time::Duration;

use quorate_protocol::settings::Settings;
use quorate_protocol::time::{Millis, Timestamp};
use quorate_transport::admission::limits::limits;
use tokio::time::{Instant, timeout_at};

use super::hub::Gateway;
use crate::core::{Input, Limits, Mirror};

/// The maximum size of one user's sessions in the store.
const USER_BYTES_MAX: u64 = 128 << 20;

/// The time that an operator has to restore the limits of the message log after a rebuild.
const GRACE_PERIOD: Millis = Millis(24 * 3_600_000);

/// Temporary replacements for the default limits of the message log. `quorate rebuild` resets the settings, and the
/// defaults would immediately drop messages that have survived the disaster. A broker that loads a log far beyond a
/// default limit therefore keeps that log for [`GRACE_PERIOD`], or until the setting is changed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Grace {
    log_bytes: Option<u64>,
    log_keep: Option<Millis>,
}

impl Grace {
    pub(super) fn of(mirror: &Mirror, now: Timestamp) -> Self {
        let age = mirror.oldest_logged_at().map_or(Millis(0), |at| now.since(at));
        Self::for_log(mirror.log_size().1 as u64, age)
    }

    fn for_log(bytes: u64, age: Millis) -> Self {
        // A log under the default limits can briefly exceed them a little.
        let is_beyond = |value: u64, limit: u64| value > limit + limit / 8;
        let default = Settings::default();
        Self {
            log_bytes: is_beyond(bytes, default.mqtt_log_bytes).then_some(bytes + bytes / 4),
            log_keep: is_beyond(age.0, default.mqtt_log_keep_ms.0)
                .then_some(Millis(age.0 + GRACE_PERIOD.0)),
        }
    }
}

/// Returns the broker's limits. Neither the log nor one user's sessions may take more than a quarter of a store whose
/// size has been set, because a full store refuses everybody's writes.
pub(super) fn limits_of(settings: &Settings, grace: Grace) -> Limits {
    let default = Settings::default();
    let log_bytes = grace.log_bytes.filter(|_| settings.mqtt_log_bytes == default.mqtt_log_bytes);
    let log_keep = grace.log_keep.filter(|_| settings.mqtt_log_keep_ms == default.mqtt_log_keep_ms);
    let quarter = Some(settings.state_bytes_max / 4).filter(|_| settings.state_bytes_max > 0);
    let capped = |bytes: u64| {
        usize::try_from(quarter.map_or(bytes, |it| it.min(bytes))).unwrap_or(usize::MAX / 2)
    };
    Limits {
        log_bytes_max: capped(log_bytes.unwrap_or(settings.mqtt_log_bytes)),
        log_keep: log_keep.unwrap_or(settings.mqtt_log_keep_ms),
        user_bytes_max: capped(USER_BYTES_MAX),
        queued_bytes_max: limits().device_queue_bytes,
    }
}

/// Passes new limits to the broker when the settings change, and when the grace period ends.
pub(super) async fn follow_settings(gateway: &Gateway, mut grace: Grace) -> Infallible {
    let mut standing = gateway.node.standing();
    let mut ends_at = Instant::now() + Duration::from_millis(GRACE_PERIOD.0);
    loop {
        let settings = standing.borrow_and_update().settings.clone();
        let limits = limits_of(&settings, grace);
        if limits != limits_of(&settings, Grace::default()) {
            tracing::warn!(
                "the MQTT message log exceeds the default of mqtt_log_bytes or mqtt_log_keep; set \
                 them again within a day, or its oldest messages are dropped"
            );
        }
        gateway.input(Input::Limits(limits));
        if timeout_at(ends_at, standing.wait_for(|it| it.settings != settings)).await.is_err() {
            grace = Grace::default();
            ends_at += Duration::from_millis(GRACE_PERIOD.0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_default_limits_yield_to_a_log_that_exceeds_them() {
        let month = Millis(30 * 24 * 3_600_000);
        let grace = Grace::for_log(200 << 20, month);
        let mut settings = Settings::default();
        let limits = limits_of(&settings, grace);
        assert!(limits.log_bytes_max > 200 << 20 && limits.log_keep > month);
        settings.set("mqtt_log_bytes", "100MiB").unwrap();
        assert_eq!(limits_of(&settings, grace).log_bytes_max, 100 << 20);
        assert_eq!(Grace::for_log(65 << 20, settings.mqtt_log_keep_ms), Grace::default());
    }
}
