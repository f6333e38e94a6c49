//! The commands that a coordinator orders after its barrier, and before it accepts requests.
//!
//! A new cluster gets the newest state machine version, if all members support it. In a cluster with data, only the
//! operator raises the version, because no machine can be downgraded to an older release afterwards.
//!
//! If the registry belongs to a shard but the state does not, the shard has lost its state. An ordinary cluster would
//! answer for the keys of all shards, so the coordinator turns the state into that of a suspended shard.

use std::collections::BTreeMap;

use quorate_protocol::command::{Command, ShardCommand};
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{Index, NodeId};
use quorate_protocol::shard::ShardIdentity;
use quorate_protocol::view::{Members, View};
use quorate_store::Store;

use super::event::OwnReplica;

#[derive(Clone, Debug, Default)]
pub(super) struct Opening {
    /// This coordinator started the log, or had a first view.
    pub(super) is_founder: bool,
    /// The newest state machine version that each node supports, from its promise in this epoch.
    pub(super) supported_version: BTreeMap<NodeId, u32>,
}

/// The next step after the barrier.
pub(super) enum AfterBarrier {
    /// A member of a new cluster has not yet reported which versions it supports.
    AwaitPromises,
    Order(Vec<Command>),
}

impl Opening {
    /// Decides the next step, once the local state has applied the barrier. If `may_wait` is false, a silent member
    /// prevents the version from being raised.
    pub(super) fn next(
        &mut self,
        replica: &OwnReplica<'_>,
        (view, barrier): (&View, EntryId),
        shard: Option<ShardIdentity>,
        may_wait: bool,
    ) -> AfterBarrier {
        let mut commands = Vec::new();
        self.is_founder |= barrier.index == Index(1);
        if may_wait && !self.awaited(replica, view).is_empty() {
            return AfterBarrier::AwaitPromises;
        }
        let to = replica.supported_version;
        let knows = |node| self.supported_version.get(&node).is_some_and(|known| *known >= to);
        if self.wants_raise(replica) && view.members.iter().all(knows) {
            commands.push(Command::RaiseVersion { to });
        }
        if let Some((ShardIdentity { id, state_machine_version }, store)) = shard.zip(replica.store)
        {
            if store.state_machine_version() < state_machine_version {
                commands.push(Command::RaiseVersion { to: state_machine_version });
            }
            if store.shard_id().is_none() {
                commands.push(ShardCommand::Suspend { id }.into());
            }
        }
        AfterBarrier::Order(commands)
    }

    /// Returns the members whose promise is still needed to decide whether to raise the version.
    pub(super) fn awaited(&self, replica: &OwnReplica<'_>, view: &View) -> Members {
        view.members
            .filter(|node| self.wants_raise(replica) && !self.supported_version.contains_key(&node))
    }

    fn wants_raise(&self, replica: &OwnReplica<'_>) -> bool {
        let is_new_and_older = |store: &Store| {
            store.is_new() && store.state_machine_version() < replica.supported_version
        };
        self.is_founder && replica.store.is_some_and(is_new_and_older)
    }
}
