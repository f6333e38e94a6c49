//! Chooses the messages that the log drops when it is too large or its messages are too old, and finds the sessions
//! that lose them.
//!
//! Each [owner](SessionId::owner) protects the newest C bytes that its sessions need and may read, and C is lowered
//! until the log fits. To find those messages, an eviction goes through the log from the newest message to the oldest,
//! and adds up the bytes that each owner needs. The *depth* of a message is the smallest such total among the owners
//! that need it. A message is protected exactly if its depth is at most C, so the deepest messages are dropped first.
//!
//! Age is measured separately for each first topic level, as the size of the later messages with that level. A device
//! that floods its own topics therefore ages only its own messages, even in a session that subscribes to everything.
//!
//! An eviction runs in turns, while the log changes. It ranks only the messages that existed when it began.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::sync::Arc;

use bytestring::ByteString;
use quorate_protocol::command::Range;
use quorate_protocol::ids::Revision;
use quorate_protocol::time::Timestamp;

use super::message::Message;
use super::mirror::Mirror;
use super::readers::Verdict;
use super::records::SessionId;
use super::shared::BrokerState;
use super::topic;
use super::work::{ITEM_NS, LOOKUP_NS};

/// The depth of a message that nobody needs or may read.
const UNPROTECTED: usize = usize::MAX;

#[derive(Debug)]
pub(crate) struct Eviction {
    stage: Stage,
    /// The size that the ranked messages must not exceed in the end.
    target_bytes: usize,
    /// The last number that the eviction considers.
    newest: u64,
    /// Messages published at or before this time are too old.
    too_old: Timestamp,
    /// The size of the messages seen so far for each first topic level.
    levels: BTreeMap<String, usize>,
    /// The messages that have not been ranked, as (age, number).
    unranked: BinaryHeap<(Reverse<usize>, u64)>,
    /// The ranked messages that have not been chosen, as (depth, number).
    ranked: BinaryHeap<(usize, Reverse<u64>)>,
    /// The size of each of those messages that is still in the log, and the sum of the sizes.
    sizes: BTreeMap<u64, usize>,
    ranked_bytes: usize,
    /// The index of each owner in `totals`.
    owners: BTreeMap<String, usize>,
    totals: Vec<Total>,
    filters: BTreeMap<Arc<str>, FilterNeeds>,
    pub(crate) outcome: Outcome,
}

/// The result of an eviction.
#[derive(Debug, Default)]
pub(crate) struct Outcome {
    /// The messages to delete, each with whether a session loses it.
    pub(crate) messages: BTreeMap<u64, bool>,
    /// The sessions whose loss must be recorded first.
    pub(crate) losers: BTreeSet<SessionId>,
    /// The revision of the mirror when the eviction began.
    pub(crate) began_at: Revision,
}

#[derive(Debug)]
enum Stage {
    /// Find the ages of the messages before this number.
    FindAges(u64),
    /// Find the depths of the messages.
    Rank,
    /// Choose the deepest messages.
    ChooseDeepest,
    /// Choose the messages after this number that are too old.
    ChooseOld(u64),
    /// Find the owners that lose the chosen messages after this number.
    FindOwners(u64),
    /// Find the sessions that lose messages, filter by filter. Holds the last examined session.
    FindSessions(Option<SessionId>),
    Done,
}

/// The bytes that an owner needs among the ranked messages.
#[derive(Debug, Default)]
struct Total {
    bytes: usize,
    /// The last message counted in `bytes`. An owner can need a message through several filters.
    last: u64,
}

/// The owners that subscribe to one filter. Summarising the sessions once keeps the cost of ranking a message
/// independent of the number of sessions that an owner has.
#[derive(Debug, Default)]
struct FilterNeeds {
    /// The needs, by the index of their owner.
    needs: BTreeMap<usize, Need>,
    /// The last session in the summary, and whether the summary is complete.
    after: Option<SessionId>,
    is_complete: bool,
    /// The topic to which each `may_read` refers. Empty if some of them are only assumed.
    topic: ByteString,
}

#[derive(Debug)]
struct Need {
    /// One of the owner's sessions, which identifies the user.
    session: SessionId,
    /// The lowest position and the earliest subscription among the owner's sessions.
    position: u64,
    since: Revision,
    may_read: bool,
    /// The newest chosen message that the owner loses.
    lost: Option<(u64, Revision)>,
}

