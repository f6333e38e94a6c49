//! A machine of a cluster: a server and a node in one process.
//!
//! Every machine gets the same list of addresses. The server listens at its address in the list, the node at the next
//! port. A machine that is not in the list also runs a server, which is idle until `quorate machine add` makes it a
//! registry member. A *witness* runs only the server.

use std::path::{Path, PathBuf};

use quorate_client::DEFAULT_PORT;
use quorate_node::shell::offline::disk_in;
use quorate_process::port::{Port, with_port};
use quorate_process::{Error, Options, Process, ProcessMode, Role, Stop};
use quorate_protocol::access::Principal;
use quorate_protocol::ids::ClusterId;
use quorate_protocol::view::node_beside;
use quorate_server::shell::state_file::{self, StateFileError};
use quorate_transport::{Credentials, KnownCluster};

use crate::embedded::RunningMachine;
use crate::keeper::{Home, Keeper, Layout, Roles};
use crate::node::{self, NodeOptions, NodePlacement, advertised};
use crate::relay;
use crate::server::{self, ServerThread};

/// The configuration of a machine.
pub struct Machine {
    /// The address at which other processes reach the machine's server, as `HOST:PORT`.
    pub address: String,
    /// The address on which the server listens, if it differs from `address`.
    pub listen: Option<String>,
    /// The machines from which `quorate init` forms the registry. Once the cluster exists, the list is only used to find
    /// the other machines. Without a list and without TLS, a machine on loopback is a *trial*, and founds its own cluster.
    pub cluster: Vec<String>,
    pub data: PathBuf,
    /// Vote in the registry, and keep no data.
    pub witness: bool,
    /// The zone of this machine. It is only reported, and does not affect behaviour.
    pub zone: Option<String>,
    /// Let a new cluster accept only letters and digits, in keys and in values.
    pub alphanumeric: bool,
    /// Connect clients to the other processes of the cluster, so that they need only this address.
    pub relay: bool,
    pub node: NodeOptions,
    pub options: Options,
}

impl Machine {
    /// Returns the configuration for a single machine, without gateways and layers. The machine uses the port of
    /// `address` and the next port. Unless `address` is on loopback, it waits for `quorate init`.
    pub fn new(address: &str, data: impl Into<PathBuf>) -> Self {
        let address = with_port(address, DEFAULT_PORT);
        Self {
            cluster: Vec::new(),
            address,
            listen: None,
            data: data.into(),
            witness: false,
            zone: None,
            alphanumeric: false,
            relay: true,
            node: NodeOptions::default(),
            options: Options::default(),
        }
    }

    /// Starts the machine on threads of its own, and returns when its ports are open. It installs no logger and no
    /// signal handler.
    ///
    /// # Errors
    /// Fails if the configuration is invalid, a port is in use, or the server cannot use its directory. The node opens
    /// its files later, so [`RunningMachine::wait`] and [`RunningMachine::stop`] return the node's errors.
    pub fn start(self) -> Result<RunningMachine, Error> {
        RunningMachine::start(self.address.clone(), Box::new(|mode| self.run(mode)))
    }

