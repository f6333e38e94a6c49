//! Arguments of the commands that run and administer a cluster.

use std::path::PathBuf;
use std::time::Duration;

use clap::builder::FalseyValueParser;
use clap::{Args, Subcommand, value_parser};
use quorate_admin::membership::MachineName;
use quorate_client::parse_address;
use quorate_node::LOG_SEGMENT_BYTES_DEFAULT;
use quorate_node::log::disk::{SEGMENT_BYTES_MAX, SEGMENT_BYTES_MIN};
use quorate_protocol::ids::ClusterId;
use quorate_protocol::rpc::registry::SERVERS_MAX;

use quorate_archive::layer::{ArchiveArgs, KeyArgs};
use quorate_cli_io::args::{
    ClusterArgs, OperatorArgs, OutputArgs, ProcessArgs, TlsArgs, parse_duration, parse_node,
};

/// Options of a process that has a node: the endpoints that it offers to clients, and the size of its log segments.
#[derive(Debug, Args)]
pub(crate) struct NodeOptions {
    /// The address to advertise to clients outside the cluster's private network, such as a public address
    #[arg(long, env = "QUORATE_ADVERTISE_CLIENTS", value_name = "ADDR")]
    pub(crate) advertise_clients: Option<String>,
    /// Serve the HTTP API, health checks, Prometheus metrics and the dashboard at this address, such as 127.0.0.1:4780.
    /// With --tls, other machines connect with HTTPS
    #[arg(long, env = "QUORATE_HTTP", value_name = "ADDR")]
    pub(crate) http: Option<String>,
    /// Allow web pages from these origins to call the HTTP API (CORS), such as `https://app.example.com`
    #[arg(long, env = "QUORATE_HTTP_ORIGIN", value_name = "URL,...", value_delimiter = ',')]
    #[arg(value_parser = quorate_http::parse_origin)]
    pub(crate) http_origin: Vec<String>,
    /// Additional host names for the HTTP, etcd and MQTT ports, such as the name of a load balancer. Without TLS, they
    /// refuse other public names in the Host header, except those in --cluster
    #[arg(long, env = "QUORATE_HTTP_HOST", value_name = "NAME,...", value_delimiter = ',')]
    #[arg(value_parser = quorate_http::parse_host)]
    pub(crate) http_host: Vec<String>,
    /// The cluster name that this machine's dashboard shows, such as `production`. The default is the cluster id
    #[arg(long, env = "QUORATE_CLUSTER_NAME", value_name = "NAME")]
    pub(crate) cluster_name: Option<String>,
    /// Serve the etcd v3 API at this address, such as 127.0.0.1:2379
    #[arg(long, env = "QUORATE_ETCD", value_name = "ADDR")]
    pub(crate) etcd: Option<String>,
    /// Use TLS on the --etcd port with this certificate chain (PEM) instead of the machine's certificate, such as
    /// kubeadm's etcd/server.crt. The file is reloaded when it changes
    #[arg(long, env = "QUORATE_ETCD_CERT", value_name = "FILE", requires_all = ["etcd", "etcd_key"])]
    pub(crate) etcd_cert: Option<PathBuf>,
    /// The private key (PEM) of --etcd-cert
    #[arg(long, env = "QUORATE_ETCD_KEY", value_name = "FILE", requires = "etcd_cert")]
    pub(crate) etcd_key: Option<PathBuf>,
    /// Also accept client certificates from this certificate authority (PEM) on the --etcd port. The common name (CN)
    /// of a certificate names the user
    #[arg(long, env = "QUORATE_ETCD_CA", value_name = "FILE", requires = "etcd_cert")]
    pub(crate) etcd_ca: Option<PathBuf>,
    /// The version of etcd that the --etcd port reports, for clients that insist on another. It changes no feature
    #[arg(long, env = "QUORATE_ETCD_VERSION", value_name = "X.Y.Z", value_parser = parse_version)]
    #[arg(default_value = quorate_etcd::VERSION)]
    pub(crate) etcd_version: String,
    #[command(flatten)]
    pub(crate) mqtt: quorate_mqtt::Mqtt,
    /// The size of a log segment, in bytes. Tests use small segments
    #[arg(long, hide = true, value_name = "BYTES")]
    #[arg(default_value_t = LOG_SEGMENT_BYTES_DEFAULT)]
    #[arg(value_parser = value_parser!(u64).range(SEGMENT_BYTES_MIN..=SEGMENT_BYTES_MAX))]
    pub(crate) log_segment_bytes: u64,
}

