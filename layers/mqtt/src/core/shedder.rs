//! Frees the gateway's memory when too many messages wait for slow devices.
//!
//! The account that holds the most memory loses first. Within that account, the connection that lags the most loses
//! its queue. If the queue holds only QoS 0 messages, the connection stays open. Otherwise the device is disconnected,
//! so that it does not miss messages without noticing.

use std::collections::{BTreeMap, BinaryHeap};

use quorate_protocol::time::{Millis, Moment};
use rmqtt_codec::types::QoS;

use super::account::{AccountId, Task};
use super::connection::Entry;
use super::counts::Dropped;
use super::io::ConnectionId;
use super::shared::BrokerState;
use super::work::LOOKUP_NS;

/// The minimum interval between two rounds. The shell frees unwritten output only after a step.
const INTERVAL: Millis = Millis(20);

/// The maximum length of a round, in ordinary turns.
const TURN_LENGTH: u64 = 25;

#[derive(Debug, Default)]
pub(crate) struct Shedder {
    /// The earliest time of the next round.
    next_at: Moment,
}

impl Shedder {
    pub(crate) fn next_timer(&self, shared: &BrokerState) -> Option<Moment> {
        (shared.mirror.queued_bytes() > shared.limits.queued_bytes_max).then_some(self.next_at)
    }

    /// Runs a round, if one is due.
    pub(super) fn advance(
        &mut self,
        connections: &mut BTreeMap<ConnectionId, Entry>,
        shared: &mut BrokerState,
    ) {
        let now = shared.clock.now;
        if self.next_timer(shared).is_none_or(|at| at > now) {
            return;
        }
        self.next_at = now + INTERVAL;
        shared.work.begin_turn(TURN_LENGTH);
        let sizes = shared.accounts.all.iter().map(|(id, it)| (it.memory.held(), id.clone()));
        let mut accounts: BinaryHeap<_> = sizes.filter(|(bytes, _)| *bytes > 0).collect();
        // Memory that no account can give up, such as the last output of closed connections, must not cost others their
        // messages. The round therefore also ends when the remaining accounts together are below the target.
        let mut of_accounts: usize = accounts.iter().map(|(bytes, _)| bytes).sum();
        let mut being_freed = 0;
        let mut laggards = BTreeMap::new();
        while let Some((bytes, id)) = accounts.pop() {
            let of_gateway = shared.mirror.queued_bytes().saturating_sub(being_freed);
            if of_gateway.min(of_accounts) <= shared.limits.queued_bytes_max / 2 {
                return;
            }
            let account = shared.accounts.of(&id);
            let held_before = account.memory.held();
            let laggards = laggards.entry(id.clone()).or_insert_with(|| {
                let lags =
                    account.connections.iter().map(|it| (connections[it].connection.lag(now), *it));
                lags.filter(|(lag, _)| *lag > 0).collect::<BinaryHeap<_>>()
            });
            let mut unsent = 0;
            if account.inbox_bytes() > bytes / 2 {
                shed_inbox(&id, connections, shared);
            } else if let Some((_, laggard)) = laggards.pop() {
                let entry = connections.get_mut(&laggard).expect("its account lists it");
                unsent = entry.connection.shed(shared);
                shared.accounts.add_task(&id, Task::Advance(laggard));
            } else {
                of_accounts -= bytes;
                continue;
            }
            being_freed += unsent;
            let freed = (held_before - shared.accounts.of(&id).memory.held() + unsent).min(bytes);
            of_accounts -= freed;
            accounts.push((bytes - freed, id));
            if shared.work.is_turn_over() {
                return;
            }
        }
    }
}

/// Drops the oldest offers in an account's inbox, until the inbox is empty or the turn ends.
fn shed_inbox(
    id: &AccountId,
    connections: &mut BTreeMap<ConnectionId, Entry>,
    shared: &mut BrokerState,
) {
    let mut dropped = 0;
    let mut affects_qos = false;
    shared.change_inbox(id, |account, work| {
        while let Some(offer) = account.pop_offer() {
            work.spend(2 * LOOKUP_NS);
            let qos = offer.message().map(|message| message.content.meta.qos);
            dropped += usize::from(qos.is_some());
            affects_qos |= qos != Some(QoS::AtMostOnce);
            if work.is_turn_over() {
                return;
            }
        }
    });
    shared.counts.note_dropped(Dropped::Slow, dropped);
    if affects_qos {
        for connection in shared.accounts.of(id).connections.clone() {
            let entry = connections.get_mut(&connection).expect("its account lists it");
            entry.connection.miss_offers(shared);
            shared.accounts.add_task(id, Task::Advance(connection));
        }
    }
}
