//! How far the observers are. A machine reports all that it knows of, and an observer itself.

use std::fmt::Write as _;

use quorate_client::{Observer, ObserverState};

use super::{describe, render_one};

/// Only so many observers have series of their own: first those that do not follow.
const NAMED_MAX: usize = 64;

pub(super) fn render(text: &mut String, all: &[Observer]) {
    render_one(
        text,
        "quorate_observers",
        "How many observers have reported lately.",
        "gauge",
        all.len(),
    );
    let follows = |it: &Observer| it.state == ObserverState::Following;
    let mut named: Vec<_> = all.iter().collect();
    named.sort_by_key(|it| follows(it));
    named.truncate(NAMED_MAX);
    let mut gauge = |name: &str, help: &str, value_of: &dyn Fn(&Observer) -> Option<f64>| {
        describe(text, name, help, "gauge");
        for it in &named {
            let Some(value) = value_of(it) else { continue };
            // The observer chooses its address.
            let (id, address) = (it.report.observer, it.report.address.replace(['\\', '"'], ""));
            let _ = writeln!(text, "{name}{{observer=\"{id}\",address=\"{address}\"}} {value}");
        }
    };
    gauge("quorate_observer_following", "Whether an observer keeps up with the cluster.", &|it| {
        Some(follows(it).into())
    });
    gauge("quorate_observer_lag", "How many revisions it lacks.", &|it| Some(it.lag? as f64));
    gauge("quorate_observer_age_seconds", "How old its data may be, if that is known.", &|it| {
        Some(it.age()?.0 as f64 / 1e3)
    });
}