fn parse_version(text: &str) -> Result<String, &'static str> {
    let is_number = |part: &str| part.parse::<u16>().is_ok_and(|it| it.to_string() == part);
    let is_valid = text.split('.').count() == 3 && text.split('.').all(is_number);
    is_valid.then(|| text.to_owned()).ok_or("use three numbers, such as 3.5.24")
}

#[derive(Debug, Args)]
pub(crate) struct RelayArgs {
    /// Do not relay client connections to the other machines. Clients must then be able to reach every machine directly
    #[arg(long, env = "QUORATE_NO_RELAY", value_parser = FalseyValueParser::new())]
    pub(crate) no_relay: bool,
}

#[derive(Debug, Subcommand)]
pub(crate) enum MachineCommand {
    /// Add running machines to the registry as voting members, so that the cluster tolerates more failures
    ///
    /// First start `quorate serve` on each new machine, with an empty data directory and with the existing machines in
    /// --cluster.
    Add {
        /// The addresses of the new machines, in the same form as in --cluster
        #[arg(value_name = "ADDR", required = true)]
        addresses: Vec<String>,
    },
    /// Permanently remove machines from the cluster, whether or not they are running
    ///
    /// A running machine hands over its roles and then exits; a witness keeps running until you stop it. To add a
    /// removed machine again, empty its data directory first. The machine's certificate is revoked, unless the machine
    /// is a witness or another machine uses the same certificate.
    Remove {
        /// The names, numbers or addresses of the machines as shown by `quorate status`, such as n2, 2 or 10.0.0.2
        #[arg(value_name = "MACHINE", required = true, value_parser = parse_machine)]
        machines: Vec<MachineName>,
    },
    /// Replace a permanently lost machine with a new one
    ///
    /// If the old machine stored data, the new machine must store data too. To replace it with a witness, use `remove`
    /// and `add` instead.
    Replace {
        /// The name, number or address of the lost machine, such as n2, 2 or 10.0.0.2
        #[arg(value_parser = parse_machine)]
        old: MachineName,
        /// The address of the new machine
        new: String,
    },
    /// Prepare a machine for planned maintenance: check that the cluster stays available without it, and move the
    /// coordinator role to another machine
    Drain {
        /// The name, number or address of the machine as shown by `quorate status`, such as n2, 2 or 10.0.0.2
        #[arg(value_parser = parse_machine)]
        machine: MachineName,
    },
}

fn parse_machine(text: &str) -> Result<MachineName, String> {
    let digits = text.strip_prefix('n').unwrap_or(text);
    match digits.bytes().all(|byte| byte.is_ascii_digit()) {
        true => parse_node(text).map(MachineName::Node),
        false => {
            parse_address(text.trim()).map(MachineName::Address).map_err(|why| why.to_string())
        }
    }
}

#[derive(Debug, Args)]
pub(crate) struct Init {
    /// A machine of the new cluster, and any nodes that run as separate processes. The other machines are taken from its
    /// --cluster list [default: the machine at --server]
    #[arg(value_name = "MACHINE", value_delimiter = ',')]
    pub(crate) machines: Vec<String>,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
    #[command(flatten)]
    pub(crate) operator: OperatorArgs,
}

