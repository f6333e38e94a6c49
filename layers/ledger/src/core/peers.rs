//! The other machines: how far they say they are, what they have sent too early, and whom to ask for blocks.

use std::collections::BTreeMap;

use quorate_protocol::time::{Millis, Moment};

use crate::format::{Gossip, Height, Message, PublicKey};

pub(super) const HEARTBEAT_INTERVAL: Millis = Millis(200);

/// A machine that was not heard for so long is probably down.
const SILENCE: Millis = Millis(500);

/// A machine that is a little ahead gets this long for its last votes to arrive, before it is asked for the block.
const FETCH_GRACE: Millis = Millis(40);

/// If a fetch takes longer, another machine is asked as well. The same pause follows one that brought nothing.
const FETCH_INTERVAL: Millis = Millis(200);

/// The most early messages of one machine: a proposal and two votes for each of two heights, and some to spare.
const EARLY_MAX: usize = 8;

#[derive(Debug, Default)]
pub(super) struct Peers {
    peers: BTreeMap<PublicKey, Peer>,
    fetch_at: Moment,
    /// They take turns, so that one that is slow on purpose does not set the pace.
    fetched_last: Option<PublicKey>,
}

#[derive(Debug)]
struct Peer {
    /// When it was last heard, or else when we learned of it.
    heard: Moment,
    /// The block that it claims to be deciding; zero until it was heard.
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

    /// How many were heard lately, and claim to be beyond this height.
    pub(super) fn beyond(&self, now: Moment, height: Height) -> usize {
        self.peers.values().filter(|it| it.height > height && !it.is_silent(now)).count()
    }

    /// Keeps a message of a later height. Only the last two heights of a machine count: older blocks can be fetched.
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

    /// The next message that was early, and is not now.
    pub(super) fn take_due(&mut self, height: Height) -> Option<(PublicKey, Message)> {
        self.peers.iter_mut().find_map(|(key, Peer { early, .. })| {
            let at = early.iter().position(|it| it.height <= height)?;
            Some((*key, early.remove(at)))
        })
    }

    /// Takes a machine's turn to be sent what it may lack. A flood of heartbeats gets no more turns.
    pub(super) fn take_resend_turn(&mut self, now: Moment, key: &PublicKey) -> Option<()> {
        let peer = self.peers.get_mut(key).filter(|peer| peer.resend_at <= now)?;
        peer.resend_at = now + Millis(HEARTBEAT_INTERVAL.0 / 2);
        Some(())
    }

    /// Those that may have the block at this height. A machine that hears too few cannot tell, and tries all.
    fn sources(&self, now: Moment, height: Height, quorum: usize) -> Vec<PublicKey> {
        let hears_too_few = self.beyond(now, Height(0)) < quorum;
        let sources = self.peers.iter().filter(|(_, it)| hears_too_few || it.height > height);
        sources.filter(|(_, it)| !it.is_fetching).map(|(key, _)| *key).collect()
    }

    /// When [`begin_fetch`](Self::begin_fetch) has something to do.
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
        if was_useful {
            self.fetch_at = now;
        }
    }

    /// This machine has decided a block by itself.
    pub(super) fn postpone_fetch(&mut self, now: Moment) {
        self.fetch_at = now + FETCH_GRACE;
    }
}
