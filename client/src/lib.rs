//! The client library of Quorate.
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use quorate_client::Client;
//!
//! let client = Client::connect(["127.0.0.1:4747"]).await?;
//! client.write("colour", "green").await?;
//! let reading = client.read("colour").await?;
//! assert_eq!(reading.value, Some("green".into()));
//! let deleted = client.delete("colour").await?;
//! assert!(deleted.found);
//! # Ok(()) }
//! ```
//!
//! A [`Client`] finds the coordinator through the server, or through any node if the server is unavailable, and finds
//! the next one after a failover. All clones of a client share one connection to each process, with thousands of
//! requests in flight on it. A change is retried under one token until its deadline, so it is never applied twice. If
//! it fails, the [`Error`] says whether it was certainly not applied or its outcome is unknown, and what to do. If the
//! future of a change is dropped, the change may still be applied.
//!
//! How to handle an unknown outcome:
//!
//! ```no_run
//! # async fn example(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
//! use quorate_client::{ChangeOptions, Error};
//!
//! let changed = match client.write("colour", "blue").await {
//!     // Sends the same request again. It is applied at most once.
//!     Err(Error::Unknown { token, .. }) => {
//!         let again = ChangeOptions::default().again(token);
//!         client.write_with("colour", "blue", again).await?
//!     }
//!     outcome => outcome?,
//! };
//! println!("written as entry {}", changed.entry_id);
//! # Ok(()) }
//! ```
//!
//! The modules, in reading order:
//!
//! * `client`: the client itself; `operator`: looking at a cluster and changing its settings.
//! * `read`, `watch`, `cursor`, `lease`, `lock`, `transaction`, `access`: what it offers beyond one read or change.
//! * [`device_time`]: the header with the time at which a device took a reading.
//! * [`json`]: the shared parts of JSON output.
//! * `options`, `results`, `error`, `address`: parameters and results.
//! * `tokens`: the ids of requests.
//! * `route`: whether the coordinator or any node answers a request.
//! * [`shards`]: requests to several shards; `router`: the map, and a client for each shard.
//! * `coordinator_call`: one request with all its attempts; `backoff`: the waits between them.
//! * `any_node`: requests that any node answers; `preferences`: which node to ask.
//! * `finder`: finding the coordinator.
//! * `calls`: the links to nodes and servers.
//!
//! What is deliberately absent: caching of values, and any retry of a request that has ended. The
//! caller knows best whether an unknown write is worth another try.

mod client;
mod operator;
mod read;
mod watch;
pub mod device_time;
mod lease;
mod lock;
mod transaction;
mod cursor;
pub mod shards;
pub mod json;
mod access;
mod options;
mod results;
mod error;
mod address;
pub mod connection;
mod tokens;
mod route;
mod router;
mod coordinator_call;
mod any_node;
mod backoff;
mod finder;
mod preferences;
mod calls;
mod random;

pub use address::{BadAddress, DEFAULT_PORT, parse_address};
pub use client::{CONNECT_TIMEOUT, Client, REQUESTS_IN_FLIGHT_MAX};
pub use cursor::{CursorReader, Delivery};
pub use error::{ADDRESSES_MAX, ConnectError, Error, OperatorError};
pub use json::{item_json, put_from_json, take_bytes};
pub use lease::Lease;
pub use lock::{Broken, Election, Lock, Loss, Turn, held_condition, is_in_queue};
pub use operator::{ClusterStatus, NodeReport};
pub use options::{ChangeOptions, DEFAULT_TIMEOUT, ReadOptions, TIMEOUT_MAX};
pub use quorate_protocol::access::Denial;
pub use quorate_protocol::command;
pub use quorate_protocol::entry::Token;
pub use quorate_protocol::entry_id::EntryId;
pub use quorate_protocol::ids::{LeaseId, Revision, ShardId};
pub use quorate_protocol::record::{Headers, Key, Value};
pub use quorate_protocol::rpc::kv::{AGE_UNKNOWN, Agreement, Level, Refused};
pub use quorate_transport::{Credentials, Login, OwnNode, Tls, TlsError};
pub use read::Listing;
pub use results::{Changed, Committed, QueryResult, Reading};
pub use transaction::Transaction;
pub use watch::{Changes, POLL_TIMEOUT, Polled};

/// The examples of the README are compiled.
#[cfg(doctest)]
#[doc = include_str!("../../README.md")]
struct Readme;
