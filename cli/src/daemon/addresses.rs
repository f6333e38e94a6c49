//! Works out the addresses of a cluster, and of a server, from the arguments.

use quorate_cli_common::address::server_address;
use quorate_cli_common::exit::Failure;
use quorate_cli_common::output::print_message;
use quorate_protocol::rpc::registry::SERVERS_MAX;

use crate::args::Server;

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