#[derive(Debug, Args)]
pub(crate) struct Recover {
    /// The machines of the new cluster. Name every machine of the old cluster, even lost ones. Only these are changed
    /// [default: the addresses in --server]
    #[arg(value_name = "MACHINE")]
    pub(crate) machines: Vec<String>,
    /// The data to keep: a backup, `-` for one on standard input, an archive such as s3://BUCKET/PATH, a data directory, the
    /// ADDRESS of a machine or an observer, ADDRESS/retired/NAME, or `nothing` [default: the data of the machines or of
    /// their archive that has all writes of the others]
    #[arg(long, value_name = "SOURCE")]
    pub(crate) from: Option<String>,
    /// Go back to the archive's state at this revision, or at a time such as 'yesterday 10:42' or '10m ago'
    #[arg(long, value_name = "REVISION | TIME")]
    pub(crate) at: Option<super::At>,
    #[command(flatten)]
    pub(crate) key: KeyArgs,
    /// Give up the cluster with this id, although it is available or could become so. Can be repeated
    #[arg(long, value_name = "CLUSTER")]
    pub(crate) force: Vec<ClusterId>,
    /// Accept a backup of several shards in --from, because none of them will run again
    #[arg(long, requires = "from")]
    pub(crate) all_shards_lost: bool,
    /// Show the plan, and change nothing
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Only delete the data that earlier recoveries have set aside on these machines, if the cluster is known to contain it.
    /// To delete other data, give its ADDRESS/retired/NAME instead of a machine
    #[arg(long, conflicts_with_all = ["from", "at", "force", "dry_run"])]
    pub(crate) delete_retired: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    pub(crate) yes: bool,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
    #[command(flatten)]
    pub(crate) operator: OperatorArgs,
}

#[derive(Debug, Args)]
pub(crate) struct Serve {
    /// The machines from which `quorate init` founds a cluster: one, three or five. The cluster is available while a
    /// majority of them is running. Afterwards, the list is used only to find the other machines; change the membership
    /// with `quorate machine add` [default: a single machine at 127.0.0.1:4747, which needs no `init` without --tls]
    #[arg(long, env = "QUORATE_CLUSTER", value_name = "ADDR,...", value_delimiter = ',')]
    pub(crate) cluster: Vec<String>,
    /// Use DNS discovery: --cluster is a single DNS name that resolves to the addresses of all machines. A new machine
    /// waits until the name has this many addresses. The addresses must not change
    #[arg(long, env = "QUORATE_CLUSTER_SIZE", value_name = "N", requires = "cluster")]
    #[arg(value_parser = value_parser!(u8).range(1..=SERVERS_MAX as i64))]
    pub(crate) cluster_size: Option<u8>,
    /// Run as a witness, which votes in the registry but stores no data. Use it as the third machine next to two
    /// machines with data. While one of those two is down, writes are stored on only one disk
    #[arg(long, env = "QUORATE_WITNESS", value_parser = FalseyValueParser::new())]
    pub(crate) witness: bool,
    /// The availability zone of this machine, as ZONE or PROVIDER/ZONE. `quorate doctor` warns if the outage of one
    /// zone or provider would make the cluster unavailable
    #[arg(long, env = "QUORATE_ZONE", value_name = "NAME", value_parser = parse_zone)]
    pub(crate) zone: Option<String>,
    /// The address to listen on, if it differs from this machine's address in --cluster. The node listens on the next
    /// port
    #[arg(long, env = "QUORATE_LISTEN", value_name = "ADDR")]
    pub(crate) listen: Option<String>,
    /// The data directory of this machine
    #[arg(long, env = "QUORATE_DATA", value_name = "DIR", default_value = "quorate-data")]
    pub(crate) data: PathBuf,
    /// When creating a cluster, allow only letters and digits in keys and values. This rules out `add`
    #[arg(long, env = "QUORATE_ALPHANUMERIC", value_parser = FalseyValueParser::new())]
    pub(crate) alphanumeric: bool,
    #[command(flatten)]
    pub(crate) relay: RelayArgs,
    #[command(flatten)]
    pub(crate) options: NodeOptions,
    #[command(flatten)]
    pub(crate) archive: ArchiveArgs,
    #[command(flatten)]
    pub(crate) secure: TlsArgs,
    #[command(flatten)]
    pub(crate) process: ProcessArgs,
}

fn parse_zone(text: &str) -> Result<String, &'static str> {
    let is_printable = text.bytes().all(|byte| byte.is_ascii_graphic());
    match is_printable && (1..=64).contains(&text.len()) {
        true => Ok(text.to_owned()),
        false => Err("use 1 to 64 ASCII characters without spaces, such as eu-central-1a"),
    }
}

