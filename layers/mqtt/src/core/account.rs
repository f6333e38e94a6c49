//! Everything that one user holds on a gateway: connections, filters, queued messages, reservations and turns.
//!
//! The feed does little work for each message: it only puts the message into the *inbox* of each account that might
//! want it. The account then finds the subscribed connections in its own turn. A user with many connections or
//! expensive filters therefore delays only its own messages.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use quorate_protocol::access::Name;
use quorate_protocol::ids::Revision;
use quorate_protocol::time::Moment;
use quorate_transport::admission::budget::{Budget, Held, PerKey};

use super::filter_index::{FilterIndex, Shape, Tally};
use super::io::ConnectionId;
use super::message::Message;
use super::usage::Usage;
use super::work::TurnQueue;

/// The user of an account. All clients without a user share the account `None`.
pub(crate) type AccountId = Option<Name>;

/// The approximate memory used by one entry of an inbox.
const OFFER_BYTES: usize = 96;

/// The feed searches only this many levels of a filter, and follows a `+` only in the first `EXACT_PLUS_LEVELS`. That
/// bounds the feed's work for a message, whatever filters the users have.
const COARSE_LEVELS: usize = 12;
const EXACT_PLUS_LEVELS: usize = 4;

#[derive(Debug)]
pub(crate) struct Account {
    pub(crate) connections: BTreeSet<ConnectionId>,
    /// The filters of the connections, including those of SUBSCRIBEs in flight.
    pub(crate) subscribers: FilterIndex<ConnectionId>,
    pub(crate) shapes: Tally<Shape>,
    /// The [coarse](coarse_filter) form of those filters.
    coarse_filters: Tally<Arc<str>>,
    inbox: VecDeque<Offer>,
    inbox_bytes: usize,
    inbox_charge: Charge,
    /// The work that is waiting for this account's turn.
    pub(crate) tasks: TurnQueue<Task>,
    /// The connections that wait for the mirror to advance, or for a reservation to be released.
    pub(crate) waiting: TurnQueue<ConnectionId>,
    /// The sum of the reservations of the transactions in flight, in `unseen` and in `undelivered`.
    pub(crate) reserved: Reservation,
    /// The reservations of committed transactions, until the mirror shows them or their messages are delivered.
    unseen: VecDeque<(Revision, Reservation)>,
    undelivered: VecDeque<(Revision, usize)>,
    /// The memory that this account keeps in use for messages. A message counts once, however many connections wait
    /// for it.
    pub(crate) memory: Arc<Budget>,
    /// The charges for messages that connections fetch by themselves, by the address of the message.
    fetched_charges: PerKey<usize, Charged>,
    pub(crate) subscription_memory: Arc<Budget>,
    pub(crate) retained_memory: Arc<Budget>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Task {
    /// Offer the messages in the inbox to the connections.
    Dispatch,
    /// Wake the connections in [`Account::waiting`].
    EndWaiting,
    Advance(ConnectionId),
}

/// An entry of an inbox.
#[derive(Debug)]
pub(crate) struct Offer {
    /// The revision of the change from the feed, and the time at which it arrived.
    pub(crate) revision: Revision,
    pub(crate) arrived_at: Moment,
    pub(crate) kind: OfferKind,
}

#[derive(Debug)]
pub(crate) enum OfferKind {
    Message(Arc<Charged>),
    /// The number and the topic of a message that has entered the log.
    Logged(u64, Arc<str>),
}

/// A message that counts against an account's memory for as long as this value lives.
#[derive(Debug)]
pub(crate) struct Charged {
    pub(crate) message: Arc<Message>,
    pub(crate) arrived_at: Moment,
    _held: Held,
}

/// Memory that counts both for the gateway and for one account.
#[derive(Debug)]
pub(crate) struct Charge([Held; 2]);

/// The amounts that a transaction adds to a user's totals. They are reserved while the transaction is in flight, so
/// that concurrent transactions cannot exceed a limit together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Reservation {
    pub(crate) usage: Usage,
    /// The size of messages and subscriptions, increased in proportion to the work that they cause.
    pub(crate) weight: usize,
}

