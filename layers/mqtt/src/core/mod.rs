//! The logic of an MQTT gateway, without I/O. A [`Broker`] takes the time and inputs, and returns effects.
//!
//! # Messages
//!
//! A topic maps to a key under a prefix. A retained message is a put, and any other message is an event. A publish is
//! acknowledged once its transaction is committed. Every gateway follows all changes with one feed, so all gateways see
//! the same order.
//!
//! # Sessions
//!
//! Each connection has a record in the store, attached to the lease of its gateway. The revision of that record is the
//! connection's *generation*, and all of the connection's writes are conditional on the generation being unchanged.
//! Once a device has moved to another gateway, the old gateway therefore cannot affect its session.
//!
//! A *stored* session outlives its connection, and consists of its subscriptions and a position in the message log.
//! Other sessions, and all QoS 0 messages, are served directly from the feed.
//!
//! # Isolation
//!
//! Memory and time on a gateway are accounted per user, and so are the sessions in the store and the messages in the
//! log. Users take turns, and when a resource runs out, the user who holds the most of it loses first.
//!
//! # The mirror and the router
//!
//! Every gateway has a [`Mirror`] of all sessions and of the message log. The mirror also queues the messages that
//! belong in the log but are not yet in it. One gateway is the *router*: it writes those messages to the log, deletes
//! the messages that no session needs, publishes wills, and removes expired sessions. The router decides from the
//! mirror alone, so any gateway can take over immediately.
//!
//! A broker lasts as long as its lease is alive and its feed has no gaps. After that, the shell closes all connections
//! and creates a new broker.
//!
//! # Modules
//!
//! * `work`: measures work, and splits it into turns.
//! * [`topic`], `filter_index`, `subscriptions`: match messages to subscribers.
//! * [`message`], [`records`]: the data in the store.
//! * `log`, `usage`, `mirror`: the gateway's copy of that data.
//! * `io`: inputs and effects.
//! * `counts`: metrics.
//! * `readers`: the permissions of the users with stored sessions.
//! * `account`: what one user holds on this gateway.
//! * `shared`: the state that the connections and the router share.
//! * `connection`: one device.
//! * `sweeper`, `eviction`, `agenda`, `router`: the router's work.
//! * `shedder`: frees memory when devices are too slow.
//! * `broker`: combines all of the above.

pub(crate) mod work;
pub mod topic;
mod filter_index;
mod subscriptions;
pub mod message;
pub mod records;
mod log;
mod usage;
mod mirror;
mod io;
mod counts;
mod readers;
mod account;
mod shared;
mod connection;
mod sweeper;
mod eviction;
mod agenda;
mod router;
mod shedder;
mod broker;

pub use broker::Broker;
pub use connection::{RECEIVE_MAX, refusal};
pub use counts::{Counts, Dropped, Gauges};
pub use io::{
    Call, Clock, ConnectionId, Effect, Failure, Hello, Input, Limits, PACKET_BYTES_MAX, Reply,
    Request, Requester, UserLimits, Version,
};
pub use mirror::{Mirror, MqttSession, Stored};
pub use router::CURSOR;
pub use subscriptions::{Subscription, Subscriptions};
pub use work::TURN_NS;

#[cfg(test)]
mod tests;
