//! Delivers the messages that the router has assigned to this session as a member of shared subscriptions.
//!
//! An assignment exists until its message has been acknowledged, so a connection starts with the oldest one. It never
//! skips an assignment: if it may not deliver one, it waits until the router has taken it back.

use rmqtt_codec::types::{Publish, QoS};

use super::delivery::{SendOutcome, may_read, packet_of};
use super::link::Link;
use super::window::{IN_FLIGHT_MAX, Source, Window};
use crate::core::records::AssignmentId;
use crate::core::shared::Shared;
use crate::core::subscriptions::Subscriptions;
use crate::core::topic;

/// The number of finished assignments at which delivery waits for their deletion.
const FINISHED_MAX: usize = 512;

#[derive(Debug, Default)]
pub(super) struct Membership {
    /// The assignments up to this number have been sent.
    sent_through: u64,
    /// The assignments that are finished, but not deleted yet. The transaction in flight deletes the first `deleting`.
    finished: Vec<AssignmentId>,
    deleting: usize,
    /// The number of slots that the member had when it last got a message.
    slots: usize,
    /// The number of upcoming messages that get the DUP flag, if their assignments are numbered up to `dups_through`.
    dups_left: usize,
    dups_through: u64,
}

impl Membership {
    /// Prepares for a session whose earlier connection may have sent the assignments up to this number.
    pub(super) fn resume(&mut self, through: u64) {
        self.dups_left = IN_FLIGHT_MAX;
        self.dups_through = through;
    }

    /// Takes the next assignment.
    ///
    /// # Errors
    /// Returns the outcome if there is no packet to send.
    pub(super) fn next(
        &mut self,
        subscriptions: &Subscriptions,
        window: &Window,
        link: &Link,
        shared: &mut Shared,
    ) -> Result<(Publish, Source), SendOutcome> {
        let mirror = &shared.mirror;
        let mut assigned = mirror.groups.assigned_to(&link.session, self.sent_through);
        let (id, assignment) = assigned.next().ok_or(SendOutcome::Empty)?;
        drop(assigned);
        let id = *id;
        self.slots = mirror.groups.slots_of(&link.session);
        // Only a forged assignment lacks its message.
        let Some(message) = mirror.log.get(id.message).cloned() else {
            self.sent_through = id.number;
            self.finish(id);
            return Err(SendOutcome::Done);
        };
        let terms = subscriptions.shared_terms(&message, &assignment.group);
        let keys = topic::keys_of_group(mirror.prefix(), &assignment.group);
        let is_allowed =
            link.is_allowed(|it| it.may_read(&keys)) && may_read(&message, link, shared);
        let Some(terms) = terms.filter(|_| is_allowed) else {
            link.wait(shared);
            return Err(SendOutcome::Blocked);
        };
        let source = Source::Assignment(id);
        if !window.can_send(source) || self.finished.len() >= FINISHED_MAX {
            return Err(SendOutcome::Blocked);
        }
        self.sent_through = id.number;
        let publish = packet_of((&message, None), terms, link, shared);
        if publish.as_ref().is_none_or(|it| it.qos == QoS::AtMostOnce) {
            self.finish(id);
        }
        let mut publish = publish.ok_or(SendOutcome::Done)?;
        let may_have_been_sent = self.dups_left > 0 && id.number <= self.dups_through;
        publish.dup = may_have_been_sent && publish.qos != QoS::AtMostOnce;
        self.dups_left = self.dups_left.saturating_sub(1);
        Ok((publish, source))
    }

    pub(super) fn finish(&mut self, id: AssignmentId) {
        self.finished.push(id);
    }

    /// Returns whether there are finished assignments that no transaction is deleting.
    pub(super) fn has_finished(&self) -> bool {
        self.finished.len() > self.deleting
    }

    /// Returns whether the device might run out of messages unless its slots are freed now.
    pub(super) fn is_urgent(&self) -> bool {
        self.finished.len() - self.deleting >= self.slots.div_ceil(2).max(1)
    }

    /// Returns the assignments that the next transaction must delete.
    pub(super) fn begin_deleting(&mut self) -> &[AssignmentId] {
        self.deleting = self.finished.len();
        &self.finished
    }

    /// Handles the end of a transaction.
    pub(super) fn end_deleting(&mut self, is_committed: bool) {
        let count = std::mem::take(&mut self.deleting);
        if is_committed {
            self.finished.drain(..count);
        }
    }
}