impl Account {
    /// Creates an account. `gateway_memory` counts the memory of all accounts.
    pub(crate) fn new(gateway_memory: &Arc<Budget>, subscription_memory: Arc<Budget>) -> Self {
        let memory = Arc::new(Budget::new(usize::MAX));
        Self {
            connections: BTreeSet::new(),
            subscribers: FilterIndex::default(),
            shapes: Tally::default(),
            coarse_filters: Tally::default(),
            inbox: VecDeque::new(),
            inbox_bytes: 0,
            inbox_charge: Charge::new(gateway_memory, &memory),
            tasks: TurnQueue::default(),
            waiting: TurnQueue::default(),
            reserved: Reservation::default(),
            unseen: VecDeque::new(),
            undelivered: VecDeque::new(),
            memory,
            fetched_charges: PerKey::default(),
            subscription_memory,
            retained_memory: Arc::new(Budget::new(usize::MAX)),
        }
    }

    /// Returns `message` with a charge to this account.
    pub(crate) fn charge(&self, message: &Arc<Message>, now: Moment) -> Charged {
        let _held = self.memory.hold(message.content.bytes());
        Charged { message: message.clone(), arrived_at: now, _held }
    }

    /// Like [`charge`](Self::charge), for a logged or retained message, which each connection fetches by itself.
    pub(crate) fn charge_fetched(&self, message: &Arc<Message>, now: Moment) -> Arc<Charged> {
        self.fetched_charges.get(Arc::as_ptr(message).addr(), || self.charge(message, now))
    }

    pub(crate) fn oldest_offer(&self) -> Option<&Offer> {
        self.inbox.front()
    }

    /// Returns the size of the messages in the inbox.
    pub(crate) fn inbox_bytes(&self) -> usize {
        self.inbox_bytes
    }

    pub(crate) fn push_offer(&mut self, offer: Offer) {
        self.inbox_bytes += offer.bytes();
        self.inbox.push_back(offer);
        self.inbox_charge.set(self.inbox.len() * OFFER_BYTES);
    }

    pub(crate) fn pop_offer(&mut self) -> Option<Offer> {
        let offer = self.inbox.pop_front()?;
        self.inbox_bytes -= offer.bytes();
        if self.inbox.is_empty() {
            self.inbox.shrink_to(4);
        }
        self.inbox_charge.set(self.inbox.len() * OFFER_BYTES);
        Some(offer)
    }

    pub(crate) fn reserve(&mut self, reservation: Reservation) {
        self.reserved.usage += reservation.usage;
        self.reserved.weight += reservation.weight;
    }

    pub(crate) fn release(&mut self, reservation: Reservation) {
        self.reserved.usage -= reservation.usage;
        self.reserved.weight -= reservation.weight;
    }

    /// Keeps the reservation of a transaction that has committed at `revision`, until [`settle`](Self::settle).
    pub(crate) fn commit(&mut self, reservation: Reservation, revision: Revision) {
        let unseen = Reservation { weight: 0, ..reservation };
        if unseen != Reservation::default() {
            self.unseen.push_back((revision, unseen));
        }
        if reservation.weight > 0 {
            self.undelivered.push_back((revision, reservation.weight));
        }
    }

    /// Releases the reservations of the transactions that the mirror shows.
    pub(crate) fn settle(&mut self, seen: Revision) {
        while let Some((_, reservation)) = self.unseen.pop_front_if(|(at, _)| *at <= seen) {
            self.release(reservation);
        }
    }

    /// Releases the weight of the messages that have been delivered.
    pub(crate) fn settle_messages(&mut self, delivered: Revision) {
        while let Some((_, weight)) = self.undelivered.pop_front_if(|(at, _)| *at <= delivered) {
            self.reserved.weight -= weight;
        }
    }
}

