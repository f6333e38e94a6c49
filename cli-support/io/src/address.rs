//! Parses addresses from the command line.

use quorate_client::parse_address;
pub use quorate_process::port::with_port;

use super::exit::Failure;

/// The default port of etcd.
pub const ETCD_PORT: u16 = 2_379;

/// The default port of MQTT without TLS.
pub const MQTT_PORT: u16 = 1_883;

/// The default port of an observer. It is higher than the ports of the machines that `quorate up` starts.
pub const OBSERVER_PORT: u16 = 4_770;

/// Parses the address of a server, and adds the default port if there is none.
pub fn server_address(args: &str) -> Result<String, Failure> {
    parse_address(args.trim()).map_err(Failure::usage)
}
