//! Admission control: limits the resources that clients can make a process hold.
//!
//! All ports of a process use the same three mechanisms. In each, the owner that holds the most loses first. An owner
//! is a user, or the [source address](owner::SourceAddress) of an unauthenticated client.
//!
//! | resource | mechanism | at the limit |
//! | --- | --- | --- |
//! | memory | an [`account`] for each owner, made of [`budget`]s | a request is refused or stays unread, and output waits |
//! | sockets | one [`table`] for all ports | a new client is refused, unless another owner has far more |
//! | slow work, such as checking a password | [`turns`] | the owners take turns |
//!
//! [`limits`] has all the numbers, and derives them from the size of the `memory`. [`audit`] records who has logged in,
//! and who was refused. `dialer` applies the limits to Quorate's own protocol. Traffic between machines is never charged or evicted.

pub mod owner;
pub mod budget;
pub mod turns;
pub mod memory;
pub mod limits;
#[cfg(feature = "server")]
pub mod audit;
pub mod account;
#[cfg(feature = "server")]
pub mod table;
#[cfg(feature = "server")]
pub(crate) mod dialer;
