//! The addresses of simulated hosts.
//!
//! A machine has two names, such as `h1` and `m1`. It advertises only one of them, but is reachable under both.

use quorate_client::connection::core::Address;

use crate::message::Endpoint;

pub(crate) fn address(name: u32) -> String {
    format!("h{name}:2")
}

/// The inverse of [`address`].
pub(crate) fn host_of(address: &str) -> Option<u32> {
    address.strip_prefix(['h', 'm'])?.strip_suffix(":2")?.parse().ok()
}

/// Returns the same port under the machine's other name.
pub(crate) fn other(address: &str) -> String {
    format!("{}{}", if address.starts_with('h') { 'm' } else { 'h' }, &address[1..])
}

/// The address at which clients reach a process.
pub(crate) fn for_clients(end: Endpoint) -> Address {
    match end {
        Endpoint::ServerHost(server_id) => format!("h{server_id}:1").into(),
        Endpoint::Host(host) => address(host).into(),
        Endpoint::Observer(observer) => format!("h{observer}:3").into(),
        Endpoint::Client(_) => unreachable!("nobody calls a client"),
    }
}

/// The inverse of [`for_clients`].
pub(crate) fn end_of(address: &str) -> Option<Endpoint> {
    let (number, port) = address.strip_prefix(['h', 'm'])?.split_once(':')?;
    let number = number.parse().ok()?;
    match port {
        "1" => Some(Endpoint::ServerHost(number)),
        "2" => Some(Endpoint::Host(number)),
        "3" => Some(Endpoint::Observer(number)),
        _ => None,
    }
}
