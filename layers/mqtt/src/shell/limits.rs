//! Derives the broker's limits from the cluster's settings.

use quorate_protocol::settings::Settings;
use quorate_transport::admission::limits::devices::USER_SESSIONS_BYTES_MAX;
use quorate_transport::admission::limits::limits;

use super::hub::Gateway;
use crate::core::{Input, Limits};

/// Returns the broker's limits. Neither the log nor one user's sessions may take more than a quarter of a store whose
/// size has been set, because a full store refuses everybody's writes.
pub(super) fn limits_of(settings: &Settings) -> Limits {
    let quarter = (settings.state_bytes_max > 0).then_some(settings.state_bytes_max / 4);
    let capped = |bytes: u64| {
        usize::try_from(quarter.map_or(bytes, |it| it.min(bytes))).unwrap_or(usize::MAX / 2)
    };
    Limits {
        log_bytes_max: capped(settings.mqtt_log_bytes),
        log_keep: settings.mqtt_log_keep_ms,
        user_bytes_max: capped(USER_SESSIONS_BYTES_MAX),
        queued_bytes_max: limits().device_queue_bytes,
    }
}

/// Passes new limits to the broker when the settings change.
pub(super) async fn follow_settings(gateway: &Gateway) -> ! {
    let mut standing = gateway.node.standing();
    loop {
        let settings = standing.borrow_and_update().settings.clone();
        gateway.input(Input::Limits(limits_of(&settings)));
        if standing.wait_for(|it| it.settings != settings).await.is_err() {
            std::future::pending::<!>().await;
        }
    }
}
