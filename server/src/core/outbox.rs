//! Holds effects back until the state that they depend on is durable.

use std::collections::VecDeque;

use super::event::Ticket;

/// The waiting effects, each with the ticket of the state that it depends on.
///
/// Tickets in the queue never decrease, so effects are released in the order in which they were queued. The shell
/// bounds the calls in flight, which also bounds the queue.
#[derive(Debug)]
pub(crate) struct Outbox<Effect> {
    waiting: VecDeque<(Ticket, Effect)>,
    issued: Ticket,
    durable: Ticket,
}

impl<Effect> Default for Outbox<Effect> {
    fn default() -> Self {
        let issued = Ticket::default();
        let durable = Ticket::default();
        Self { waiting: VecDeque::new(), issued, durable }
    }
}

impl<Effect> Outbox<Effect> {
    /// Issues the ticket for the next snapshot.
    pub(crate) fn issue(&mut self) -> Ticket {
        self.issued = Ticket(self.issued.0 + 1);
        self.issued
    }

    /// Queues an effect behind the newest snapshot.
    pub(crate) fn enqueue(&mut self, effect: Effect) {
        self.waiting.push_back((self.issued, effect));
    }

    /// Records that the snapshots up to `ticket` are on disk.
    pub(crate) fn persisted(&mut self, ticket: Ticket) {
        assert!(ticket <= self.issued, "only what was issued can become durable");
        self.durable = self.durable.max(ticket);
    }

    /// Whether the newest snapshot is on disk.
    pub(crate) fn is_durable(&self) -> bool {
        self.issued == self.durable
    }

    /// Moves the effects whose state is durable to `effects`.
    pub(crate) fn release(&mut self, effects: &mut Vec<Effect>) {
        while self.waiting.front().is_some_and(|(ticket, _)| *ticket <= self.durable) {
            effects.extend(self.waiting.pop_front().map(|(_, effect)| effect));
        }
    }
}
