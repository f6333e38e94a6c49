//! The findings that need the data directory: retired data, a predecessor that still runs, and a forgotten archive.

use std::time::Duration;

use quorate_protocol::finding::{Finding, kinds};
use quorate_protocol::rpc::recovery::Retired;
use quorate_protocol::view::node_beside;
use quorate_transport::OwnNode;
use quorate_transport::dial::keeper::identify_all;

use super::KeeperState;

/// The time between two searches for a predecessor.
const WATCH_INTERVAL: Duration = Duration::from_secs(5);

impl KeeperState {
    /// Returns the retired data, with what the node's cluster may lack of each. Data with such writes comes first.
    pub(super) fn compared_retired(&self) -> Vec<Retired> {
        let mut all = self.retired.lock().clone();
        for retired in &mut all {
            let of_node = self.node.get().map(|node| {
                node.with_standing(|it| retired.compare(&it.settings.lineage, &it.periods))
            });
            retired.lacking = of_node.unwrap_or_else(|| retired.compare(&Default::default(), &[]));
        }
        all.sort_by_key(|it| it.lacking.is_none());
        all
    }

    pub(super) fn findings(&self, node: &OwnNode) -> Vec<Finding> {
        let address = self.roles.server.as_deref().unwrap_or(node.address());
        let retired = self.compared_retired().into_iter().take(Retired::SHOWN_MAX);
        let retired = retired.map(|it| Retired::finding(address, &it.name, it.lacking.as_deref()));
        retired.chain(self.watched.lock().iter().cloned()).collect()
    }

    /// Keeps the findings up to date that need a call or a file.
    pub(super) async fn keep_watching(&self) -> ! {
        loop {
            let shown = self.compared_retired().into_iter().take(Retired::SHOWN_MAX);
            self.reported.send_replace(shown.map(|it| (it.name, it.lacking.is_none())).collect());
            if let Some(node) = self.node.get().filter(|_| self.roles.node.is_some()) {
                let found = self.forgotten_archive(node).into_iter();
                *self.watched.lock() = found.chain(self.running_predecessor(node).await).collect();
            }
            let has_run = self.started.elapsed() >= WATCH_INTERVAL;
            tokio::time::sleep(if has_run { WATCH_INTERVAL } else { WATCH_INTERVAL / 20 }).await;
        }
    }

    fn forgotten_archive(&self, node: &OwnNode) -> Option<Finding> {
        node.with_standing(|it| it.node)?;
        let (file, last) = self.home.last_archive();
        let Some(archive) = &self.roles.archive else {
            let what = format!("this machine has been started without its archive {}", last?);
            let remedy =
                format!("restart it with --archive. To do without one, delete {}", file.display());
            return Some(kinds::ARCHIVE_DIFFERS.found(what).remedy(remedy));
        };
        if last.as_ref() != Some(&archive.address) {
            // The next round tries again.
            drop(self.home.remember_archive(&archive.address));
        }
        None
    }

    /// Asks the addresses that the recovery has named, unless a live member has them.
    async fn running_predecessor(&self, node: &OwnNode) -> Option<Finding> {
        let (lineage, members) = node.with_standing(|it| {
            let members = it.view.iter().flat_map(|view| view.members.iter());
            let members = members.filter_map(|id| Some(it.nodes.get(&id)?.address.clone()));
            (it.settings.lineage.clone(), Vec::from_iter(members))
        });
        let is_member = |at: &String| {
            members.contains(at) || node_beside(at).is_some_and(|it| members.contains(&it))
        };
        let others = lineage.machines.iter().filter(|at| !is_member(at));
        let mut found = identify_all(Vec::from_iter(others.cloned()), &self.credentials).await;
        found.retain(|(_, it)| lineage.succeeds(it.disk.cluster));
        let cluster = found.first()?.1.disk.cluster;
        let addresses = Vec::from_iter(found.into_iter().map(|(at, _)| at)).join(", ");
        Some(kinds::PREDECESSOR_RUNNING.found(format!(
            "cluster {cluster}, which this one has replaced, still runs at {addresses}"
        )))
    }
}
