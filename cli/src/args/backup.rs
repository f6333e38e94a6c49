//! Arguments of `backup`, `export` and `import`.

use std::path::PathBuf;

use clap::builder::ArgPredicate;
use clap::{Arg, Args};
use quorate_archive::layer::KeyArgs;
use quorate_cli_io::args::{Consistency, parse_number};
use quorate_client::router::ShardId;
use quorate_shards::commands::parse_id;

use super::at::At;
use super::shared::{Common, Holding, Via};

#[derive(Debug, Args)]
pub(crate) struct Backup {
    /// The file to write, or `-` for standard output. `export` also takes a directory, such as config/, and writes one
    /// file for each key
    pub(crate) file: PathBuf,
    /// Overwrite the file if it exists
    #[arg(long)]
    pub(crate) force: bool,
    /// Rotate backups: treat FILE as a directory, write a timestamped backup there, verify it, and delete all but the
    /// newest N backups
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    #[arg(conflicts_with_all = ["force", "from", "prefix", "at"])]
    pub(crate) keep: Option<u16>,
    /// Read an archive such as s3://BUCKET/PATH, or one machine's files: its ADDRESS, ADDRESS/retired/NAME, or a data
    /// directory. This needs no quorum. A machine's files include writes that may not have been committed
    #[arg(long, value_name = "SOURCE", conflicts_with_all = ["via", "max_age"])]
    pub(crate) from: Option<String>,
    #[command(flatten)]
    pub(crate) key: KeyArgs,
    /// Include only the keys with this prefix
    #[arg(long, default_value = "")]
    pub(crate) prefix: String,
    /// Read the data as of this revision, or as of a time such as 14:30, '10m ago' or 2030-01-31T14:30:00Z
    #[arg(long, value_name = "REVISION | TIME")]
    pub(crate) at: Option<At>,
    /// If some shards are unavailable, back up the others. The file is then marked as partial, and the exit code is 7
    #[arg(long, conflicts_with_all = ["keep", "from", "at", "via"])]
    pub(crate) partial: bool,
    #[command(flatten)]
    pub(crate) consistency: Consistency,
    #[command(flatten)]
    pub(crate) via: Via,
    #[command(flatten)]
    pub(crate) common: Common,
}

#[derive(Debug, Args)]
#[command(mut_arg("file", optional_with_etcd))]
pub(crate) struct Export {
    #[command(flatten)]
    pub(crate) backup: Backup,
    /// Copy the keys and leases to a running etcd, such as `http://10.0.0.1:2379`. The exit code is 7 if a client has
    /// changed this cluster meanwhile
    #[arg(long, value_name = "URL")]
    #[arg(conflicts_with_all = ["file", "force", "keep", "from", "at", "partial", "via"])]
    pub(crate) to_etcd: Option<String>,
    #[command(flatten)]
    pub(crate) etcd: EtcdArgs,
}

fn optional_with_etcd(file: Arg) -> Arg {
    file.required(false)
        .required_unless_present("to_etcd")
        .conflicts_with("EtcdArgs")
        .default_value_if("to_etcd", ArgPredicate::IsPresent, "-")
}

#[derive(Debug, Args)]
pub(crate) struct Import {
    /// The file to read, or `-` for standard input. A backup, or JSON lines as printed by `export` and
    /// `list --json`. Each line needs only the fields `key` and `value`. In a directory,
    /// each file is a key below --prefix, and only keys that differ are written
    #[arg(required_unless_present = "from_etcd", conflicts_with_all = ["skip_refused", "from_etcd", "EtcdArgs"])]
    pub(crate) file: Option<PathBuf>,
    /// Load into a cluster that already has keys, and overwrite keys with the same name
    #[arg(long)]
    pub(crate) merge: bool,
    /// Make the keys with --prefix equal to the source, and delete those that it lacks. Shows the
    /// differences and asks first. Existing keys with a TTL or a lease are left as they are
    #[arg(long, requires = "prefix", conflicts_with_all = ["from_etcd", "EtcdArgs"])]
    pub(crate) prune: bool,
    /// Do not ask for confirmation. With --missing-only, accept a backup from before a recovery
    #[arg(long, short)]
    pub(crate) yes: bool,
    /// Load only the keys with this prefix
    #[arg(long, conflicts_with_all = ["from", "to"])]
    pub(crate) prefix: Option<String>,
    /// Load only the keys from this key on (inclusive)
    #[arg(long, value_name = "KEY")]
    pub(crate) from: Option<String>,
    /// Load only the keys before this key (exclusive)
    #[arg(long, value_name = "KEY")]
    pub(crate) to: Option<String>,
    /// Load only the keys that this shard owns
    #[arg(long, value_name = "N", value_parser = parse_id, conflicts_with_all = ["from_etcd", "EtcdArgs"])]
    pub(crate) shard: Option<ShardId>,
    /// Accept a partial backup, although it lacks some of the keys to load
    #[arg(long, conflicts_with_all = ["from_etcd", "EtcdArgs"])]
    pub(crate) partial: bool,
    /// Load only the keys that do not exist in the cluster, and never overwrite a key
    #[arg(long, conflicts_with = "merge")]
    pub(crate) missing_only: bool,
    /// Report what would be written and which keys would be overwritten or, with --missing-only, created, without changing anything
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Skip the first N keys of the file, to resume an interrupted import
    #[arg(long, value_name = "N", default_value = "0", value_parser = parse_number::<u64>)]
    pub(crate) skip: u64,
    /// Copy the keys and leases of a running etcd, such as `http://10.0.0.1:2379`. The exit code is 7 if a client has
    /// changed etcd meanwhile
    #[arg(long, value_name = "URL")]
    #[arg(conflicts_with_all = ["skip", "from", "to", "merge", "missing_only", "dry_run"])]
    pub(crate) from_etcd: Option<String>,
    /// With --from-etcd, skip keys that this cluster refuses, such as keys that are too long. By default, nothing is
    /// imported if any key would be refused
    #[arg(long)]
    pub(crate) skip_refused: bool,
    #[command(flatten)]
    pub(crate) etcd: EtcdArgs,
    #[command(flatten)]
    pub(crate) holding: Holding,
    #[command(flatten)]
    pub(crate) common: Common,
}

/// The options of `--from-etcd` and `--to-etcd`.
#[derive(Debug, Args)]
pub(crate) struct EtcdArgs {
    /// With etcd, allow a target that has keys. They are overwritten, or deleted if the source lacks them
    #[arg(long)]
    pub(crate) overwrite: bool,
    /// The CA certificate that signed etcd's server certificate, for an https URL
    #[arg(long, value_name = "FILE")]
    pub(crate) etcd_cacert: Option<PathBuf>,
    /// A client certificate that etcd accepts (mTLS), for an https URL
    #[arg(long, value_name = "FILE", requires_all = ["etcd_cacert", "etcd_key"])]
    pub(crate) etcd_cert: Option<PathBuf>,
    /// The private key of --etcd-cert
    #[arg(long, value_name = "FILE", requires = "etcd_cert")]
    pub(crate) etcd_key: Option<PathBuf>,
    /// Log in to etcd as this user. The password is read from QUORATE_ETCD_PASSWORD, or from a prompt
    #[arg(long, value_name = "NAME")]
    pub(crate) etcd_user: Option<String>,
}
