//! Determines a machine's own address and its cluster list, waiting for host names to resolve if necessary.
//!
//! Containers often start before their names resolve. A machine must not guess its address in the meantime, because the
//! address is its identity in the registry.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs, UdpSocket};
use std::time::Duration;

use quorate_cli_io::address::{server_address, with_port};
use quorate_cli_io::exit::Failure;
use quorate_cli_io::output::print_message;
use quorate_cli_io::process::block_on;
use quorate_cli_io::signals::Signals;
use quorate_client::DEFAULT_PORT;
use quorate_process::port::loopback_for_wildcard;
use quorate_protocol::rpc::registry::SERVERS_MAX;
use quorate_protocol::units::counted;
use rustix::process::Signal;
use tokio::time::timeout;

use super::addresses::registry_members;
use crate::args::Serve;

const LOOKUP_INTERVAL: Duration = Duration::from_millis(500);

/// The machines of `--cluster`, and the address of this one.
#[derive(Debug)]
pub(super) struct Placement {
    pub(super) cluster: Vec<String>,
    pub(super) address: String,
}

#[derive(Debug)]
enum Unplaced {
    /// A later attempt may succeed. The text says what is missing.
    Waits(String),
    Failed(Failure),
}

impl From<Failure> for Unplaced {
    fn from(failure: Failure) -> Self {
        Self::Failed(failure)
    }
}

/// Waits until the placement is known. Returns `None` if the process is told to stop in the meantime.
pub(super) fn wait_for_placement(args: &Serve) -> Result<Option<Placement>, Failure> {
    let listed = listed(args)?;
    // Validate the list before looking for this machine in it, so that an invalid list gets the right error.
    quorate_machine::check_ports(&listed)?;
    block_on(async {
        let mut signals = None;
        let mut said = String::new();
        loop {
            match place(args, &listed, &resolve) {
                Ok(placement) => return Ok(Some(placement)),
                Err(Unplaced::Failed(failure)) => return Err(failure),
                Err(Unplaced::Waits(why)) if why == said => {}
                Err(Unplaced::Waits(why)) => {
                    // The first process of a container ignores signals that it does not handle.
                    if signals.is_none() {
                        signals = Some(Signals::listen(&[Signal::TERM, Signal::INT])?);
                    }
                    print_message(&format!("waiting until {why}"));
                    said = why;
                }
            }
            let signals = signals.as_mut().expect("it has begun to wait");
            if timeout(LOOKUP_INTERVAL, signals.next()).await.is_ok() {
                return Ok(None);
            }
        }
    })
}

/// Returns the `--cluster` list.
fn listed(args: &Serve) -> Result<Vec<String>, Failure> {
    if args.cluster.is_empty() && args.witness {
        return Err(Failure::usage("a witness needs other machines; list them all in --cluster"));
    }
    registry_members(&args.cluster)
}

type Resolve<'a> = &'a dyn Fn(&str) -> Vec<SocketAddr>;

/// Resolves a name. Returns only the IPv4 addresses if there are any, so that a dual-stack machine is counted once.
fn resolve(address: &str) -> Vec<SocketAddr> {
    let all: BTreeSet<_> = address.to_socket_addrs().into_iter().flatten().collect();
    let has_ipv4 = all.iter().any(SocketAddr::is_ipv4);
    all.into_iter().filter(|at| at.is_ipv4() == has_ipv4).collect()
}

