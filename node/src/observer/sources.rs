//! Chooses the node to follow: a member other than the coordinator, unless all such members have failed recently.

use std::collections::BTreeMap;

use quorate_protocol::ids::NodeId;
use quorate_protocol::rpc::source::News;
use quorate_protocol::time::{Millis, Moment};
use quorate_protocol::view::NODES_MAX;

/// For this long after a source fails, any other source is preferred.
const AVOIDED_FOR: Millis = Millis(60_000);

/// For this long after a source fails, it is not called at all.
const RETRY_AFTER: Millis = Millis(500);

#[derive(Debug)]
pub(super) struct Sources {
    me: NodeId,
    /// The node addresses that the configured addresses returned.
    found: Vec<String>,
    failed_at: BTreeMap<String, Moment>,
}

impl Sources {
    pub(super) fn new(me: NodeId) -> Self {
        Self { me, found: Vec::new(), failed_at: BTreeMap::new() }
    }

    pub(super) fn set_found(&mut self, mut addresses: Vec<String>) {
        addresses.truncate(NODES_MAX);
        self.found = addresses;
    }

    pub(super) fn failed(&mut self, address: String, now: Moment) {
        self.failed_at.retain(|_, at| now < *at + AVOIDED_FOR);
        self.failed_at.insert(address, now);
    }

    /// Whether the source at `address` has not failed recently.
    pub(super) fn is_trusted(&self, address: &str, now: Moment) -> bool {
        self.failed_at.get(address).is_none_or(|at| now >= *at + AVOIDED_FOR)
    }

    /// Returns the address of the best source, or `None` if it failed too recently to be called again.
    pub(super) fn choose(&self, news: &News, now: Moment) -> Option<String> {
        let rank = |node: NodeId| match &news.view {
            Some(view) if view.coordinator == node => 1,
            Some(view) if view.members.contains(node) => 0,
            _ => 2,
        };
        let known = news.nodes.iter().map(|(node, known)| (rank(*node), known.for_clients()));
        let found = self.found.iter().map(|address| (3, address.as_str()));
        let failed_at = |address| self.failed_at.get(address).filter(|at| now < **at + AVOIDED_FOR);
        // Each observer breaks ties differently, which spreads observers across the sources.
        let spread = |address: &str| crc32c::crc32c(address.as_bytes()).wrapping_mul(self.me.0 | 1);
        let all = known.chain(found).filter(|(_, address)| !address.is_empty());
        let (_, best) = all.min_by_key(|&(rank, at)| (failed_at(at), rank, spread(at)))?;
        failed_at(best).is_none_or(|at| now >= *at + RETRY_AFTER).then(|| best.to_owned())
    }
}
