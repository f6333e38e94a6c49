//! The Prometheus metrics of one machine. No label contains a key.
//!
//! The modules are:
//! * `process`: the standard process metrics.
//! * `clients`: the memory that clients hold, and the relay.
//! * `cursors`, `shard`: metrics that exist only if cursors or shards are in use.
//! * `observers`: the progress of each observer.
//! * `etcd`: some of the same metrics under etcd's names.

mod clients;
mod cursors;
mod etcd;
mod shard;
mod observers;
mod process;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use axum::http::header::CONTENT_TYPE;
use axum::http::request::Parts;
use axum::response::IntoResponse;
use quorate_admin::health::Health;
use quorate_admin::json::to_json;
use quorate_admin::{ClusterStatus, Operator};
use quorate_client::router::{Cursors, Level, ReadOptions, Router};
use quorate_gateway::health::own_findings;
use quorate_gateway::{Arrival, Credentials};
use quorate_metrics::{Buckets, Labels, Scrape};
use quorate_protocol::access::Principal;
use quorate_protocol::finding::{Finding, Scope};
use quorate_protocol::metrics::QuotaUsage;
use quorate_protocol::metrics::{BUCKETS_US, Histogram, Metrics, UserCost};
use quorate_protocol::rpc::kv::{NodeStatus, Role};
use quorate_transport::relay::forward::Relay;
use quorate_transport::{OwnNode, boxed};
use serde::Serialize;
use serde_json::Value as Json;

use crate::CLUSTER_TIMEOUT;
use crate::caller::arrival_of;
use crate::extension::Extension;
use crate::gateway::{Config, Gateway};
use crate::problem::Problem;

/// The room that is reserved for one scrape.
const SCRAPE_BYTES: usize = 32 << 10;

/// Serves `/metrics`, which needs no login but shows more to an administrator.
pub(crate) async fn serve(
    State(gateway): State<Arc<Gateway>>,
    request: Parts,
) -> Result<impl IntoResponse, Problem> {
    let arrival = arrival_of(&request.extensions);
    let administrator = administrator(&gateway, arrival).await;
    let who = administrator.as_ref().unwrap_or(&Principal::Unauthenticated);
    let account = arrival.ticket.account();
    let _room = account.try_reserve_response(SCRAPE_BYTES).ok_or_else(Problem::over_budget)?;
    let _turn = gateway.surveys.take(arrival.ticket.owner(who)).await;
    let Config { node, relay, extensions, .. } = &gateway.config;
    let sources = Sources { client: &gateway.client, node, relay: relay.as_ref(), extensions };
    let mut scrape = scrape(sources, None, administrator.is_some()).await;
    let responses = gateway.responses.lock().clone().into_iter();
    let responses = responses.map(|(status, count)| (vec![("status", status.to_string())], count));
    scrape.counters("quorate_http_responses_total", "Number of HTTP API responses.", responses);
    Ok(([(CONTENT_TYPE, quorate_metrics::CONTENT_TYPE)], scrape.encode()))
}

/// Returns the sender of a request, if that is an administrator.
async fn administrator(gateway: &Gateway, arrival: &Arrival) -> Option<Principal> {
    // Skip the check for an anonymous scraper, because the check would be counted as a denied request.
    if matches!(arrival.credentials, Credentials::Certificate)
        && arrival.ticket.visitor.issuer.is_none()
    {
        return None;
    }
    let caller = gateway.logins.log_in(arrival).await.ok()?;
    let options = ReadOptions::default().level(Level::Stale).timeout(CLUSTER_TIMEOUT);
    caller.check_administrator(options).await.ok().map(|()| caller.who.clone())
}

/// The parts of a machine that have metrics.
#[derive(Clone, Copy)]
pub struct Sources<'a> {
    /// A client with the machine's permissions.
    pub client: &'a Router,
    pub node: &'a OwnNode,
    pub relay: Option<&'a Relay>,
    pub extensions: &'a [Arc<dyn Extension>],
}