fn place(args: &Serve, listed: &[String], resolve: Resolve<'_>) -> Result<Placement, Unplaced> {
    let is_new = !args.data.join("server").exists();
    let mut cluster = match args.cluster_size {
        Some(size) => expand(listed, size.into(), is_new, resolve)?,
        None => listed.to_vec(),
    };
    let listen = args.listen.as_deref().map(server_address).transpose()?;
    // Other machines cannot connect to a wildcard such as `0.0.0.0`.
    let is_wildcard =
        |at: &String| at.parse::<SocketAddr>().is_ok_and(|at| at.ip().is_unspecified());
    let address = match (&args.process.advertise, listen.clone().filter(|at| !is_wildcard(at))) {
        (Some(given), _) => server_address(given)?,
        (None, Some(given)) => given,
        (None, None) if cluster.is_empty() => {
            match listen.as_deref().and_then(|at| at.parse().ok()) {
                Some(wildcard) => loopback_for_wildcard(wildcard).to_string(),
                None => server_address("127.0.0.1")?,
            }
        }
        (None, None) => find_own(&cluster, is_new, resolve)?,
    };
    let listen = listen.unwrap_or_else(|| with_port(&address, DEFAULT_PORT));
    if resolve(&listen).is_empty() {
        return Err(Unplaced::Waits(format!("this machine's address {listen} resolves")));
    }
    // The cluster may have grown past the maximum number of servers. The list then only serves to find the other
    // machines.
    cluster.truncate(SERVERS_MAX);
    Ok(Placement { cluster, address })
}

/// Expands one DNS name to the machines behind it. New machines must agree on the list, so they wait until it is
/// complete.
fn expand(
    listed: &[String],
    size: usize,
    is_new: bool,
    resolve: Resolve<'_>,
) -> Result<Vec<String>, Unplaced> {
    let [name] = listed else {
        return Err(Failure::usage(
            "with --cluster-size, --cluster must be a single DNS name that resolves to all machines",
        )
        .into());
    };
    let found: Vec<_> = resolve(name).iter().map(SocketAddr::to_string).collect();
    let has_wrong_size = is_new && found.len() != size;
    if found.is_empty() || has_wrong_size {
        let count = found.len();
        return Err(Unplaced::Waits(format!(
            "{name} resolves to {size} (--cluster-size); it currently resolves to {count}",
            size = counted(size, "address")
        )));
    }
    Ok(if is_new { registry_members(&found)? } else { found })
}

/// Returns the list entry that is a local address, or else the local address that routes to the other machines.
fn find_own(cluster: &[String], is_new: bool, resolve: Resolve<'_>) -> Result<String, Unplaced> {
    let found: Vec<_> = cluster.iter().map(|name| (name, resolve(name))).collect();
    let own: Vec<_> =
        found.iter().filter(|(_, addresses)| addresses.iter().any(is_local)).collect();
    match own[..] {
        [] => {}
        // If the name also resolves to other machines, they would all call themselves by it.
        [(name, addresses)] if is_new && !addresses.iter().all(is_local) => {
            return Err(Failure::usage(format!(
                "{name} also resolves to addresses of other machines; if this name resolves to \
                 all machines of the cluster, add --cluster-size {}. Otherwise, specify this \
                 machine's address with --advertise",
                addresses.len()
            ))
            .into());
        }
        [(name, _)] => return Ok((*name).clone()),
        _ => {
            let names: Vec<_> = own.iter().map(|(name, _)| name.as_str()).collect();
            let why = format!(
                "{} are all addresses of this machine; use --listen to specify which one this process \
                 should use",
                names.join(" and ")
            );
            return Err(Failure::usage(why).into());
        }
    }
    // A name that does not resolve yet, or still resolves to an old address, may belong to this machine. However, a
    // machine that has run before does not wait for the names of other machines to resolve, because those machines may
    // be permanently gone.
    let other = found.iter().find_map(|(_, addresses)| addresses.first());
    let waits_for_unresolved = is_new || other.is_none();
    let may_be_ours = |(name, addresses): &&(&String, Vec<_>)| {
        let is_awaited = addresses.is_empty() && waits_for_unresolved;
        has_our_host_name(name) || is_awaited
    };
    if let Some((name, _)) = found.iter().find(may_be_ours) {
        return Err(Unplaced::Waits(format!(
            "{name} resolves, because that name may refer to this machine; to start without waiting, \
             specify this machine's address with --advertise HOST:PORT"
        )));
    }
    let other = other.expect("otherwise it waits");
    let ip = local_ip_towards(*other).map_err(|error| {
        Failure::usage(format!(
            "none of {} is an address of this machine, and {other} is unreachable ({error}); specify \
             this machine's address with --advertise HOST:PORT",
            cluster.join(", ")
        ))
    })?;
    Ok(SocketAddr::new(ip, DEFAULT_PORT).to_string())
}

