//! Arguments of the commands that manage certificates, users, roles and quotas.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use quorate_protocol::access::Name;
use quorate_protocol::units::{self, SIZES};

use quorate_cli_io::args::{OperatorArgs, OutputArgs, parse_duration};

#[derive(Debug, Subcommand)]
pub(crate) enum Certs {
    /// Create the certificate authority (CA) for a new cluster
    Init(AuthorityDir),
    /// Issue TLS certificates for machines, observers or users. Each is written to its own directory, for use with
    /// --tls
    Issue(Issue),
    /// Renew certificates, keeping their serial numbers. Running processes reload them automatically
    Renew(Renew),
    /// Permanently revoke a certificate and all its renewals, and close the connections that use it
    Revoke(Box<Revoke>),
}

/// The location of the certificate authority.
#[derive(Debug, Args)]
pub(crate) struct AuthorityDir {
    /// The directory of the certificate authority (CA). Its private key can issue a certificate for any machine or
    /// user, so do not store it on the cluster's machines
    #[arg(long, env = "QUORATE_AUTHORITY", value_name = "DIR", default_value = "quorate-certs")]
    pub(crate) authority: PathBuf,
}

#[derive(Debug, Args)]
pub(crate) struct Issue {
    /// The names of the machines, or of the users with --client. Quorate accepts any name for a machine, but browsers
    /// and etcd clients require the name to be the host name or IP address that they connect to
    #[arg(value_name = "NAME", required = true)]
    pub(crate) names: Vec<String>,
    /// Additional host names and IP addresses (subject alternative names) for each certificate, such as the name of a
    /// load balancer or *.example.com
    #[arg(long, value_name = "NAME,...", value_delimiter = ',', conflicts_with = "client")]
    pub(crate) also: Vec<String>,
    /// Issue client certificates, with which users log in without a password (mTLS)
    #[arg(long)]
    pub(crate) client: bool,
    /// Issue certificates for observers. An observer can read all data and act on behalf of any user except root, but
    /// cannot join the cluster
    #[arg(long, conflicts_with = "client")]
    pub(crate) observer: bool,
    /// The time until the certificates expire, such as 30m or 90d
    #[arg(long, value_name = "TIME", value_parser = parse_duration, default_value = "365d")]
    pub(crate) ttl: Duration,
    #[command(flatten)]
    pub(crate) authority: AuthorityDir,
}

#[derive(Debug, Args)]
pub(crate) struct Renew {
    /// Directories created by `quorate certs issue`. A machine's certificate is renewed for the name of its directory
    #[arg(value_name = "DIR", required = true)]
    pub(crate) directories: Vec<PathBuf>,
    /// The time until the certificates expire, such as 30m or 90d [default: as long as they were valid before]
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub(crate) ttl: Option<Duration>,
    #[command(flatten)]
    pub(crate) authority: AuthorityDir,
}

#[derive(Debug, Args)]
pub(crate) struct Revoke {
    /// The certificate's directory, its cert.pem file, or the serial number that `quorate certs issue` printed
    #[arg(value_name = "DIR | FILE | SERIAL", required_unless_present = "all_of")]
    pub(crate) certificate: Option<PathBuf>,
    /// The user who owns the certificate, if you identify it by serial number
    #[arg(long, value_name = "USER", conflicts_with = "all_of")]
    pub(crate) of: Option<Name>,
    /// Revoke all certificates issued to this user so far
    #[arg(long, value_name = "USER", conflicts_with = "certificate")]
    pub(crate) all_of: Option<Name>,
    #[command(flatten)]
    pub(crate) operator: OperatorArgs,
}

#[derive(Debug, Subcommand)]
pub(crate) enum UserCommand {
    /// Add a user. Adding `root`, the administrator, enables access control
    ///
    /// If the user already exists, this command replaces the password. In a terminal, it asks for confirmation first.
    Add(UserLogin),
    /// Change a user's password, and end the logins that used the old password
    ///
    /// Every user who logs in with a password can change their own: `quorate user passwd ann --user ann`.
    Passwd(UserLogin),
    /// Remove a user and revoke the user's certificates
    Remove {
        /// The name of the user
        name: Name,
    },
    /// Grant a role to a user
    Grant(UserRole),
    /// Revoke a role from a user
    Revoke(UserRole),
    /// List all users and roles. JSON output lists only the users
    List(OutputArgs),
}

#[derive(Debug, Args)]
pub(crate) struct UserLogin {
    /// The name of the user. The password is read from QUORATE_NEW_PASSWORD, or from a prompt
    pub(crate) name: Name,
    /// Set no password: the user logs in with a client certificate (mTLS) from `quorate certs issue --client`. Requires
    /// TLS
    #[arg(long)]
    pub(crate) certificate: bool,
}

#[derive(Debug, Args)]
pub(crate) struct UserRole {
    /// The name of the user
    pub(crate) name: Name,
    /// The name of the role
    pub(crate) role: Name,
}

#[derive(Debug, Subcommand)]
pub(crate) enum RoleCommand {
    /// Grant a role permission to read and write the keys with a prefix
    ///
    /// If the role already has a permission for the same prefix, the new permission replaces it.
    Allow {
        /// The name of the role. The role is created if it does not exist
        role: Name,
        /// The key prefix; '' matches every key. `{user}` is replaced by the name of each user, as in 'devices/{user}/'
        prefix: String,
        /// Allow only reading and watching
        #[arg(long, conflicts_with = "write")]
        read: bool,
        /// Allow only writing and deleting
        #[arg(long)]
        write: bool,
    },
    /// Remove a role's permission for a prefix
    Deny {
        /// The name of the role
        role: Name,
        /// The key prefix, exactly as it was given to `quorate role allow`
        prefix: String,
    },
    /// Delete a role and revoke it from all users
    Remove {
        /// The name of the role
        role: Name,
    },
    /// List all roles and their permissions, as the commands that grant them
    List(OutputArgs),
}

#[derive(Clone, Copy, Debug, Subcommand)]
pub(crate) enum AuthCommand {
    /// Enable authentication and access control, so that every client must log in. The user `root` must exist
    Enable,
    /// Disable authentication and access control, so that every client has full access. Users and roles are kept
    Disable,
    /// Print whether access control is `on` or `off`
    Status,
}

#[derive(Debug, Subcommand)]
pub(crate) enum QuotaCommand {
    /// Limit the total size of the keys with a prefix. Writes that would exceed the quota are refused, even for root
    Set {
        /// The key prefix, such as team-a/. It must not overlap the prefix of another quota
        prefix: String,
        /// The size limit, such as 64MiB. Each key uses the size of its name and value plus 200 bytes, and a TTL adds
        /// about 300. In a sharded cluster, the limit applies to each shard separately
        #[arg(value_parser = parse_size)]
        size: u64,
    },
    /// List all quotas and their current usage
    List(OutputArgs),
    /// Remove the quota of a prefix
    Remove {
        /// The key prefix of the quota
        prefix: String,
    },
}

fn parse_size(text: &str) -> Result<u64, &'static str> {
    units::parse(text, SIZES).ok_or("expected a size such as 500KiB, 64MiB or 1GiB")
}
