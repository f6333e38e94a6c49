//! Recognizes machines that are running but cannot take part in the cluster, so that the operator is not advised to
//! start them.
//!
//! A machine is classified this way only on the basis of its own response, never because it failed to respond.

use quorate_protocol::view::node_beside;

use super::Health;

/// The reason why a running machine cannot take part in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// The machine is a registry member, but its server has no registry files, and no leader can send it a copy.
    EmptyDisk,
    /// The connection to the machine was rejected, for example because a certificate has expired.
    Rejected,
}

impl Health {
    /// Returns the obstacle, if any, of the machine whose server or node has this address.
    pub fn obstacle_at(&self, address: &str) -> Option<Obstacle> {
        let is_here =
            |at: &String| at == address || node_beside(at).is_some_and(|node| node == address);
        if self.found.rejected.iter().any(is_here) {
            return Some(Obstacle::Rejected);
        }
        // In a new cluster, no server has a registry yet, and nothing is lost.
        let server = self.server().filter(|it| it.is_leaderless() && !it.nodes.is_empty())?;
        let mut members = server.servers.iter().map(|member| &member.address);
        members
            .any(|at| is_here(at) && self.found.without_registry.contains(at))
            .then_some(Obstacle::EmptyDisk)
    }

    /// Returns an obstacle that affects too many servers: the unaffected servers could not form a majority even if all
    /// of them were running.
    fn majority_obstacle(&self) -> Option<Obstacle> {
        let servers: Vec<_> = match self.server() {
            Some(server) if !server.is_leaderless() => return None,
            Some(server) => server.servers.iter().map(|member| &member.address).collect(),
            None => self.found.silent.keys().collect(),
        };
        [Obstacle::EmptyDisk, Obstacle::Rejected].into_iter().find(|obstacle| {
            let affected = servers.iter().filter(|at| self.obstacle_at(at) == Some(*obstacle));
            !servers.is_empty() && affected.count() * 2 >= servers.len()
        })
    }

    /// The remedy if starting machines cannot restore a majority, because too many of them have the same obstacle.
    pub(super) fn majority_remedy(&self) -> Option<&'static str> {
        self.majority_obstacle().map(|obstacle| match obstacle {
            Obstacle::EmptyDisk => {
                "too many servers are running without their registry files to elect a leader; bring \
                 back their original disks or, if those are permanently lost, run `quorate \
                 recover`; see docs/runbooks/recover.md"
            }
            Obstacle::Rejected => {
                "processes answer at these addresses, but the connections were rejected; fix the cause, \
                 such as an expired certificate or another program on the port; see docs/runbooks/troubleshooting.md"
            }
        })
    }
}
