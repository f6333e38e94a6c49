//! The points at which the driver calls code outside the core store. Only [shards](super::shard) use them.
//!
//! | hook | called | purpose |
//! | --- | --- | --- |
//! | [`WriteGate`](super::gate::WriteGate) | for each change, before it is ordered | delays writes for a reader of several shards |
//! | [`after_state_change`](Driver::after_state_change) | after entries were applied, or the state was replaced | wakes the shard recovery task |
//! | [`on_tick`](Driver::on_tick) | on each tick | ends waits and pauses that have timed out |
//! | [`long_polls_in_hooks`](Driver::long_polls_in_hooks) | before the node reduces its tick rate | counts the waiting long polls |
//!
//! In addition, `requests` passes on the calls that exist only for shards: `Shard`, `Pause` and `Steward`.

use super::Driver;

impl Driver {
    pub(super) fn after_state_change(&mut self) {
        self.wake_recovery_task();
    }

    pub(super) fn on_tick(&mut self) {
        self.wake_recovery_task();
        self.end_pause();
    }

    /// Returns the number of long polls that wait in a hook. They do not prevent an idle node from reducing its tick
    /// rate.
    #[must_use]
    pub fn long_polls_in_hooks(&self) -> usize {
        self.waiting_recovery_calls()
    }
}
