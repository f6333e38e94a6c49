//! Plans `quorate init`: checks that no data stands in the way of a new cluster, and describes that cluster.
//!
//! A first registry elects its first leader only with the promises of all its servers. The command therefore orders
//! the servers last, and one at a time. Until the last one has its order, nothing has happened that a second run could
//! not replace.

use quorate_protocol::ids::ClusterId;
use quorate_protocol::rpc::recovery::{ArchiveContents, Founding, MachineSurvey};
use quorate_protocol::settings::Settings;
use quorate_protocol::time::Millis;

use super::founding;

/// The time in which the processes of an existing cluster call an empty server that has started at one of their
/// addresses. They try again at least every half second.
const LISTEN_FIRST: Millis = Millis(1_000);

/// The reason why no cluster may be founded. Each has the address of a process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InitRefusal {
    HasData(String, ClusterId),
    HasRetiredData(String),
    /// An existing cluster expects one of its servers at this address.
    IsCalled(String),
    ArchiveHasData(String),
    /// The second text says why the archive cannot be listed.
    ArchiveUnknown(String, String),
    ListsDiffer([(String, Vec<String>); 2]),
    /// This server is not in the list.
    NotListed(String),
    /// These listed servers have not answered under the address in the list.
    Missing(Vec<String>),
    /// This server has not run for long enough to be called.
    IsStarting(String),
    NoServer,
    NoNode,
}

impl InitRefusal {
    /// Returns whether the reason may pass by itself, because machines are still starting.
    #[must_use]
    pub fn may_pass(&self) -> bool {
        matches!(
            self,
            Self::ArchiveUnknown(..) | Self::Missing(_) | Self::IsStarting(_) | Self::NoServer
        )
    }
}

/// Returns the list of a process's server, sorted. A server without a list is alone.
#[must_use]
pub fn list_of(machine: &MachineSurvey) -> Vec<String> {
    let mut list = machine.listed.clone();
    if list.is_empty() {
        list.extend(machine.server.clone());
    }
    list.sort();
    list
}

fn address_of(machine: &MachineSurvey) -> String {
    machine.server.iter().chain(&machine.node).next().cloned().unwrap_or_default()
}

/// Describes the first cluster of these processes. Order its founders in the given sequence. `random` gives fresh ids.
pub fn first_founding(
    machines: &[MachineSurvey],
    random: impl FnMut() -> u128,
) -> Result<Founding, InitRefusal> {
    let mut machines = machines.to_vec();
    machines.sort_by_key(|it| (it.server.is_some(), address_of(it)));
    machines.iter().try_for_each(check_empty)?;
    let servers: Vec<_> = machines.iter().filter(|it| it.server.is_some()).collect();
    check_lists(&servers)?;
    // An earlier run has reached the last server, and its registry is about to elect a leader.
    let cluster = servers[0].disk.cluster;
    if cluster != ClusterId::default() && servers.iter().all(|it| it.disk.cluster == cluster) {
        return Err(InitRefusal::HasData(address_of(servers[0]), cluster));
    }
    if machines.iter().all(|it| it.node.is_none()) {
        return Err(InitRefusal::NoNode);
    }
    for machine in &machines {
        if let ArchiveContents::Unknown(why) = &machine.archive_contents {
            return Err(InitRefusal::ArchiveUnknown(address_of(machine), why.clone()));
        }
    }
    if let Some(server) = servers.iter().find(|it| it.uptime < LISTEN_FIRST) {
        return Err(InitRefusal::IsStarting(address_of(server)));
    }
    let settings = match servers.iter().any(|it| it.alphanumeric) {
        true => Settings::alphanumeric(),
        false => Settings::default(),
    };
    Ok(founding(&machines, (settings, Founding::FIRST_ENTRY), random))
}

/// Returns the state machine version of a first cluster: the newest one that all its nodes support.
#[must_use]
pub fn first_version(machines: &[MachineSurvey]) -> u32 {
    let nodes = machines.iter().filter(|it| it.node.is_some());
    nodes.map(|it| it.supported_version).min().unwrap_or_default()
}

fn check_empty(machine: &MachineSurvey) -> Result<(), InitRefusal> {
    let address = address_of(machine);
    match () {
        () if !machine.is_empty => Err(InitRefusal::HasData(address, machine.disk.cluster)),
        () if !machine.retired.is_empty() => Err(InitRefusal::HasRetiredData(address)),
        () if machine.is_called => Err(InitRefusal::IsCalled(address)),
        () if machine.archive_contents == ArchiveContents::Data => {
            Err(InitRefusal::ArchiveHasData(address))
        }
        () => Ok(()),
    }
}

