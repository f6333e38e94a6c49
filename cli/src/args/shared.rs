//! Groups of options that several commands on keys have.

use clap::Args;
use quorate_cli_common::args::{ConnectArgs, RequestArgs};
use quorate_client::parse_address;

/// Arguments of every command on keys.
#[derive(Clone, Debug, Args)]
pub(crate) struct Common {
    #[command(flatten)]
    pub(crate) connect: ConnectArgs,
    #[command(flatten)]
    pub(crate) request: RequestArgs,
}

#[derive(Debug, Args)]
pub(crate) struct Via {
    /// Ask only the machine, node or observer at this address
    #[arg(long, value_name = "ADDR", value_parser = parse_address)]
    pub(super) via: Option<String>,
}

/// The locks that must be held for a change.
#[derive(Clone, Debug, Args)]
pub(crate) struct Holding {
    /// Only while these locks are held. `lock` and `elect` set it for the commands that they run
    #[arg(long, env = "QUORATE_HOLDING", value_name = "LOCK@TOKEN")]
    pub(crate) holding: Option<String>,
}