/// Collects this machine's Prometheus metrics. If `etcd_version` is given, also exports some metrics under etcd's
/// names. The etcd port passes the version that it reports to clients.
#[boxed]
pub async fn scrape<'a>(
    sources: Sources<'a>,
    etcd_version: Option<&'a str>,
    is_administrator: bool,
) -> Scrape {
    let Sources { client, node, relay, extensions } = sources;
    let findings = own_findings(client, node);
    let node = node.address();
    let metrics = Operator::new(client).metrics_of(node, CLUSTER_TIMEOUT);
    let own = Operator::new(client).status_of(node, CLUSTER_TIMEOUT);
    let (own, findings, metrics, cluster) =
        tokio::join!(own, findings, metrics, Operator::new(client).status(CLUSTER_TIMEOUT));
    let own = own.as_ref().ok();
    let metrics = metrics.as_ref().ok();
    let health = Health::of(cluster.clone());
    let mut scrape = render(own, metrics, (&cluster, &health), is_administrator);
    render_findings(&mut scrape, findings, &health);
    if let Some(lag) = own.and_then(|own| own.archive.as_ref()?.lag) {
        let help = "The last period whose writes the archive may lack. Only the coordinator's machine has this metric.";
        scrape.gauge("quorate_archive_lag_seconds", help, Duration::from(lag).as_secs_f64());
    }
    if let Some(own) = own.filter(|own| own.cursors.all > 0) {
        let cursors = Cursors::new(client).list(CLUSTER_TIMEOUT).await.unwrap_or_default();
        cursors::render(&mut scrape, own, cursors);
    }
    if own.is_some_and(|own| own.shard.is_some())
        && let Ok(at_node) = client.via(node)
        && let Ok(Some(shard)) = at_node.shard_status(CLUSTER_TIMEOUT).await
    {
        shard::render(&mut scrape, &shard);
    }
    clients::render(&mut scrape, relay);
    for extension in extensions {
        extension.render_metrics(&mut scrape);
    }
    if let Some(version) = etcd_version {
        etcd::render(&mut scrape, version, own, metrics);
    }
    scrape
}