/// Checks that these servers are exactly those in the list of each.
fn check_lists(servers: &[&MachineSurvey]) -> Result<(), InitRefusal> {
    let first = servers.first().ok_or(InitRefusal::NoServer)?;
    let list = list_of(first);
    if let Some(other) = servers.iter().find(|it| list_of(it) != list) {
        let lists = [first, other].map(|it| (address_of(it), list_of(it)));
        return Err(InitRefusal::ListsDiffer(lists));
    }
    let present: Vec<_> = servers.iter().map(|it| address_of(it)).collect();
    if let Some(other) = present.iter().find(|it| !list.contains(it)) {
        return Err(InitRefusal::NotListed(other.clone()));
    }
    let missing: Vec<_> = list.into_iter().filter(|it| !present.contains(it)).collect();
    if missing.is_empty() { Ok(()) } else { Err(InitRefusal::Missing(missing)) }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::ids::DiskId;
    use quorate_protocol::rpc::recovery::{Disk, Retired};

    use super::InitRefusal::*;
    use super::*;

    fn at(host: &str) -> String {
        format!("{host}:1")
    }

    /// Returns the empty machines c, b and a.
    fn machines() -> Vec<MachineSurvey> {
        let machine = |(id, host)| MachineSurvey {
            disk: Disk { id: DiskId(id), ..Disk::default() },
            server: Some(at(host)),
            node: Some(format!("{host}:2")),
            listed: ["a", "b", "c"].map(at).to_vec(),
            is_empty: true,
            uptime: LISTEN_FIRST,
            ..MachineSurvey::default()
        };
        [(3, "c"), (2, "b"), (1, "a")].map(machine).to_vec()
    }

    #[test]
    fn each_sign_of_another_cluster_is_a_refusal() {
        type Change = fn(&mut Vec<MachineSurvey>);
        let lists = [(at("a"), ["a", "b", "c"].map(at).to_vec()), (at("c"), vec![at("c")])];
        let table: [(Change, Option<InitRefusal>); 13] = [
            (|_| (), None),
            (|it| it[0].is_empty = false, Some(HasData(at("c"), ClusterId(0)))),
            (|it| it[0].retired.push(Retired::default()), Some(HasRetiredData(at("c")))),
            (|it| it[0].is_called = true, Some(IsCalled(at("c")))),
            (|it| it[0].archive_contents = ArchiveContents::Data, Some(ArchiveHasData(at("c")))),
            (
                |it| it[0].archive_contents = ArchiveContents::Unknown(String::new()),
                Some(ArchiveUnknown(at("c"), String::new())),
            ),
            (|it| it[0].listed.clear(), Some(ListsDiffer(lists))),
            (|it| it[0].server = Some(at("d")), Some(NotListed(at("d")))),
            (|it| drop(it.remove(0)), Some(Missing(vec![at("c")]))),
            (|it| it[0].uptime = Millis(0), Some(IsStarting(at("c")))),
            (|all| all.iter_mut().for_each(|it| it.node = None), Some(NoNode)),
            // An interrupted run can be repeated, unless it has reached every server.
            (|all| all[1..].iter_mut().for_each(|it| it.disk.cluster = ClusterId(7)), None),
            (
                |all| all.iter_mut().for_each(|it| it.disk.cluster = ClusterId(7)),
                Some(HasData(at("a"), ClusterId(7))),
            ),
        ];
        for (change, expected) in table {
            let mut machines = machines();
            change(&mut machines);
            assert_eq!(first_founding(&machines, || 9).err(), expected);
        }
    }

    #[test]
    fn separate_nodes_are_ordered_first_and_then_the_servers_by_address() {
        let mut machines = machines();
        let disk = Disk { id: DiskId(4), ..Disk::default() };
        machines.push(MachineSurvey {
            disk,
            server: None,
            node: Some(at("z")),
            ..machines[0].clone()
        });
        let founders = first_founding(&machines, || 9).unwrap().founders;
        assert_eq!(Vec::from_iter(founders.iter().map(|it| it.waits_as.0)), [4, 1, 2, 3]);
    }
}
