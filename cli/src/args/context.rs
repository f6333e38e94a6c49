//! Arguments of `quorate context`.

use std::path::PathBuf;

use clap::Subcommand;

use super::OutputArgs;

#[derive(Debug, Subcommand)]
pub(crate) enum ContextCommand {
    /// Save a connection, or replace the one of this name. Passwords are never saved
    Add {
        /// The name of the context
        name: String,
        /// Addresses of the servers
        #[arg(long, env = "QUORATE_SERVER", value_name = "ADDR[,ADDR]", value_delimiter = ',')]
        #[arg(required = true)]
        server: Vec<String>,
        /// The directory with the certificates, as `quorate certs` makes them
        #[arg(long, env = "QUORATE_TLS", value_name = "DIR")]
        tls: Option<PathBuf>,
        /// Log in as this user
        #[arg(long, env = "QUORATE_USER", value_name = "NAME")]
        user: Option<String>,
    },
    /// Make a context the current one: commands use it if they name no other cluster
    Use {
        /// The name of the context
        name: String,
    },
    /// Stop using the current context, but keep it saved
    Unset,
    /// Show all contexts; a star marks the current one
    List(OutputArgs),
    /// Forget a context
    Remove {
        /// The name of the context
        name: String,
    },
}
