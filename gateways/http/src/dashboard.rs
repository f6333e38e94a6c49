//! The dashboard's private endpoints below `/api/`. They change no data, run with the permissions of the dashboard's
//! user, and may change in any release. For keys, the dashboard uses the public API.
//!
//! The modules are:
//! * `leases`: leases, and the locks and elections built on them.
//! * `admin`: users, roles and settings.
//! * `cursors`: the positions of readers.
//! * `trace`: records a timeline.
//! * `charts`: the history that this machine records, even while no dashboard is open.

mod leases;
mod admin;
mod cursors;
mod charts;
pub(crate) mod trace;

use std::sync::Arc;
use std::time::Duration;

use axum::http::Uri;
use axum::http::header::CONTENT_TYPE;
use axum::response::IntoResponse;
use quorate_admin::health::{Health, ShardsHealth};
use quorate_admin::json::to_json;
use quorate_admin::{Operator, events};
use quorate_client::Error;
use quorate_client::router::{ReadOptions, Router};
use quorate_gateway::PAGE_BYTES;
use quorate_protocol::metrics::{Metrics, now_ms};
use quorate_transport::sync::Mutex;
use serde_json::Value as Json;
use tokio::time::timeout;

use self::charts::{Charts, Sample, TimeRange};
use crate::caller::HttpCaller;
use crate::problem::{Code, Problem};
use crate::{CLUSTER_TIMEOUT, metrics};

/// The total timeout for all calls made for one request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The interval at which the cluster is polled for chart points. Each poll wakes every machine.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Records the cluster's recent metrics.
#[derive(Default)]
pub(crate) struct Recorder {
    charts: Mutex<Charts>,
}

impl Recorder {
    /// Polls the cluster forever, for the charts.
    pub(crate) async fn run(&self, client: &Router) -> ! {
        loop {
            let health = Health::take(client, CLUSTER_TIMEOUT).await;
            let sample = sample(client, &health).await;
            self.charts.lock().add(now_ms(), sample, health.outage().is_none());
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// The state of all machines, for the dashboard.
pub(crate) async fn cluster(
    caller: HttpCaller,
    uri: Uri,
    axum::Extension(recorder): axum::Extension<Arc<Recorder>>,
) -> Result<impl IntoResponse, Problem> {
    let _room = caller.reserve_response(PAGE_BYTES).await?;
    let _turn = caller.turn_to_survey().await;
    let client = &caller.client;
    let health = Health::take(client, CLUSTER_TIMEOUT).await;
    let sample = sample(client, &health).await;
    let nodes = health.found.nodes.iter();
    let shards = ShardsHealth::take(client, &health, CLUSTER_TIMEOUT).await;
    let mut all = health.json(shards.as_ref());
    all["metrics"] = nodes.map(|it| sample.get(&it.address).map(metrics::as_json)).collect();
    for (index, node) in health.found.nodes.iter().enumerate() {
        all["nodes"][index]["machine_address"] = health.machine_address(node).into();
    }
    all["name"] = to_json(&caller.gateway.config.cluster_name);
    all["user"] = to_json(client.acts_for().as_ref().and_then(|who| Some(who.name()?.as_str())));
    all["problems"] = to_json(health.problems(shards.as_ref()));
    all["outage"] = to_json(health.outage());
    all["events"] = health.server().iter().flat_map(|it| &it.events).map(events::json).collect();
    // The charts are built from metrics, which not every user may see.
    let range = TimeRange::named(parameters(&uri)["range"].as_str());
    all["points"] = to_json((!sample.is_empty()).then(|| recorder.charts.lock().json(range)));
    all["range_ms"] = range.length_ms.into();
    Ok(respond(&all))
}

/// Returns the data for any section other than the cluster overview, including the sections that layers add.
pub(crate) async fn section(caller: HttpCaller, uri: Uri) -> Result<impl IntoResponse, Problem> {
    let _room = caller.reserve_response(PAGE_BYTES).await?;
    let _turn = caller.turn_to_survey().await;
    let late = |_| Problem::new(Code::Unavailable, "the cluster did not respond in time");
    let found = timeout(REQUEST_TIMEOUT, read(&caller, &uri)).await.map_err(late)??;
    Ok(respond(&found.ok_or_else(|| Problem::new(Code::NotFound, "there is no such section"))?))
}

async fn read(caller: &HttpCaller, uri: &Uri) -> Result<Option<Json>, Error> {
    let client = &caller.client;
    Ok(Some(match uri.path() {
        "/api/leases" => leases::all(client).await?,
        "/api/cursors" => cursors::all(client).await?,
        "/api/users" => admin::users(client).await?,
        "/api/settings" => admin::settings(client).await?,
        path => {
            let parameters = parameters(uri);
            let mut extensions = caller.gateway.config.extensions.iter();
            let reading = extensions.find_map(|it| it.read(client, path, &parameters));
            let Some(reading) = reading else { return Ok(None) };
            reading.await?
        }
    }))
}

fn parameters(uri: &Uri) -> Json {
    form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes()).collect()
}

fn respond(json: &Json) -> impl IntoResponse + use<> {
    ([(CONTENT_TYPE, "application/json")], json.to_string())
}

fn options() -> ReadOptions {
    ReadOptions::default().timeout(CLUSTER_TIMEOUT)
}

/// Collects the metrics of all responding nodes. Omits the metrics that this client has no permission to see.
async fn sample(client: &Router, health: &Health) -> Sample {
    let mut sample = Sample::new();
    for node in health.found.nodes.iter().filter(|node| node.status.is_ok()) {
        let found = Operator::new(client).metrics_of(&node.address, CLUSTER_TIMEOUT).await.ok();
        // Users other than administrators receive empty metrics.
        if let Some(metrics) = found.filter(|metrics| *metrics != Metrics::default()) {
            sample.insert(node.address.clone(), metrics);
        }
    }
    sample
}
