//! Questions about the state of the whole cluster.

use quorate_coordinator::Core as Coordinator;
use quorate_node::driver::Driver;
use quorate_protocol::command::{Get, Operation, Range, Txn, WatchPosition, WatchScope};
use quorate_protocol::entry_id::EntryId;
use quorate_server::core::state::State;
use quorate_store::Store;

use super::World;
use crate::observer::Observer;
use crate::server::Server;

impl World {
    /// The newest entry that any node has applied.
    pub(crate) fn frontier(&self) -> EntryId {
        self.drivers().map(|driver| driver.node().replica().applied()).max().unwrap_or_default()
    }

    pub(crate) fn drivers(&self) -> impl Iterator<Item = &Driver> {
        self.hosts.values().filter_map(|host| host.process.as_ref()).map(|it| &it.driver)
    }

    /// Returns the registry state of the leading server. If several servers believe that they lead, uses the server
    /// with the newest ballot.
    pub(crate) fn registry(&self) -> Option<&State> {
        let leading = self.servers.values().filter(|server| server.state().is_some());
        let newest =
            |server: &&Server| server.member().map(|server_id| server_id.record().promised);
        leading.max_by_key(newest)?.state()
    }

    /// Returns whether every server is a registry member and has the newest state on disk.
    pub(crate) fn may_wipe_server(&self) -> bool {
        self.registry_is_whole() && self.up_to_date_servers() == self.servers.len()
    }

    /// Returns whether a majority of the servers has the newest registry state on disk. Until then, that state can
    /// still be lost.
    pub(crate) fn registry_is_durable(&self) -> bool {
        self.up_to_date_servers() > self.servers.len() / 2
    }

    fn up_to_date_servers(&self) -> usize {
        let newest =
            self.servers.values().filter_map(|it| Some(it.member()?.record().step())).max();
        self.servers.values().filter(|it| Some(it.on_disk()) == newest).count()
    }

    /// Returns whether every server is a registry member.
    fn registry_is_whole(&self) -> bool {
        self.registry().is_some_and(|state| {
            let has = |server: &Server| {
                server.member().is_some_and(|server_id| {
                    state.registry_members.contains_key(&server_id.record().disk_id)
                })
            };
            state.registry_members.len() == self.servers.len() && self.servers.values().all(has)
        })
    }

    /// Returns whether every node is a member, a coordinator is active, and all nodes and observers have applied the
    /// whole log.
    pub(super) fn is_whole(&self) -> bool {
        let Some(view) = self.registry().and_then(|state| state.active.as_ref()) else {
            return false;
        };
        let node_of = |driver: &Driver| driver.node().node();
        let coordinator = self.drivers().find(|it| node_of(it) == Some(view.coordinator));
        let Some(coordinator) = coordinator else { return false };
        let tail = coordinator.node().replica().epochs().last();
        coordinator.coordinator().is_some_and(Coordinator::is_serving)
            && view.members.len() == self.hosts.len()
            && self.registry_is_whole()
            && self.registry().is_some_and(|it| it.directory.values().all(|known| !known.removed))
            && self.drivers().count() == self.hosts.len()
            && self.drivers().all(|driver| {
                node_of(driver).is_some_and(|node| view.members.contains(node))
                    && driver.node().replica().epochs().last() == tail
                    && driver.store().is_some_and(|it| it.applied() == tail && !it.is_damaged())
            })
            && self.observers.values().all(|observer| {
                let current = observer.driver.as_ref().filter(|it| !it.is_behind());
                current.is_some_and(|it| it.store().applied() == tail)
            })
    }

    /// Checks that all nodes and observers have the same keys, history and leases.
    pub(super) fn compare_states(&mut self) {
        let state = |store: &Store| {
            let all = Range::all();
            let everything = Txn::of([Operation::Get(Get::of(all.clone()))]);
            let oldest = WatchPosition { revision: store.oldest(), changes: 0 };
            let changes = store.changes_after(oldest, (&all, WatchScope::Events), usize::MAX);
            let leases: Vec<_> = store.leases().map(|(id, it)| (id, it.replicated())).collect();
            let state = (store.read(&everything), changes, leases);
            // These reads may be the first to notice damage. A damaged store answers no client, so skip it.
            (!store.is_damaged()).then_some(state)
        };
        let observed = self.observers.values().filter_map(|it| Some(it.driver.as_ref()?.store()));
        let mut states = self.drivers().filter_map(Driver::store).chain(observed).filter_map(state);
        let Some(first) = states.next() else { return };
        if let Some(other) = states.find(|other| *other != first) {
            drop(states);
            self.report_failure(format!("final states differ: {first:?} and {other:?}"));
        }
    }

    pub(crate) fn describe(&self) -> String {
        let state = self.registry();
        let view = state.and_then(|state| state.active.as_ref()).map(ToString::to_string);
        let proposed = state.and_then(|state| state.proposed.as_ref());
        let mut lines =
            vec![format!("active {view:?} proposed {:?}", proposed.map(|it| it.view.to_string()))];
        for host in self.hosts.values() {
            lines.push(match &host.process {
                Some(process) => process.describe(),
                None => format!("{} is down", host.address),
            });
        }
        for server in self.servers.values() {
            lines.push(server.describe());
        }
        lines.extend(self.observers.values().map(Observer::describe));
        lines.join("\n  ")
    }
}
