//! Machines that are MQTT gateways.

use crate::common::free_pair;
use crate::fleet::Fleet;

pub(crate) struct Brokers {
    pub(crate) fleet: Fleet,
    /// The MQTT address of each machine.
    pub(crate) addresses: Vec<String>,
}

impl Brokers {
    /// A cluster that serves.
    pub(crate) fn start(machines: usize) -> Self {
        let addresses = (0..machines).map(|_| format!("127.0.0.1:{}", free_pair())).collect();
        let mut brokers = Self { fleet: Fleet::new(machines), addresses };
        (0..machines).for_each(|machine| brokers.restart(machine, &[]));
        brokers.fleet.wait_whole(machines);
        brokers
    }

    /// Starts a machine that does not run.
    pub(crate) fn restart(&mut self, machine: usize, more: &[&str]) {
        let args = [&["--mqtt", &self.addresses[machine]], more].concat();
        self.fleet.start(machine, self.addresses.len(), &args);
    }
}
