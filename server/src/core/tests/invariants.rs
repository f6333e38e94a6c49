//! The invariants that must hold at every step of every script, regardless of the script's expected output.

use std::collections::BTreeMap;

use quorate_protocol::view::View;

use super::*;
use crate::core::state::Proposed;

/// Everything that the core has sent so far, across all restarts of the server.
#[derive(Default)]
pub(super) struct Sent {
    /// The calls without an answer.
    pub(super) calls: Vec<CallId>,
    coordinators: BTreeMap<Epoch, NodeId>,
    views: BTreeMap<Epoch, View>,
    /// The disk that each node id was issued to.
    disk_ids: BTreeMap<NodeId, DiskId>,
}

impl Sent {
    /// Checks an effect, which may depend only on the `durable` state (INV-S1).
    pub(super) fn check(&mut self, durable: &State, effect: &Effect) {
        use RegistryResponse as Answer;
        match effect {
            Effect::Appoint(_, _, appointment) => {
                self.check_view(durable, &appointment.view);
                if durable.proposed.as_ref().is_some_and(|it| it.view == appointment.view) {
                    assert_eq!(appointment.active, durable.members());
                }
            }
            Effect::Announce(_, announcement) => {
                self.check_promise(durable, announcement.newest);
            }
            Effect::Reply(call, answer) => {
                let at = self.calls.iter().position(|open| open == call);
                self.calls.remove(at.expect("each call is answered once"));
                match &**answer {
                    Answer::Register(Ok(it)) => {
                        assert!(it.node < durable.next_node, "sent before durable (INV-S1)");
                        let disk_id = it.nodes[&it.node].disk_id;
                        let first = *self.disk_ids.entry(it.node).or_insert(disk_id);
                        assert_eq!(first, disk_id, "{} was issued twice", it.node);
                        self.check_promise(durable, it.newest);
                    }
                    Answer::ProposeMembers(Ok(view)) | Answer::Activate(Ok(view)) => {
                        self.check_view(durable, view);
                    }
                    Answer::ReportLive(Ok(it)) => self.check_promise(durable, it.newest),
                    _ => {}
                }
            }
            _ => {}
        }
    }

    fn check_view(&mut self, durable: &State, view: &View) {
        let first = self.views.entry(view.epoch).or_insert_with(|| view.clone());
        assert_eq!(first, view, "an epoch is issued once (INV-S2)");
        self.check_promise(durable, view.promise());
    }

    fn check_promise(&mut self, durable: &State, Promise { epoch, coordinator }: Promise) {
        assert!(epoch <= durable.newest.epoch, "sent before durable (INV-S1)");
        let first = *self.coordinators.entry(epoch).or_insert(coordinator);
        assert_eq!(first, coordinator, "an epoch is issued once (INV-S2)");
    }
}

/// Checks the change from one snapshot to the next.
pub(super) fn check_change(before: &State, after: &State) {
    assert!(after.newest.epoch >= before.newest.epoch, "epochs only rise");
    assert!(after.next_node >= before.next_node);
    let proposed = before.proposed.as_ref().map(|it| &it.view);
    if after.active.is_some() && after.active != before.active {
        assert_eq!(after.active.as_ref(), proposed, "only a proposed view is activated (INV-S3)");
    }
    let Some(Proposed { view, kind, .. }) = &after.proposed else { return };
    assert!(view.epoch <= after.newest.epoch);
    assert!(view.members.iter().all(|node| after.directory.contains_key(&node)));
    if proposed == Some(view) {
        return;
    }
    assert!(after.copies().allows(&view.members), "INV-12");
    if *kind == Kind::Elected {
        let active = after.active.as_ref().expect("an election replaces a view");
        let sound = active.members.filter(|node| !after.directory[&node].lost_data);
        assert!(sound.len() >= active.members.takeover_quorum(), "INV-S4");
        assert!(sound.contains(view.coordinator), "INV-S4");
    }
}
