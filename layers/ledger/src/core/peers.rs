//! Tracks the other machines: the heights that they report, the messages that they sent early, and which of them to
//! fetch blocks from.

use std::collections::BTreeMap;

use quorate_protocol::time::{Millis, Moment};

use crate::format::{Gossip, Height, Message, PublicKey};
use crate::offers::Offers;

pub(super) const HEARTBEAT_INTERVAL: Millis = Millis(200);

/// A machine that has been silent for this long is presumed down.
const SILENCE: Millis = Millis(500);

/// The delay before fetching a block from a machine that is slightly ahead. The delay gives that machine's last votes
/// time to arrive.
const FETCH_GRACE: Millis = Millis(40);

/// The time after which an unfinished fetch is also sent to another machine. The same pause follows a fetch that
/// returned nothing.
const FETCH_INTERVAL: Millis = Millis(200);

/// The maximum number of early messages buffered per machine: a proposal and two votes for each of two heights, plus a
/// margin.
const EARLY_MAX: usize = 8;

#[derive(Debug, Default)]
pub(super) struct Peers {
    peers: BTreeMap<PublicKey, Peer>,
    fetch_at: Moment,
    /// The machine that served the last fetch. Fetches rotate among the machines, so that a deliberately slow machine
    /// cannot stall the catch-up.
    fetched_last: Option<PublicKey>,
    pub(super) offers: Offers,
}

#[derive(Debug)]
struct Peer {
    /// The time of the peer's last message or, if there was none, the time at which we learned of the peer.
    heard: Moment,
    /// The height that the peer claims to be deciding, or zero before its first message.
    height: Height,
    early: Vec<Message>,
    is_fetching: bool,
    resend_at: Moment,
}

impl Peer {
    fn is_silent(&self, now: Moment) -> bool {
        now.since(self.heard) >= SILENCE
    }
}

impl Peers {
    pub(super) fn set(&mut self, now: Moment, keys: &[PublicKey]) {
        self.peers.retain(|key, _| keys.contains(key));
        for key in keys {
            self.peers.entry(*key).or_insert(Peer {
                heard: now,
                height: Height(0),
                early: Vec::new(),
                is_fetching: false,
                resend_at: now,
            });
        }
    }

    pub(super) fn contains(&self, key: &PublicKey) -> bool {
        self.peers.contains_key(key)
    }

    pub(super) fn hear(&mut self, now: Moment, key: &PublicKey, height: Height) {
        if let Some(peer) = self.peers.get_mut(key) {
            peer.heard = now;
            peer.height = height;
        }
    }

    pub(super) fn is_silent(&self, now: Moment, key: &PublicKey) -> bool {
        self.peers.get(key).is_some_and(|peer| peer.is_silent(now))
    }

    /// Returns the number of recently heard peers that claim to be beyond this height.
    pub(super) fn beyond(&self, now: Moment, height: Height) -> usize {
        self.heard(now, height).count()
    }

    pub(super) fn heard(&self, now: Moment, beyond: Height) -> impl Iterator<Item = PublicKey> {
        self.peers
            .iter()
            .filter(move |(_, it)| it.height > beyond && !it.is_silent(now))
            .map(|(key, _)| *key)
    }

    /// Buffers a message for a later height. Only each machine's last two heights are kept, because older blocks can be
    /// fetched.
    pub(super) fn hold(&mut self, key: &PublicKey, message: Message) {
        let Some(Peer { early, .. }) = self.peers.get_mut(key) else { return };
        early.retain(|it| it.height.next() >= message.height);
        let is_proposal = |it: &Message| matches!(it.gossip, Gossip::Proposal(..));
        let has_room =
            !is_proposal(&message) || early.iter().filter(|it| is_proposal(it)).count() < 2;
        if has_room && early.len() < EARLY_MAX {
            early.push(message);
        }
    }

    /// Removes and returns the next buffered message whose height has been reached.
    pub(super) fn take_due(&mut self, height: Height) -> Option<(PublicKey, Message)> {
        self.peers.iter_mut().find_map(|(key, Peer { early, .. })| {
            let at = early.iter().position(|it| it.height <= height)?;
            Some((*key, early.remove(at)))
        })
    }

    /// Rate-limits resends to a machine, so that a flood of heartbeats causes no extra resends. Returns `None` if it is
    /// too early for another resend.
    pub(super) fn take_resend_turn(&mut self, now: Moment, key: &PublicKey) -> Option<()> {
        let peer = self.peers.get_mut(key).filter(|peer| peer.resend_at <= now)?;
        peer.resend_at = now + Millis(HEARTBEAT_INTERVAL.0 / 2);
        Some(())
    }

    /// Returns the peers that might have the block at this height. If this machine hears from too few peers, it cannot
    /// tell which peers have the block, so it returns all peers.
    fn sources(&self, now: Moment, height: Height, quorum: usize) -> Vec<PublicKey> {
        let hears_too_few = self.beyond(now, Height(0)) < quorum;
        let sources = self.peers.iter().filter(|(_, it)| hears_too_few || it.height > height);
        let sources = sources.filter(|(key, it)| !it.is_fetching && !self.offers.contains(key));
        sources.map(|(key, _)| *key).collect()
    }

    /// Returns the time at which [`begin_fetch`](Self::begin_fetch) next has work to do.
    pub(super) fn fetch_due(&self, now: Moment, height: Height, quorum: usize) -> Option<Moment> {
        (!self.sources(now, height, quorum).is_empty()).then_some(self.fetch_at)
    }

    pub(super) fn begin_fetch(
        &mut self,
        now: Moment,
        height: Height,
        quorum: usize,
    ) -> Option<PublicKey> {
        if now < self.fetch_at {
            return None;
        }
        let sources = self.sources(now, height, quorum);
        let key = *sources.iter().find(|key| Some(**key) > self.fetched_last).or(sources.first())?;
        self.peers.get_mut(&key)?.is_fetching = true;
        self.fetched_last = Some(key);
        self.fetch_at = now + FETCH_INTERVAL;
        Some(key)
    }

    pub(super) fn end_fetch(&mut self, now: Moment, key: &PublicKey, was_useful: bool) {
        if let Some(peer) = self.peers.get_mut(key) {
            peer.is_fetching = false;
        }
        if was_useful || self.offers.contains(key) {
            self.fetch_at = now;
        }
    }

    /// Delays the next fetch, because this machine has just decided a block by voting.
    pub(super) fn postpone_fetch(&mut self, now: Moment) {
        self.fetch_at = now + FETCH_GRACE;
    }
}
