//! How much history the cursors hold back. A cluster without cursors has none of these metrics.

use std::cmp::Reverse;

use quorate_metrics::Scrape;
use quorate_protocol::command::CursorInfo;
use quorate_protocol::rpc::kv::NodeStatus;

/// Only so many cursors have series of their own: those that are furthest behind.
const NAMED_MAX: usize = 32;

pub(crate) fn render(scrape: &mut Scrape, node: &NodeStatus, mut cursors: Vec<CursorInfo>) {
    scrape.gauge("quorate_cursors", "How many cursors there are.", u64::from(node.cursors.all));
    let help = "How large the history may become. Then a cursor that is behind loses changes.";
    scrape.gauge("quorate_history_bytes_max", help, node.history_bytes_max);
    cursors.sort_by_key(|it| Reverse(it.behind));
    cursors.truncate(NAMED_MAX);
    let mut gauge = |name: &str, help: &str, value_of: fn(&CursorInfo) -> u64| {
        let labels = |it: &CursorInfo| vec![("cursor", it.cursor.name.to_string())];
        scrape.gauges(name, help, cursors.iter().map(|it| (labels(it), value_of(it))));
    };
    gauge("quorate_cursor_behind", "How many revisions a cursor is behind.", |it| it.behind);
    gauge("quorate_cursor_history_bytes", "The history that it holds back.", |it| it.history_bytes);
    gauge("quorate_cursor_held", "Whether a reader holds it.", |it| it.is_held.into());
    gauge("quorate_cursor_lost", "Whether it has lost changes.", |it| {
        it.lost_through.is_some().into()
    });
}
