//! Runs a node or an observer, with its layers and gateways.

use std::path::PathBuf;

use quorate_client::parse_address;
use quorate_node::{LOG_SEGMENT_BYTES_DEFAULT, OpenFailed};
use quorate_process::port::{Port, with_port};
use quorate_process::{Error, Process, Stop};
use quorate_protocol::command::STATE_MACHINE_VERSION;
use quorate_transport::relay::forward::Relay;
use quorate_transport::{KnownCluster, OwnNode};

use crate::gateways::{self, EtcdOptions};
use crate::keeper::Keeper;
use crate::layer::{Additions, ArchiveState, Assembly, Layer};

/// The options of a node or an observer.
pub struct NodeOptions {
    /// The address for clients outside the network that the machines share. The port defaults to the node's.
    pub public_address: Option<String>,
    /// The address for the HTTP API, health checks, metrics and the dashboard, as `HOST:PORT`.
    pub http: Option<String>,
    /// The origins of the web pages that may call the HTTP API, such as `https://app.example.com`.
    pub http_origins: Vec<String>,
    /// The host names under which the HTTP and etcd ports answer without TLS, in lower case.
    pub http_hosts: Vec<String>,
    /// The cluster name that the dashboard shows instead of the cluster id.
    pub cluster_name: Option<String>,
    pub etcd: Option<EtcdOptions>,
    /// The size of a log segment. Tests make it small.
    pub log_segment_bytes: u64,
    /// The layers, in the order in which they start.
    pub layers: Vec<Box<dyn Layer>>,
}

impl NodeOptions {
    pub(crate) fn archive(&self) -> Option<ArchiveState> {
        self.layers.iter().find_map(|layer| layer.archive())
    }
}

impl Default for NodeOptions {
    fn default() -> Self {
        Self {
            public_address: None,
            http: None,
            http_origins: Vec::new(),
            http_hosts: Vec::new(),
            cluster_name: None,
            etcd: None,
            log_segment_bytes: LOG_SEGMENT_BYTES_DEFAULT,
            layers: Vec::new(),
        }
    }
}

/// Parses an address that this process advertises, and adds `port` if the address has none.
pub(crate) fn advertised(address: Option<&str>, port: u16) -> Result<Option<String>, Error> {
    address.map(|it| parse_address(&with_port(it, port))).transpose().map_err(Error::config)
}

/// The role, addresses and data directory of a node or an observer.
pub(crate) struct NodePlacement {
    pub(crate) is_observer: bool,
    pub(crate) cluster: KnownCluster,
    pub(crate) address: String,
    pub(crate) public_address: Option<String>,
    pub(crate) servers: Vec<String>,
    pub(crate) data: PathBuf,
    pub(crate) relay: Option<Relay>,
    pub(crate) keeper: Keeper,
}

/// Starts the layers and the gateways, and runs the node until it ends. `adapt_stop` may add other reasons for a
/// planned stop; it is called inside the runtime.
pub(crate) fn run(
    process: &mut Process,
    port: Port,
    placement: NodePlacement,
    options: NodeOptions,
    adapt_stop: Box<dyn FnOnce(Stop) -> Stop>,
) -> Result<(), Error> {
    let NodePlacement {
        is_observer,
        cluster,
        address,
        public_address,
        servers,
        data,
        relay,
        keeper,
    } = placement;
    let archive = options.archive().map(|it| it.contents);
    // Also allow the machines' own host names, because the operator chose those too.
    let own_names = servers.iter().chain([&address]).chain(&public_address);
    let mut hosts = options.http_hosts;
    hosts.extend(own_names.filter_map(|at| quorate_http::parse_host(at).ok()));
    let mut assembly = Assembly {
        process,
        // The gateways of an observer know only the observer itself.
        servers: if is_observer { vec![address.clone()] } else { servers.clone() },
        node: OwnNode::new(address, process.progress()),
        cluster: cluster.clone(),
        is_observer,
        hosts,
        relay: relay.clone(),
        added: Additions::default(),
    };
    keeper.attach(&assembly.node);
    for layer in options.layers {
        layer.start(&mut assembly)?;
    }
    if let Some(address) = &options.http {
        let origins = options.http_origins;
        gateways::start_http(address, origins, options.cluster_name, &assembly, cluster.clone())?;
    }
    if let Some(etcd) = options.etcd {
        gateways::start_etcd(etcd, &assembly, cluster.clone())?;
    }
    let Assembly { node: own, added, .. } = assembly;
    let config = quorate_node::Config {
        servers,
        own,
        public_address,
        data,
        cluster,
        log_segment_bytes: options.log_segment_bytes,
        supported_version: STATE_MACHINE_VERSION,
        // An observer never coordinates, so it needs no shard recovery task.
        may_be_shard: added.may_be_shard || is_observer,
        relay,
        keeper: Some(keeper.inbox()),
        retired: keeper.retired_for_reports(),
        archive,
    };
    let is_leaving = keeper.is_leaving();
    process.serve(if is_observer { "observer" } else { "node" }, port.bound, |stop| {
        let stop = adapt_stop(stop);
        let mut must_stop = is_leaving.clone();
        let stop = Box::pin(async move {
            tokio::select! {
                () = stop => {}
                true = async { must_stop.wait_for(|it| *it).await.is_ok() }, if is_observer => {}
            }
            for work in added.before_stop {
                work.await;
            }
        });
        async move {
            let bound = port.bound;
            run_until(config, is_observer, port, stop).await?;
            if is_observer && *is_leaving.borrow() { Err(Error::Restart(bound)) } else { Ok(()) }
        }
    })
}

async fn run_until(
    config: quorate_node::Config,
    is_observer: bool,
    port: Port,
    stop: Stop,
) -> Result<(), Error> {
    let listener = port.into_listener()?;
    let mut standing = config.own.standing();
    let may_be_shard = config.may_be_shard;
    // Spawn the role, because Tokio polls the sockets whenever the future of `block_on` itself wakes up, which costs a
    // system call each time.
    let role = match is_observer {
        true => tokio::spawn(quorate_node::shell::observer::run(config, listener, stop)),
        false => tokio::spawn(quorate_node::run(config, listener, stop)),
    };
    // Exit if the node becomes part of a shard without a shard recovery task. Such a node refuses the commands that
    // create a shard. But it can still find a shard's state on its disk or receive it from other nodes, and could then
    // be elected coordinator.
    let is_shard = async { standing.wait_for(|it| it.shard.is_some()).await.is_ok() };
    tokio::select! {
        ended = role => match ended {
            Ok(ended) => ended.map_err(node_error),
            Err(panicked) => std::panic::resume_unwind(panicked.into_panic()),
        },
        true = is_shard, if !may_be_shard => Err(Error::config(
            "this cluster is a shard, and this machine was built without the shards layer; add that layer",
        )),
    }
}

fn node_error(error: quorate_node::Error) -> Error {
    match error {
        // A failed write is not a configuration error. A running node also reopens its files if they are damaged, and
        // the disk might be full at that time.
        quorate_node::Error::Open(error @ OpenFailed::Write { .. }) => Error::unavailable(error),
        quorate_node::Error::Open(error) => Error::config(error),
        quorate_node::Error::Register(error) => Error::Refused(error.to_string()),
        error => Error::unavailable(error),
    }
}
