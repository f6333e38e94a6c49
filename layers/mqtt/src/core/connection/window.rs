//! The unacknowledged messages to a device, and their packet ids.
//!
//! The packet id of a logged message is derived from its number in the log, so every gateway sends the message with the
//! same id. All other messages of a stored session use a separate range of ids.

use std::collections::{BTreeMap, VecDeque};
use std::num::NonZeroU16;

use rmqtt_codec::types::QoS;

use crate::core::records::Sent;

/// The maximum number of messages that wait for a device's acknowledgement. The device may request a lower limit.
pub(super) const IN_FLIGHT_MAX: usize = 128;

/// The maximum number of messages tracked, counting from the oldest unacknowledged one.
const FLIGHTS_MAX: usize = 2 * IN_FLIGHT_MAX;

/// Logged messages use the packet ids from 1 to this value.
const LOGGED_IDS: u16 = 1 << 15;

/// The packet that an in-flight message waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Awaits {
    Ack,
    Received,
    Complete,
    Nothing,
}

#[derive(Clone, Copy, Debug)]
struct Flight {
    id: NonZeroU16,
    /// The message's number in the log, or `None` if the message is not from the log.
    number: Option<u64>,
    qos: QoS,
    awaits: Awaits,
}

#[derive(Debug)]
pub(super) struct Window {
    /// The in-flight messages, in the order in which they were sent. The first one is always unacknowledged.
    flights: VecDeque<Flight>,
    unacknowledged: usize,
    unacknowledged_max: usize,
    /// The logged QoS 2 messages whose delivery an earlier connection did not complete, and that this connection has
    /// not resumed yet.
    resumed: BTreeMap<u64, Sent>,
    /// The first packet id for messages that are not from the log.
    first_own_id: u16,
    last_own_id: u16,
    /// A lower bound for the number of the first sent message that lies beyond the session's stored position.
    first_unstored: Option<u64>,
    last_sent: u64,
}

impl Window {
    pub(super) fn new(receive_max: Option<NonZeroU16>) -> Self {
        Self {
            flights: VecDeque::new(),
            unacknowledged: 0,
            unacknowledged_max: receive_max
                .map_or(IN_FLIGHT_MAX, |max| IN_FLIGHT_MAX.min(max.get().into())),
            resumed: BTreeMap::new(),
            first_own_id: 1,
            last_own_id: u16::MAX,
            first_unstored: None,
            last_sent: 0,
        }
    }

    /// Sets up the window for a stored session. Returns the packet ids of the incomplete retained messages. The caller
    /// must send a PUBREL for each id, because retained messages cannot be resent.
    pub(super) fn resume(&mut self, sent: &[Sent]) -> Vec<NonZeroU16> {
        self.first_own_id = LOGGED_IDS + 1;
        self.resumed = sent.iter().filter_map(|it| Some((it.number?, *it))).collect();
        let retained: Vec<_> =
            sent.iter().filter(|it| it.number.is_none()).map(|it| it.id).collect();
        for id in &retained {
            self.push(Flight {
                id: *id,
                number: None,
                qos: QoS::ExactlyOnce,
                awaits: Awaits::Complete,
            });
        }
        retained
    }

    /// Returns the first message that an earlier connection left incomplete.
    pub(super) fn first_resumed(&self) -> Option<(u64, Sent)> {
        self.resumed.first_key_value().map(|(number, sent)| (*number, *sent))
    }

    pub(super) fn has_room(&self) -> bool {
        self.unacknowledged < self.unacknowledged_max && self.flights.len() < FLIGHTS_MAX
    }

    /// Returns whether the packet id for message `number` is available. An id is reused only after the stored position
    /// has passed the previous message with that id.
    pub(super) fn is_id_free(&self, number: u64) -> bool {
        self.first_unstored.is_none_or(|first| number - first < LOGGED_IDS.into())
    }

