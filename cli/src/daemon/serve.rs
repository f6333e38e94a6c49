//! `quorate serve`: a machine of a cluster, with a server and a node in one process.
//!
//! Every machine gets the same `--cluster` list. The server listens at its address in the list, the node at the next
//! port. A machine that is not in the list also runs a server, which is idle until `quorate machine add` gives it a
//! seat. A *witness* runs only the server.

use std::net::{SocketAddr, ToSocketAddrs, UdpSocket};
use std::path::Path;

use quorate_client::{Credentials, DEFAULT_PORT};
use quorate_machine::Supervisor;
use quorate_protocol::command::RULES;
use quorate_protocol::ids::ClusterId;
use quorate_protocol::view::node_beside;
use quorate_transport::{KnownCluster, OwnNode};
use tokio::sync::oneshot;

use super::gateways::{open_endpoints, stop_gateway};
use super::listen::{open_tls, public_address, seats};
use super::roles::{run_node, run_server, server_alone, server_failure};
use crate::args::Serve;
use quorate_cli_common::address::{server_address, with_port};
use quorate_cli_common::exit::{Code, Failure};
use quorate_cli_common::lifecycle::{announce, listen, prepare_child, stop};
use quorate_cli_common::logging;
use quorate_cli_common::notify::notify;
use quorate_cli_common::output::print_message;
use quorate_cli_common::process::block_on;

/// Runs a server and a node.
pub(crate) fn serve(args: &Serve) -> Result<Code, Failure> {
    prepare_child(args.process.child)?;
    let seats = seats(&args.cluster)?;
    check_ports(&seats)?;
    let address = own_address(args, &seats)?;
    let node_address = |address: &str| {
        node_beside(address).ok_or_else(|| {
            Failure::usage(format!("{address}: the node needs the port after it; take a lower one"))
        })
    };
    let port = address.rsplit_once(':').and_then(|(_, port)| port.parse().ok());
    let port = port.unwrap_or(DEFAULT_PORT);
    let server_listen = args.listen.as_deref().map(|at| with_port(at, port));
    let server_listen = server_listen.unwrap_or_else(|| address.clone());
    let advertise = node_address(&address)?;
    let node_listen = node_address(&server_listen)?;
    let _trace = logging::start("machine", &address, &args.process)?;
    let tls = open_tls(&args.secure, &args.process, &server_listen)?;
    let (listener, server_bound) = listen(&server_listen, "--listen")?;
    let config = quorate_server::Config {
        data: args.data.join("server"),
        tls: tls.clone(),
        alphanumeric: args.alphanumeric,
        address: address.clone(),
        servers: seats.clone(),
        node_cluster: cluster_of_node(&args.data.join("node")),
        has_node: !args.witness,
        zone: args.zone.clone(),
    };
    // `deploy/systemd/quorate-restart` reads the address from this text.
    notify(&format!("STATUS=at {address}"));
    if args.witness {
        if args.options.http.is_some() || args.options.etcd.is_some() {
            print_message("warning: a witness has no node, so --http and --etcd have no effect");
        }
        check_witness(&config, &args.data)?;
        return server_alone(&config, listener, server_bound, args.process.child);
    }
    // Open both ports before `Server::open` may create a cluster.
    let (node_listener, node_bound) = listen(&node_listen, "--listen")?;
    let server = quorate_server::Server::open(&config).map_err(server_failure)?;
    // Both channels signal by dropping their sender.
    let (stop_server, stopped) = oneshot::channel::<()>();
    let (alive, ended) = oneshot::channel::<()>();
    // On its own thread, so that it never delays the node.
    let thread = std::thread::Builder::new().name("server".to_owned()).spawn(move || {
        let _alive = alive;
        block_on(run_server(server, listener, async { drop(stopped.await) }))
    });
    let thread = thread.map_err(Failure::cannot("start a thread"))?;
    // Its own server first: that one knows the leader even if the list is outdated.
    let mut servers = vec![address.clone()];
    servers.extend(seats.into_iter().filter(|at| *at != address));
    let node = quorate_node::Config {
        servers,
        own: OwnNode::new(advertise.clone()),
        public_address: public_address(&args.options, port.saturating_add(1))?,
        data: args.data.join("node"),
        cluster: KnownCluster::with_credentials(Credentials::machine(tls)),
        log_segment_bytes: args.options.log_segment_bytes,
        rules_known: RULES,
    };
    print_message(&format!("quorate serves at {address}, with the node at {advertise}"));
    let supervisor = Supervisor::default();
    let mqtt = open_endpoints(&args.options, &args.secure, &args.process, &node, &supervisor)?;
    let served = block_on(async {
        // Spawned, so that it still handles signals if the server ends first.
        let stop = tokio::spawn(stop(args.process.child)?);
        let stop = async move {
            tokio::select! {
                _ = stop => {}
                _ = ended => print_message("stopping: the server ended"),
            }
        };
        announce("node", node_bound, args.process.child)?;
        run_node(node, node_listener, supervisor, stop_gateway(mqtt, stop)).await
    });
    // Stop the server last: the node needs the registry to hand over its role.
    drop(stop_server);
    thread.join().unwrap_or_else(|panicked| std::panic::resume_unwind(panicked))?;
    served
}

