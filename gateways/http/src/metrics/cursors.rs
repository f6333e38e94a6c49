//! Metrics that show how much history each cursor protects from compaction. A cluster without cursors has none of these
//! metrics.

use std::cmp::Reverse;

use quorate_metrics::Scrape;
use quorate_protocol::command::CursorInfo;
use quorate_protocol::rpc::kv::NodeStatus;

/// The maximum number of cursors with their own series. The cursors that are furthest behind are chosen.
const NAMED_MAX: usize = 32;

pub(crate) fn render(scrape: &mut Scrape, node: &NodeStatus, mut cursors: Vec<CursorInfo>) {
    scrape.gauge("quorate_cursors", "Number of cursors.", u64::from(node.cursors.all));
    let help = "Maximum size of the history. At this size, a lagging cursor loses changes.";
    scrape.gauge("quorate_history_bytes_max", help, node.history_bytes_max);
    cursors.sort_by_key(|it| Reverse(it.behind));
    cursors.truncate(NAMED_MAX);
    let mut gauge = |name: &str, help: &str, value_of: fn(&CursorInfo) -> u64| {
        let labels = |it: &CursorInfo| vec![("cursor", it.cursor.name.to_string())];
        scrape.gauges(name, help, cursors.iter().map(|it| (labels(it), value_of(it))));
    };
    gauge("quorate_cursor_behind", "Number of revisions by which the cursor lags.", |it| it.behind);
    gauge(
        "quorate_cursor_history_bytes",
        "Size of the history that the cursor keeps from being compacted.",
        |it| it.history_bytes,
    );
    gauge("quorate_cursor_held", "Whether a reader holds the cursor.", |it| it.is_held.into());
    gauge("quorate_cursor_lost", "Whether the cursor has lost changes.", |it| {
        it.lost_through.is_some().into()
    });
}
