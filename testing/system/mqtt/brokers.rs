//! Machines that are MQTT gateways.

use quorate_harness::{Fleet, free_address};

pub(crate) struct Brokers {
    pub(crate) fleet: Fleet,
    /// The MQTT address of each machine.
    pub(crate) addresses: Vec<String>,
}

impl Brokers {
    /// Starts a cluster, and waits until it is available.
    pub(crate) fn start(machines: usize) -> Self {
        let addresses = (0..machines).map(|_| free_address()).collect();
        let mut brokers = Self { fleet: Fleet::new(machines), addresses };
        (0..machines).for_each(|machine| brokers.restart(machine, &[]));
        brokers.fleet.wait_whole(machines);
        brokers
    }

    /// Starts a stopped machine.
    pub(crate) fn restart(&mut self, machine: usize, more: &[&str]) {
        let args = [&["--mqtt", &self.addresses[machine]], more].concat();
        self.fleet.start(machine, self.addresses.len(), &args);
    }
}
