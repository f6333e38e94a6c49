//! Runs successive brokers. Each broker has its own lease, and a feed without gaps.

use std::time::Duration;

use quorate_client::router::command::{
    Get, Item, Operation, Range, Txn, WatchPosition, WatchScope,
};
use quorate_client::router::{Cursors, Level, Listing, Polled, ReadOptions, poll};
use quorate_client::{Client, Error, Lease};
use quorate_protocol::access::Principal;
use quorate_protocol::ids::{NodeId, ShardId};
use quorate_protocol::rpc::kv::{DeviceCounts, Watch};
use quorate_transport::dial::stub::within;
use quorate_transport::listen::own_node::Standing;
use rmqtt_codec::v5::DisconnectReasonCode;
use tokio::sync::watch::Receiver;
use tokio::time::{Instant, sleep, timeout};

use super::calls::{TIMEOUT, call};
use super::hub::Gateway;
use super::limits::{follow_settings, limits_of};
use crate::core::{Broker, CURSOR, Input, Mirror, Request, records};
use crate::devices::shared_subscriptions_warning;

/// The TTL of a gateway's lease. After a gateway crashes, its devices count as online for this long. If that gateway
/// was the router, no messages are logged during that time. A running gateway keeps its devices through a cluster
/// outage of up to two thirds of the TTL.
const LEASE_TTL: Duration = Duration::from_secs(5);

/// The maximum time for which the node can be partitioned or lagging before the gateway disconnects its devices.
const BEHIND_MAX: Duration = Duration::from_secs(4);

/// The interval at which a gateway without devices checks whether a device has ever connected to another gateway. If
/// so, the idle gateway starts a broker, so that it can take over as the router.
const LOOK_INTERVAL: Duration = Duration::from_secs(2);

/// The time that an observer waits for the first router before it logs a warning. A machine's gateway needs one
/// [`LOOK_INTERVAL`] to start.
const ROUTER_WAIT: Duration = Duration::from_millis(2_500);

/// An observer disconnects its devices if there has been no router for this long.
const ROUTER_ABSENT_MAX: Duration = Duration::from_secs(5);

/// The interval between log messages reporting that another shard owns the gateway's keys.
const ELSEWHERE_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The time that a graceful shutdown waits for the last transactions of the connections.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(400);

/// The interval at which the figures in the node's status are refreshed.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// The interval at which the router looks at its cursor, and the part of the history that the cursor may hold.
const CURSOR_INTERVAL: Duration = Duration::from_millis(250);
const CURSOR_PERCENT_MAX: u64 = 10;

/// The pause after a failure.
const PAUSE: Duration = Duration::from_millis(100);

/// The pause after a poll that returned no changes for the broker. Without the pause, every write to unrelated keys
/// could cause another poll.
const IDLE_PAUSE: Duration = Duration::from_millis(1);

pub(super) async fn run_brokers(gateway: &Gateway) -> ! {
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
        let mut lease = match Client::from(gateway.client.clone()).lease(LEASE_TTL).await {
            Ok(lease) => lease,
            Err(why) => {
                gateway.readiness().set_stopped(&format!("it cannot get a lease: {why}"));
                sleep(PAUSE).await;
                continue;
            }
        };
        let mut leaving = gateway.leaving();
        let why = tokio::select! {
            why = run(gateway, &mut lease, &mut standing) => Some(why),
            () = send_away(gateway, &mut leaving) => None,
        };
        gateway.stop();
        gateway.readiness().set_stopped(why.as_deref().unwrap_or("the machine is stopping"));
        if why.is_none() {
            // If the revocation fails, the lease expires by itself.
            let _ = lease.revoke().await;
            drop(leaving);
            std::future::pending::<!>().await;
        }
        tracing::warn!(why, "the MQTT gateway has closed its connections");
        // Revoke the lease, so that the other gateways need not wait for it to expire.
        tokio::spawn(lease.revoke());
        sleep(PAUSE).await;
    }
}