#[derive(Debug, Args)]
pub(crate) struct Server {
    /// The address to listen on
    #[arg(long, env = "QUORATE_LISTEN", value_name = "ADDR", default_value = "127.0.0.1:4747")]
    pub(crate) listen: String,
    /// The servers from which `quorate init` founds a cluster, including this server: one, three or five. The registry is
    /// available while a majority of them is running [default: only this server, which needs no `init` on loopback without
    /// --tls]
    #[arg(long, env = "QUORATE_CLUSTER", value_name = "ADDR,...", value_delimiter = ',')]
    pub(crate) cluster: Vec<String>,
    /// The data directory of the server
    #[arg(long, env = "QUORATE_DATA", value_name = "DIR", default_value = "quorate-server")]
    pub(crate) data: PathBuf,
    /// When founding a cluster without `quorate init`, accept requests only after this many nodes have joined
    #[arg(long, env = "QUORATE_NODES", value_name = "N", default_value = "1")]
    #[arg(value_parser = value_parser!(u8).range(1..=15))]
    pub(crate) nodes: u8,
    /// When creating a cluster, allow only letters and digits in keys and values. This rules out `add`
    #[arg(long, env = "QUORATE_ALPHANUMERIC", value_parser = FalseyValueParser::new())]
    pub(crate) alphanumeric: bool,
    #[command(flatten)]
    pub(crate) relay: RelayArgs,
    #[command(flatten)]
    pub(crate) secure: TlsArgs,
    #[command(flatten)]
    pub(crate) process: ProcessArgs,
}

#[derive(Debug, Args)]
pub(crate) struct Node {
    #[command(flatten)]
    pub(crate) cluster: ClusterArgs,
    /// The address to listen on; port 0 selects any free port
    #[arg(long, env = "QUORATE_LISTEN", value_name = "ADDR", default_value = "127.0.0.1:0")]
    pub(crate) listen: String,
    /// The data directory of the node
    #[arg(long, env = "QUORATE_DATA", value_name = "DIR", default_value = "quorate-node")]
    pub(crate) data: PathBuf,
    #[command(flatten)]
    pub(crate) relay: RelayArgs,
    #[command(flatten)]
    pub(crate) options: NodeOptions,
    #[command(flatten)]
    pub(crate) archive: ArchiveArgs,
    #[command(flatten)]
    pub(crate) process: ProcessArgs,
}

#[derive(Debug, Args)]
pub(crate) struct Observe {
    /// Addresses of the cluster's machines. One reachable machine is enough: the observer discovers the others and
    /// remembers them
    #[arg(
        env = "QUORATE_CLUSTER",
        value_name = "ADDR,...",
        value_delimiter = ',',
        required = true
    )]
    pub(crate) machines: Vec<String>,
    /// The address to listen on for clients
    #[arg(long, env = "QUORATE_LISTEN", value_name = "ADDR", default_value = "127.0.0.1:4770")]
    pub(crate) listen: String,
    /// The data directory of the observer
    #[arg(long, env = "QUORATE_DATA", value_name = "DIR", default_value = "quorate-observer")]
    pub(crate) data: PathBuf,
    #[command(flatten)]
    pub(crate) options: NodeOptions,
    #[command(flatten)]
    pub(crate) secure: TlsArgs,
    #[command(flatten)]
    pub(crate) process: ProcessArgs,
}

#[derive(Debug, Args)]
pub(crate) struct Ready {
    /// The address of the machine's HTTP port
    #[arg(long, env = "QUORATE_HTTP", value_name = "ADDR", default_value = "127.0.0.1:4780")]
    pub(crate) http: String,
    #[command(flatten)]
    pub(crate) secure: TlsArgs,
}

#[derive(Debug, Subcommand)]
pub(crate) enum UpgradeCommand {
    /// Switch to the newest state machine version that all nodes support. After this, machines can no longer be
    /// downgraded to the previous release
    Finish,
}

#[derive(Debug, Args)]
pub(crate) struct Purge {
    /// The maximum time to wait for the readers of cursors, and then for the nodes
    #[arg(long, value_name = "TIME", value_parser = parse_duration, default_value = "1m")]
    pub(crate) wait: Duration,
    /// After --wait, drop the history even if a cursor needs it. The reader of that cursor loses changes
    #[arg(long)]
    pub(crate) force: bool,
    /// Do not ask for confirmation
    #[arg(long, short)]
    pub(crate) yes: bool,
    #[command(flatten)]
    pub(crate) operator: OperatorArgs,
}
