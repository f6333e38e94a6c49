//! `quorate server` and `quorate node`: one role as a process of its own.

use std::net::SocketAddr;

use quorate_client::{DEFAULT_PORT, parse_address};
use quorate_machine::Supervisor;
use quorate_protocol::command::RULES;
use quorate_protocol::ids::ClusterId;
use quorate_transport::OwnNode;
use quorate_transport::{Credentials, KnownCluster};

use super::gateways::{open_endpoints, stop_gateway};
use super::listen::{open_tls, public_address, seats};
use super::roles::{run_node, server_alone, warn_existing_cluster};
use crate::args::{Node, Server};
use quorate_cli_common::address::{server_address, with_port};
use quorate_cli_common::args::ProcessArgs;
use quorate_cli_common::connect::{Target, nearest_dir};
use quorate_cli_common::exit::{Code, Failure};
use quorate_cli_common::lifecycle::{announce, listen, prepare_child, stop};
use quorate_cli_common::logging;
use quorate_cli_common::process::block_on;

/// Runs a server.
pub(crate) fn server(args: Server) -> Result<Code, Failure> {
    prepare_child(args.process.child)?;
    let listen = with_port(&args.listen, DEFAULT_PORT);
    let mut seats = seats(&args.cluster)?;
    let address = own_seat(&args, &listen, &seats)?;
    let known_as = address.as_deref().unwrap_or(&listen);
    let _trace = logging::start("server", known_as, &args.process)?;
    if args.alphanumeric {
        warn_existing_cluster(&args.data);
    }
    if args.rebuild && seats.is_empty() {
        seats.push(address.clone().unwrap_or_else(|| listen.clone()));
    }
    let tls = open_tls(&args.secure, &args.process, &listen)?;
    let (listener, bound) = self::listen(&listen, "--listen")?;
    let config = quorate_server::Config {
        data: args.data,
        tls,
        alphanumeric: args.alphanumeric,
        address: address.unwrap_or_else(|| bound.to_string()),
        servers: seats,
        // Any id here prevents the server from creating a new cluster.
        node_cluster: args.rebuild.then(ClusterId::default),
        has_node: false,
        zone: None,
    };
    server_alone(&config, listener, bound, args.process.child)
}

/// The address of this server for the others. It must be one of `seats`, unless that is empty.
fn own_seat(args: &Server, listen: &str, seats: &[String]) -> Result<Option<String>, Failure> {
    let given = args.process.advertise.as_deref().map(server_address).transpose()?;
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
pub(crate) fn node(args: Node) -> Result<Code, Failure> {
    prepare_child(args.process.child)?;
    // `--data` is the directory of this node here, not that of a local `quorate up`.
    let servers = Target::find(&args.cluster, &nearest_dir())?.addresses;
    block_on(async {
        let (listener, bound) = listen(&with_port(&args.listen, 0), "--listen")?;
        let advertise = advertised(&args.process, bound)?;
        let _trace = logging::start("node", &advertise, &args.process)?;
        let tls = open_tls(&args.cluster.secure, &args.process, &bound.to_string())?;
        let config = quorate_node::Config {
            servers,
            own: OwnNode::new(advertise),
            public_address: public_address(&args.options, bound.port())?,
            data: args.data,
            cluster: KnownCluster::with_credentials(Credentials::machine(tls)),
            log_segment_bytes: args.options.log_segment_bytes,
            rules_known: RULES,
        };
        let supervisor = Supervisor::default();
        let mqtt = open_endpoints(
            &args.options,
            &args.cluster.secure,
            &args.process,
            &config,
            &supervisor,
        )?;
        let stop = stop(args.process.child)?;
        announce("node", bound, args.process.child)?;
        run_node(config, listener, supervisor, stop_gateway(mqtt, stop)).await
    })
}

/// The address for others to connect to.
fn advertised(process: &ProcessArgs, bound: SocketAddr) -> Result<String, Failure> {
    match &process.advertise {
        Some(args) => parse_address(&with_port(args, bound.port())).map_err(Failure::usage),
        None if bound.ip().is_unspecified() => Err(Failure::usage(format!(
            "others cannot connect to {bound}; give their address for it with --advertise HOST:PORT"
        ))),
        None => Ok(bound.to_string()),
    }
}
