//! Arguments of `quorate device`.

use clap::{Args, Subcommand};
use quorate_protocol::access::Name;

#[derive(Debug, Subcommand)]
pub enum DeviceCommand {
    /// Add a user for a device, with the topics NAME/#. Prints its password, once, and the gateways
    Add(NewDevice),
    /// Show all devices and sessions: which are online, at which machine, since when, and what waits for them
    List,
    /// Give a device a new password, and print it. Its connections end, and its sessions stay
    Password {
        /// The device
        name: Name,
    },
    /// Remove a device's user and sessions. Its retained messages stay
    Remove {
        /// The device
        name: Name,
    },
    /// Remove one session that is offline, with its subscriptions, its will, and the messages that wait for it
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
    /// The name of its user, and the first level of its topics
    pub(crate) name: Name,
    /// It may also subscribe to the topics that begin with this; '' is every topic. Can be repeated
    #[arg(long, value_name = "PREFIX", value_parser = parse_prefix)]
    pub(crate) read: Vec<String>,
    /// It may also publish to the topics that begin with this, such as homeassistant/. Can be repeated
    #[arg(long, value_name = "PREFIX", value_parser = parse_prefix)]
    pub(crate) write: Vec<String>,
    /// Both --read and --write
    #[arg(long, value_name = "PREFIX", value_parser = parse_prefix)]
    pub(crate) allow: Vec<String>,
}

fn parse_prefix(text: &str) -> Result<String, &'static str> {
    if crate::core::topic::has_wildcard(text) {
        return Err("rights go by prefix, without + and #; for the topics a/#, write a/");
    }
    Ok(text.to_owned())
}
