//! Checks the guarantees of the MQTT broker. The checkers see what the store commits and what the devices receive, but
//! nothing inside a broker.
//!
//! Each non-empty payload starts with a message name that is unique in the run.
//!
//! * `losses`, `history`: the record of the run.
//! * `delivery`, `order`, `once`, `retained`, `wills`, `permissions`, `rest`: one guarantee each.

mod losses;
mod history;
mod delivery;
mod order;
mod once;
mod retained;
mod wills;
mod permissions;
mod rest;

use quorate_mqtt::core::Mirror;
use quorate_mqtt::core::records::SessionId;
use quorate_protocol::command::KeyChange;
use rmqtt_codec::types::Publish;

pub(super) use self::history::{History, Subscribed, name_of, will_name};
use super::cluster::{Cluster, user};
use super::plan::{PREFIX, Plan};
use crate::check::Violation;
use crate::figures::Figures;

/// The result of a check. `Err` describes the violation.
type Verdict = Result<(), String>;

pub(super) struct Checks {
    pub(super) history: History,
    /// The first violation found.
    pub(super) violation: Option<Violation>,
}

impl Checks {
    pub(super) fn new(plan: &Plan) -> Self {
        Self { history: History::new(plan), violation: None }
    }

    pub(super) fn judge(&mut self, checker: &'static str, verdict: Verdict) {
        if let Err(what) = verdict {
            self.violation.get_or_insert(Violation { checker, what });
        }
    }

    /// Checks a change that the store has committed. `by_lease` is set if the change was caused by a lease that expired
    /// or was revoked.
    pub(super) fn committed(&mut self, change: &KeyChange, by_lease: bool) {
        let Some(name) = self.history.note_change(change, by_lease) else { return };
        self.judge("wills", wills::published(&self.history, &name, change));
        self.judge("once", once::published(&self.history, &name));
        self.judge("permissions", permissions::published(&self.history, &name));
    }

    /// Checks a message that was acknowledged to a device.
    pub(super) fn acknowledged(&mut self, device: usize, name: &str) {
        self.judge("delivery", delivery::acknowledged(&self.history, device, name));
    }

    /// Checks a message that a device has handed to its application.
    pub(super) fn delivered(&mut self, device: usize, publish: &Publish) {
        let name = name_of(&publish.payload);
        self.judge(
            "permissions",
            permissions::delivered(&self.history, device, &name, &publish.topic),
        );
        self.judge("delivery", delivery::was_published(&self.history, &name, &publish.topic));
        if !publish.retain && !name.is_empty() {
            self.judge("once", once::delivered(&self.history, device, &name, publish.qos));
            let verdict = order::delivered(&mut self.history, device, &name, publish.qos);
            self.judge("order", verdict);
            *self.history.devices[device].received.entry(name.clone()).or_default() += 1;
        }
        self.history.devices[device].last_values.insert(publish.topic.to_string(), name);
    }

    /// Checks the final state, long after the faults and all publishing have stopped.
    pub(super) fn at_rest(&mut self, cluster: &Cluster, figures: &mut Figures) {
        let items = cluster.records();
        let state = Mirror::load(PREFIX.to_owned(), &items, cluster.store.revision());
        let head = state.head().copied().unwrap_or_default();
        for (device, seen) in self.history.devices.iter_mut().enumerate() {
            let user = user(device);
            let session = state.session(&SessionId::new(Some(&user), user.as_str()));
            seen.has_reported_loss = head.gaps > 0 || session.is_some_and(|it| it.lost.is_some());
        }
        self.judge("delivery", delivery::loss_has_a_cause(&self.history, &head));
        self.judge("delivery", delivery::complete(&self.history));
        self.judge("retained", retained::current(&self.history));
        if head.cut > 0 || head.gaps > 0 {
            figures.count("run with a reported loss");
        }
        self.judge("wills", wills::complete(&self.history));
        self.judge("rest", rest::nothing_is_left(&self.history, &state));
    }
}
