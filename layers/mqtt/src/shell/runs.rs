//! One broker after the other. Each has a lease, and a feed without gaps.

use std::convert::Infallible;
use std::time::Duration;

use quorate_client::router::command::{
    Get, KeyChange, Operation, Range, Txn, WatchPosition, WatchScope,
};
use quorate_client::router::{Level, Listing, Polled, ReadOptions, poll};
use quorate_client::{Client, Error, Lease, Revision};
use quorate_protocol::access::Principal;
use quorate_protocol::ids::NodeId;
use quorate_protocol::rpc::kv::{DeviceCounts, Watch};
use quorate_protocol::settings::Settings;
use quorate_transport::own_node::Standing;
use rmqtt_codec::v5::DisconnectReasonCode;
use tokio::sync::watch::Receiver;
use tokio::time::{Instant, sleep, timeout};

use super::calls::{TIMEOUT, call};
use super::hub::Gateway;
use crate::core::{Broker, Input, LogLimits, Mirror, Request, records};

/// A dead gateway's devices count as online for this long, and if it was the router, the log waits as long. A gateway
/// keeps its devices through an outage of two thirds of it.
const LEASE_TTL: Duration = Duration::from_secs(5);

/// For how long the node may be cut off or behind before its devices are sent away.
const BEHIND_MAX: Duration = Duration::from_secs(4);

/// How often a gateway without devices looks whether another has had any. Then it stands by as a router.
const LOOK_INTERVAL: Duration = Duration::from_secs(2);

/// How long an observer waits for the first router before it warns. A machine's gateway needs one [`LOOK_INTERVAL`].
const ROUTER_WAIT: Duration = Duration::from_millis(2_500);

/// An observer sends its devices away if there has been no router for so long.
const ROUTER_ABSENT_MAX: Duration = Duration::from_secs(5);

/// How often a gateway says that another shard has its keys.
const ELSEWHERE_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// How long a planned stop waits for the last transactions of the connections.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(400);

/// How old the figures in the node's status may be.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// The pause after a failure.
const PAUSE: Duration = Duration::from_millis(100);

/// The pause after changes that are not ours. So other writers cost the gateway few calls.
const IDLE_PAUSE: Duration = Duration::from_millis(1);

/// The broker gets so many changes at once, for so long without a break.
const SLICE_CHANGES: usize = 16;
const SLICE_TIME: Duration = Duration::from_millis(2);

pub(super) async fn run_brokers(gateway: &Gateway) -> Infallible {
    let mut standing = gateway.node.standing();
    while !is_in_use(gateway).await {
        if timeout(LOOK_INTERVAL, gateway.wanted.notified()).await.is_ok() {
            break;
        }
    }
    loop {
        wait_for(&mut standing, |it| it.is_current).await;
        wait_for_prefix(gateway).await;
        if is_observer(gateway) {
            wait_for_router(gateway).await;
        }
        if let Ok(mut lease) = Client::from(gateway.client.clone()).lease(LEASE_TTL).await {
            let mut leaving = gateway.leaving();
            let why = tokio::select! {
                why = run(gateway, &mut lease, &mut standing) => Some(why),
                () = send_away(gateway, &mut leaving) => None,
            };
            gateway.stop();
            if why.is_none() {
                // If this fails, the lease ends by itself.
                let _ = lease.revoke().await;
                drop(leaving);
                return std::future::pending().await;
            }
            tracing::warn!(why, "the MQTT gateway has closed its connections");
            // The other gateways need not wait for it to end.
            tokio::spawn(lease.revoke());
        }
        sleep(PAUSE).await;
    }
}

/// Waits for a planned stop, and closes all connections. The broker gets a moment to store how far each has come.
async fn send_away(gateway: &Gateway, leaving: &mut Receiver<bool>) {
    drop(leaving.wait_for(|it| *it).await);
    let open: Vec<_> = gateway.lock().outboxes.keys().copied().collect();
    for id in open {
        gateway.input(Input::Closed(id, Some(DisconnectReasonCode::ServerShuttingDown)));
    }
    let is_busy = || gateway.lock().broker.as_ref().is_some_and(|it| it.gauges().connections > 0);
    let closed = async {
        while is_busy() {
            sleep(CLOSE_TIMEOUT / 50).await;
        }
    };
    let _ = timeout(CLOSE_TIMEOUT, closed).await;
}