/// Waits for a graceful shutdown, and closes all connections. The broker gets a short time to store the progress of
/// each session.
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
async fn report(gateway: &Gateway) -> ! {
    loop {
        let gauges = gateway.lock().broker.as_ref().map(Broker::gauges);
        let next = gauges.filter(|it| it.is_router).and_then(|it| it.unrouted_revisions);
        gateway.readiness().set_unrouted(next, std::time::Instant::now());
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

/// Makes the router advance its cursor before large writes of other keys push it out of the history.
async fn watch_cursor(gateway: &Gateway) -> ! {
    loop {
        sleep(CURSOR_INTERVAL).await;
        if gateway.lock().broker.as_ref().is_none_or(|it| !it.gauges().is_router) {
            continue;
        }
        let all = Cursors::new(&gateway.client).list(TIMEOUT).await.unwrap_or_default();
        // The last move has created a revision itself.
        let own = all.iter().find(|it| it.cursor.name.as_str() == CURSOR && it.behind > 1);
        let Some(own) = own else { continue };
        let node = gateway.client.calls(Level::Stale).status(within(TIMEOUT)).await;
        let bytes_max = node.map_or(u64::MAX, |it| it.history_bytes_max / 100 * CURSOR_PERCENT_MAX);
        if own.has_lost() || own.history_bytes > bytes_max {
            gateway.input(Input::CursorLags);
        }
    }
}

async fn is_in_use(gateway: &Gateway) -> bool {
    gateway.node.with_standing(|it| it.has_caught_up) && has_key(gateway, records::all_keys()).await
}

/// Returns whether the local node's state has a key of the broker in this range.
async fn has_key(gateway: &Gateway, range: Range) -> bool {
    let options = ReadOptions::default().level(Level::Stale).timeout(LOOK_INTERVAL);
    let get = Get { limit: Some(1), keys_only: true, ..Get::system(range) };
    let found = gateway.client.query(Txn::of([Operation::Get(get)]), options).await;
    found.is_ok_and(|found| found.result.item().is_some())
}

/// Waits until this is the first shard, and it owns all keys under `mqtt_prefix`. A broker cannot span shards, because it
/// relies on a single order of revisions. Its sessions cannot move, and only the first shard is never removed. Devices
/// are refused during the wait.
async fn wait_for_prefix(gateway: &Gateway) {
    let mut log_at = Instant::now();
    while let Some(shard) = gateway.node.with_standing(|it| it.shard) {
        let why = if shard == ShardId::FIRST {
            let prefix = gateway.node.with_standing(|it| it.settings.mqtt_prefix.clone());
            let get = Get { limit: Some(0), ..Get::of(Range::prefix(&prefix.as_str().into())) };
            let options = ReadOptions::default().level(Level::Stale).timeout(LOOK_INTERVAL);
            let found = gateway.client.query(Txn::of([Operation::Get(get)]), options).await;
            let Err(Error::Failed(why)) = found else { return };
            gateway.readiness().set_prefix_moved();
            format!(
                "{why}. The first shard needs all keys under {prefix}: run `quorate shard move 1 --prefix {prefix}`"
            )
        } else {
            gateway.readiness().set_unused();
            format!("this is {shard}; connect them to the machines of shard 1")
        };
        if Instant::now() >= log_at {
            log_at = Instant::now() + ELSEWHERE_LOG_INTERVAL;
            tracing::error!("refusing MQTT clients: {why}");
        }
        sleep(PAUSE).await;
    }
}

fn is_observer(gateway: &Gateway) -> bool {
    gateway.node.with_standing(|it| it.node.is_some_and(NodeId::is_observer))
}

/// Waits until a machine's gateway is the router, because an observer can never be the router. Devices are refused
/// until then.
async fn wait_for_router(gateway: &Gateway) {
    let mut warn_at = Some(Instant::now() + ROUTER_WAIT);
    while !has_key(gateway, Range::Key(records::router_key())).await {
        // The gateways on the machines stay idle until the broker has a key, so write one.
        if !has_key(gateway, records::all_keys()).await {
            let txn = Txn::of([records::put(records::wanted_key(), &())]);
            let request = Request::Change { who: Principal::Machine, txn, needs_room: false };
            let _ = call(&gateway.client, request, &Default::default()).await;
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

/// Completes when the cluster has had no router for too long. Without a router, no will message is published and no
/// message is logged.
async fn miss_router(gateway: &Gateway) {
    let mut seen_at = Instant::now();
    while seen_at.elapsed() < ROUTER_ABSENT_MAX {
        sleep(REPORT_INTERVAL).await;
        if gateway.lock().broker.as_ref().is_none_or(|it| it.mirror().router().is_some()) {
            seen_at = Instant::now();
        }
    }
}

/// Runs one broker. Returns the reason why it stopped.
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
        delete_obsolete(gateway, &items).await;
        // A large log takes long to load, and this thread must renew the lease meanwhile.
        let prefix = settings.mqtt_prefix.clone();
        let loading = tokio::task::spawn_blocking(move || Mirror::load(prefix, &items, revision));
        let Ok(mirror) = loading.await else { return Ok("the sessions could not be loaded") };
        let after = WatchPosition { revision: mirror.revision(), changes: 0 };
        let prefix = mirror.prefix().to_owned();
        let limits = gateway.node.with_standing(|it| limits_of(&it.settings));
        gateway.start(|counts| Broker::new(node, lease_id, mirror, limits, counts));
        gateway.readiness().set_running(LEASE_TTL);
        tokio::select! {
            ended = feed(gateway, &prefix, after) => ended,
            never = follow_settings(gateway) => match never {},
        }
    };
    tokio::select! {
        ended = serve => ended.map_or_else(|error| error.to_string(), str::to_owned),
        never = watch_cursor(gateway) => match never {},
        never = report(gateway) => match never {},
        () = miss_router(gateway), if node.is_observer() => "no machine runs an MQTT gateway".to_owned(),
        () = lease.ended() => "the gateway's lease may have expired".to_owned(),
        why = follow_standing(standing) => why.to_owned(),
    }
}

/// Deletes the shared subscriptions of an earlier release. After a failure, the next broker tries again.
async fn delete_obsolete(gateway: &Gateway, items: &[Item]) {
    let keys: Vec<_> =
        items.iter().map(|it| &it.key).filter(|it| records::is_obsolete(it)).collect();
    if let Some(warning) = shared_subscriptions_warning(keys.iter().copied().cloned()) {
        tracing::warn!("{warning}");
    }
    for chunk in keys.chunks(1_000) {
        let deletes = chunk.iter().map(|key| records::delete(Range::Key((*key).clone())));
        let txn = Txn::of(Vec::from_iter(deletes));
        let request = Request::Change { who: Principal::Machine, txn, needs_room: false };
        if call(&gateway.client, request, &Default::default()).await.is_err() {
            return;
        }
    }
}

/// Gives the broker all changes after a position. Returns the reason why the feed cannot continue.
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
        // Fetch the next changes while the broker applies the previous ones.
        let applied = async {
            gateway.changes_applied().await;
            let is_outdated =
                gateway.lock().broker.as_ref().is_some_and(|it| it.mirror().is_outdated());
            if is_outdated { Err("another gateway uses a different mqtt_prefix") } else { Ok(()) }
        };
        let polled = async { Ok(poll(&gateway.client, watch, 2 * TIMEOUT).await) };
        let polled = match tokio::try_join!(applied, polled) {
            Ok(((), polled)) => polled,
            Err(why) => return Ok(why),
        };
        match polled {
            Ok(Polled { changes, up_to, access_changed }) => {
                let is_idle = changes.is_empty();
                gateway.input(Input::Changes { changes, through: up_to.revision, access_changed });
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

/// Returns when the gateway's node has been behind for so long that the broker cannot continue.
async fn follow_standing(standing: &mut Receiver<Standing>) -> &'static str {
    loop {
        wait_for(standing, |it| !it.is_current).await;
        if timeout(BEHIND_MAX, wait_for(standing, |it| it.is_current)).await.is_err() {
            return "the gateway's node has no contact with a coordinator, or is lagging";
        }
    }
}

async fn wait_for(standing: &mut Receiver<Standing>, test: impl FnMut(&Standing) -> bool) {
    drop(standing.wait_for(test).await.expect("the gateway has the sender"));
}
