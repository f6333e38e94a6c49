//! Addresses as they are typed.

use quorate_client::parse_address;

use super::exit::Failure;

/// The default port of etcd.
pub const ETCD_PORT: u16 = 2_379;

/// The default port of an observer. It is above those of the machines that `quorate up` starts.
pub const OBSERVER_PORT: u16 = 4_770;

/// Parses the address of a server, and adds the default port if there is none.
pub fn server_address(args: &str) -> Result<String, Failure> {
    parse_address(args.trim()).map_err(Failure::usage)
}

/// Adds a port to an address that has none. A port alone is one of this machine only.
pub fn with_port(args: &str, port: u16) -> String {
    if args.parse::<u16>().is_ok_and(|port| port > 0) {
        return format!("127.0.0.1:{args}");
    }
    if let Ok(ip) = args.trim_matches(['[', ']']).parse::<std::net::Ipv6Addr>() {
        return format!("[{ip}]:{port}");
    }
    if args.contains(':') { args.to_owned() } else { format!("{args}:{port}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_port_is_added() {
        let table = [
            ("127.0.0.1", "127.0.0.1:9"),
            ("1883", "127.0.0.1:1883"),
            ("127.0.0.1:5", "127.0.0.1:5"),
            ("host", "host:9"),
            ("::1", "[::1]:9"),
            ("[::1]", "[::1]:9"),
            ("[::1]:5", "[::1]:5"),
        ];
        for (args, meant) in table {
            assert_eq!(with_port(args, 9), meant);
        }
    }
}