fn render(
    node: Option<&NodeStatus>,
    metrics: Option<&Metrics>,
    (cluster, health): (&ClusterStatus, &Health),
    is_administrator: bool,
) -> Scrape {
    let mut scrape = Scrape::default();
    process::render(&mut scrape);
    observers::render(&mut scrape, &health.observers);
    let mut gauge = |name: &str, help: &str, value: u64| {
        scrape.gauge(&format!("quorate_{name}"), help, value);
    };
    let server = cluster.server.as_ref().ok().map(|(_, server)| server);
    let view = server.and_then(|server| server.active.as_ref());
    gauge("up", "Whether this machine's node responds.", u64::from(node.is_some()));
    let serves = u64::from(health.outage().is_none());
    gauge("serves", "Whether the cluster is available, as seen from this machine.", serves);
    if let Some(view) = view {
        gauge(
            "epoch",
            "The epoch of the active view. It increases whenever the coordinator or the members \
             change.",
            view.epoch.0,
        );
        gauge("members", "Number of members in the active view.", view.members.len() as u64);
    }
    if let Some(server) = server {
        let silent = server.servers.iter().filter(|member| !member.heard).count();
        gauge(
            "servers_silent",
            "Number of registry members that are not responding.",
            silent as u64,
        );
        gauge(
            "may_lose",
            "Number of machine failures that the cluster currently tolerates.",
            health.may_lose() as u64,
        );
        gauge("machines", "Number of machines in the cluster that store data.", server.size.into());
        gauge("nodes", "Number of registered nodes.", server.nodes.len() as u64);
    }
    if let Some(node) = node {
        render_node(&mut gauge, node, cluster);
    }
    let Some(metrics) = metrics else { return scrape };
    let Metrics { disk_free_bytes, counts, .. } = metrics;
    gauge(
        "state_bytes_max",
        "Size of the state at which writes are refused.",
        counts.state_bytes_max,
    );
    gauge(
        "disk_free_bytes",
        "Free space on the disk that holds the data directory.",
        *disk_free_bytes,
    );
    gauge("watchers", "Number of watches waiting on this node.", counts.watchers);
    gauge("leases", "Number of leases.", counts.leases);
    for (name, help, value) in [
        ("refused_total", "Number of refused requests.", metrics.refused),
        ("denied_total", "Number of requests denied for lack of permission.", metrics.denied),
        ("elections_total", "Number of coordinator changes seen by this node.", counts.elections),
    ] {
        scrape.counter(&format!("quorate_{name}"), help, value);
    }
    render_costs(&mut scrape, node, metrics);
    let is_open = node.is_some_and(|node| !node.access_is_on);
    render_quotas(&mut scrape, &metrics.quotas, is_administrator || is_open);
    let requests = counts.requests.iter().map(|(operation, outcome, count)| {
        (vec![("operation", operation.clone()), ("outcome", outcome.clone())], *count)
    });
    scrape.counters(
        "quorate_requests_total",
        "Number of requests answered by this node.",
        requests,
    );
    for (name, help, histogram) in [
        ("read_seconds", "Latency of reads.", &metrics.reads),
        ("change_seconds", "Latency of writes.", &metrics.changes),
        (
            "queue_seconds",
            "Time that a write waits until the coordinator orders it.",
            &metrics.queue,
        ),
        ("log_write_seconds", "Time to write to the log and sync it to disk.", &metrics.log),
        ("commit_seconds", "Time to replicate a batch to a majority.", &metrics.commit),
        ("apply_seconds", "Time to apply committed entries.", &metrics.apply),
    ] {
        render_histogram(&mut scrape, &format!("quorate_{name}"), help, histogram);
    }
    scrape
}

/// Reports the findings of this machine and of the cluster. The other machines report their own.
fn render_findings(scrape: &mut Scrape, own: Vec<Finding>, health: &Health) {
    let of_cluster = health.findings(None).into_iter().filter(|it| it.scope == Scope::Cluster);
    let all: BTreeSet<_> = of_cluster.chain(own).map(|it| (it.code, it.severity.name())).collect();
    let labels =
        |(code, severity): (String, &str)| vec![("code", code), ("severity", severity.to_owned())];
    let help = "1 for each problem that this machine or its cluster has.";
    scrape.gauges("quorate_finding", help, all.into_iter().map(|it| (labels(it), 1_u64)));
}

/// Reports the role, progress and size of this machine's node.
fn render_node(
    gauge: &mut impl FnMut(&str, &str, u64),
    node: &NodeStatus,
    cluster: &ClusterStatus,
) {
    let is = |role| u64::from(node.role == role);
    let counts = is(Role::Coordinator) + is(Role::Member);
    let all = cluster.nodes.iter().filter_map(|report| report.status.as_ref().ok());
    let newest = all.map(|it| it.applied.index.0).max();
    let lag = newest.unwrap_or_default().saturating_sub(node.applied.index.0);
    if node.role != Role::Observer {
        gauge("coordinates", "Whether this node is the coordinator.", is(Role::Coordinator));
        gauge("counts", "Whether this node is a member of the active view.", counts);
        gauge("position", "Index of the last entry in this node's log.", node.position.index.0);
        gauge(
            "lag",
            "Number of entries by which this node's state lags behind the nodes that it can \
                 reach.",
            lag,
        );
    }
    gauge("applied", "Index of the last entry that this node has applied.", node.applied.index.0);
    gauge(
        "checkpoint",
        "Index of the last entry in this node's checkpoint.",
        node.durable_applied.index.0,
    );
    gauge("revision", "Current revision of this node's state.", node.revision.0);
    gauge("keys", "Number of keys.", node.keys);
    gauge(
        "state_bytes",
        "Approximate memory used by the state, including history.",
        node.state_bytes,
    );
    gauge(
        "live_bytes",
        "Memory used by keys and leases. Writes are refused when it reaches state_bytes_max.",
        node.live_bytes,
    );
    gauge("access_control", "Whether access control is enabled.", u64::from(node.access_is_on));
    gauge(
        "state_machine_version",
        "The state machine version of this node's state.",
        node.state_machine_version.into(),
    );
    gauge("log_bytes", "Disk space used by the log.", node.log_bytes);
    if let Some(seconds) = node.certificate_valid_s {
        gauge(
            "certificate_valid_seconds",
            "Time until this machine's certificate expires.",
            seconds,
        );
    }
}

