//! Works out the addresses of a cluster, and of this process, from the arguments.

use std::net::{SocketAddr, ToSocketAddrs, UdpSocket};

use quorate_cli_common::address::server_address;
use quorate_cli_common::exit::Failure;
use quorate_cli_common::output::print_message;
use quorate_client::DEFAULT_PORT;
use quorate_process::port::is_loopback;
use quorate_protocol::rpc::registry::SERVERS_MAX;

use crate::args::{Serve, Server};

/// Parses `--cluster`: the servers of a new cluster.
pub(super) fn seats(cluster: &[String]) -> Result<Vec<String>, Failure> {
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

/// The `--cluster` list of a machine. Without one, the machine is a cluster of its own, on loopback.
pub(super) fn seats_of_machine(args: &Serve) -> Result<Vec<String>, Failure> {
    if !args.cluster.is_empty() {
        return seats(&args.cluster);
    }
    let own = server_address(args.listen.as_deref().unwrap_or("127.0.0.1"))?;
    // These options suggest that the machine should join others, so it must not found a cluster.
    if !is_loopback(&own) || args.process.advertise.is_some() || args.witness {
        return Err(Failure::usage(
            "without --cluster, this is a single machine on loopback; to be reached by others, list \
             the machines in --cluster, even if this is the only one",
        ));
    }
    Ok(vec![own])
}

/// The address of this server for the others. It must be one of `seats`, unless that is empty.
pub(super) fn own_seat(
    args: &Server,
    listen: &str,
    seats: &[String],
) -> Result<Option<String>, Failure> {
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

/// The address of this machine. In order of preference: `--advertise`, `--listen`, the local address in the list, the
/// address that routes to the others.
pub(super) fn own_address(args: &Serve, seats: &[String]) -> Result<String, Failure> {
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
        own_address(&args, &seats_of_machine(&args)?)
    }

    #[test]
    fn without_a_list_a_machine_stays_on_loopback() {
        assert_eq!(own(&[]).unwrap(), "127.0.0.1:4747");
        assert_eq!(own(&["--listen", "127.0.0.1:5000"]).unwrap(), "127.0.0.1:5000");
        for args in [&["--listen", "0.0.0.0"][..], &["--advertise", "db"], &["--witness"]] {
            assert!(own(args).unwrap_err().to_string().contains("--cluster"), "{args:?}");
        }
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
