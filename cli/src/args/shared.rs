//! Groups of options that several commands on keys share.

use clap::Args;
use quorate_cli_io::args::{ConnectArgs, RequestArgs};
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
    /// Send the request only to the machine, node or observer at this address
    #[arg(long, value_name = "ADDR", value_parser = parse_address)]
    pub(super) via: Option<String>,
}

/// The locks that the client must hold for a change to be applied.
#[derive(Clone, Debug, Args)]
pub(crate) struct Holding {
    /// Apply the change only if these locks are still held (fencing). `lock` and `elect` set this for the command that
    /// they run
    #[arg(long, env = "QUORATE_HOLDING", value_name = "LOCK@TOKEN")]
    pub(crate) holding: Option<String>,
}
