//! Arguments of `backup`, `export`, `restore` and `import`.

use std::path::PathBuf;

use clap::Args;
use quorate_cli_common::args::{Consistency, parse_number};

use super::at::At;
use super::shared::{Common, Holding, Via};

#[derive(Debug, Args)]
pub(crate) struct Backup {
    /// Where to write; `-` is standard output
    pub(crate) file: PathBuf,
    /// Overwrite the file if it exists
    #[arg(long)]
    pub(crate) force: bool,
    /// FILE is a directory: write and verify a backup there that is named after the time, then delete all but the newest N
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    #[arg(conflicts_with_all = ["force", "checkpoint", "prefix", "at"])]
    pub(crate) keep: Option<u16>,
    /// Read an observer's data directory, or a checkpoint file in it, instead of asking a cluster
    #[arg(long, value_name = "DIR | FILE", conflicts_with_all = ["at", "via", "max_age"])]
    pub(crate) checkpoint: Option<PathBuf>,
    /// Only keys with this prefix
    #[arg(long, default_value = "")]
    pub(crate) prefix: String,
    /// As of this revision, or of a time such as 14:30, '10m ago' or 2030-01-31T14:30:00Z
    #[arg(long, value_name = "REVISION | TIME")]
    pub(crate) at: Option<At>,
    #[command(flatten)]
    pub(crate) consistency: Consistency,
    #[command(flatten)]
    pub(crate) via: Via,
    #[command(flatten)]
    pub(crate) common: Common,
}

#[derive(Debug, Args)]
pub(crate) struct Restore {
    /// The file; `-` is standard input. `restore` and `import` both take a backup, or lines as `export` and
    /// `list --json` print them. These need only `key` and `value`
    #[arg(required_unless_present = "from_etcd", conflicts_with = "FromEtcd")]
    pub(crate) file: Option<PathBuf>,
    /// Write into a cluster that has keys already, and overwrite those of the same name. Its users and
    /// settings stay as they are
    #[arg(long)]
    pub(crate) merge: bool,
    /// Only the keys that begin with this
    #[arg(long, conflicts_with_all = ["from", "to"])]
    pub(crate) prefix: Option<String>,
    /// Only the keys from this one on
    #[arg(long, value_name = "KEY")]
    pub(crate) from: Option<String>,
    /// Only the keys before this one
    #[arg(long, value_name = "KEY")]
    pub(crate) to: Option<String>,
    /// Only write keys that the cluster lacks, and overwrite none
    #[arg(long, conflicts_with = "merge")]
    pub(crate) missing_only: bool,
    /// Only say what would be written, and which keys would be overwritten
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Also restore the users and settings. Without this, only a complete restore into an empty cluster does
    #[arg(long)]
    pub(crate) all: bool,
    /// Skip this many keys, to resume after an interruption
    #[arg(long, value_name = "N", default_value = "0", value_parser = parse_number::<u64>)]
    pub(crate) skip: u64,
    #[command(flatten)]
    pub(crate) etcd: FromEtcd,
    #[command(flatten)]
    pub(crate) holding: Holding,
    #[command(flatten)]
    pub(crate) common: Common,
}

/// The options of an import from a running etcd.
#[derive(Debug, Args)]
pub(crate) struct FromEtcd {
    /// Copy the keys of a running etcd, such as `http://10.0.0.1:2379`, as of one revision. Keys keep their leases,
    /// which get their full time again. Revisions go on far above etcd's, and etcd's users are not copied
    #[arg(long, value_name = "URL", conflicts_with_all = ["all", "skip", "from", "to", "missing_only", "dry_run"])]
    pub(crate) from_etcd: Option<String>,
    /// With --from-etcd: leave out the keys that this cluster refuses, such as too long ones. Without it, nothing
    /// is imported if there are any
    #[arg(long)]
    pub(crate) skip_refused: bool,
    /// For https: the certificate of the authority that signed etcd's
    #[arg(long, value_name = "FILE")]
    pub(crate) etcd_cacert: Option<PathBuf>,
    /// For https: a client certificate that etcd accepts
    #[arg(long, value_name = "FILE", requires_all = ["etcd_cacert", "etcd_key"])]
    pub(crate) etcd_cert: Option<PathBuf>,
    /// The private key of --etcd-cert
    #[arg(long, value_name = "FILE", requires = "etcd_cert")]
    pub(crate) etcd_key: Option<PathBuf>,
    /// Log in to etcd as this user. The password is taken from QUORATE_ETCD_PASSWORD, or asked for
    #[arg(long, value_name = "NAME")]
    pub(crate) etcd_user: Option<String>,
}