/// Keeps the figures in the node's status current.
async fn report(gateway: &Gateway) -> Infallible {
    loop {
        let gauges = gateway.lock().broker.as_ref().map(Broker::gauges);
        gateway.reported.send_replace(gauges.map(|it| DeviceCounts {
            online: it.connections as u64,
            sessions: it.sessions as u64,
            log_messages: it.log_messages as u64,
            log_bytes: it.log_bytes as u64,
            log_bytes_max: it.log_bytes_max,
            cut: it.cut,
        }));
        sleep(REPORT_INTERVAL).await;
    }
}

async fn is_in_use(gateway: &Gateway) -> bool {
    gateway.node.with_standing(|it| it.has_caught_up) && has_key(gateway, records::all_keys()).await
}

/// Whether our own state has a key of the broker in this range.
async fn has_key(gateway: &Gateway, range: Range) -> bool {
    let options = ReadOptions::default().level(Level::Weak).timeout(LOOK_INTERVAL);
    let get = Get { limit: Some(1), keys_only: true, ..Get::system(range) };
    let found = gateway.client.query(Txn::of([Operation::Get(get)]), options).await;
    found.is_ok_and(|found| found.result.item().is_some())
}

/// A broker counts on one order of revisions, so its shard must have all keys of `mqtt_prefix`. Until then, its devices
/// are refused.
async fn wait_for_prefix(gateway: &Gateway) {
    let mut log_at = Instant::now();
    while gateway.node.with_standing(|it| it.shard.is_some()) {
        let prefix = gateway.node.with_standing(|it| it.settings.mqtt_prefix.clone());
        let get = Get { limit: Some(0), ..Get::of(Range::prefix(&prefix.as_str().into())) };
        let options = ReadOptions::default().level(Level::Weak).timeout(LOOK_INTERVAL);
        let found = gateway.client.query(Txn::of([Operation::Get(get)]), options).await;
        let Err(Error::Failed(why)) = found else { return };
        if Instant::now() >= log_at {
            log_at = Instant::now() + ELSEWHERE_LOG_INTERVAL;
            tracing::error!(
                "refusing MQTT clients: a gateway serves only its own shard, and {why}. Connect \
                 them to the shard that owns {prefix}, or give this shard another mqtt_prefix"
            );
        }
        sleep(PAUSE).await;
    }
}

fn is_observer(gateway: &Gateway) -> bool {
    gateway.node.with_standing(|it| it.node.is_some_and(NodeId::is_observer))
}

/// An observer is never the router, so it needs the gateway of a machine. Until one routes, its devices are refused.
async fn wait_for_router(gateway: &Gateway) {
    let mut warn_at = Some(Instant::now() + ROUTER_WAIT);
    while !has_key(gateway, Range::Key(records::router_key())).await {
        // The gateways of machines rest until the broker has a key.
        if !has_key(gateway, records::all_keys()).await {
            let txn = Txn::of([records::put(records::wanted_key(), &())]);
            let request = Request::Change { who: Principal::Machine, txn, needs_room: false };
            let _ = call(&gateway.client, request).await;
        }
        if warn_at.take_if(|at| Instant::now() >= *at).is_some() {
            tracing::error!(
                "refusing MQTT clients: an observer needs an MQTT gateway on a machine of the \
                 cluster, and none is running; start the machines with --mqtt too"
            );
        }
        sleep(PAUSE).await;
    }
}

/// Completes when there has been no router for too long. Without one, no will is published and no message is logged.
async fn miss_router(gateway: &Gateway) {
    let mut seen_at = Instant::now();
    while seen_at.elapsed() < ROUTER_ABSENT_MAX {
        sleep(REPORT_INTERVAL).await;
        if gateway.lock().broker.as_ref().is_none_or(|it| it.mirror().router().is_some()) {
            seen_at = Instant::now();
        }
    }
}

