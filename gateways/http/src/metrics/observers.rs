//! Metrics for the progress of observers. A machine reports all observers that it knows, and an observer reports
//! itself.

use quorate_admin::health::{Observer, ObserverState};
use quorate_metrics::Scrape;

/// The maximum number of observers with their own series. Observers that are not following their source come first.
const NAMED_MAX: usize = 64;

pub(super) fn render(scrape: &mut Scrape, all: &[Observer]) {
    scrape.gauge(
        "quorate_observers",
        "Number of observers that have reported recently.",
        all.len() as u64,
    );
    let follows = |it: &Observer| it.state == ObserverState::Following;
    let mut named: Vec<_> = all.iter().collect();
    named.sort_by_key(|it| follows(it));
    named.truncate(NAMED_MAX);
    let mut gauge = |name: &str, help: &str, value_of: &dyn Fn(&Observer) -> Option<f64>| {
        let labels = |it: &Observer| {
            vec![
                ("observer", it.report.observer.to_string()),
                ("address", it.report.address.clone()),
            ]
        };
        scrape.gauges(name, help, named.iter().filter_map(|it| Some((labels(it), value_of(it)?))));
    };
    gauge(
        "quorate_observer_following",
        "Whether the observer is keeping up with the cluster.",
        &|it| Some(follows(it).into()),
    );
    gauge("quorate_observer_lag", "Number of revisions by which the observer lags.", &|it| {
        Some(it.lag? as f64)
    });
    gauge(
        "quorate_observer_age_seconds",
        "Upper bound on the age of the observer's data, if known.",
        &|it| Some(it.age()?.0 as f64 / 1e3),
    );
}
