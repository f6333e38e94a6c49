//! Arguments of the commands that run and administer a cluster.

use std::path::PathBuf;

use clap::builder::FalseyValueParser;
use clap::{Args, Subcommand, value_parser};
use quorate_admin::membership::Machine;
use quorate_client::parse_address;
use quorate_node::LOG_SEGMENT_BYTES_DEFAULT;
use quorate_node::log::disk::{SEGMENT_BYTES_MAX, SEGMENT_BYTES_MIN};
use quorate_protocol::rpc::registry::SERVERS_MAX;

use quorate_cli_common::args::{ClusterArgs, OperatorArgs, ProcessArgs, TlsArgs, parse_node};

/// Arguments of a machine with a node: the endpoints that it offers to clients, and how it keeps its log.
#[derive(Debug, Args)]
pub(crate) struct NodeOptions {
    /// The address for clients outside the network that the machines share, such as a public one
    #[arg(long, env = "QUORATE_ADVERTISE_CLIENTS", value_name = "ADDR")]
    pub(crate) advertise_clients: Option<String>,
    /// Serve the HTTP API, health checks, metrics for Prometheus and a dashboard here, such as 127.0.0.1:4780. With TLS,
    /// other machines reach it by https
    #[arg(long, env = "QUORATE_HTTP", value_name = "ADDR")]
    pub(crate) http: Option<String>,
    /// Let web pages of these origins call the HTTP API, such as `https://app.example.com`
    #[arg(long, env = "QUORATE_HTTP_ORIGIN", value_name = "URL,...", value_delimiter = ',')]
    #[arg(value_parser = quorate_http::parse_origin)]
    pub(crate) http_origin: Vec<String>,
    /// More host names of the HTTP port, such as that of a load balancer. Without TLS, it takes changes only under these,
    /// the names in --cluster, localhost and IP addresses
    #[arg(long, env = "QUORATE_HTTP_HOST", value_name = "NAME,...", value_delimiter = ',')]
    #[arg(value_parser = quorate_http::parse_host)]
    pub(crate) http_host: Vec<String>,
    /// Answer etcd's clients here, such as 127.0.0.1:2379
    #[arg(long, env = "QUORATE_ETCD", value_name = "ADDR")]
    pub(crate) etcd: Option<String>,
    #[command(flatten)]
    pub(crate) mqtt: quorate_mqtt::Mqtt,
    /// Size of a log segment, in bytes. Tests make it small
    #[arg(long, hide = true, value_name = "BYTES")]
    #[arg(default_value_t = LOG_SEGMENT_BYTES_DEFAULT)]
    #[arg(value_parser = value_parser!(u64).range(SEGMENT_BYTES_MIN..=SEGMENT_BYTES_MAX))]
    pub(crate) log_segment_bytes: u64,
}

#[derive(Debug, Args)]
pub(crate) struct RelayArgs {
    /// Do not connect clients to the other machines. Clients of this one must then reach those directly
    #[arg(long, env = "QUORATE_NO_RELAY", value_parser = FalseyValueParser::new())]
    pub(crate) no_relay: bool,
}

#[derive(Debug, Subcommand)]
pub(crate) enum MachineCommand {
    /// Give running machines a seat in the registry, so that the cluster survives more losses
    ///
    /// First start `quorate serve` on each, with an empty directory and with the cluster's machines in --cluster.
    Add {
        /// Their addresses, as in --cluster
        #[arg(value_name = "ADDR", required = true)]
        addresses: Vec<String>,
    },
    /// Take machines out of the cluster for good, whether they run or not
    ///
    /// A running one hands over its roles and then ends; a witness runs until it is stopped. To add it again
    /// later, empty its data directory. Its certificate is revoked, unless it is a witness or another machine uses it.
    Remove {
        /// Their names, numbers or addresses as `quorate status` shows them, such as n2, 2 or 10.0.0.2
        #[arg(value_name = "MACHINE", required = true, value_parser = parse_machine)]
        machines: Vec<Machine>,
    },
    /// Give the place of a machine that is gone for good to a new one
    ///
    /// The new one must keep data if the old one did. For a witness in its place, use `remove` and `add`.
    Replace {
        /// The name, number or address of the lost machine, such as n2, 2 or 10.0.0.2
        #[arg(value_parser = parse_machine)]
        old: Machine,
        /// The address of its replacement
        new: String,
    },
    /// Prepare a machine for a planned stop, if the others can do without it
    Drain {
        /// Its name, number or address as `quorate status` shows it, such as n2, 2 or 10.0.0.2
        #[arg(value_parser = parse_machine)]
        machine: Machine,
    },
}

