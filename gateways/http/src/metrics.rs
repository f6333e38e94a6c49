//! The metrics of one machine, for Prometheus. No label has a key.
//!
//! * `process`: what every program reports about its process.
//! * `cursors`, `shard`: only where those are used.
//! * `observers`: how far each one is.
//! * `etcd`: some of the same figures under etcd's names.

mod cursors;
mod etcd;
mod shard;
mod observers;
mod process;

use std::sync::Arc;

use axum::extract::State;
use axum::http::header::{AUTHORIZATION, CONTENT_TYPE};
use axum::http::request::Parts;
use axum::response::IntoResponse;
use quorate_admin::health::Health;
use quorate_admin::json::to_json;
use quorate_admin::{ClusterStatus, Operator};
use quorate_client::router::{Cursors, Level, ReadOptions, Router};
use quorate_gateway::Logins;
use quorate_metrics::{Buckets, Labels, Scrape};
use quorate_protocol::access::Principal;
use quorate_protocol::metrics::QuotaUsage;
use quorate_protocol::metrics::{BUCKETS_US, Histogram, Metrics, UserCost};
use quorate_protocol::rpc::kv::{NodeStatus, Role};
use quorate_transport::boxed;
use serde::Serialize;
use serde_json::Value as Json;

use crate::CLUSTER_TIMEOUT;
use crate::caller::Connection;
use crate::extension::Extension;
use crate::gateway::Gateway;

/// `/metrics`. It needs no login, but shows more to an administrator.
pub(crate) async fn serve(
    State(gateway): State<Arc<Gateway>>,
    request: Parts,
) -> impl IntoResponse {
    let is_administrator = is_administrator(&gateway, &request).await;
    let _turn = gateway.scrapes.acquire().await;
    let Gateway { client, config, .. } = &*gateway;
    let mut scrape = scrape(client, &config.node, &config.extensions, None, is_administrator).await;
    let responses = gateway.responses.lock().clone().into_iter();
    let responses = responses.map(|(status, count)| (vec![("status", status.to_string())], count));
    scrape.counters("quorate_http_responses_total", "Responses of the HTTP API.", responses);
    ([(CONTENT_TYPE, quorate_metrics::CONTENT_TYPE)], scrape.encode())
}

async fn is_administrator(gateway: &Gateway, request: &Parts) -> bool {
    let connection = Connection::of(request);
    let is_anonymous =
        matches!(connection.visitor.principal, Principal::Unknown | Principal::Stranger);
    // Asking for an anonymous scraper would count as a denied request.
    if is_anonymous && !request.headers.contains_key(AUTHORIZATION) {
        return false;
    }
    let Ok(login) = connection.log_in(gateway, request).await else { return false };
    let client = gateway.client.on_behalf_of(login.who);
    let options = ReadOptions::default().level(Level::Weak).timeout(CLUSTER_TIMEOUT);
    Logins::new(&client).check_administrator(options).await.is_ok()
}

