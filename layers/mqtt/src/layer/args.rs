//! Arguments of `quorate device`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use quorate_protocol::access::Name;
use quorate_protocol::units::{self, SIZES};

use crate::core::UserLimits;

#[derive(Debug, Subcommand)]
pub enum DeviceCommand {
    /// Add a user for a device, with access to the topics NAME/#. Prints the password (only this
    /// once) and the gateway addresses
    ///
    /// By default, a device can have 16 connections, 16 persistent sessions, and 500 subscriptions
    /// per session. A device that may read every topic has no limit on subscriptions. Each prefix
    /// that the device may write gets a quota of 4 MiB, unless a quota already covers it.
    Add(NewDevice),
    /// Add a device for each user in a Mosquitto password file. The devices keep their names and
    /// passwords
    ///
    /// The options apply to each new device, as for `quorate device add`, but connections and
    /// sessions are not limited by default. For a device that was imported before, only the
    /// password is updated.
    Import(ImportArgs),
    /// List all devices and sessions, with their connection status, machine and queued messages
    List,
    /// Generate and print a new password for a device. This closes its connections, but keeps its
    /// sessions
    Password {
        /// The name of the device
        name: String,
    },
    /// Show or change the limits and quotas of a device, or of any other user. New limits apply
    /// from the next connection
    Limit {
        /// The name of the device or user
        name: String,
        #[command(flatten)]
        limits: LimitArgs,
    },
    /// Remove a device's user, sessions, limits and quotas. Its retained messages are kept, unless
    /// you pass --purge
    Remove {
        /// The name of the device
        name: String,
        /// Also delete the retained messages in the device's own topics. This also works after the
        /// device has been removed
        #[arg(long)]
        purge: bool,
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
    /// The name with which the device logs in, which is also the first level of its topics. If it
    /// is not a valid user name, a user name is derived from it
    pub(crate) name: String,
    #[command(flatten)]
    pub(crate) topics: TopicArgs,
    #[command(flatten)]
    pub(crate) limits: LimitArgs,
}

#[derive(Debug, Args)]
pub struct ImportArgs {
    /// The password file, as written by mosquitto_passwd
    pub(crate) file: PathBuf,
    #[command(flatten)]
    pub(crate) topics: TopicArgs,
    #[command(flatten)]
    pub(crate) limits: LimitArgs,
}

#[derive(Debug, Args)]
pub(crate) struct TopicArgs {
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

#[derive(Debug, Args)]
pub struct LimitArgs {
    /// The maximum number of open connections on all machines together, or none
    #[arg(long, value_name = "N", value_parser = parse_count)]
    connections: Option<GivenLimit<u32>>,
    /// The maximum number of persistent sessions, online or offline, or none
    #[arg(long, value_name = "N", value_parser = parse_count)]
    sessions: Option<GivenLimit<u32>>,
    /// The maximum number of subscriptions per session, or none
    #[arg(long, value_name = "N", value_parser = parse_count)]
    subscriptions: Option<GivenLimit<u32>>,
    /// The quota for the retained messages of each prefix that the device may write, such as 64MiB,
    /// or none
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    pub(crate) quota: Option<GivenLimit<u64>>,
}

/// The value of an option that sets a limit. `None` stands for the word `none`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct GivenLimit<T>(pub(crate) Option<T>);

impl LimitArgs {
    /// Returns `limits` with the given options applied.
    pub(crate) fn applied_to(&self, limits: UserLimits) -> UserLimits {
        UserLimits {
            connections: self.connections.map_or(limits.connections, |it| it.0),
            sessions: self.sessions.map_or(limits.sessions, |it| it.0),
            subscriptions: self.subscriptions.map_or(limits.subscriptions, |it| it.0),
        }
    }
}

fn parse_count(text: &str) -> Result<GivenLimit<u32>, &'static str> {
    if text == "none" {
        return Ok(GivenLimit(None));
    }
    text.parse().map(|count| GivenLimit(Some(count))).map_err(|_| "expected a number, or none")
}

fn parse_size(text: &str) -> Result<GivenLimit<u64>, &'static str> {
    if text == "none" {
        return Ok(GivenLimit(None));
    }
    let bytes =
        units::parse(text, SIZES).ok_or("expected a size such as 500KiB or 64MiB, or none")?;
    Ok(GivenLimit(Some(bytes)))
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
