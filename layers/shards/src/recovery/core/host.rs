//! The interface between the shard recovery task and the process or simulation that runs it.

use quorate_client::Error;
use quorate_protocol::command::{Answer, ShardCommand};
use quorate_protocol::ids::{Epoch, ShardId};
use quorate_protocol::rpc::shard_recovery::{RecoveryQuery, RecoveryReply, ShardStatus};
use quorate_protocol::shard::Site;
use quorate_protocol::time::{Millis, Moment};

/// The calls and the clock that the task needs.
#[expect(
    async_fn_in_trait,
    reason = "callers know the concrete type, and so whether its futures are Send"
)]
pub trait Host {
    /// Queries the local node, which is the coordinator.
    async fn ask(&self, query: RecoveryQuery) -> Result<RecoveryReply, Error>;
    /// Sends a command with a machine's permissions. A failure result is returned as [`Error::Failed`].
    async fn send(&self, to: ShardId, command: ShardCommand) -> Result<Answer, Error>;
    /// Fetches the status of another shard from its coordinator. Returns `None` if that cluster is not a shard.
    async fn probe(&self, shard: ShardId) -> Result<Option<ShardStatus>, Error>;
    /// Returns the current addresses of this shard, and the epoch of its view.
    async fn own_site(&self) -> Option<(Site, Epoch)>;
    /// Reports this shard's latest status, whose map has the addresses of the other shards.
    fn note_status(&self, status: &ShardStatus);
    /// Reports that a job has failed and will be retried.
    fn note_failure(&self, job: &'static str, error: &Error);
    async fn sleep(&self, time: Millis);
    fn now(&self) -> Moment;
}