impl Eviction {
    /// Begins an eviction. If the log is too large, the eviction frees somewhat more than necessary, so that the log
    /// does not reach its limit again immediately.
    pub(crate) fn new(shared: &BrokerState) -> Self {
        let limits = shared.limits;
        let newest = shared.mirror.log.last();
        let is_too_large = shared.mirror.log_size().1 > limits.log_bytes_max;
        Self {
            stage: match is_too_large {
                true => Stage::FindAges(newest + 1),
                false => Stage::ChooseOld(0),
            },
            target_bytes: limits.log_bytes_max / 16 * 15,
            newest,
            too_old: Timestamp(shared.clock.time.0.saturating_sub(limits.log_keep.0)),
            levels: BTreeMap::new(),
            unranked: BinaryHeap::new(),
            ranked: BinaryHeap::new(),
            sizes: BTreeMap::new(),
            ranked_bytes: 0,
            owners: BTreeMap::new(),
            totals: Vec::new(),
            filters: BTreeMap::new(),
            outcome: Outcome { began_at: shared.mirror.revision(), ..Outcome::default() },
        }
    }

    pub(crate) fn is_done(&self) -> bool {
        matches!(self.stage, Stage::Done)
    }

    /// Handles the deletion of a message.
    pub(crate) fn unlogged(&mut self, number: u64) {
        self.ranked_bytes -= self.sizes.remove(&number).unwrap_or(0);
        self.outcome.messages.remove(&number);
    }

    /// Runs for one turn.
    pub(crate) fn advance(&mut self, shared: &mut BrokerState) {
        while !self.is_done() {
            shared.work.spend(2 * LOOKUP_NS);
            self.stage = match std::mem::replace(&mut self.stage, Stage::Done) {
                Stage::FindAges(before) => self.find_age(before, shared),
                Stage::Rank => self.rank(shared),
                Stage::ChooseDeepest => self.choose_deepest(),
                Stage::ChooseOld(after) => self.choose_old(after, shared),
                Stage::FindOwners(after) => self.find_owners(after, shared),
                Stage::FindSessions(after) => self.find_sessions(after.as_ref(), shared),
                Stage::Done => Stage::Done,
            };
            if shared.work.is_turn_over() {
                return;
            }
        }
    }

    fn find_age(&mut self, before: u64, shared: &BrokerState) -> Stage {
        let Some((number, message)) = shared.mirror.log.before(before) else { return Stage::Rank };
        let name = &*message.content.topic;
        let level = name.split_once('/').map_or(name, |(level, _)| level);
        let age = self.levels.entry(level.to_owned()).or_default();
        *age += message.content.bytes();
        self.unranked.push((Reverse(*age), number));
        Stage::FindAges(number)
    }

    fn rank(&mut self, shared: &mut BrokerState) -> Stage {
        let Some((age, number)) = self.unranked.pop() else { return Stage::ChooseDeepest };
        let Some(message) = shared.mirror.log.get(number).cloned() else { return Stage::Rank };
        let mut owners = Vec::new();
        if self.visit_needs(number, &message, shared, |owner, _| owners.push(owner)).is_none() {
            self.unranked.push((age, number));
            return Stage::Rank;
        }
        let bytes = message.content.bytes();
        let mut depth = UNPROTECTED;
        for owner in owners {
            let total = &mut self.totals[owner];
            if std::mem::replace(&mut total.last, number) != number {
                total.bytes += bytes;
            }
            depth = depth.min(total.bytes);
        }
        self.ranked.push((depth, Reverse(number)));
        self.sizes.insert(number, bytes);
        self.ranked_bytes += bytes;
        Stage::Rank
    }

    /// Chooses the next message, unless the ranked messages fit. The messages that were logged after the ranking began
    /// do not count: they may be the deepest of all, and must not push out those of other owners.
    fn choose_deepest(&mut self) -> Stage {
        let fits = self.ranked_bytes <= self.target_bytes;
        let Some((_, Reverse(number))) = self.ranked.pop().filter(|_| !fits) else {
            return Stage::ChooseOld(0);
        };
        if let Some(bytes) = self.sizes.remove(&number) {
            self.ranked_bytes -= bytes;
            self.outcome.messages.insert(number, false);
        }
        Stage::ChooseDeepest
    }

    fn choose_old(&mut self, after: u64, shared: &BrokerState) -> Stage {
        match shared.mirror.log.after(after) {
            Some((number, message)) if message.time <= self.too_old && number <= self.newest => {
                self.outcome.messages.insert(number, false);
                Stage::ChooseOld(number)
            }
            _ => Stage::FindOwners(0),
        }
    }

    fn find_owners(&mut self, after: u64, shared: &mut BrokerState) -> Stage {
        let Some((&number, _)) = self.outcome.messages.range(after + 1..).next() else {
            return Stage::FindSessions(None);
        };
        let message = shared.mirror.log.get(number).expect("see `unlogged`").clone();
        let mut is_lost = false;
        let lose = |_, need: &mut Need| {
            need.lost = Some((number, message.place.revision));
            is_lost = true;
        };
        if self.visit_needs(number, &message, shared, lose).is_none() {
            return Stage::FindOwners(after);
        }
        self.outcome.messages.insert(number, is_lost);
        Stage::FindOwners(number)
    }