/// Refuses to leave a node's data unused: the cluster would go on counting on it.
fn check_witness(config: &quorate_server::Config, data: &Path) -> Result<(), Failure> {
    if config.node_cluster.is_none() {
        return Ok(());
    }
    Err(Failure::usage(format!(
        "{} has the data of a node, and a witness keeps none; start it without --witness, or run \
         `quorate machine remove {}` and empty the directory first",
        data.display(),
        config.address
    )))
}

/// A node takes the port after that of its server. Refuses a list that gives this port to another server.
fn check_ports(seats: &[String]) -> Result<(), Failure> {
    for seat in seats {
        if let Some(node) = node_beside(seat).filter(|node| seats.contains(node)) {
            return Err(Failure::usage(format!(
                "the node of {seat} needs {node}, which is also in the list; leave a gap"
            )));
        }
    }
    Ok(())
}

/// The cluster that a node's directory belongs to. If it cannot be read, the start of the node reports the error.
fn cluster_of_node(node: &Path) -> Option<ClusterId> {
    let text = std::fs::read_to_string(node.join("node")).ok()?;
    let (_, identity) = quorate_node::shell::identity::parse(&text).ok()?;
    identity.map(|(cluster, _)| cluster)
}

/// The address of this machine. In order of preference: `--advertise`, `--listen`, the local address in the list, the
/// address that routes to the others.
fn own_address(args: &Serve, seats: &[String]) -> Result<String, Failure> {
    if let Some(given) = &args.process.advertise {
        return server_address(given);
    }
    let listen = args.listen.as_deref().map(server_address).transpose()?;
    // Other machines cannot connect to a wildcard such as `0.0.0.0`.
    let is_wildcard =
        |at: &String| at.parse::<SocketAddr>().is_ok_and(|at| at.ip().is_unspecified());
    if let Some(given) = listen.filter(|at| !is_wildcard(at)) {
        return Ok(given);
    }
    let own: Vec<&String> = seats.iter().filter(|at| is_local(at)).collect();
    match own[..] {
        [own] => Ok(own.clone()),
        [] => {
            let first = seats.first().map_or("", String::as_str);
            let ip = local_ip_towards(first).map_err(|error| {
                Failure::usage(format!(
                    "none of {} is an address of this machine, and {first} cannot be reached \
                     ({error}); say with --advertise HOST:PORT where others reach this machine",
                    seats.join(", ")
                ))
            })?;
            Ok(SocketAddr::new(ip, DEFAULT_PORT).to_string())
        }
        _ => Err(Failure::usage(format!(
            "{} are all on this machine; say with --listen which of them this process is",
            own.into_iter().cloned().collect::<Vec<_>>().join(" and ")
        ))),
    }
}

/// Whether an address is on this machine.
fn is_local(address: &str) -> bool {
    let Ok(mut found) = address.to_socket_addrs() else { return false };
    found.any(|at| UdpSocket::bind((at.ip(), 0)).is_ok())
}

/// The local address that the system would use to reach another machine. Sends nothing.
fn local_ip_towards(address: &str) -> std::io::Result<std::net::IpAddr> {
    let to = address.to_socket_addrs()?.next();
    let to = to.ok_or_else(|| std::io::Error::other("there is no such host"))?;
    let from: SocketAddr = if to.is_ipv4() { ([0; 4], 0).into() } else { ([0; 16], 0).into() };
    let socket = UdpSocket::bind(from)?;
    socket.connect(to)?;
    Ok(socket.local_addr()?.ip())
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::args::{Cli, Command};

    fn own(args: &[&str]) -> Result<String, Failure> {
        let args = Cli::try_parse_from([&["quorate", "serve"], args].concat()).unwrap();
        let Command::Serve(args) = args.command else { panic!("{args:?}") };
        own_address(&args, &seats(&args.cluster)?)
    }

    #[test]
    fn a_machine_finds_its_address_in_the_list() {
        // Reserved for documentation: no machine has them.
        let list = "198.51.100.1,127.0.0.1,198.51.100.2:9";
        assert_eq!(own(&["--cluster", list]).unwrap(), "127.0.0.1:4747");
        assert_eq!(own(&["--cluster", list, "--advertise", "db"]).unwrap(), "db:4747");
        assert_eq!(own(&["--cluster", list, "--listen", "0.0.0.0"]).unwrap(), "127.0.0.1:4747");
        let here = "127.0.0.1:1,127.0.0.1:3,127.0.0.1:5";
        assert!(own(&["--cluster", here]).unwrap_err().to_string().contains("--listen"));
        assert_eq!(own(&["--cluster", here, "--listen", "127.0.0.1:3"]).unwrap(), "127.0.0.1:3");
    }
}
