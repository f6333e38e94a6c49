//! The decisions of a gateway. A [`Broker`] takes the time and inputs, and returns effects.
//!
//! # Messages
//!
//! A topic is a key with a prefix. A retained message is a put, and any other one is an event. A publish is acknowledged
//! once its transaction is committed. Every gateway follows all changes with one feed, so all see one order.
//!
//! # Sessions
//!
//! Each connection has a record, attached to the lease of its gateway. The revision of that record is the connection's
//! *generation*, and all it writes has the condition that this is unchanged. So a device that has gone to another gateway
//! cannot be harmed by the old one.
//!
//! A *stored* session outlives its connection. It is its subscriptions and a position in the message log. Other sessions
//! are served straight from the feed, and so is QoS 0.
//!
//! # The mirror and the router
//!
//! Every gateway has a [`Mirror`] of all sessions and of the message log. It also queues the messages that belong in the
//! log and are not there yet. One gateway is the *router*: it writes those to the log, deletes what nobody needs,
//! publishes wills, and removes expired sessions. It decides from the mirror alone, so any gateway can take over at once.
//!
//! A broker lasts for one lease and one feed without gaps. Then the shell closes all connections, and makes a new one.
//!
//! # Modules
//!
//! * [`topic`], `filter_index`, `subscriptions`: which message is for whom.
//! * [`message`], [`records`]: what is in the store.
//! * `log`, `mirror`: the copy of it.
//! * `io`, `counts`, `shared`: inputs and effects; what is counted; what connections and router work with.
//! * `connection`: one device.
//! * `sweeper`, `router`: the work of the router.
//! * `broker`: puts them together.

pub mod topic;
mod filter_index;
mod subscriptions;
pub mod message;
pub mod records;
mod log;
mod mirror;
mod io;
mod counts;
mod shared;
mod connection;
mod sweeper;
mod router;
mod broker;

pub use broker::Broker;
pub use connection::{RECEIVE_MAX, refusal};
pub use counts::{Counts, Dropped, Gauges};
pub use io::{
    Call, Caller, Clock, ConnectionId, Effect, Failure, Hello, Input, LogLimits, PACKET_BYTES_MAX,
    Reply, Request, Version,
};
pub use mirror::{Mirror, MqttSession, Stored};
pub use subscriptions::{Subscription, Subscriptions};

#[cfg(test)]
mod tests;
