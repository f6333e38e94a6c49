//! The parts that the gateways share: calls to their own node, logins, and the change feed.
//!
//! The feed makes one poll of its node for any number of watches.
//!
//! ```text
//!  node ──▶ feed ──▶ index ──▶ mailbox ──▶ subscriber ──▶ a client's connection
//!    └──────────── the past, for one watch ──────┘
//! ```
//!
//! A [`Subscriber`] has the watches of one consumer. A watch is *live* while it is in the feed's index: the feed then puts
//! each change of its range into the subscriber's mailbox. All mailboxes share the change, and what a gateway has made of
//! it. A watch that begins in the past *lags*: it reads the history itself, and is live once it has reached the feed. If
//! a mailbox overflows, its watches lag again. So a slow consumer holds up nobody, and misses nothing that the history has.
//!
//! The feed reads with a machine's rights. Before a subscriber hands out a change that was made after a change of users or
//! roles, it has the store check its watches again.
//!
//! A gateway serves one shard. When a range comes or leaves, the watches that touch it lag again. Their own polls tell
//! them, and they end with `Compacted`.
//!
//! * `in_process`: the connection to the node of the same process.
//! * `logins`: passwords, tokens and permissions.
//! * `dispatch`: the index and the mailboxes.
//! * `subscriber`: the watches of one consumer.

mod in_process;
mod logins;
mod dispatch;
mod subscriber;

pub use dispatch::{Feed, FeedItem, WatchId};
pub use in_process::connect;
pub use logins::{Logins, TOKEN_BYTES_MAX};
pub use subscriber::{Delivery, Subscriber};
