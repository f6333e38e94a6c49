//! Where a process listens, how that is secured, and which addresses it tells others.

use std::net::ToSocketAddrs as _;
use std::sync::Arc;

use quorate_client::parse_address;
use quorate_protocol::access::Principal;
use quorate_protocol::rpc::registry::SERVERS_MAX;
use quorate_transport::Tls;

use crate::args::NodeOptions;
use quorate_cli_common::args::{ProcessArgs, TlsArgs};
use quorate_cli_common::exit::Failure;
use quorate_cli_common::output::print_message;

use quorate_cli_common::address::{server_address, with_port};

/// Parses `--cluster`: the servers of a new cluster.
pub(crate) fn seats(cluster: &[String]) -> Result<Vec<String>, Failure> {
    let seats = cluster.iter().map(|args| server_address(args));
    let mut seats: Vec<String> = seats.collect::<Result<_, _>>()?;
    seats.sort();
    seats.dedup();
    if seats.len() > SERVERS_MAX {
        return Err(Failure::usage(format!(
            "--cluster names {} machines, and at most {SERVERS_MAX} can have a seat; name three or five. A \
             further machine needs only some of the others in its list",
            seats.len()
        )));
    }
    if !seats.is_empty() && seats.len().is_multiple_of(2) {
        print_message(&format!(
            "warning: --cluster names {} machines, which survive no more losses than one fewer",
            seats.len()
        ));
    }
    Ok(seats)
}

/// Loads the certificates of a server or node.
pub(crate) fn open_tls(
    args: &TlsArgs,
    process: &ProcessArgs,
    listen: &str,
) -> Result<Option<Arc<Tls>>, Failure> {
    open_tls_of(&Principal::Machine, args, process, listen)
}

/// Loads the certificates of a machine or an observer.
pub(crate) fn open_tls_of(
    owner: &Principal,
    args: &TlsArgs,
    process: &ProcessArgs,
    listen: &str,
) -> Result<Option<Arc<Tls>>, Failure> {
    check_protected(args, process, listen)?;
    let Some(directory) = &args.tls else { return Ok(None) };
    let tls = Tls::open(directory).map_err(Failure::usage)?;
    if tls.owner() != *owner {
        let (kind, flag) = match owner {
            Principal::Observer => ("observer", " --observer"),
            _ => ("machine", ""),
        };
        return Err(Failure::usage(format!(
            "{} has no {kind} certificate; make one with `quorate certs issue{flag} NAME`",
            directory.display()
        )));
    }
    Ok(Some(tls))
}

/// Without certificates a process may only listen on this machine, unless `--insecure` is given.
pub(crate) fn check_protected(
    args: &TlsArgs,
    process: &ProcessArgs,
    listen: &str,
) -> Result<(), Failure> {
    // An invalid address is reported when the process tries to listen.
    let mut found = listen.to_socket_addrs().into_iter().flatten();
    if args.tls.is_some() || found.all(|at| at.ip().is_loopback()) {
        return Ok(());
    }
    if !process.insecure {
        return Err(Failure::usage(format!(
            "{listen} can be reached from other machines, and nothing protects it: give certificates \
             with --tls DIR (see `quorate certs`), or add --insecure if the network is private"
        )));
    }
    tracing::warn!(listen, "not secure: anyone who can connect may read and change everything");
    Ok(())
}

/// The address of the node for clients outside the network of the machines.
pub(crate) fn public_address(args: &NodeOptions, port: u16) -> Result<Option<String>, Failure> {
    let args = args.advertise_clients.as_deref();
    let address = args.map(|args| parse_address(&with_port(args, port))).transpose();
    address.map_err(Failure::usage)
}
