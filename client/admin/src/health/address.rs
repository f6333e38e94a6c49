//! The address that identifies a machine in `quorate status` and on the dashboard.

use quorate_protocol::view::node_beside;

use super::Health;
use crate::NodeReport;

impl Health {
    /// Returns the address of the server on this node's machine, which is the address in `--cluster`. If the node runs
    /// without a server, returns the node's own address.
    pub fn machine_address(&self, report: &NodeReport) -> String {
        // Use the node's registered address to find the server on the same machine. The report may contain the node's
        // client address, which would not match.
        let registered = report.node.and_then(|node| self.server()?.nodes.get(&node));
        let own = registered.map_or(&report.address, |known| &known.address);
        let known_to_registry = self.server().into_iter().flat_map(|server| {
            let members = server.servers.iter().map(|member| &member.address);
            members.chain(&server.applicants).chain(&server.listed)
        });
        let unknown = self.found.nodes.iter().filter(|it| it.node.is_none() && it.status.is_err());
        let silent = unknown.map(|it| &it.address).chain(self.found.silent.keys());
        let mut servers = known_to_registry.chain(silent);
        servers.find(|server| node_beside(server).as_ref() == Some(own)).unwrap_or(own).clone()
    }
}