/// Returns why it has ended.
async fn run(gateway: &Gateway, lease: &mut Lease, standing: &mut Receiver<Standing>) -> String {
    let Standing { node, settings, .. } = standing.borrow_and_update().clone();
    let Some(node) = node else { return "the gateway's node has not registered".to_owned() };
    let lease_id = lease.id();
    let serve = async {
        let mut listing =
            Listing::new(&gateway.client, Get::system(records::all_keys()), ReadOptions::default());
        let mut items = Vec::new();
        while let Some(page) = listing.next().await? {
            items.extend(page);
        }
        let revision = listing.first().expect("a page was read").result.revision;
        let mirror =
            Mirror::load(settings.mqtt_prefix.clone(), &std::mem::take(&mut items), revision);
        let after = WatchPosition { revision: mirror.revision(), changes: 0 };
        let prefix = mirror.prefix().to_owned();
        let limits = gateway.node.with_standing(|it| limits_of(&it.settings));
        gateway.start(|counts| Broker::new(node, lease_id, mirror, limits, counts));
        feed(gateway, &prefix, after).await
    };
    tokio::select! {
        ended = serve => ended.map_or_else(|error| error.to_string(), str::to_owned),
        never = report(gateway) => match never {},
        () = miss_router(gateway), if node.is_observer() => "no machine runs an MQTT gateway".to_owned(),
        () = lease.ended() => "the gateway's lease may have expired".to_owned(),
        why = follow_standing(gateway, standing) => why.to_owned(),
    }
}

/// Gives the broker all changes after a position. Returns why it cannot go on.
async fn feed(
    gateway: &Gateway,
    prefix: &str,
    mut after: WatchPosition,
) -> Result<&'static str, Error> {
    let range = Range::prefix(&prefix.into());
    let tenures_seen = Some(after.revision);
    loop {
        let watch = Watch {
            range: range.clone(),
            after,
            previous: false,
            eager: true,
            scope: WatchScope::Layers,
            tenures_seen,
        };
        match poll(&gateway.client, watch, 2 * TIMEOUT).await {
            Ok(Polled { changes, up_to, access_changed }) => {
                let is_idle = changes.is_empty();
                give_in_slices(gateway, changes, up_to.revision, access_changed).await;
                if gateway.lock().broker.as_ref().is_some_and(|it| it.mirror().is_outdated()) {
                    return Ok("another gateway uses a different mqtt_prefix");
                }
                after = up_to;
                if is_idle {
                    sleep(IDLE_PAUSE).await;
                }
            }
            Err(Error::Compacted { oldest }) => {
                if !gateway.lock().broker.as_mut().is_some_and(|broker| broker.skip_to(oldest)) {
                    return Err(Error::Compacted { oldest });
                }
                after = WatchPosition { revision: oldest, changes: 0 };
            }
            Err(moved @ Error::Failed(_)) => return Err(moved),
            // The node is behind or busy. `follow_standing` bounds how long that may last.
            Err(_) => sleep(PAUSE).await,
        }
    }
}

/// A message for many subscribers takes long. The lease and the connections get their turns in between.
async fn give_in_slices(
    gateway: &Gateway,
    changes: Vec<KeyChange>,
    through: Revision,
    access_changed: Revision,
) {
    let mut changes = changes.into_iter().peekable();
    let mut began = Instant::now();
    loop {
        let slice = changes.by_ref().take(SLICE_CHANGES).collect();
        let before_next = changes.peek().map(|next| Revision(next.revision.0 - 1));
        gateway.input(Input::Changes {
            changes: slice,
            through: before_next.unwrap_or(through),
            access_changed,
        });
        if before_next.is_none() {
            return;
        }
        if began.elapsed() >= SLICE_TIME {
            tokio::task::yield_now().await;
            began = Instant::now();
        }
    }
}

/// Passes on new settings. Returns when the broker cannot go on.
async fn follow_standing(gateway: &Gateway, standing: &mut Receiver<Standing>) -> &'static str {
    loop {
        let settings = standing.borrow_and_update().settings.clone();
        gateway.input(Input::Limits(limits_of(&settings)));
        wait_for(standing, |it| !it.is_current || it.settings.version != settings.version).await;
        if timeout(BEHIND_MAX, wait_for(standing, |it| it.is_current)).await.is_err() {
            return "the gateway's node has no contact with a coordinator, or is lagging";
        }
    }
}

async fn wait_for(standing: &mut Receiver<Standing>, test: impl FnMut(&Standing) -> bool) {
    drop(standing.wait_for(test).await.expect("the gateway has the sender"));
}

fn limits_of(settings: &Settings) -> LogLimits {
    LogLimits { bytes_max: settings.mqtt_log_bytes, keep: settings.mqtt_log_keep_ms }
}
