//! Runs the real `Watcher`. This module simulates the polls that the client library sends, and the nodes' responses.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll as Progress;

use futures::FutureExt as _;
use futures::future::{LocalBoxFuture, poll_fn};
use quorate_client::router::Level;
use quorate_client::shards::core::{Cut, Interrupted, Poll, Watcher, cut};
use quorate_protocol::access::Principal;
use quorate_protocol::command::{WatchPosition, WatchScope};
use quorate_protocol::ids::{Revision, ShardId};
use quorate_protocol::rpc::kv::WatchReply;
use quorate_protocol::time::Millis;
use quorate_store::Store;

use super::caller::Caller;
use super::cluster::{Cluster, Node};
use super::world::{TRY_TIMEOUT, World};
use crate::rng::RngExt as _;

/// The maximum time that a poll waits at a node.
const WAIT: Millis = Millis(800);

/// Watches a range until the run ends, restarting the watch whenever it is interrupted.
pub(super) async fn run(world: Rc<World>, local: ShardId) {
    let caller = Caller::new(&world, Principal::Machine, local, Arc::default());
    loop {
        caller.refresh_map(local).await;
        let range = world.draw(|rng| world.plan.any_span(rng));
        let began = world.checks(|checks| checks.watches.now());
        let Ok((_, cut)) = cut(&caller.route(None).await, &range, Level::Majority).await else {
            world.sleep(WAIT).await;
            continue;
        };
        let id = world.number();
        world.log(|| format!("watcher {id} begins after {cut:?}"));
        world.checks(|checks| checks.watches.begin(id, &world.plan.keys, &cut));
        let (shard, why) = follow(&caller, id, &cut).await;
        world.log(|| format!("watcher {id} ends at {shard}: {why:?}"));
        world.count("watch interrupted");
        if matches!(why, Interrupted::Compacted { .. }) && caller.find(shard).is_ok() {
            world.check(|checks| checks.watches.compacted(began, shard, &range));
        }
        world.checks(|checks| checks.watches.end(id));
    }
}

async fn follow(caller: &Caller, id: u64, cut: &Cut) -> (ShardId, Interrupted) {
    let world = &caller.world;
    let mut watcher = match &cut.0[..] {
        [(range, shard, revision)] if world.percent(50) => {
            Watcher::after(range, *shard, WatchPosition { revision: *revision, changes: 0 })
        }
        _ => Watcher::after_cut(cut),
    };
    let slowness = Millis(world.draw(|rng| rng.one_of(&[1, 30, 600, 2_000])));
    let mut calls: BTreeMap<ShardId, (Poll, LocalBoxFuture<'_, WatchReply>)> = BTreeMap::new();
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
                for change in &changes {
                    world.count("change watched");
                    world.check(|checks| checks.watches.deliver(id, change));
                }
            }
            Err(why) => return (shard, why),
        }
    }
}

/// Polls a shard until it answers.
async fn ask(caller: &Caller, shard: ShardId, poll: Poll) -> WatchReply {
    let world = &caller.world;
    loop {
        if caller.find(shard).is_ok() {
            let poll = poll.clone();
            let serve = async move |world: &World| serve(world, shard, poll).await;
            if let Some(reply) = world.call(shard, world.now() + WAIT + TRY_TIMEOUT, serve).await {
                return reply;
            }
        } else if shard <= caller.map().last {
            // The shard was removed, and its history with it.
            return WatchReply::Compacted { oldest: poll.after.revision };
        }
        caller.refresh_map(caller.local).await;
    }
}

async fn serve(world: &World, shard: ShardId, mut poll: Poll) -> WatchReply {
    let node = world.any_node(shard);
    let deadline = world.now() + WAIT;
    let news = async {
        loop {
            let bytes_max = world.plan.watch_bytes;
            if let Some(reply) = world.at(shard, |it| look(it.store_of(node), &mut poll, bytes_max))
            {
                return reply;
            }
            if node == Node::Coordinator || world.at(shard, |cluster| cluster.lag() == 0) {
                let _ = world.at(shard, Cluster::next_entry).await;
            }
            if node == Node::Member {
                world.sleep_up_to(Millis(40)).await;
                world.replicate(shard);
            }
        }
    };
    let reply = world.executor.until(deadline, news).await;
    reply.unwrap_or(WatchReply::Changes {
        changes: Vec::new(),
        up_to: poll.after,
        access_changed: Revision(0),
    })
}

/// Returns the reply to a poll, or `None` if there is nothing new. Advances the poll's position.
fn look(store: &Store, poll: &mut Poll, bytes_max: usize) -> Option<WatchReply> {
    let range = &poll.range;
    if store.owners_changed() > poll.tenures_seen
        && store.tenures_changed(range) > poll.tenures_seen
    {
        return Some(WatchReply::Tenures { tenures: store.tenures(range), up_to: poll.after });
    }
    if store.revision() <= poll.after.revision {
        return None;
    }
    match store.changes_after(poll.after, (range, WatchScope::Changes), bytes_max) {
        Err(oldest) => Some(WatchReply::Compacted { oldest }),
        Ok((changes, up_to)) => {
            poll.after = up_to;
            let is_due = !changes.is_empty() || store.revision() > up_to.revision;
            is_due.then_some(WatchReply::Changes { changes, up_to, access_changed: Revision(0) })
        }
    }
}