fn has_our_host_name(address: &str) -> bool {
    let first_label = |name: &str| name.split(['.', ':']).next().map(str::to_ascii_lowercase);
    let ours = first_label(&rustix::system::uname().nodename().to_string_lossy());
    address.parse::<SocketAddr>().is_err() && first_label(address) == ours
}

fn is_local(address: &SocketAddr) -> bool {
    UdpSocket::bind((address.ip(), 0)).is_ok()
}

/// The local address that the system would use to reach another machine. Sends nothing.
fn local_ip_towards(to: SocketAddr) -> std::io::Result<IpAddr> {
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

    /// Resolves `all` to three addresses and `db` to this machine. No real machine has an address in 198.51.100.0/24.
    fn fake_resolve(address: &str) -> Vec<SocketAddr> {
        let found = match address {
            "all:4747" => vec!["127.0.0.1:4747", "198.51.100.1:4747", "198.51.100.2:4747"],
            "db:4747" => vec!["127.0.0.1:4747"],
            other => vec![other],
        };
        found.into_iter().filter_map(|at| at.parse().ok()).collect()
    }

    /// The address of the machine, or why it has none.
    fn own(line: &str) -> String {
        let args = Cli::try_parse_from(format!("quorate serve {line}").split_whitespace()).unwrap();
        let Command::Serve(args) = args.command else { panic!("{args:?}") };
        match listed(&args).map_err(Unplaced::from).and_then(|it| place(&args, &it, &fake_resolve))
        {
            Ok(placement) => format!("{} of {}", placement.address, placement.cluster.len()),
            Err(Unplaced::Waits(why)) => format!("waits until {why}"),
            Err(Unplaced::Failed(failure)) => failure.to_string(),
        }
    }

    #[test]
    fn without_a_list_a_machine_stays_on_loopback() {
        assert_eq!(own(""), "127.0.0.1:4747 of 0");
        assert_eq!(own("--listen 127.0.0.1:5000"), "127.0.0.1:5000 of 0");
        assert_eq!(own("--listen 0.0.0.0:5000"), "127.0.0.1:5000 of 0");
        assert!(own("--witness").contains("--cluster"));
    }

    #[test]
    fn a_machine_finds_its_address_in_the_list() {
        let list = "--cluster 198.51.100.1,127.0.0.1,198.51.100.2:9";
        assert_eq!(own(list), "127.0.0.1:4747 of 3");
        assert_eq!(own(&format!("{list} --advertise db")), "db:4747 of 3");
        assert_eq!(own(&format!("{list} --listen 0.0.0.0")), "127.0.0.1:4747 of 3");
        let here = "--cluster 127.0.0.1:1,127.0.0.1:3,127.0.0.1:5";
        assert!(own(here).contains("--listen"));
        assert_eq!(own(&format!("{here} --listen 127.0.0.1:3")), "127.0.0.1:3 of 3");
    }

    #[test]
    fn a_machine_waits_only_for_a_name_that_may_be_its_own() {
        assert_eq!(own("--cluster later-1,db,later-2"), "db:4747 of 3");
        assert_eq!(
            own("--cluster later-1 --advertise later-1 --listen 0.0.0.0"),
            "later-1:4747 of 1"
        );
        for line in
            ["--cluster 198.51.100.1,later-1,198.51.100.2", "--cluster db --advertise later-1"]
        {
            assert!(
                own(line).starts_with("waits until") && own(line).contains("later-1"),
                "{line}"
            );
        }
    }

    #[test]
    fn one_name_for_all_machines_needs_their_number() {
        assert_eq!(own("--cluster all --cluster-size 3"), "127.0.0.1:4747 of 3");
        assert!(
            own("--cluster all --cluster-size 5").starts_with("waits until all:4747 resolves to 5")
        );
        assert!(own("--cluster all").contains("add --cluster-size 3"));
    }
}
