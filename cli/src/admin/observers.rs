//! What `quorate status`, `doctor` and `upgrade finish` say about observers.

use quorate_admin::health::{Health, Observer, ObserverState};
use quorate_protocol::view::View;

use quorate_cli_common::data::time::span;
use quorate_cli_common::output::table;

/// One line for each observer, after an empty line. Nothing if there are none.
pub(super) fn text(health: &Health) -> String {
    if health.observers.is_empty() {
        return String::new();
    }
    let has_notes = health.observers.iter().any(|it| it.trouble().is_some());
    let notes = if has_notes { "notes" } else { "" };
    let head = ["observer", "address", "state", "source", "revision", "lag", "age", notes];
    let mut lines = vec![head.map(String::from)];
    let or_dash = |cell: Option<String>| cell.unwrap_or_else(|| "-".to_owned());
    lines.extend(health.observers.iter().map(|it| {
        [
            it.report.observer.to_string(),
            it.report.address.clone(),
            it.state.name().to_owned(),
            or_dash(it.report.source.map(|node| node.to_string())),
            it.report.revision.to_string(),
            or_dash(it.lag.map(|lag| lag.to_string())),
            it.age().map_or_else(|| "unknown".to_owned(), |age| span(age.0)),
            it.trouble().unwrap_or_default(),
        ]
    }));
    format!("\n{}", table(&lines))
}

/// The first lines of a status for which only observers answered.
pub(super) fn summary(health: &Health) -> Vec<String> {
    let verdict = match health.outage() {
        None => "this observer is following its cluster",
        Some(_) => "this observer is NOT FOLLOWING its cluster",
    };
    let view = match &health.view {
        Some(View { coordinator, members, .. }) => {
            format!("coordinator {coordinator}, members {members} (as last seen by the observer)")
        }
        None => "unknown: the observer has not reached its cluster yet".to_owned(),
    };
    vec![format!("status  {verdict}"), format!("cluster {view}")]
}

/// What to do about an observer that does not follow.
pub(super) fn remedy(observer: &Observer) -> &'static str {
    match observer.state {
        ObserverState::Silent => {
            "start the observer, or check its network; if it was shut down permanently, the cluster \
             forgets it within ten minutes"
        }
        ObserverState::CatchingUp => {
            "wait for the observer to catch up; if this persists, check its log"
        }
        ObserverState::Following | ObserverState::Behind => {
            "check the observer's log, and that it can reach the ports of the nodes; if it has data, \
             it continues to serve weak reads"
        }
    }
}

/// A warning for each observer whose program lacks this version of the rules.
pub(super) fn outdated(health: &Health, rules: u32) -> impl Iterator<Item = String> {
    let older = health.observers.iter().filter(move |it| it.report.rules_known < rules);
    older.map(move |it| {
        format!(
            "the observer {} does not support state machine version {rules}, and cannot follow a \
             cluster that uses it",
            it.name()
        )
    })
}

/// What to do about an [`outdated`] observer.
pub(super) const UPGRADE: &str = "install the new release on the observer; its data is kept";
