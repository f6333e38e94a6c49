//! The observer output of `quorate status`.

use quorate_admin::health::Health;
use quorate_protocol::view::View;

use quorate_cli_io::data::time::span;
use quorate_cli_io::output::table;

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