/// The metrics of this machine, for Prometheus. For the etcd port, give the version of etcd that it
/// reports: then some figures are there under etcd's names too.
#[boxed]
pub async fn scrape(
    client: &Router,
    node: &str,
    extensions: &[Arc<dyn Extension>],
    etcd_version: Option<&str>,
    is_administrator: bool,
) -> Scrape {
    let metrics = Operator::new(client).metrics_of(node, CLUSTER_TIMEOUT);
    let own = Operator::new(client).status_of(node, CLUSTER_TIMEOUT);
    let (own, metrics, cluster) =
        tokio::join!(own, metrics, Operator::new(client).status(CLUSTER_TIMEOUT));
    let own = own.as_ref().ok();
    let metrics = metrics.as_ref().ok();
    let mut scrape = render(own, metrics, &cluster, is_administrator);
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
    cluster: &ClusterStatus,
    is_administrator: bool,
) -> Scrape {
    let mut scrape = Scrape::default();
    process::render(&mut scrape);
    let health = Health::of(cluster.clone());
    observers::render(&mut scrape, &health.observers);
    let mut gauge = |name: &str, help: &str, value: u64| {
        scrape.gauge(&format!("quorate_{name}"), help, value);
    };
    let server = cluster.server.as_ref().ok().map(|(_, server)| server);
    let view = server.and_then(|server| server.active.as_ref());
    gauge("up", "Whether the node of this machine answers.", u64::from(node.is_some()));
    let serves = u64::from(health.outage().is_none());
    gauge("serves", "Whether the cluster serves, as far as this machine sees.", serves);
    if let Some(view) = view {
        gauge("epoch", "The epoch of the active view. It rises with every change.", view.epoch.0);
        gauge("members", "How many members the active view has.", view.members.len() as u64);
    }
    if let Some(server) = server {
        let silent = server.servers.iter().filter(|seat| !seat.heard).count();
        gauge("servers_silent", "How many servers of the registry do not answer.", silent as u64);
        gauge("may_lose", "How many machines may be lost right now.", health.may_lose() as u64);
        gauge("machines", "How many machines with data the cluster has.", server.size.into());
        gauge("nodes", "How many nodes are registered.", server.nodes.len() as u64);
    }
    if let Some(node) = node {
        let is = |role| u64::from(node.role == role);
        let counts = is(Role::Coordinator) + is(Role::Member);
        let all = cluster.nodes.iter().filter_map(|report| report.status.as_ref().ok());
        let newest =
            all.filter(|it| it.incarnation == node.incarnation).map(|it| it.applied.index.0).max();
        let lag = newest.unwrap_or_default().saturating_sub(node.applied.index.0);
        if node.role != Role::Observer {
            gauge("coordinates", "Whether this node coordinates.", is(Role::Coordinator));
            gauge("counts", "Whether this node is a member of the active view.", counts);
            gauge("position", "The last entry of its log.", node.position.index.0);
            gauge("lag", "How many entries its state is behind the nodes that it reaches.", lag);
        }
        gauge("applied", "The last entry in its state.", node.applied.index.0);
        gauge("checkpoint", "The last entry in its checkpoint.", node.durable_applied.index.0);
        gauge("revision", "The revision of its state.", node.revision.0);
        gauge("keys", "How many keys there are.", node.keys);
        gauge("state_bytes", "About how much memory the state takes.", node.state_bytes);
        gauge(
            "live_bytes",
            "The part of that for keys and leases. It may reach state_bytes_max.",
            node.live_bytes,
        );
        gauge("access_control", "Whether clients need a user.", u64::from(node.access_is_on));
        gauge("rules", "The version of the rules that its state follows.", node.rules.into());
        gauge("log_bytes", "How much of the disk the log takes.", node.log_bytes);
        if let Some(seconds) = node.certificate_valid_s {
            gauge("certificate_valid_seconds", "Until its certificate expires.", seconds);
        }
    }
    let Some(metrics) = metrics else { return scrape };
    let Metrics { disk_free_bytes, counts, .. } = metrics;
    gauge(
        "state_bytes_max",
        "How large the state may become before writes are refused.",
        counts.state_bytes_max,
    );
    gauge("disk_free_bytes", "The free space on the disk of its data.", *disk_free_bytes);
    gauge("watchers", "How many watches wait at this node.", counts.watchers);
    gauge("leases", "How many leases there are.", counts.leases);
    for (name, help, value) in [
        ("refused_total", "Requests that were refused.", metrics.refused),
        ("denied_total", "Requests that the user may not make.", metrics.denied),
        ("elections_total", "Changes of the coordinator that this node saw.", counts.elections),
    ] {
        scrape.counter(&format!("quorate_{name}"), help, value);
    }
    render_costs(&mut scrape, node, metrics);
    let is_open = node.is_some_and(|node| !node.access_is_on);
    render_quotas(&mut scrape, &metrics.quotas, is_administrator || is_open);
    let requests = counts.requests.iter().map(|(operation, outcome, count)| {
        (vec![("operation", operation.clone()), ("outcome", outcome.clone())], *count)
    });
    scrape.counters("quorate_requests_total", "Requests that this node answered.", requests);
    for (name, help, histogram) in [
        ("read_seconds", "Reads, until they were answered.", &metrics.reads),
        ("change_seconds", "Changes, until they were answered.", &metrics.changes),
        ("queue_seconds", "Changes, until they were ordered.", &metrics.queue),
        ("log_write_seconds", "Writes of the log, synced.", &metrics.log),
        ("commit_seconds", "Batches, until a majority had them.", &metrics.commit),
        ("apply_seconds", "Applying committed entries.", &metrics.apply),
    ] {
        render_histogram(&mut scrape, &format!("quorate_{name}"), help, histogram);
    }
    scrape
}

/// What fills the state, and which users cost most.
fn render_costs(scrape: &mut Scrape, node: Option<&NodeStatus>, metrics: &Metrics) {
    let parts = node.into_iter().flat_map(|node| node.memory.parts());
    scrape.gauges(
        "quorate_state_part_bytes",
        "About how much memory each part of the state takes.",
        parts.map(|(part, bytes)| (vec![("part", part.to_owned())], bytes)),
    );
    let labels = |cost: &UserCost| vec![("user", cost.user.to_string())];
    scrape.counters(
        "quorate_user_work_total",
        "The work for the five costliest users, as bytes hashed.",
        metrics.costliest.iter().map(|cost| (labels(cost), cost.work)),
    );
    scrape.gauges(
        "quorate_user_bytes",
        "The memory for their leases and stored answers.",
        metrics.costliest.iter().map(|cost| (labels(cost), cost.bytes)),
    );
}

/// A prefix is a part of keys, so only administrators see it. The alert needs none.
fn render_quotas(scrape: &mut Scrape, quotas: &[QuotaUsage], shows_prefixes: bool) {
    let percents = quotas.iter().filter_map(|it| (it.bytes * 100).checked_div(it.bytes_max));
    let percent = percents.max().unwrap_or(0);
    scrape.gauge("quorate_quota_used_percent_max", "The usage of the fullest quota.", percent);
    let shown = if shows_prefixes { quotas } else { &[] };
    let each = |number: fn(&QuotaUsage) -> u64| {
        shown.iter().map(move |it| (vec![("prefix", it.prefix.clone())], number(it)))
    };
    let help = "How much of its quota each prefix uses.";
    scrape.gauges("quorate_quota_used_bytes", help, each(|it| it.bytes));
    scrape.gauges("quorate_quota_bytes", "The quota of each prefix.", each(|it| it.bytes_max));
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

/// What the dashboard shows of one node.
pub(super) fn as_json(metrics: &Metrics) -> Json {
    to_json(MetricsJson {
        ends_us: &BUCKETS_US,
        reads: &metrics.reads.counts,
        changes: &metrics.changes.counts,
        slow: &metrics.slow,
        version: &metrics.version,
    })
}
