//! Arguments of the commands on certificates, users, roles and quotas.

use std::path::PathBuf;

use clap::{Args, Subcommand, value_parser};
use quorate_protocol::access::Name;
use quorate_protocol::units::{self, SIZES};

use quorate_cli_common::args::{OperatorArgs, OutputArgs};

#[derive(Debug, Subcommand)]
pub(crate) enum Certs {
    /// Make a certificate authority for a new cluster
    Init(AuthorityDir),
    /// Issue certificates for machines, or for users: a directory each, for --tls
    Issue(Issue),
    /// Replace certificates with new ones of the same serial. Running processes reload them automatically
    Renew(Renew),
    /// Make the cluster refuse a certificate and all its renewals, for good. Its connections end
    Revoke(Box<Revoke>),
}

/// Where the certificate authority is.
#[derive(Debug, Args)]
pub(crate) struct AuthorityDir {
    /// The directory of the authority. Its key can issue certificates for anybody: keep it off the
    /// machines of the cluster
    #[arg(long, env = "QUORATE_AUTHORITY", value_name = "DIR", default_value = "quorate-certs")]
    pub(crate) authority: PathBuf,
}

#[derive(Debug, Args)]
pub(crate) struct Issue {
    /// The machines, or the users. Any name will do for a machine, but browsers and etcd's clients can only
    /// connect to one that is named after its host name or address
    #[arg(value_name = "NAME", required = true)]
    pub(crate) names: Vec<String>,
    /// More host names and addresses for each of these certificates, such as that of a load balancer, or *.example.com
    #[arg(long, value_name = "NAME,...", value_delimiter = ',', conflicts_with = "client")]
    pub(crate) also: Vec<String>,
    /// For users, who then need no password
    #[arg(long)]
    pub(crate) client: bool,
    /// For observers. They read everything and act for users, but never for root, and cannot join the cluster
    #[arg(long, conflicts_with = "client")]
    pub(crate) observer: bool,
    /// Days until they expire
    #[arg(long, value_name = "DAYS", default_value_t = 365)]
    #[arg(value_parser = value_parser!(u32).range(1..=3_650))]
    pub(crate) days: u32,
    #[command(flatten)]
    pub(crate) authority: AuthorityDir,
}

#[derive(Debug, Args)]
pub(crate) struct Renew {
    /// Directories that `quorate certs issue` made. The certificate of a machine gets the name of its directory
    #[arg(value_name = "DIR", required = true)]
    pub(crate) directories: Vec<PathBuf>,
    /// Days until they expire
    #[arg(long, value_name = "DAYS", default_value_t = 365)]
    #[arg(value_parser = value_parser!(u32).range(1..=3_650))]
    pub(crate) days: u32,
    #[command(flatten)]
    pub(crate) authority: AuthorityDir,
}

#[derive(Debug, Args)]
pub(crate) struct Revoke {
    /// The directory of the certificate, its cert.pem, or the serial that `quorate certs issue` printed
    #[arg(value_name = "DIR | FILE | SERIAL", required_unless_present = "all_of")]
    pub(crate) certificate: Option<PathBuf>,
    /// The user whose certificate has this serial
    #[arg(long, value_name = "USER", conflicts_with = "all_of")]
    pub(crate) of: Option<Name>,
    /// All certificates that were issued for this user so far
    #[arg(long, value_name = "USER", conflicts_with = "certificate")]
    pub(crate) all_of: Option<Name>,
    #[command(flatten)]
    pub(crate) operator: OperatorArgs,
}

#[derive(Debug, Subcommand)]
pub(crate) enum UserCommand {
    /// Add a user. `root` is the administrator: adding it turns access control on. If the user exists, this replaces
    /// its password; at a terminal, it asks first
    Add(UserLogin),
    /// Replace the password of a user, which ends its logins
    Passwd(UserLogin),
    /// Remove a user, and revoke its certificates
    Remove {
        /// The user
        name: Name,
    },
    /// Give a role to a user
    Grant(UserRole),
    /// Take a role away from a user
    Revoke(UserRole),
    /// Show all users and roles; as JSON, only the users
    List(OutputArgs),
}

#[derive(Debug, Args)]
pub(crate) struct UserLogin {
    /// The user. The password is taken from QUORATE_NEW_PASSWORD, or asked for
    pub(crate) name: Name,
    /// Without a password: the user logs in with a certificate from `quorate certs issue --client`. Needs TLS
    #[arg(long)]
    pub(crate) certificate: bool,
}

#[derive(Debug, Args)]
pub(crate) struct UserRole {
    /// The user
    pub(crate) name: Name,
    /// The role
    pub(crate) role: Name,
}

#[derive(Debug, Subcommand)]
pub(crate) enum RoleCommand {
    /// Let the users with a role read or write the keys that begin with a prefix
    Allow {
        /// The role; the first prefix creates it
        role: Name,
        /// The prefix; '' is every key. `{user}` in it stands for the name of each user, as in 'devices/{user}/'
        prefix: String,
        /// Reading and watching only
        #[arg(long, conflicts_with = "write")]
        read: bool,
        /// Writing and deleting only
        #[arg(long)]
        write: bool,
    },
    /// Take a prefix away from a role
    Deny {
        /// The role
        role: Name,
        /// The prefix
        prefix: String,
    },
    /// Remove a role, also from its users
    Remove {
        /// The role
        role: Name,
    },
    /// Show all roles, and what they allow
    List(OutputArgs),
}

#[derive(Clone, Copy, Debug, Subcommand)]
pub(crate) enum AuthCommand {
    /// Turn access control on: every client must log in. It needs the user `root`
    Enable,
    /// Turn access control off: every client may do everything. Users and roles are kept
    Disable,
    /// Print `on` or `off`
    Status,
}

#[derive(Debug, Subcommand)]
pub(crate) enum QuotaCommand {
    /// Limit the size of the keys with a prefix. Writes that would exceed it are refused, also those of root
    Set {
        /// The prefix, such as team-a/. The prefixes of quotas must not overlap
        prefix: String,
        /// The limit, such as 64MiB. Each key counts its name, its value and 200 bytes. With shards, it applies to each shard
        #[arg(value_parser = parse_size)]
        size: u64,
    },
    /// Show all quotas, and how much of each is used
    List(OutputArgs),
    /// Remove the quota of a prefix
    Remove {
        /// The prefix
        prefix: String,
    },
}

fn parse_size(text: &str) -> Result<u64, &'static str> {
    units::parse(text, SIZES).ok_or("write a size such as 500KiB, 64MiB or 1GiB")
}