fn parse_machine(text: &str) -> Result<Machine, String> {
    let digits = text.strip_prefix('n').unwrap_or(text);
    match digits.bytes().all(|byte| byte.is_ascii_digit()) {
        true => parse_node(text).map(Machine::Node),
        false => parse_address(text.trim()).map(Machine::Address).map_err(|why| why.to_string()),
    }
}

#[derive(Debug, Args)]
pub(crate) struct Rebuild {
    /// The machines whose nodes are left. Name every machine of the cluster to lose nothing
    /// [default: those of --server]
    #[arg(value_name = "ADDR")]
    pub(crate) machines: Vec<String>,
    /// Do not ask for confirmation
    #[arg(long)]
    pub(crate) yes: bool,
    #[command(flatten)]
    pub(crate) operator: OperatorArgs,
}

#[derive(Debug, Args)]
pub(crate) struct Serve {
    /// The machines that keep the registry of a new cluster: one, three or five. The cluster keeps
    /// running while a majority of them does. Later the list only helps to find the others: see `quorate machine add`
    /// [default: one machine, at 127.0.0.1:4747]
    #[arg(long, env = "QUORATE_CLUSTER", value_name = "ADDR,...", value_delimiter = ',')]
    pub(crate) cluster: Vec<String>,
    /// --cluster is one DNS name with the addresses of all machines. A new machine waits until it has this many. Those
    /// addresses must stay the same
    #[arg(long, env = "QUORATE_CLUSTER_SIZE", value_name = "N", requires = "cluster")]
    #[arg(value_parser = value_parser!(u8).range(1..=SERVERS_MAX as i64))]
    pub(crate) cluster_size: Option<u8>,
    /// Hold a seat of the registry and no data, as the third machine beside two with data. If one of those is away,
    /// writes are on one disk only
    #[arg(long, env = "QUORATE_WITNESS", value_parser = FalseyValueParser::new())]
    pub(crate) witness: bool,
    /// The zone of this machine, as ZONE or PROVIDER/ZONE. `quorate doctor` warns if the cluster would not survive the
    /// outage of one zone or provider
    #[arg(long, env = "QUORATE_ZONE", value_name = "NAME", value_parser = parse_zone)]
    pub(crate) zone: Option<String>,
    /// Where to listen, if not at the address in the list; the node listens at the port after that
    #[arg(long, env = "QUORATE_LISTEN", value_name = "ADDR")]
    pub(crate) listen: Option<String>,
    /// The data directory of this machine
    #[arg(long, env = "QUORATE_DATA", value_name = "DIR", default_value = "quorate-data")]
    pub(crate) data: PathBuf,
    /// Let a new cluster accept only letters and digits, in keys and in values
    #[arg(long, env = "QUORATE_ALPHANUMERIC", value_parser = FalseyValueParser::new())]
    pub(crate) alphanumeric: bool,
    #[command(flatten)]
    pub(crate) relay: RelayArgs,
    #[command(flatten)]
    pub(crate) options: NodeOptions,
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
    /// Where to listen
    #[arg(long, env = "QUORATE_LISTEN", value_name = "ADDR", default_value = "127.0.0.1:4747")]
    pub(crate) listen: String,
    /// The servers of a new cluster, including this one: one, three or five. The cluster keeps running
    /// while a majority of them does [default: only this one]
    #[arg(long, env = "QUORATE_CLUSTER", value_name = "ADDR,...", value_delimiter = ',')]
    pub(crate) cluster: Vec<String>,
    /// Create no cluster, but wait for `quorate rebuild`, because the disk of this server was lost
    #[arg(long)]
    pub(crate) rebuild: bool,
    /// The data directory of the server
    #[arg(long, env = "QUORATE_DATA", value_name = "DIR", default_value = "quorate-server")]
    pub(crate) data: PathBuf,
    /// Let a new cluster accept only letters and digits, in keys and in values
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
    /// Where to listen; port 0 takes any free one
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
    pub(crate) process: ProcessArgs,
}

#[derive(Debug, Args)]
pub(crate) struct Observe {
    /// Machines of the cluster. One that answers is enough: the observer learns of the others, and remembers them
    #[arg(
        env = "QUORATE_CLUSTER",
        value_name = "ADDR,...",
        value_delimiter = ',',
        required = true
    )]
    pub(crate) machines: Vec<String>,
    /// Where to listen for clients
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
    /// The HTTP port of the machine
    #[arg(long, env = "QUORATE_HTTP", value_name = "ADDR", default_value = "127.0.0.1:4780")]
    pub(crate) http: String,
    #[command(flatten)]
    pub(crate) secure: TlsArgs,
}

#[derive(Debug, Subcommand)]
pub(crate) enum UpgradeCommand {
    /// Switch to the newest rules that all nodes know. Until then, machines can go back to the release before
    Finish,
}
