//! A server, a node or an observer as a process of its own.

use std::net::{SocketAddr, ToSocketAddrs as _};
use std::path::PathBuf;

use quorate_process::port::loopback_for_wildcard;
use quorate_process::{Error, Options, Process, ProcessMode, Role};
use quorate_protocol::access::Principal;
use quorate_transport::{Credentials, KnownCluster};

use crate::keeper::{Home, Keeper, Layout, Roles};
use crate::node::{self, NodeOptions, NodePlacement, advertised};
use crate::{relay, server};

/// The configuration of a server without a node.
#[derive(Debug)]
pub struct Server {
    pub listen: String,
    /// The address to advertise to other processes. The default is the listening address, or loopback for a wildcard.
    pub address: Option<String>,
    /// The servers of a new cluster, including this one. Without a list and without TLS, a server on loopback is a
    /// *trial*, and founds its own cluster.
    pub cluster: Vec<String>,
    pub data: PathBuf,
    /// Let a new cluster accept only letters and digits, in keys and in values.
    pub alphanumeric: bool,
    /// The number of nodes for which a trial waits before it accepts requests.
    pub first_nodes: usize,
    /// Connect clients to the other processes of the cluster, so that they need only this address.
    pub relay: bool,
    pub options: Options,
}

impl Server {
    /// Runs the server on this thread until it stops.
    pub fn run(self, mode: ProcessMode) -> Result<(), Error> {
        let Self { listen, address, cluster, data, alphanumeric, first_nodes, relay, options } =
            self;
        let known_as = address.clone().unwrap_or_else(|| listen.clone());
        let role = Role { name: "server", listen: &listen, certificate: Some(Principal::Machine) };
        let (process, port) = Process::start(&role, mode, options, |_| Ok(known_as))?;
        let address = address.unwrap_or_else(|| loopback_for_wildcard(port.bound).to_string());
        let home = Home { dir: data.clone(), layout: Layout::Server };
        let roles = Roles {
            server: Some(address.clone()),
            configured: cluster,
            alphanumeric,
            ..Roles::default()
        };
        let keeper = Keeper::start(&process, &port, home, roles)?;
        let cluster = keeper.addresses();
        let servers = [&address].into_iter().chain(&cluster).cloned().collect();
        let relay =
            relay.then(|| relay::start(&process, &port, servers, None)).transpose()?.flatten();
        let config = quorate_server::Config {
            data,
            tls: process.tls(),
            progress: process.progress(),
            alphanumeric,
            first_nodes,
            address,
            servers: cluster,
            node_cluster: None,
            node: None,
            zone: None,
            relay,
            keeper: Some(keeper.inbox()),
            has_retired_data: keeper.has_retired_data(),
            is_trial: keeper.is_trial(),
            archive: None,
            is_called: keeper.is_called(),
        };
        server::run_alone(process, &config, port)
    }
}

/// The configuration of a node without a server.
pub struct Node {
    /// The address to listen on. Port 0 selects any free port.
    pub listen: String,
    /// The address to advertise to other processes. The default is the listening address.
    pub address: Option<String>,
    pub servers: Vec<String>,
    pub data: PathBuf,
    /// Connect clients to the other processes of the cluster, so that they need only this address.
    pub relay: bool,
    pub node: NodeOptions,
    pub options: Options,
}

impl Node {
    /// Runs the node on this thread until it stops.
    pub fn run(self, mode: ProcessMode) -> Result<(), Error> {
        let Self { listen, address, servers, data, relay, node, options } = self;
        let mut resolved = listen.to_socket_addrs().into_iter().flatten();
        if address.is_none() && resolved.any(|at| at.ip().is_unspecified()) {
            return Err(Error::Config(format!(
                "other machines cannot connect to {listen}; specify an address that they can \
                 reach with --advertise HOST:PORT"
            )));
        }
        let address_of = |bound: SocketAddr| {
            Ok(advertised(address.as_deref(), bound.port())?.unwrap_or_else(|| bound.to_string()))
        };
        let role = Role { name: "node", listen: &listen, certificate: Some(Principal::Machine) };
        let (mut process, port) = Process::start(&role, mode, options, address_of)?;
        let address = address_of(port.bound)?;
        let home = Home { dir: data.clone(), layout: Layout::Node };
        let archive = node.archive();
        let roles = Roles {
            node: Some(address.clone()),
            configured: servers,
            archive,
            log_segment_bytes: node.log_segment_bytes,
            ..Roles::default()
        };
        let keeper = Keeper::start(&process, &port, home, roles)?;
        let servers = keeper.addresses();
        let relay =
            relay.then(|| relay::start(&process, &port, servers.clone(), Some(address.clone())));
        let placement = NodePlacement {
            cluster: KnownCluster::with_credentials(Credentials::machine(process.tls())),
            keeper,
            is_observer: false,
            address,
            public_address: advertised(node.public_address.as_deref(), port.bound.port())?,
            servers,
            data,
            relay: relay.transpose()?.flatten(),
        };
        node::run(&mut process, port, placement, node, Box::new(|stop| stop))
    }
}

/// The configuration of an observer: a copy of the data that has no vote.
pub struct Observer {
    pub listen: String,
    /// The address for clients, unless `node` has a public address. The default is the listening address.
    pub address: Option<String>,
    /// The addresses of machines of the cluster. One reachable machine is enough.
    pub machines: Vec<String>,
    pub data: PathBuf,
    pub node: NodeOptions,
    pub options: Options,
}

impl Observer {
    /// Runs the observer on this thread until it stops.
    pub fn run(self, mode: ProcessMode) -> Result<(), Error> {
        let Self { listen, address, machines, data, node, options } = self;
        let public = node.public_address.clone().or(address);
        let role =
            Role { name: "observer", listen: &listen, certificate: Some(Principal::Observer) };
        let (mut process, port) = Process::start(&role, mode, options, |bound| {
            Ok(advertised(public.as_deref(), bound.port())?.unwrap_or_else(|| bound.to_string()))
        })?;
        let home = Home { dir: data.clone(), layout: Layout::Node };
        let roles = Roles { configured: machines.clone(), ..Roles::default() };
        let placement = NodePlacement {
            cluster: KnownCluster::with_credentials(Credentials::machine(process.tls())),
            keeper: Keeper::start(&process, &port, home, roles)?,
            is_observer: true,
            address: port.bound.to_string(),
            public_address: advertised(public.as_deref(), port.bound.port())?,
            servers: machines,
            data,
            // An observer does not relay connections. It forwards requests instead.
            relay: None,
        };
        node::run(&mut process, port, placement, node, Box::new(|stop| stop))
    }
}
