#![doc = include_str!("../README.md")]

// The crate has three levels, and each calls only the one below. Applications need only the first. The other two are
// public for Quorate's own programs, and may change with any release.
//
// 1. `Client`, with the types at the root of this crate.
// 2. `router` sends wire protocol requests to the shards that own their keys. `shards` contains its routing logic.
// 3. `connection` sends one request to one cluster. Its retries and tokens are a pure state machine, which Quorate's
//    simulator also runs.
//
// The client caches no values, and never retries a request after returning its result.

mod client;
mod connect;
mod options;
mod data;
mod streams;
mod transaction;
mod lease;
mod lock;
mod cursor;
mod requester;
mod error;
mod token;
pub mod device_time;
#[doc(hidden)]
pub mod router;
#[doc(hidden)]
pub mod shards;
#[doc(hidden)]
pub mod connection;
mod results;
mod address;
mod time;
mod times;
mod random;

pub use address::{BadAddress, DEFAULT_PORT, parse_address};
pub use client::Client;
pub use connect::{ConnectOptions, REFUSALS_TIMEOUT};
pub use cursor::{CursorReader, Delivery};
pub use data::{Change, ChangeKind, Keys, Record, TimeToLive};
pub use error::{ADDRESSES_MAX, ConnectError, Error, ErrorKind};
pub use lease::Lease;
pub use lock::{Leader, Lock, Loss};
pub use options::{Consistency, WatchOptions, WriteOptions};
pub use quorate_protocol::access::{Grant, Permissions};
pub use quorate_protocol::command::CommandError;
pub use quorate_protocol::ids::{LeaseId, Revision};
pub use quorate_protocol::record::{Headers, Key, Value};
pub use quorate_protocol::rpc::kv::{Refused, WhoAmI};
pub use streams::{List, Watch};
pub use time::DEFAULT_TIMEOUT;
pub use token::Token;
pub use transaction::Transaction;
