//! Arguments of `quorate device`.

use clap::{Args, Subcommand};
use quorate_protocol::access::Name;

#[derive(Debug, Subcommand)]
pub enum DeviceCommand {
    /// Add a user for a device, with access to the topics NAME/#. Prints the password (only this
    /// once) and the gateway addresses
    Add(NewDevice),
    /// List all devices and sessions, with their connection status, machine and queued messages
    List,
    /// Generate and print a new password for a device. This closes its connections, but keeps its
    /// sessions
    Password {
        /// The name of the device
        name: Name,
    },
    /// Remove a device's user and sessions. Its retained messages are kept
    Remove {
        /// The name of the device
        name: Name,
    },
    /// Remove an offline session, with its subscriptions, will and queued messages
    Forget {
        /// The client id, as `quorate device list` shows it
        client_id: String,
        /// The user of the session, if it has one
        #[arg(long, value_name = "USER")]
        of: Option<Name>,
    },
}

#[derive(Debug, Args)]
pub struct NewDevice {
    /// The device's user name, which is also the first level of its topics
    pub(crate) name: Name,
    /// Also allow the device to subscribe to topics with this prefix; '' means every topic. May be
    /// repeated
    #[arg(long, value_name = "PREFIX", value_parser = parse_prefix)]
    pub(crate) read: Vec<String>,
    /// Also allow the device to publish to topics with this prefix, such as homeassistant/. May be
    /// repeated
    #[arg(long, value_name = "PREFIX", value_parser = parse_prefix)]
    pub(crate) write: Vec<String>,
    /// The same as both --read and --write
    #[arg(long, value_name = "PREFIX", value_parser = parse_prefix)]
    pub(crate) allow: Vec<String>,
}

fn parse_prefix(text: &str) -> Result<String, &'static str> {
    if crate::core::topic::has_wildcard(text) {
        return Err(
            "permissions apply to prefixes, without the wildcards + and #; for the topics a/#, \
             use a/",
        );
    }
    Ok(text.to_owned())
}
