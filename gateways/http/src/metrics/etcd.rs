//! Metrics under etcd's names, so that the standard etcd alerts keep working. etcd metrics without a Quorate equivalent
//! are omitted.

use quorate_metrics::Scrape;
use quorate_protocol::metrics::Metrics;
use quorate_protocol::rpc::kv::{NodeStatus, Role};

use super::render_histogram;

/// Adds the metrics with etcd's names. `version` is the version that the etcd port reports.
pub(crate) fn render(
    scrape: &mut Scrape,
    version: &str,
    node: Option<&NodeStatus>,
    metrics: Option<&Metrics>,
) {
    let help = "The etcd version whose API Quorate implements.";
    scrape.gauges(
        "etcd_server_version",
        help,
        [(vec![("server_version", version.to_owned())], 1_u64)],
    );
    // Report this metric even if the node does not respond, because the alert fires on a value of zero, not on a
    // missing metric.
    let has_leader = u64::from(node.is_some_and(has_leader));
    let help = "Whether this node is in contact with an active coordinator.";
    scrape.gauge("etcd_server_has_leader", help, has_leader);
    if let Some(node) = node {
        render_status(scrape, node);
    }
    if let Some(metrics) = metrics {
        render_measurements(scrape, metrics);
    }
}

fn has_leader(node: &NodeStatus) -> bool {
    !node.is_behind
}

fn render_status(scrape: &mut Scrape, node: &NodeStatus) {
    if let Some(id) = node.node {
        let labels = vec![("server_id", format!("{:x}", id.0))];
        scrape.gauges("etcd_server_id", "The id of this node, in hexadecimal.", [(labels, 1_u64)]);
    }
    let mut gauge = |name, help, value: u64| scrape.gauge(name, help, value);
    let leads = node.role == Role::Coordinator && has_leader(node);
    let learns = matches!(node.role, Role::Learner | Role::Joining);
    gauge("etcd_server_is_leader", "Whether this node is the active coordinator.", leads.into());
    gauge(
        "etcd_server_is_learner",
        "Whether this node is a learner, and not yet a member.",
        learns.into(),
    );
    gauge(
        "etcd_server_proposals_applied_total",
        "Index of the last entry that this node has applied.",
        node.applied.index.0,
    );
    // Report only the bytes that count against the quota, because the alerts compare this size with the quota. The
    // history is excluded: it fills free space and shrinks on demand, so it would trigger the alerts on a healthy
    // cluster.
    gauge(
        "etcd_mvcc_db_total_size_in_bytes",
        "Memory used by keys and leases. Excludes the history, which is dropped when space is \
         needed.",
        node.live_bytes,
    );
    gauge(
        "etcd_mvcc_db_total_size_in_use_in_bytes",
        "Equal to the total size, because Quorate never needs defragmentation.",
        node.live_bytes,
    );
    gauge(
        "etcd_server_quota_backend_bytes",
        "The total size above which writes are refused: state_bytes_max.",
        node.state_bytes_max,
    );
    gauge("etcd_debugging_mvcc_keys_total", "Number of keys.", node.keys);
    gauge(
        "etcd_debugging_mvcc_current_revision",
        "Current revision of this node's state.",
        node.revision.0,
    );
}

fn render_measurements(scrape: &mut Scrape, metrics: &Metrics) {
    let mut counter = |name, help, value: u64| scrape.counter(name, help, value);
    counter(
        "etcd_server_leader_changes_seen_total",
        "Number of coordinator changes seen by this node.",
        metrics.counts.elections,
    );
    let failed = metrics.counts.requests.iter().filter(|(_, outcome, _)| outcome == "unknown");
    counter(
        "etcd_server_proposals_failed_total",
        "Number of writes that this node accepted as coordinator but did not see committed.",
        failed.map(|(_, _, count)| count).sum(),
    );
    let help = "Time to write to the log and sync it to disk.";
    render_histogram(scrape, "etcd_disk_wal_fsync_duration_seconds", help, &metrics.log);
    let help =
        "Time to apply committed entries to the in-memory state. This involves no disk access.";
    render_histogram(scrape, "etcd_disk_backend_commit_duration_seconds", help, &metrics.apply);
}
