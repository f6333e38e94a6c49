//! The addresses of simulated hosts.

pub(crate) fn address(name: u32) -> String {
    format!("h{name}:2")
}

/// The inverse of [`address`].
pub(crate) fn host_of(address: &str) -> Option<u32> {
    address.strip_prefix('h')?.strip_suffix(":2")?.parse().ok()
}