    /// Notes that a message is sent, and returns its id.
    pub(super) fn send(&mut self, number: Option<u64>, qos: QoS) -> NonZeroU16 {
        let awaits = if qos == QoS::ExactlyOnce { Awaits::Received } else { Awaits::Ack };
        self.open(number, qos, awaits)
    }

    /// Records that a PUBREL is sent for a message from an earlier connection, and returns the message's packet id.
    pub(super) fn release(&mut self, number: u64) -> NonZeroU16 {
        self.open(Some(number), QoS::ExactlyOnce, Awaits::Complete)
    }

    fn open(&mut self, number: Option<u64>, qos: QoS, awaits: Awaits) -> NonZeroU16 {
        let id = match number {
            Some(number) => {
                self.resumed.remove(&number);
                self.first_unstored.get_or_insert(number);
                self.last_sent = number;
                (number.wrapping_sub(1) % u64::from(LOGGED_IDS)) as u16 + 1
            }
            None => self.next_own_id(),
        };
        let id = NonZeroU16::new(id).expect("both ranges begin above zero");
        self.push(Flight { id, number, qos, awaits });
        id
    }

    fn next_own_id(&mut self) -> u16 {
        loop {
            self.last_own_id = self.last_own_id.checked_add(1).unwrap_or(self.first_own_id);
            if self.flights.iter().all(|flight| flight.id.get() != self.last_own_id) {
                return self.last_own_id;
            }
        }
    }

    fn push(&mut self, flight: Flight) {
        self.flights.push_back(flight);
        self.unacknowledged += 1;
    }

    /// Returns the packet that the message with this id waits for. Returns `Awaits::Nothing` for a message from an
    /// earlier connection that has not been resent yet.
    pub(super) fn awaits(&self, id: NonZeroU16) -> Option<Awaits> {
        let sent = self.flights.iter().find(|flight| flight.id == id).map(|flight| flight.awaits);
        sent.or_else(|| self.resumed.values().any(|it| it.id == id).then_some(Awaits::Nothing))
    }

    /// Sets the packet that the in-flight message with this id waits for next.
    pub(super) fn advance(&mut self, id: NonZeroU16, awaits: Awaits) {
        let flight = self.flights.iter_mut().find(|flight| flight.id == id);
        flight.expect("the caller has looked").awaits = awaits;
        if awaits == Awaits::Nothing {
            self.unacknowledged -= 1;
            while self.flights.pop_front_if(|first| first.awaits == Awaits::Nothing).is_some() {}
        }
    }

    /// Returns the first unacknowledged logged message. The stored position must not pass it.
    pub(super) fn first_open(&self) -> Option<u64> {
        let open = self.flights.iter().filter(|flight| flight.awaits != Awaits::Nothing);
        open.filter_map(|flight| flight.number).next()
    }

    /// Whether a message that is not from the log waits for its acknowledgement.
    pub(super) fn has_own(&self) -> bool {
        self.flights
            .iter()
            .any(|flight| flight.number.is_none() && flight.awaits != Awaits::Nothing)
    }

    /// Returns the QoS 2 messages that a stored session at `position` must remember.
    pub(super) fn sent(&self, position: u64) -> Vec<Sent> {
        let is_needed = |flight: &&Flight| match flight.number {
            Some(number) => number > position,
            None => flight.awaits != Awaits::Nothing,
        };
        let flights =
            self.flights.iter().filter(|flight| flight.qos == QoS::ExactlyOnce).filter(is_needed);
        let sent = flights.map(|it| Sent {
            id: it.id,
            number: it.number,
            is_received: it.awaits != Awaits::Received,
        });
        sent.chain(self.resumed.values().copied()).collect()
    }

    /// Records that `position` has been stored.
    pub(super) fn stored(&mut self, position: u64) {
        if self.first_unstored.is_some_and(|first| first <= position) {
            self.first_unstored = (self.last_sent > position).then_some(position + 1);
        }
    }
}
