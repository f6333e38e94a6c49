//! The shard router: the middle of the library's three levels. It sends wire protocol requests.
//!
//! Applications use [`Client`](crate::Client) instead. This module is public for Quorate's own tools, and for programs that
//! need a feature of the protocol that `Client` lacks, such as a declarative [`Txn`](command::Txn). It may change with any
//! release.
//!
//! A router sends every request to the cluster that it was given, until that cluster responds with `Moved`. Only then
//! does it fetch the shard map and start to send each request to the shard that owns its keys. A cluster that was never
//! sharded therefore has no routing overhead.
//!
//! * `handle`: [`Router`], which sends one request.
//! * `options`: the options of a request.
//! * `listing`, `changes`, `leases`, `lock_queue`, `cursors`: operations that are built from such requests.
//! * `poll`, `shard_polls`: the polls of a watch, on one shard and on several.
//! * `across_shards`: runs [`shards::core`](crate::shards::core) over real connections.
//! * `shard`: the requests to one shard.
//! * `clusters`: the shard map, and the connection to each shard.

mod handle;
mod options;
mod listing;
mod changes;
mod leases;
mod lock_queue;
mod lock_mirror;
mod cursors;
mod poll;
mod shard_polls;
mod across_shards;
mod shard;
mod clusters;

pub use changes::{Changes, wait_for_key};
pub(crate) use clusters::backoff;
pub use cursors::Cursors;
pub use handle::Router;
pub use leases::Leases;
pub use listing::{Listing, ShardListing};
pub use lock_mirror::is_in_queue;
pub use lock_queue::{
    BreakOutcome, LOCKS_PREFIX, LockQueue, LockWaitOutcome, Place, held_condition,
};
pub use options::{ChangeOptions, ReadOptions};
pub use poll::{POLL_TIMEOUT, Polled, poll, poll_reply};
pub use quorate_protocol::access::{Denial, Forbidden};
pub use quorate_protocol::command;
pub use quorate_protocol::entry_id::EntryId;
pub use quorate_protocol::ids::ShardId;
pub use quorate_protocol::rpc::kv::{AGE_UNKNOWN, Agreement, Level, Refused};
pub use quorate_transport::{Credentials, Login, Tls, TlsError};

pub use crate::results::{Applied, Committed, QueryResult};
pub use crate::shards::core::Cut;
pub use crate::times::{Times, timed};
