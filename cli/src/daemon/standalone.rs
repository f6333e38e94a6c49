//! `quorate server` and `quorate node`: one role as a process of its own.

use std::net::SocketAddr;

use quorate_client::{DEFAULT_PORT, parse_address};
use quorate_protocol::ids::ClusterId;
use quorate_transport::{Credentials, KnownCluster};

use super::gateways::open_endpoints;
use super::lifecycle::{announce, prepare_child, stop};
use super::listen::{listen, open_tls, public_address, seats};
use super::roles::{run_node, server_alone, warn_existing_cluster};
use crate::args::{Node, ProcessArgs, Server};
use crate::common::address::{server_address, with_port};
use crate::common::exit::{Code, Failure};
use crate::common::logging;
use crate::common::process::block_on;
use crate::connect::{Target, nearest_dir};

/// Runs a server.
pub(crate) fn server(typed: Server) -> Result<Code, Failure> {
    prepare_child(typed.process.child)?;
    let listen = with_port(&typed.listen, DEFAULT_PORT);
    let mut seats = seats(&typed.cluster)?;
    let address = own_seat(&typed, &listen, &seats)?;
    let known_as = address.as_deref().unwrap_or(&listen);
    let _trace = logging::start("server", known_as, &typed.process)?;
    if typed.alphanumeric {
        warn_existing_cluster(&typed.data);
    }
    if typed.rebuild && seats.is_empty() {
        seats.push(address.clone().unwrap_or_else(|| listen.clone()));
    }
    let tls = open_tls(&typed.secure, &typed.process, &listen)?;
    let (listener, bound) = self::listen(&listen, "--listen")?;
    let config = quorate_server::Config {
        data: typed.data,
        tls,
        alphanumeric: typed.alphanumeric,
        address: address.unwrap_or_else(|| bound.to_string()),
        servers: seats,
        // Any id here prevents the server from creating a new cluster.
        node_cluster: typed.rebuild.then(ClusterId::default),
        has_node: false,
    };
    server_alone(&config, listener, bound, typed.process.child)
}

/// The address of this server for the others. It must be one of `seats`, unless that is empty.
fn own_seat(typed: &Server, listen: &str, seats: &[String]) -> Result<Option<String>, Failure> {
    let given = typed.process.advertise.as_deref().map(server_address).transpose()?;
    if seats.is_empty() {
        return Ok(given);
    }
    let address = given.unwrap_or_else(|| listen.to_owned());
    if seats.contains(&address) {
        return Ok(Some(address));
    }
    Err(Failure::usage(format!(
        "--cluster names {}, and this server is at {address}; name it there, or say with \
         --advertise which of them it is",
        seats.join(", ")
    )))
}

/// Runs a node.
pub(crate) fn node(typed: Node) -> Result<Code, Failure> {
    prepare_child(typed.process.child)?;
    // `--data` is the directory of this node here, not that of a local `quorate up`.
    let servers = Target::find(&typed.cluster, &nearest_dir())?.addresses;
    block_on(async {
        let (listener, bound) = listen(&with_port(&typed.listen, 0), "--listen")?;
        let advertise = advertised(&typed.process, bound)?;
        let _trace = logging::start("node", &advertise, &typed.process)?;
        let tls = open_tls(&typed.cluster.secure, &typed.process, &bound.to_string())?;
        let mut config = quorate_node::Config {
            servers,
            advertise,
            public_address: public_address(&typed.options, bound.port())?,
            data: typed.data,
            cluster: KnownCluster::with_credentials(Credentials::machine(tls)),
            log_segment_bytes: typed.options.log_segment_bytes,
            etcd_port: None,
        };
        open_endpoints(&typed.options, &typed.cluster.secure, &typed.process, &mut config)?;
        let stop = stop(typed.process.child)?;
        announce("node", bound, typed.process.child)?;
        run_node(config, listener, stop).await
    })
}

/// The address for others to connect to.
fn advertised(process: &ProcessArgs, bound: SocketAddr) -> Result<String, Failure> {
    match &process.advertise {
        Some(typed) => parse_address(&with_port(typed, bound.port())).map_err(Failure::usage),
        None if bound.ip().is_unspecified() => Err(Failure::usage(format!(
            "others cannot connect to {bound}; give their address for it with --advertise HOST:PORT"
        ))),
        None => Ok(bound.to_string()),
    }
}
