//! The unacknowledged messages to a device, and their packet ids.
//!
//! The packet id of a logged message is derived from its number in the log, so every gateway sends the message with the
//! same id. All other messages of a stored session use a separate range of ids.

use std::collections::{BTreeMap, VecDeque};
use std::num::NonZeroU16;

use rmqtt_codec::types::QoS;

use crate::core::records::{Sent, Unconfirmed};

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

/// The origin of a message to a device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MessageOrigin {
    /// The message has this number in the log.
    Log(u64),
    /// A retained message with this [fingerprint](Unconfirmed).
    Retained(u64),
    /// A message from the feed, or one that is no longer known.
    Other,
}

#[derive(Clone, Copy, Debug)]
struct Flight {
    id: NonZeroU16,
    source: MessageOrigin,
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
    /// The retained QoS 2 messages for which an earlier connection got no PUBREC, and that have not been sent again.
    unconfirmed: Vec<Unconfirmed>,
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
            unconfirmed: Vec::new(),
            first_own_id: 1,
            last_own_id: u16::MAX,
            first_unstored: None,
            last_sent: 0,
        }
    }

    /// Sets up the window for a stored session.
    pub(super) fn resume(&mut self, sent: &[Sent], unconfirmed: &[Unconfirmed]) {
        self.first_own_id = LOGGED_IDS + 1;
        self.resumed = sent.iter().filter_map(|it| Some((it.number?, *it))).collect();
        self.unconfirmed = unconfirmed.to_vec();
        for retained in sent.iter().filter(|it| it.number.is_none()) {
            if unconfirmed.iter().all(|it| it.id != retained.id) {
                self.push_released(retained.id);
            }
        }
    }

    /// Returns the ids that wait for a PUBCOMP. A resumed session starts with a PUBREL for each of them.
    pub(super) fn released(&self) -> impl Iterator<Item = NonZeroU16> {
        self.flights.iter().filter(|it| it.awaits == Awaits::Complete).map(|it| it.id)
    }

    /// Returns whether an earlier connection may have sent this retained message, and got no PUBREC for it.
    pub(super) fn is_unconfirmed(&self, fingerprint: u64) -> bool {
        self.unconfirmed.iter().any(|it| it.fingerprint == fingerprint)
    }

    pub(super) fn has_unconfirmed(&self) -> bool {
        !self.unconfirmed.is_empty()
    }

    /// Gives up an unconfirmed message that is no longer retained. The caller must send a PUBREL for the returned id.
    pub(super) fn release_unconfirmed(&mut self) -> Option<NonZeroU16> {
        let Unconfirmed { id, .. } = self.unconfirmed.pop()?;
        self.push_released(id);
        Some(id)
    }

    fn push_released(&mut self, id: NonZeroU16) {
        let awaits = Awaits::Complete;
        self.push(Flight { id, source: MessageOrigin::Other, qos: QoS::ExactlyOnce, awaits });
    }

    /// Returns the first message that an earlier connection left incomplete.
    pub(super) fn first_resumed(&self) -> Option<(u64, Sent)> {
        self.resumed.first_key_value().map(|(number, sent)| (*number, *sent))
    }

    /// Returns whether the window has room for a message, and the message's packet id is available. The id of a logged
    /// message is reused only after the stored position has passed the previous message with that id.
    pub(super) fn can_send(&self, source: MessageOrigin) -> bool {
        let has_room =
            self.unacknowledged < self.unacknowledged_max && self.flights.len() < FLIGHTS_MAX;
        has_room
            && match source {
                MessageOrigin::Log(number) => {
                    self.first_unstored.is_none_or(|first| number - first < LOGGED_IDS.into())
                }
                MessageOrigin::Retained(_) | MessageOrigin::Other => true,
            }
    }

    /// Notes that a message is sent, and returns its id.
    pub(super) fn send(&mut self, source: MessageOrigin, qos: QoS) -> NonZeroU16 {
        assert!(qos != QoS::AtMostOnce, "only a message that is acknowledged has a packet id");
        assert!(self.can_send(source), "a message is sent only if its packet id is free");
        let awaits = if qos == QoS::ExactlyOnce { Awaits::Received } else { Awaits::Ack };
        self.open(source, qos, awaits)
    }

    /// Records that a PUBREL is sent for a message from an earlier connection, and returns the message's packet id.
    pub(super) fn release(&mut self, number: u64) -> NonZeroU16 {
        self.open(MessageOrigin::Log(number), QoS::ExactlyOnce, Awaits::Complete)
    }

    fn open(&mut self, source: MessageOrigin, qos: QoS, awaits: Awaits) -> NonZeroU16 {
        let is_same = |it: &Unconfirmed| source == MessageOrigin::Retained(it.fingerprint);
        let earlier = self.unconfirmed.iter().position(is_same).filter(|_| qos == QoS::ExactlyOnce);
        let id = match (source, earlier) {
            (MessageOrigin::Log(number), _) => {
                self.resumed.remove(&number);
                self.first_unstored.get_or_insert(number);
                self.last_sent = number;
                (number.wrapping_sub(1) % u64::from(LOGGED_IDS)) as u16 + 1
            }
            (_, Some(at)) => self.unconfirmed.remove(at).id.get(),
            (_, None) => self.next_own_id(),
        };
        let id = NonZeroU16::new(id).expect("both ranges begin above zero");
        self.push(Flight { id, source, qos, awaits });
        id
    }

    fn next_own_id(&mut self) -> u16 {
        loop {
            self.last_own_id = self.last_own_id.checked_add(1).unwrap_or(self.first_own_id);
            if !self.is_in_use(self.last_own_id) {
                return self.last_own_id;
            }
        }
    }

    fn is_in_use(&self, id: u16) -> bool {
        self.flights.iter().any(|flight| flight.id.get() == id)
            || self.unconfirmed.iter().any(|it| it.id.get() == id)
    }

    fn push(&mut self, flight: Flight) {
        self.flights.push_back(flight);
        self.unacknowledged += 1;
    }

    /// Returns the packet that the message with this id waits for. Returns `Awaits::Nothing` for a message from an
    /// earlier connection that has not been resent yet.
    pub(super) fn awaits(&self, id: NonZeroU16) -> Option<Awaits> {
        let sent = self.flights.iter().find(|flight| flight.id == id).map(|flight| flight.awaits);
        let is_earlier = || {
            self.resumed.values().any(|it| it.id == id)
                || self.unconfirmed.iter().any(|it| it.id == id)
        };
        sent.or_else(|| is_earlier().then_some(Awaits::Nothing))
    }

    /// Sets the packet that the in-flight message with this id waits for next.
    pub(super) fn advance(&mut self, id: NonZeroU16, awaits: Awaits) {
        let flight = self.flights.iter_mut().find(|flight| flight.id == id);
        let flight = flight.expect("the caller has looked");
        assert!(flight.awaits != Awaits::Nothing, "a message is acknowledged only once");
        flight.awaits = awaits;
        if awaits == Awaits::Nothing {
            self.unacknowledged -= 1;
            while self.flights.pop_front_if(|first| first.awaits == Awaits::Nothing).is_some() {}
            assert_eq!(
                self.flights.is_empty(),
                self.unacknowledged == 0,
                "open flights are counted"
            );
        }
    }

    fn open_flights(&self) -> impl Iterator<Item = &Flight> {
        self.flights.iter().filter(|flight| flight.awaits != Awaits::Nothing)
    }

    /// Returns the first unacknowledged logged message. The stored position must not pass it.
    pub(super) fn first_open(&self) -> Option<u64> {
        self.open_flights().find_map(Flight::number)
    }

    /// Returns whether a retained message of a stored session waits for its acknowledgement.
    pub(super) fn has_retained(&self) -> bool {
        let is_retained =
            |it: &Flight| matches!(it.source, MessageOrigin::Retained(_) | MessageOrigin::Other);
        self.has_unconfirmed() || self.open_flights().any(is_retained)
    }

    /// Returns the QoS 2 messages that a stored session at `position` must remember.
    pub(super) fn sent(&self, position: u64) -> Vec<Sent> {
        let is_needed = |flight: &&Flight| match flight.number() {
            Some(number) => number > position,
            None => flight.awaits != Awaits::Nothing,
        };
        let flights =
            self.flights.iter().filter(|flight| flight.qos == QoS::ExactlyOnce).filter(is_needed);
        let sent = flights.map(|it| Sent {
            id: it.id,
            number: it.number(),
            is_received: it.awaits != Awaits::Received,
        });
        let unconfirmed =
            self.unconfirmed.iter().map(|it| Sent { id: it.id, number: None, is_received: false });
        sent.chain(self.resumed.values().copied()).chain(unconfirmed).collect()
    }

    /// Returns the retained QoS 2 messages that have no PUBREC yet.
    pub(super) fn unconfirmed(&self) -> Vec<Unconfirmed> {
        let sent = self.flights.iter().filter_map(|flight| match (flight.source, flight.awaits) {
            (MessageOrigin::Retained(fingerprint), Awaits::Received) => {
                Some(Unconfirmed { id: flight.id, fingerprint })
            }
            _ => None,
        });
        sent.chain(self.unconfirmed.iter().copied()).collect()
    }

    /// Records that `position` has been stored.
    pub(super) fn stored(&mut self, position: u64) {
        if self.first_unstored.is_some_and(|first| first <= position) {
            self.first_unstored = (self.last_sent > position).then_some(position + 1);
        }
    }
}

impl Flight {
    /// Returns the message's number in the log, unless the message has another source.
    fn number(&self) -> Option<u64> {
        if let MessageOrigin::Log(number) = self.source { Some(number) } else { None }
    }
}
