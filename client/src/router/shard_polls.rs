//! The polls of a cross-shard watch. Each shard has one poll, which stays in flight while other shards respond.

use std::collections::BTreeMap;
use std::fmt;
use std::task::Poll as Ready;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, poll_fn};
use quorate_protocol::command::{CommandError, KeyChange, WatchPosition};
use quorate_protocol::ids::{Revision, ShardId};
use quorate_protocol::rpc::kv::{Watch, WatchReply};
use quorate_protocol::shard::Moved;
use quorate_transport::boxed;
use quorate_transport::sync::Mutex;
use tokio::time::sleep;

use super::clusters::backoff;
use super::handle::Router;
use super::poll::{poll_reply, poll_until_answered};
use crate::connection::OwnNode;
use crate::error::Error;
use crate::shards::core::{Cut, Interrupted, Poll, Watcher, one_revision};
use crate::time::DEFAULT_TIMEOUT;

/// The placeholder shard id that is used when the client talks to a single cluster and has no shard map.
const ONLY: ShardId = ShardId(0);

/// The number of polls for which a watch waits for keys that [may be on their way](Watcher::may_be_early) to a shard. They
/// take about three seconds.
const EARLY_POLLS_MAX: u32 = 90;

type Calls = BTreeMap<ShardId, (Poll, BoxFuture<'static, Result<WatchReply, Error>>)>;

pub(crate) struct Polls {
    watcher: Watcher,
    /// The polls in flight. The mutex exists only to make the watch `Sync`.
    calls: Mutex<Calls>,
    /// The number of wrong guesses about which shard the start revision belongs to.
    guesses: u32,
    /// The number of consecutive polls that have arrived at a shard before the keys that are moving there.
    early_polls: u32,
    /// The shard that responded most recently.
    last: ShardId,
}

impl fmt::Debug for Polls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.watcher.fmt(f)
    }
}

impl Polls {
    fn of(watcher: Watcher) -> Box<Self> {
        Box::new(Self { watcher, calls: Mutex::default(), guesses: 0, early_polls: 0, last: ONLY })
    }

    pub(crate) fn after_cut(cut: &Cut) -> Box<Self> {
        Self::of(Watcher::after_cut(cut))
    }

    /// Continues a watch from a single position instead of a cut. `is_local` is true if the watch has been polling the
    /// cluster at the router's addresses.
    #[boxed]
    pub(crate) async fn after(
        router: &Router,
        watch: &Watch,
        is_local: bool,
    ) -> Result<Box<Self>, Error> {
        let Some(clusters) = router.clusters() else {
            return Ok(Self::of(Watcher::after(&watch.range, ONLY, watch.after)));
        };
        while !router.is_sharded() {
            match router.shard_status(DEFAULT_TIMEOUT).await {
                Ok(Some(_)) => {}
                Ok(None) => sleep(backoff(u32::MAX)).await,
                Err(Error::Unavailable { .. }) => {
                    router.check_not_replaced().await?;
                    sleep(backoff(u32::MAX)).await;
                }
                Err(error) => return Err(error),
            }
        }
        let shard = clusters
            .local()
            .filter(|_| is_local)
            .unwrap_or_else(|| clusters.map().shard_of(watch.range.first()));
        Ok(Self::of(Watcher::after(&watch.range, shard, watch.after)))
    }

    pub(crate) fn position(&self) -> WatchPosition {
        self.watcher.position()
    }

    pub(crate) fn cut(&self) -> Cut {
        self.watcher.cut()
    }

    /// Returns the shard that responded last, if it has returned only part of this revision.
    pub(crate) fn shard_within(&self, revision: Revision) -> Option<ShardId> {
        self.watcher.is_within(self.last, revision).then_some(self.last)
    }

