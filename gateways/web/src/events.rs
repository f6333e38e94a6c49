//! Recent changes of coordinator and members, found by polling the cluster.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use quorate_protocol::metrics::now_ms;
use quorate_protocol::view::{Members, View};
use serde_json::{Value as Json, json};

use super::{CLUSTER_TIMEOUT, HttpState};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

const EVENTS_MAX: usize = 100;

#[derive(Default)]
pub(super) struct Events {
    view: Option<View>,
    entries: VecDeque<(u64, String)>,
}

/// Polls the cluster forever.
pub(super) async fn watch(state: Arc<HttpState>) {
    loop {
        let status = state.client.status(CLUSTER_TIMEOUT).await;
        if let Ok((_, server)) = status.server {
            state.events().observe(server.active);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

impl Events {
    fn observe(&mut self, view: Option<View>) {
        let Some(new) = view else { return };
        let before = self.view.replace(new.clone());
        let Some(before) = before.filter(|before| before.epoch != new.epoch) else { return };
        if before.coordinator != new.coordinator {
            self.add(format!("{} took over from {}", new.coordinator, before.coordinator));
        }
        let without = |members: &Members, others: &Members| {
            let left = members.iter().filter(|node| !others.contains(*node));
            left.map(|node| node.to_string()).collect::<Vec<_>>().join(" and ")
        };
        let (left, joined) =
            (without(&before.members, &new.members), without(&new.members, &before.members));
        if !left.is_empty() {
            self.add(format!("{left} left"));
        }
        if !joined.is_empty() {
            self.add(format!("{joined} joined"));
        }
    }

    fn add(&mut self, what: String) {
        if self.entries.len() == EVENTS_MAX {
            self.entries.pop_back();
        }
        self.entries.push_front((now_ms(), what));
    }

    /// Newest first.
    pub(super) fn json(&self) -> Json {
        self.entries.iter().map(|(at_ms, what)| json!({ "at_ms": at_ms, "what": what })).collect()
    }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::ids::{Epoch, Incarnation, NodeId};

    use super::*;

    #[test]
    fn a_new_view_is_described() {
        let view = |epoch, coordinator, members: &[u32]| {
            let members = members.iter().copied().map(NodeId).collect();
            let (epoch, coordinator) = (Epoch(epoch), NodeId(coordinator));
            Some(View { incarnation: Incarnation(0), epoch, coordinator, members })
        };
        let mut events = Events::default();
        events.observe(view(1, 1, &[1, 2, 3]));
        events.observe(None);
        events.observe(view(2, 2, &[2, 3]));
        events.observe(view(3, 2, &[1, 2, 3]));
        let entries: Vec<_> = events.entries.iter().map(|(_, what)| what.as_str()).collect();
        assert_eq!(entries, ["n1 joined", "n1 left", "n2 took over from n1"]);
    }
}