    fn find_sessions(&mut self, after: Option<&SessionId>, shared: &BrokerState) -> Stage {
        let mirror = &shared.mirror;
        let Some((filter, summary)) = self.filters.first_key_value() else { return Stage::Done };
        let has_loss = after.is_some() || summary.needs.values().any(|need| need.lost.is_some());
        let next = next_recipient(mirror, filter, after).filter(|_| has_loss);
        let Some(Recipient { session: id, position, since }) = next else {
            self.filters.pop_first();
            return Stage::FindSessions(None);
        };
        shared.work.spend(ITEM_NS);
        let need = self.owners.get(id.owner()).and_then(|owner| summary.needs.get(owner));
        if let Some((number, revision)) = need.and_then(|need| need.lost) {
            let is_hit = position < number && since < revision;
            if is_hit && mirror.session(id).is_some_and(|it| !it.has_lost()) {
                self.outcome.losers.insert(id.clone());
            }
        }
        Stage::FindSessions(Some(id.clone()))
    }

    /// Calls `visit` for each owner that needs a message through a filter and may read it. A user whose permissions
    /// are not known yet is assumed to have them. Returns `None`, without a call, if the turn ends first.
    fn visit_needs(
        &mut self,
        number: u64,
        message: &Message,
        shared: &mut BrokerState,
        mut visit: impl FnMut(usize, &mut Need),
    ) -> Option<()> {
        let name = &message.content.topic;
        let matching = shared.mirror.subscribers.matching(name, &shared.work);
        for (filter, _) in &matching {
            self.summarise(filter, shared)?;
        }
        for (filter, _) in matching {
            let summary = self.filters.get_mut(filter).expect("`summarise` has added it");
            if summary.topic != *name {
                summary.topic = name.clone();
                let key = Range::Key(topic::key(shared.mirror.prefix(), name));
                for need in summary.needs.values_mut() {
                    shared.work.spend(LOOKUP_NS);
                    let verdict = shared.readers.verdict(&need.session, &key);
                    need.may_read = verdict != Verdict::Denied;
                    if verdict == Verdict::Unknown {
                        summary.topic = ByteString::new();
                    }
                }
            }
            shared.work.spend(LOOKUP_NS + summary.needs.len() as u64 * LOOKUP_NS / 16);
            for (owner, need) in &mut summary.needs {
                if need.may_read && need.position < number && need.since < message.place.revision {
                    visit(*owner, need);
                }
            }
        }
        Some(())
    }

    /// Completes the summary of a filter's sessions. Returns `None` if the turn ends first.
    fn summarise(&mut self, filter: &Arc<str>, shared: &BrokerState) -> Option<()> {
        let mirror = &shared.mirror;
        loop {
            let summary = self.filters.entry(filter.clone()).or_default();
            if summary.is_complete {
                return Some(());
            }
            let next = next_recipient(mirror, filter, summary.after.as_ref());
            let Some(Recipient { session, position, since }) = next else {
                summary.is_complete = true;
                return Some(());
            };
            summary.after = Some(session.clone());
            let owner = self.index_of(session);
            let needs = &mut self.filters.get_mut(filter).expect("it was added above").needs;
            let new =
                Need { session: session.clone(), position, since, may_read: true, lost: None };
            let need = needs.entry(owner).or_insert(new);
            need.position = need.position.min(position);
            need.since = need.since.min(since);
            shared.work.spend(ITEM_NS);
            if shared.work.is_turn_over() {
                return None;
            }
        }
    }

    fn index_of(&mut self, session: &SessionId) -> usize {
        if let Some(index) = self.owners.get(session.owner()) {
            return *index;
        }
        self.owners.insert(session.owner().to_owned(), self.totals.len());
        self.totals.push(Total::default());
        self.totals.len() - 1
    }
}

/// A session that gets logged messages through a filter.
struct Recipient<'a> {
    session: &'a SessionId,
    /// The session needs the messages after this position and after this revision.
    position: u64,
    since: Revision,
}

/// Returns the recipient of a filter that follows `after`, or the first one.
fn next_recipient<'a>(
    mirror: &'a Mirror,
    filter: &str,
    after: Option<&SessionId>,
) -> Option<Recipient<'a>> {
    let id = mirror.subscribers.next_subscriber(filter, after)?;
    let session = mirror.session(id).expect("it is in the index");
    let since = session.subscriptions.logged_since(filter).expect("it is in the index");
    Some(Recipient { session: id, position: session.position(), since })
}
