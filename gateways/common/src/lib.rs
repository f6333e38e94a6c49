//! Code shared by the gateways: calls to the local node, logins, HTTP connections, and the change feed.
//!
//! The feed serves any number of watches with a single poll of its node.
//!
//! ```text
//!  node ──▶ feed ──▶ index ──▶ mailbox ──▶ subscriber ──▶ a client's connection
//!    └──────────── history, for one watch ───────┘
//! ```
//!
//! A [`Subscriber`] holds the watches of one consumer. A watch is *live* while it is in the feed's index: the feed then
//! puts each change in the watch's range into the subscriber's mailbox. All mailboxes share one copy of the change and
//! of its encoding. A watch that starts in the past *lags*: it reads the history itself, and becomes live once it has
//! caught up with the feed. If a mailbox overflows, its watches lag again. A slow consumer therefore delays no other
//! consumer, and misses no change that is still in the history.
//!
//! The feed reads with a machine's permissions. When users or roles change, each subscriber asks the store to recheck
//! the permissions of its watches. The subscriber delivers no later change until that check is complete.
//!
//! A gateway serves one shard. When a range moves to or from that shard, the watches that overlap the range lag again.
//! They learn of the move from their own polls, and end with `Compacted`.
//!
//! * `in_process`: the connection to the node of the same process.
//! * `passwords`: checks passwords and tokens.
//! * `ticket`: the credentials, the caller and the charge of one request.
//! * `logins`: lets a request in.
//! * [`web`]: serves an HTTP connection.
//! * [`health`]: the health checks of a machine.
//! * `dispatch`: the index and the mailboxes.
//! * `subscriber`: the watches of one consumer.

mod in_process;
mod passwords;
pub mod user_name;
mod ticket;
mod logins;
pub mod web;
pub mod health;
mod dispatch;
mod subscriber;

pub use dispatch::{Feed, FeedItem, WatchId};
pub use in_process::connect;
pub use logins::{Arrival, LoginError, Logins};
pub use passwords::TOKEN_TTL;
pub use passwords::{check_password, reject_password};
pub use subscriber::{Delivery, Subscriber};
pub use ticket::{Caller, Credentials, PAGE_BYTES, Ticket, answer_bytes, result_bytes};