    /// Waits for the next response from any shard, or from `only` if given. `watch` specifies the range and what to
    /// return. This method is cancel safe.
    #[boxed]
    pub(crate) async fn poll(
        &mut self,
        router: &Router,
        watch: &Watch,
        only: Option<ShardId>,
        timeout: Duration,
    ) -> Result<Vec<KeyChange>, Error> {
        let wanted = self.watcher.polls();
        let calls = self.calls.get_mut();
        calls.retain(|shard, (poll, _)| wanted.get(shard) == Some(poll));
        for (shard, poll) in wanted {
            calls.entry(shard).or_insert_with(|| {
                let Poll { range, after, tenures_seen } = poll.clone();
                let watch =
                    Watch { range, after, tenures_seen: Some(tenures_seen), ..watch.clone() };
                (poll, ask(router.clone(), shard, watch, timeout).boxed())
            });
        }
        // Check the shard that responded last after all others, so that a busy shard cannot starve them.
        let last = self.last;
        let (shard, reply) = poll_fn(|context| {
            let heard = calls.iter_mut().filter(|(shard, _)| only.is_none_or(|it| it == **shard));
            let (later, earlier): (Vec<_>, Vec<_>) = heard.partition(|(shard, _)| **shard > last);
            let mut ready = later.into_iter().chain(earlier).filter_map(|(shard, (_, call))| {
                match call.poll_unpin(context) {
                    Ready::Ready(reply) => Some((*shard, reply)),
                    Ready::Pending => None,
                }
            });
            ready.next().map_or(Ready::Pending, Ready::Ready)
        })
        .await;
        calls.remove(&shard);
        self.last = shard;
        let reply = reply?;
        // Applying tenures may fail halfway. Save the state, so that the next call fails in the same way.
        let before = matches!(reply, WatchReply::Tenures { .. }).then(|| self.watcher.clone());
        let taken = match reply {
            WatchReply::Changes { changes, up_to, .. } => {
                self.watcher.take_changes(shard, changes, up_to)
            }
            WatchReply::Tenures { tenures, up_to } => {
                self.watcher.take_tenures(shard, &tenures, up_to).map(|()| Vec::new())
            }
            WatchReply::Compacted { oldest } => Err(Interrupted::Compacted { oldest }),
            WatchReply::Refused(why) => return Err(Error::Refused(why)),
        };
        let interrupted = match taken {
            Ok(changes) => {
                if before.is_some() {
                    self.early_polls = 0;
                }
                return Ok(changes);
            }
            Err(interrupted) => interrupted,
        };
        if let Some(before) = before {
            let may_be_early = self.watcher.may_be_early(shard) && shard != ONLY;
            self.watcher = before;
            if may_be_early && self.early_polls < EARLY_POLLS_MAX {
                self.early_polls += 1;
                sleep(backoff(self.early_polls)).await;
                return Ok(Vec::new());
            }
        }
        match interrupted {
            Interrupted::Compacted { oldest } => Err(Error::Compacted { oldest }),
            _ if shard == ONLY => {
                let own = router.connection().links().own_node().and_then(OwnNode::shard);
                let key = watch.range.first().clone();
                let moved = Moved { key, from: own.unwrap_or_default(), hint: None };
                Err(Error::Failed(CommandError::Moved(Box::new(moved))))
            }
            Interrupted::SeveralShards => Err(one_revision(&watch.range)),
            Interrupted::Elsewhere => {
                let [(_, owner)] = router.owners(&watch.range, shard).await[..] else {
                    return Err(one_revision(&watch.range));
                };
                // The range may be moving between shards.
                sleep(backoff(self.guesses)).await;
                self.guesses += 1;
                self.watcher = Watcher::after(&watch.range, owner, self.watcher.position());
                Ok(Vec::new())
            }
        }
    }
}

/// Polls a shard until it answers.
async fn ask(
    router: Router,
    shard: ShardId,
    watch: Watch,
    timeout: Duration,
) -> Result<WatchReply, Error> {
    if shard == ONLY {
        return poll_until_answered(&router, &watch, timeout).await;
    }
    let Some(clusters) = router.clusters() else {
        return Ok(WatchReply::Compacted { oldest: watch.after.revision });
    };
    loop {
        let map = clusters.map();
        match router.shard(shard) {
            Ok(owner) => match poll_reply(&owner, watch.clone(), timeout).await {
                Err(Error::Unavailable { .. }) => router.check_not_replaced().await?,
                answer => return answer,
            },
            // The shard was removed, together with its history.
            Err(_) if shard <= map.last => {
                return Ok(WatchReply::Compacted { oldest: watch.after.revision });
            }
            Err(_) => sleep(backoff(u32::MAX)).await,
        }
        router.owners(&watch.range, clusters.local().unwrap_or(ShardId::FIRST)).await;
    }
}