    /// Runs the machine on this thread until it stops.
    pub fn run(self, mode: ProcessMode) -> Result<(), Error> {
        let Self { ref address, ref cluster, ref data, .. } = self;
        check_ports(cluster)?;
        check_release(data)?;
        let number = address.rsplit_once(':').and_then(|(_, port)| port.parse().ok());
        let number = number.unwrap_or(DEFAULT_PORT);
        let listen = self.listen.as_deref().map_or(address.clone(), |at| with_port(at, number));
        let node_address = next_port(address)?;
        let node_listen = next_port(&listen)?;
        let role = Role { name: "machine", listen: &listen, certificate: Some(Principal::Machine) };
        let (mut process, port) =
            Process::start(&role, mode, self.options, |_| Ok(address.clone()))?;
        let own_node = (!self.witness).then(|| node_address.clone());
        let home = Home { dir: data.clone(), layout: Layout::Machine };
        // A witness starts no layer.
        let archive = self.node.archive().filter(|_| !self.witness);
        let roles = Roles {
            server: Some(address.clone()),
            node: own_node.clone(),
            configured: cluster.clone(),
            archive: archive.clone(),
            log_segment_bytes: self.node.log_segment_bytes,
            alphanumeric: self.alphanumeric,
        };
        let keeper = Keeper::start(&process, &port, home, roles)?;
        let cluster = keeper.addresses();
        // List the machine's own server first, because it knows the leader even if the list is outdated.
        let mut servers = vec![address.clone()];
        servers.extend(cluster.iter().filter(|at| *at != address).cloned());
        let relay = self.relay.then(|| relay::start(&process, &port, servers.clone(), own_node));
        let relay = relay.transpose()?.flatten();
        let known = KnownCluster::with_credentials(Credentials::machine(process.tls()));
        let config = quorate_server::Config {
            data: data.join("server"),
            tls: process.tls(),
            progress: process.progress(),
            alphanumeric: self.alphanumeric,
            first_nodes: 1,
            address: address.clone(),
            servers: cluster,
            node_cluster: cluster_of_node(&data.join("node")),
            node: (!self.witness).then(|| known.clone()),
            zone: self.zone,
            relay: relay.clone(),
            keeper: Some(keeper.inbox()),
            has_retired_data: keeper.has_retired_data(),
            is_trial: keeper.is_trial(),
            archive: archive.map(|it| it.contents),
            is_called: keeper.is_called(),
        };
        // `deploy/systemd/quorate-restart` reads the address from this text.
        process.set_status(&format!("at {address}"));
        if self.witness {
            if self.node.http.is_some() || self.node.etcd.is_some() {
                process.say("warning: a witness has no node, so --http and --etcd have no effect");
            }
            check_witness(&config, data)?;
            return server::run_alone(process, &config, port);
        }
        let placement = NodePlacement {
            is_observer: false,
            cluster: known,
            address: node_address,
            public_address: advertised(
                self.node.public_address.as_deref(),
                number.saturating_add(1),
            )?,
            servers,
            data: data.join("node"),
            relay,
            keeper,
        };
        // Open both ports before the server may found a cluster.
        let node_port = Port::open(&node_listen, "--listen")?;
        let (server, server_ended) = ServerThread::start(&process, &config, port)?;
        process.say(&format!(
            "quorate is listening on {address}, with the node on {}",
            placement.address
        ));
        let say = process.messenger();
        let stop_with_server = Box::new(move |stop| -> Stop {
            // Spawn the stop future, so that it still handles signals if the server exits first.
            let stop = tokio::spawn(stop);
            Box::pin(async move {
                tokio::select! {
                    _ = stop => {}
                    _ = server_ended => say("stopping: the server has exited"),
                }
            })
        });
        let served = node::run(&mut process, node_port, placement, self.node, stop_with_server);
        // Stop the server last: the node needs the registry to hand over its role.
        server.stop()?;
        served
    }
}

/// Refuses any directory of a release that is too old, before the server or the node writes to it.
fn check_release(data: &Path) -> Result<(), Error> {
    if let Err(why @ StateFileError::TooOld { .. }) = state_file::read(data) {
        return Err(Error::config(why));
    }
    quorate_node::shell::check_release(data).map_err(Error::config)
}

/// The address of the node that belongs to a server.
fn next_port(address: &str) -> Result<String, Error> {
    node_beside(address).ok_or_else(|| {
        Error::Config(format!(
            "{address}: the node uses the next higher port, so choose a lower port"
        ))
    })
}

/// Refuses to start a witness on a directory with a node's data, because the cluster would continue to rely on that
/// data.
fn check_witness(config: &quorate_server::Config, data: &Path) -> Result<(), Error> {
    if config.node_cluster.is_none() {
        return Ok(());
    }
    Err(Error::Config(format!(
        "{} contains a node's data, but a witness stores no data; start without --witness, or \
         first run `quorate machine remove {}` and move the directory aside",
        data.display(),
        config.address
    )))
}

/// Checks that no server in the list uses the port that another server's node needs. A node uses the port after its
/// server's port.
pub fn check_ports(servers: &[String]) -> Result<(), Error> {
    for server in servers {
        if let Some(node) = node_beside(server).filter(|node| servers.contains(node)) {
            return Err(Error::Config(format!(
                "the node of {server} uses the next port, {node}, which is also in the list; \
                 leave a gap between the ports"
            )));
        }
    }
    Ok(())
}

/// Returns the cluster that a node's directory belongs to. If the directory cannot be read, the node reports the error
/// when it starts.
fn cluster_of_node(node: &Path) -> Option<ClusterId> {
    Some(disk_in(node)?.cluster).filter(|cluster| *cluster != ClusterId::default())
}
