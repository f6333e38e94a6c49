//! The owners of resources.

use std::net::{IpAddr, Ipv6Addr};

use quorate_protocol::access::{Name, Principal};

/// An IPv4 address, or the /64 network of an IPv6 address, because one host usually controls a whole /64.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SourceAddress(IpAddr);

impl SourceAddress {
    #[must_use]
    pub fn of(address: IpAddr) -> Self {
        // A port that listens on IPv6 reports IPv4 clients as mapped addresses, which all lie in one /64.
        Self(match address.to_canonical() {
            IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() & (u128::MAX << 64)).into(),
            ip @ IpAddr::V4(_) => ip,
        })
    }
}

/// The party against which a connection or a turn counts.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Owner {
    /// The clients at one address that have no user.
    Source(SourceAddress),
    User(Name),
}

impl Owner {
    #[must_use]
    pub fn of(who: &Principal, source: SourceAddress) -> Self {
        who.account().map_or(Self::Source(source), Self::User)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_source_is_an_ipv4_address_or_an_ipv6_network() {
        let source = |ip: &str| SourceAddress::of(ip.parse().unwrap());
        for (one, other, is_same) in [
            ("10.0.0.1", "10.0.0.2", false),
            ("::ffff:10.0.0.1", "::ffff:10.0.0.2", false),
            ("::ffff:10.0.0.1", "10.0.0.1", true),
            ("2001:db8::1", "2001:db8::ffff:0:0:2", true),
            ("2001:db8::1", "2001:db8:0:1::1", false),
        ] {
            assert_eq!(source(one) == source(other), is_same, "{one} {other}");
        }
    }
}
