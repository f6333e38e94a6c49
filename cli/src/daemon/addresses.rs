//! Works out the addresses of a cluster, and of a server, from the arguments.

use quorate_cli_io::address::server_address;
use quorate_cli_io::exit::Failure;
use quorate_cli_io::output::print_message;
use quorate_protocol::rpc::registry::SERVERS_MAX;
use quorate_protocol::units::counted;

use crate::args::Server;

/// Parses `--cluster`: the servers of a new cluster.
pub(super) fn registry_members(cluster: &[String]) -> Result<Vec<String>, Failure> {
    let registry_members = cluster.iter().map(|args| server_address(args));
    let mut registry_members: Vec<String> = registry_members.collect::<Result<_, _>>()?;
    registry_members.sort();
    registry_members.dedup();
    if registry_members.len() > SERVERS_MAX {
        return Err(Failure::usage(format!(
            "--cluster lists {} machines, but the registry can have at most {SERVERS_MAX} members; \
             list three or five. Additional machines need to list only some of the existing machines",
            registry_members.len()
        )));
    }
    if let Some(warning) = even_count_warning(registry_members.len()) {
        print_message(&warning);
    }
    Ok(registry_members)
}

/// Returns a warning if `--cluster` lists an even number of machines.
fn even_count_warning(machines: usize) -> Option<String> {
    if machines == 0 || !machines.is_multiple_of(2) {
        return None;
    }
    Some(format!(
        "warning: --cluster lists {machines} machines, which tolerate {}, the same as {}; use an odd \
         number of machines",
        counted((machines - 1) / 2, "failure"),
        counted(machines - 1, "machine")
    ))
}

/// Returns the address that this server advertises. It must be in `registry_members`, unless that list is empty.
pub(super) fn own_address(
    args: &Server,
    listen: &str,
    registry_members: &[String],
) -> Result<Option<String>, Failure> {
    let given = args.process.advertise.as_deref().map(server_address).transpose()?;
    if registry_members.is_empty() {
        return Ok(given);
    }
    let address = given.unwrap_or_else(|| listen.to_owned());
    if registry_members.contains(&address) {
        return Ok(Some(address));
    }
    Err(Failure::usage(format!(
        "--cluster lists {}, but this server's address is {address}; add that address to the list, or \
         use --advertise to specify which of the listed addresses belongs to this server",
        registry_members.join(", ")
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_even_number_of_machines_is_compared_with_the_odd_number_below() {
        assert_eq!([0, 1, 3].map(even_count_warning), [None, None, None]);
        let warning = |machines| even_count_warning(machines).unwrap();
        assert!(warning(2).contains("tolerate 0 failures, the same as 1 machine;"));
        assert!(warning(4).contains("tolerate 1 failure, the same as 3 machines;"));
    }
}
