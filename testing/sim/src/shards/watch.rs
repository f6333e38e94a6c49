//! Runs the real `Watcher`. This module simulates the polls that the client library sends.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll as Progress;

use futures::FutureExt as _;
use futures::future::{LocalBoxFuture, poll_fn};
use quorate_client::connection::core::Route;
use quorate_client::router::Level;
use quorate_client::shards::core::{Cut, Interrupted, Poll, Watcher, cut};
use quorate_protocol::access::Principal;
use quorate_protocol::command::{WatchPosition, WatchScope};
use quorate_protocol::ids::ShardId;
use quorate_protocol::rpc::kv::{KvRequest, KvResponse, Watch, WatchReply};
use quorate_protocol::time::Millis;

use super::caller::Caller;
use super::world::World;
use crate::rng::RngExt as _;

/// The timeout of a poll at one node. A node responds within a second, even if nothing has changed.
const POLL_TIMEOUT: Millis = Millis(1_500);

/// The delay before a failed step is repeated.
const RETRY_PAUSE: Millis = Millis(200);

/// The time for which the client library waits for keys that may still be on their way to a shard.
const EARLY_WAIT: Millis = Millis(3_000);

/// Watches a range until the run ends, restarting the watch whenever it is interrupted.
pub(super) async fn run(world: Rc<World>, local: ShardId) {
    let connect =
        || Caller::new(&world, Principal::Machine, world.entry_point(local), Arc::default());
    let mut caller = connect();
    loop {
        if caller.is_stranded() {
            caller = connect();
        }
        caller.refresh_map(caller.local).await;
        let range = world.draw(|rng| world.plan.any_span(rng));
        let began = world.checks(|checks| checks.watches.now());
        let Ok((_, cut)) = cut(&caller.route(None).await, &range, Level::Linearizable).await else {
            world.sleep(RETRY_PAUSE).await;
            continue;
        };
        let id = world.number();
        world.log(|| format!("watcher {id} begins after {cut:?}"));
        world.checks(|checks| checks.watches.begin((id, began), &world.plan.keys, &cut));
        let (shard, why, has_waited) = follow(&caller, id, &cut).await;
        world.log(|| format!("watcher {id} ends at {shard}: {why:?}"));
        world.count("watch interrupted");
        if matches!(why, Interrupted::Compacted { .. })
            && !has_waited
            && caller.find(shard).is_ok()
            && !caller.is_stranded()
        {
            world.check(|checks| checks.watches.compacted(began, shard, &range));
        }
        world.checks(|checks| checks.watches.end(id));
    }
}

/// Returns where and why the watch has ended, and whether it had waited in vain for keys to arrive there.
async fn follow(caller: &Caller, id: u64, cut: &Cut) -> (ShardId, Interrupted, bool) {
    let world = &caller.world;
    let mut watcher = match &cut.0[..] {
        [(range, shard, revision)] if world.percent(50) => {
            Watcher::after(range, *shard, WatchPosition { revision: *revision, changes: 0 })
        }
        _ => Watcher::after_cut(cut),
    };
    let slowness = Millis(world.draw(|rng| rng.one_of(&[1, 30, 600, 2_000])));
    let mut calls: BTreeMap<ShardId, (Poll, LocalBoxFuture<'_, WatchReply>)> = BTreeMap::new();
    let mut early_polls = 0;
    loop {
        if world.is_stormy() {
            world.sleep_up_to(slowness).await;
        }
        let wanted = watcher.polls();
        calls.retain(|shard, (poll, _)| wanted.get(shard) == Some(poll));
        for (shard, poll) in wanted {
            calls
                .entry(shard)
                .or_insert_with(|| (poll.clone(), ask(caller, shard, poll).boxed_local()));
        }
        let (shard, reply) = poll_fn(|context| {
            for (shard, (_, call)) in &mut calls {
                if let Progress::Ready(reply) = call.poll_unpin(context) {
                    return Progress::Ready((*shard, reply));
                }
            }
            Progress::Pending
        })
        .await;
        let poll = calls.remove(&shard).map(|(poll, _)| poll);
        world.log(|| format!("watcher {id} at {shard}: {poll:?} -> {reply:?}"));
        let before = matches!(reply, WatchReply::Tenures { .. }).then(|| watcher.clone());
        let taken = match reply {
            WatchReply::Changes { changes, up_to, .. } => {
                watcher.take_changes(shard, changes, up_to)
            }
            WatchReply::Tenures { tenures, up_to } => {
                watcher.take_tenures(shard, &tenures, up_to).map(|()| Vec::new())
            }
            WatchReply::Compacted { oldest } => Err(Interrupted::Compacted { oldest }),
            WatchReply::Refused(why) => panic!("no node refuses a machine's watch: {why}"),
        };
        match taken {
            Ok(changes) => {
                if before.is_some() {
                    early_polls = 0;
                }
                for change in &changes {
                    world.count("change watched");
                    world.check(|checks| checks.watches.deliver(id, change));
                }
            }
            Err(why) => {
                let Some(before) = before.filter(|_| watcher.may_be_early(shard)) else {
                    return (shard, why, false);
                };
                if RETRY_PAUSE.times(early_polls) >= EARLY_WAIT {
                    return (shard, why, true);
                }
                world.count("watch arrived early");
                watcher = before;
                early_polls += 1;
                world.sleep(RETRY_PAUSE).await;
            }
        }
    }
}

/// Polls a shard until it answers.
async fn ask(caller: &Caller, shard: ShardId, poll: Poll) -> WatchReply {
    let world = &caller.world;
    let Poll { range, after, tenures_seen } = poll;
    let watch = Watch {
        range,
        after,
        previous: false,
        eager: false,
        scope: WatchScope::Changes,
        tenures_seen: Some(tenures_seen),
    };
    loop {
        if caller.is_stranded() {
            // The application must be restarted with other addresses.
            return WatchReply::Compacted { oldest: after.revision };
        }
        if caller.find(shard).is_ok() {
            let request = KvRequest::Watch { watch: watch.clone(), user: None };
            let route = Route::AnyNode { timeout: POLL_TIMEOUT, max_age: None };
            let deadline = world.now() + POLL_TIMEOUT.times(2);
            if let Ok(KvResponse::Watch(reply)) =
                caller.call(shard, (request, route), deadline).await
            {
                return reply;
            }
        } else if shard <= caller.map().last {
            // The shard was removed, and its history with it.
            return WatchReply::Compacted { oldest: after.revision };
        }
        world.sleep_up_to(RETRY_PAUSE).await;
        caller.refresh_map(caller.local).await;
    }
}
