//! The points at which the driver calls code outside the core store. Only [shards](super::shard) use them.
//!
//! | hook | called | purpose |
//! | --- | --- | --- |
//! | [`before_change`](Driver::before_change) | for each change that reaches the coordinator | refuses changes that a shard must not order now |
//! | [`lacks_shard_state`](Driver::lacks_shard_state) | before the state answers without the coordinator | hides the empty state of a shard that has lost its data |
//! | [`displaced`](Driver::displaced) | for each read, watch and keepalive | refuses it while another cluster owns the keys |
//! | [`WriteGate`](super::gate::WriteGate) | for each change, before it is ordered | delays writes for a reader of several shards |
//! | [`after_state_change`](Driver::after_state_change) | after entries were applied, or the state was replaced | wakes the shard recovery task |
//! | [`on_tick`](Driver::on_tick) | on each tick | ends waits, pauses and displacements that have timed out |
//! | [`long_polls_in_hooks`](Driver::long_polls_in_hooks) | before the node reduces its tick rate | counts the waiting long polls |
//!
//! In addition, `requests` passes on the calls that exist only for shards: `Shard`, `Pause` and `ShardRecovery`.

use quorate_protocol::access::Author;
use quorate_protocol::rpc::kv::{Change, Refused};

use super::Driver;

impl Driver {
    pub(super) fn before_change(&mut self, author: &Author, change: &Change) -> Option<Refused> {
        self.admit_in_shard(author, change).err()
    }

    /// Returns whether the registry belongs to a shard, but the local state does not.
    pub(super) fn lacks_shard_state(&self) -> bool {
        let is_unsharded = self.store.as_ref().is_some_and(|store| store.shard_id().is_none());
        self.node.settings().shard.is_some() && is_unsharded
    }

    pub(super) fn after_state_change(&mut self) {
        self.wake_recovery_task();
    }

    pub(super) fn on_tick(&mut self) {
        self.wake_recovery_task();
        self.end_pause();
        self.end_displacement();
        self.shard.lock_turns.forget_expired(self.now);
    }

    /// Returns the number of long polls that wait in a hook. They do not prevent an idle node from reducing its tick
    /// rate.
    #[must_use]
    pub fn long_polls_in_hooks(&self) -> usize {
        self.waiting_recovery_calls()
    }
}
