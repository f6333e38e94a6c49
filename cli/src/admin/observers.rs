//! The observer output of `quorate status`, `doctor` and `upgrade finish`.

use quorate_admin::health::{Health, Observer, ObserverState};
use quorate_protocol::view::View;

use quorate_cli_common::data::time::span;
use quorate_cli_common::output::table;

/// Formats one line for each observer, preceded by an empty line. Returns an empty string if there are no observers.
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

/// Returns the remedy for an observer that is not following the cluster.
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
            "check the observer's log and its connection to the ports of the nodes; an observer that has data \
             continues to serve weak reads"
        }
    }
}

/// Returns a warning for each observer whose release does not support the state machine version `version`.
pub(super) fn outdated(health: &Health, version: u32) -> impl Iterator<Item = String> {
    let older = health.observers.iter().filter(move |it| it.report.supported_version < version);
    older.map(move |it| {
        format!(
            "the observer {} does not support state machine version {version}, and cannot follow a \
             cluster that uses it",
            it.name()
        )
    })
}

/// The remedy for an [`outdated`] observer.
pub(super) const UPGRADE: &str = "install the new release on the observer; its data is kept";
