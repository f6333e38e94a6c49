//! The accepting side of a connection.
//!
//! * [`port`]: accepts connections, for any protocol; [`devices`]: the same for large numbers of slow devices.
//! * [`certificate`]: the certificates of a port for another protocol, and of its clients.
//! * [`accept`]: answers the hello of Quorate's own protocol, also for clients behind a relay.
//! * [`serve`]: passes a connection's requests to an inbox, and sends the responses.
//! * [`own_node`]: calls from a gateway to the node of its own process.
//! * [`recording`]: records a trace for an administrator.
//! * [`browser`]: protects the HTTP ports against cross-site requests.

pub mod port;
pub mod certificate;
pub mod devices;
pub mod accept;
pub mod serve;
pub mod own_node;
pub mod keeper;
pub mod recording;
pub mod browser;
