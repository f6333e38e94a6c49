//! The rate limit for the requests of one client connection.

use std::pin::Pin;
use std::task::Context;
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep_until};

use crate::cluster::KnownCluster;

/// A token bucket. A client over the limit gets no error: its next requests are read later.
#[derive(Debug)]
pub(crate) struct RateLimit {
    cluster: KnownCluster,
    /// The number of requests that may be read now. It grows over time, up to one second's worth of requests.
    allowance: f64,
    updated: Instant,
    /// Wakes the connection when the next request may be read.
    timer: Option<Pin<Box<Sleep>>>,
}

impl RateLimit {
    pub(crate) fn new(cluster: KnownCluster) -> Self {
        Self { cluster, allowance: f64::MAX, updated: Instant::now(), timer: None }
    }

    /// Returns whether the rate limit allows reading the next request now. If not, the task is woken when it does.
    pub(crate) fn may_ask(&mut self, cx: &mut Context<'_>) -> bool {
        let rate = f64::from(self.cluster.client_rate());
        if rate == 0.0 {
            return true;
        }
        let now = Instant::now();
        self.allowance += now.duration_since(self.updated).as_secs_f64() * rate;
        self.allowance = self.allowance.min(rate);
        self.updated = now;
        if self.allowance >= 1.0 {
            return true;
        }
        let missing = Duration::from_secs_f64((1.0 - self.allowance) / rate);
        let mut timer = Box::pin(sleep_until(now + missing));
        // The first poll only registers the waker.
        let _ = timer.as_mut().poll(cx);
        self.timer = Some(timer);
        false
    }

    /// Counts a request.
    pub(crate) fn count_request(&mut self) {
        self.allowance -= 1.0;
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;
    use quorate_protocol::settings::Settings;

    #[tokio::test(start_paused = true)]
    async fn the_setting_limits_the_requests_per_second() {
        let cluster = KnownCluster::default();
        let mut rate_limit = RateLimit::new(cluster.clone());
        let mut cx = Context::from_waker(Waker::noop());
        let mut send_all = |rate_limit: &mut RateLimit| {
            let mut count = 0;
            while count < 1_000 && rate_limit.may_ask(&mut cx) {
                rate_limit.count_request();
                count += 1;
            }
            count
        };
        assert_eq!(send_all(&mut rate_limit), 1_000, "there is no limit yet");
        let mut settings = Settings::default();
        settings.set("client_rate", "100").unwrap();
        cluster.apply_settings(&settings);
        assert_eq!(send_all(&mut rate_limit), 100);
        tokio::time::advance(Duration::from_millis(500)).await;
        assert_eq!(send_all(&mut rate_limit), 50);
        tokio::time::advance(Duration::from_secs(9)).await;
        assert_eq!(send_all(&mut rate_limit), 100, "no more than those of one second are saved");
    }
}
