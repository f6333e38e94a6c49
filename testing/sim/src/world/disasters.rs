//! Losses of data that only an operator can recover from, for a simulation that embeds the cluster.

use quorate_node::driver::Driver;

use super::{Due, World};
use crate::rng::RngExt;

impl World {
    /// Returns whether the registry has durably agreed on one view, and no operator is recovering the cluster.
    pub(crate) fn is_settled(&self) -> bool {
        let is_busy = self.rebuilding.is_some() || self.abandoning.is_some();
        let has_one_view =
            self.registry().is_some_and(|state| state.active.is_some() && state.proposed.is_none());
        !is_busy && has_one_view && self.registry_is_durable() && self.fingerprints_agree()
    }

    /// Returns the driver of a node that runs normally, and will continue to do so.
    pub(crate) fn steady_driver(&self, host: u32) -> Option<&Driver> {
        let host = &self.hosts[&host];
        let driver = &host.process.as_ref()?.driver;
        let is_steady = host.paused_until.is_none() && !driver.is_stopping();
        (is_steady && !driver.node().replica().is_copying()).then_some(driver)
    }

    /// Loses the disks of all nodes except `survivor`. The operator then runs `abandon-data`.
    pub(crate) fn lose_nodes_and_abandon(&mut self, survivor: Option<u32>) {
        self.abandoning = self.registry().map(|state| state.incarnation);
        self.lose_nodes_except(survivor);
        self.net.heal();
        let after_ms = self.rng.between(1, 300);
        self.after_ms(after_ms, Due::Abandon);
    }

    /// Loses the disks of all servers, and of all nodes except `survivor`. The operator then runs `rebuild`.
    pub(crate) fn lose_machines_and_rebuild(&mut self, survivor: u32) {
        self.lose_nodes_except(Some(survivor));
        assert!(self.lose_registry(), "the cluster is settled");
        self.kill(survivor, false);
        self.net.heal();
    }
}