/// The accounts that have a connection on this gateway.
#[derive(Debug, Default)]
pub(crate) struct Accounts {
    pub(crate) all: BTreeMap<AccountId, Account>,
    /// The coarse filters of all accounts.
    pub(crate) subscribers: FilterIndex<AccountId>,
    /// The accounts that have a task, in the order of their turns.
    pub(crate) turns: TurnQueue<AccountId>,
    /// The accounts whose last connection has ended.
    pub(crate) closed: TurnQueue<AccountId>,
    /// The accounts that have a waiting connection.
    waiting: BTreeSet<AccountId>,
}

impl Accounts {
    /// Returns the account of an existing connection.
    pub(crate) fn of(&mut self, id: &AccountId) -> &mut Account {
        self.all.get_mut(id).expect("an account outlives its connections")
    }

    pub(crate) fn add_task(&mut self, id: &AccountId, task: Task) {
        if let Some(account) = self.all.get_mut(id) {
            account.tasks.push(&task);
            self.turns.push(id);
        }
    }

    /// Makes a connection wait until [`end_waiting`](Self::end_waiting).
    pub(crate) fn wait(&mut self, id: &AccountId, connection: ConnectionId) {
        self.of(id).waiting.push(&connection);
        self.waiting.insert(id.clone());
    }

    pub(crate) fn end_waiting(&mut self) {
        for id in std::mem::take(&mut self.waiting) {
            self.add_task(&id, Task::EndWaiting);
        }
    }

    pub(crate) fn end_waiting_of(&mut self, id: &AccountId) {
        if self.waiting.remove(id) {
            self.add_task(id, Task::EndWaiting);
        }
    }

    /// Adds or removes a filter of a connection.
    pub(crate) fn set_filter(
        &mut self,
        id: &AccountId,
        connection: ConnectionId,
        filter: &Arc<str>,
        is_subscribed: bool,
    ) {
        let account = self.of(id);
        if !account.subscribers.set(filter, &connection, is_subscribed) {
            return;
        }
        if let Some(shape) = Shape::of(filter) {
            account.shapes.count(shape, is_subscribed);
        }
        let coarse = coarse_filter(filter);
        account.coarse_filters.count(coarse.clone(), is_subscribed);
        let is_used = account.coarse_filters.contains(&coarse);
        self.subscribers.set(&coarse, id, is_used);
    }
}

impl Offer {
    /// Returns the message, unless it is in the log.
    pub(crate) fn message(&self) -> Option<&Message> {
        match &self.kind {
            OfferKind::Message(it) => Some(&it.message),
            OfferKind::Logged(..) => None,
        }
    }

    fn bytes(&self) -> usize {
        OFFER_BYTES + self.message().map_or(0, |message| message.content.bytes())
    }
}

impl Charged {
    /// Returns a payload that keeps the charge until the payload has been written.
    pub(crate) fn payload(self: Arc<Self>) -> Bytes {
        struct Owner(Arc<Charged>);
        impl AsRef<[u8]> for Owner {
            fn as_ref(&self) -> &[u8] {
                &self.0.message.content.payload
            }
        }
        Bytes::from_owner(Owner(self))
    }
}

impl Charge {
    pub(crate) fn new(gateway: &Arc<Budget>, account: &Arc<Budget>) -> Self {
        Self([gateway.hold(0), account.hold(0)])
    }

    pub(crate) fn set(&mut self, bytes: usize) {
        for held in &mut self.0 {
            held.shrink_to(bytes);
            let has_grown = held.grow_to(bytes);
            assert!(has_grown, "these budgets only count, and have no limit");
        }
    }
}

/// Returns a filter that is cheap to search for, and that matches at least the topics of `filter`.
fn coarse_filter(filter: &Arc<str>) -> Arc<str> {
    let mut start = 0;
    for (at, level) in filter.split('/').enumerate() {
        let is_deep_plus = level == "+" && at >= EXACT_PLUS_LEVELS;
        if is_deep_plus || at >= COARSE_LEVELS {
            return format!("{}#", &filter[..start]).into();
        }
        start += level.len() + 1;
    }
    filter.clone()
}