/// Adds metrics for the memory used by each part of the state, and for the most expensive users.
fn render_costs(scrape: &mut Scrape, node: Option<&NodeStatus>, metrics: &Metrics) {
    let parts = node.into_iter().flat_map(|node| node.memory.parts());
    scrape.gauges(
        "quorate_state_part_bytes",
        "Approximate memory used by each part of the state.",
        parts.map(|(part, bytes)| (vec![("part", part.to_owned())], bytes)),
    );
    let labels = |cost: &UserCost| vec![("user", cost.user.to_string())];
    scrape.counters(
        "quorate_user_work_total",
        "Work done for each of the five most expensive users, measured in bytes hashed.",
        metrics.costliest.iter().map(|cost| (labels(cost), cost.work)),
    );
    scrape.gauges(
        "quorate_user_bytes",
        "Memory used by the leases and stored responses of the five most expensive users.",
        metrics.costliest.iter().map(|cost| (labels(cost), cost.bytes)),
    );
}

/// Adds the quota metrics. Only administrators see the per-prefix series, because a prefix reveals part of a key. The
/// quota alert does not need those series.
fn render_quotas(scrape: &mut Scrape, quotas: &[QuotaUsage], shows_prefixes: bool) {
    let percents = quotas.iter().filter_map(|it| (it.bytes * 100).checked_div(it.bytes_max));
    let percent = percents.max().unwrap_or(0);
    scrape.gauge(
        "quorate_quota_used_percent_max",
        "Usage of the fullest quota, in percent.",
        percent,
    );
    let shown = if shows_prefixes { quotas } else { &[] };
    let each = |number: fn(&QuotaUsage) -> u64| {
        shown.iter().map(move |it| (vec![("prefix", it.prefix.clone())], number(it)))
    };
    let help = "Bytes that a prefix uses of its quota, for the 256 fullest quotas.";
    scrape.gauges("quorate_quota_used_bytes", help, each(|it| it.bytes));
    let help = "The quota of a prefix, for the 256 fullest quotas.";
    scrape.gauges("quorate_quota_bytes", help, each(|it| it.bytes_max));
}

fn render_histogram(scrape: &mut Scrape, name: &str, help: &str, histogram: &Histogram) {
    let seconds = |us: u64| us as f64 / 1e6;
    let buckets =
        Buckets::new(&BUCKETS_US.map(seconds), &histogram.counts, seconds(histogram.sum_us));
    scrape.histograms(name, help, [(Labels::new(), buckets)]);
}

#[derive(Serialize)]
struct MetricsJson<'a, Slow> {
    ends_us: &'a [u64],
    reads: &'a [u64],
    changes: &'a [u64],
    slow: Slow,
    version: &'a str,
}

/// Returns the metrics that the dashboard shows for one node.
pub(super) fn as_json(metrics: &Metrics) -> Json {
    to_json(MetricsJson {
        ends_us: &BUCKETS_US,
        reads: &metrics.reads.counts,
        changes: &metrics.changes.counts,
        slow: &metrics.slow,
        version: &metrics.version,
    })
}
