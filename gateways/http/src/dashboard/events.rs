//! The dashboard's event log: outages, unresponsive nodes, and changes of the coordinator and members. Events are
//! detected by polling, so a short outage may be missed.

use std::collections::{BTreeMap, VecDeque};

use quorate_admin::health::Health;
use quorate_admin::json::to_json;
use quorate_protocol::ids::NodeId;
use quorate_protocol::metrics::now_ms;
use quorate_protocol::view::{Members, View};
use serde::Serialize;
use serde_json::Value as Json;

const EVENTS_MAX: usize = 100;

#[derive(Default)]
pub(super) struct Events {
    view: Option<View>,
    service: Service,
    /// Whether this machine is an observer. An observer cannot tell whether the cluster is down or only unreachable.
    is_of_observer: bool,
    /// Whether each node answered at the last poll.
    answers: BTreeMap<NodeId, bool>,
    entries: VecDeque<Event>,
}

#[derive(Clone, Copy, Default)]
enum Service {
    /// The cluster has not been available since polling started. Startup does not count as an outage.
    #[default]
    Starting,
    Serving,
    Out {
        since_ms: u64,
    },
}

#[derive(Serialize)]
struct Event {
    at_ms: u64,
    /// The event's colour in the dashboard: `good`, `info`, `warn` or `bad`.
    tone: &'static str,
    what: String,
}

impl Events {
    pub(super) fn observe(&mut self, health: &Health) {
        self.is_of_observer |= health.is_of_observers();
        let nodes = health.found.nodes.iter();
        self.observe_nodes(nodes.filter_map(|it| Some((it.node?, it.status.is_ok()))).collect());
        self.observe_view(health.view.clone());
        self.observe_service(health.outage().is_none(), now_ms());
    }

    fn observe_nodes(&mut self, answers: BTreeMap<NodeId, bool>) {
        for (node, now) in &answers {
            match (self.answers.get(node), now) {
                (Some(true), false) => self.add("warn", format!("{node} stopped responding")),
                (Some(false), true) => self.add("good", format!("{node} is responding again")),
                _ => {}
            }
        }
        self.answers = answers;
    }

    fn observe_service(&mut self, serves: bool, at_ms: u64) {
        let (stopped, again) = match self.is_of_observer {
            true => (
                "This observer stopped following the cluster",
                "This observer is following the cluster again",
            ),
            false => ("Outage: the cluster became unavailable", "The cluster is available again"),
        };
        match (self.service, serves) {
            (Service::Starting, true) => self.service = Service::Serving,
            (Service::Serving, false) => {
                self.service = Service::Out { since_ms: at_ms };
                self.add("bad", stopped.to_owned());
            }
            (Service::Out { since_ms }, true) => {
                self.service = Service::Serving;
                let seconds = at_ms.saturating_sub(since_ms).div_ceil(1_000);
                self.add("good", format!("{again} after about {seconds} s"));
            }
            _ => {}
        }
    }

    fn observe_view(&mut self, view: Option<View>) {
        let Some(new) = view else { return };
        // Ignore an older view, which is reported when only lagging nodes respond.
        if self.view.as_ref().is_some_and(|known| known.epoch > new.epoch) {
            return;
        }
        let before = self.view.replace(new.clone());
        let Some(before) = before.filter(|before| before.epoch != new.epoch) else { return };
        if before.coordinator != new.coordinator {
            self.add(
                "info",
                format!("{} replaced {} as coordinator", new.coordinator, before.coordinator),
            );
        }
        let without = |members: &Members, others: &Members| {
            let left = members.iter().filter(|node| !others.contains(*node));
            left.map(|node| node.to_string()).collect::<Vec<_>>().join(" and ")
        };
        let left = without(&before.members, &new.members);
        let joined = without(&new.members, &before.members);
        if !left.is_empty() {
            self.add("info", format!("{left} left the active members"));
        }
        if !joined.is_empty() {
            self.add("info", format!("{joined} joined the active members"));
        }
    }

    fn add(&mut self, tone: &'static str, what: String) {
        if self.entries.len() == EVENTS_MAX {
            self.entries.pop_back();
        }
        self.entries.push_front(Event { at_ms: now_ms(), tone, what });
    }

    /// Returns the events as JSON, newest first.
    pub(super) fn json(&self) -> Json {
        to_json(&self.entries)
    }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::ids::Epoch;

    use super::*;

    #[test]
    fn a_new_view_is_described() {
        let view = |epoch, coordinator, members: &[u32]| {
            let members = members.iter().copied().map(NodeId).collect();
            let epoch = Epoch(epoch);
            let coordinator = NodeId(coordinator);
            Some(View { epoch, coordinator, members })
        };
        let mut events = Events::default();
        events.observe_view(view(1, 1, &[1, 2, 3]));
        events.observe_view(None);
        events.observe_view(view(2, 2, &[2, 3]));
        events.observe_view(view(3, 2, &[1, 2, 3]));
        let entries: Vec<_> = events.entries.iter().map(|it| it.what.as_str()).collect();
        assert_eq!(
            entries,
            [
                "n1 joined the active members",
                "n1 left the active members",
                "n2 replaced n1 as coordinator"
            ]
        );
    }

    #[test]
    fn an_outage_is_listed_once_and_the_start_is_not() {
        let mut events = Events::default();
        for (second, serves) in (0..).zip([false, true, false, false, true, true]) {
            events.observe_service(serves, second * 1_000);
        }
        let entries: Vec<_> = events.entries.iter().map(|it| it.what.as_str()).collect();
        let expected = [
            "The cluster is available again after about 2 s",
            "Outage: the cluster became unavailable",
        ];
        assert_eq!(entries, expected);
    }
}
