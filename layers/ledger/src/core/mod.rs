//! One machine of a ledger, as a pure state machine: it takes the time and an [`Event`], and returns [`Effect`]s.
//!
//! Blocks are ordered by Tendermint. In each round, one machine proposes a block, and all machines prevote for the
//! block if it is valid. A machine that sees `2f + 1` prevotes *locks* the block and precommits it, and `2f + 1`
//! precommits decide it. A failed round ends with timeouts, and the next round has a different proposer. A library
//! implements those rules, and this module implements everything around them:
//!
//! * `event`: the inputs and outputs.
//! * `library`: adapters for the library's types.
//! * `voting`: the rounds of one height.
//! * `intake`: validates and bounds the library's input.
//! * `pool`: the requests that wait for a block.
//! * `peers`: the state of the other machines.
//! * `order`: messages, timers and proposals.
//! * `access`, `calls`, `watches`: the calls of clients.
//!
//! An idle ledger waits in round 0 with no timer. The only empty block is the one that confirms a replacement.

mod event;
mod library;
mod voting;
mod intake;
mod pool;
mod peers;
mod order;
mod access;
mod calls;
mod watches;

use std::collections::BTreeMap;

use quorate_protocol::time::{Millis, Moment};

pub use event::{CallId, Effect, Event, Voted};
pub use voting::{Input, Timer};

use crate::format::{
    Ask, Decided, Evidence, Height, LedgerFile, PublicKey, SecretKey, Signature, TreeHead,
};
use crate::state::{BlockError, State};
use intake::Intake;
use peers::Peers;
use pool::Pool;
use voting::Voting;
use watches::Watchers;

/// The default time that the first round waits for a proposal.
pub const ROUND_TIMEOUT: Millis = Millis(500);

#[derive(Clone, Debug)]
pub struct Config {
    pub key: SecretKey,
    /// The ledger file given by the operator. If this file is newer than the file in the state, it determines the other
    /// machines.
    pub file: LedgerFile,
    pub round_timeout: Millis,
}

/// The durable data that a machine recovers at startup.
#[derive(Debug)]
pub struct Recovered {
    pub state: State,
    pub log: Vec<(Height, Input)>,
    pub voted: Voted,
    pub evidence: Vec<Evidence>,
}

#[derive(Debug)]
pub struct LedgerMachine {
    config: Config,
    state: State,
    /// The rounds of the current height. `None` if this machine is not in the ledger file, has not yet reached the height
    /// in `resume`, or is catching up on blocks from before a replacement.
    voting: Option<Voting>,
    intake: Intake,
    /// The lowest height at which this machine may vote, with its logged inputs. Set only until the machine reaches that
    /// height. It may already have voted below, on blocks or with inputs that it has lost.
    resume: Option<(Height, Vec<Input>)>,
    /// The number of logged inputs at the current height.
    inputs: u32,
    /// Increases whenever consensus advances: see [`progress`](Self::progress).
    progress: u64,
    /// The start times of this round's running timers.
    timers: BTreeMap<(u32, Timer), Moment>,
    /// The arrival time of the first input for this height.
    busy_since: Option<Moment>,
    pool: Pool,
    peers: Peers,
    watchers: Watchers,
    /// The evidence against lying machines, one piece per key.
    evidence: BTreeMap<PublicKey, Evidence>,
    has_seen_fork: bool,
    /// The last tree head that was signed.
    signed_head: Option<(TreeHead, Signature)>,
    heartbeat_at: Moment,
    now: Moment,
    effects: Vec<Effect>,
}

impl LedgerMachine {
    #[must_use]
    pub fn new(now: Moment, config: Config, recovered: Recovered) -> Self {
        let Recovered { state, mut log, voted, evidence } = recovered;
        let last = match voted.is_covered_by(&log) {
            true => log.iter().map(|(height, _)| *height).max().unwrap_or_default(),
            false => voted.height.next(),
        };
        log.retain(|(height, _)| *height == last);
        let mut machine = Self {
            config,
            state,
            voting: None,
            intake: Intake::default(),
            resume: Some((last, log.into_iter().map(|(_, input)| input).collect())),
            inputs: 0,
            progress: 0,
            timers: BTreeMap::new(),
            busy_since: None,
            pool: Pool::default(),
            peers: Peers::default(),
            watchers: Watchers::new(),
            evidence: evidence.into_iter().map(|it| (it.key, it)).collect(),
            has_seen_fork: false,
            signed_head: None,
            heartbeat_at: now,
            now,
            effects: Vec::new(),
        };
        machine.update_peers();
        machine.begin_height();
        machine
    }

    #[must_use]
    pub fn state(&self) -> &State {
        &self.state
    }

    /// See [`State::save`]. All effects returned so far must have been carried out.
    pub fn save(&mut self) -> Vec<u8> {
        self.state.save()
    }

    /// The newest file that this machine knows.
    #[must_use]
    pub fn newest_file(&self) -> &LedgerFile {
        let given = &self.config.file;
        if given.extends(self.state.file()) { given } else { self.state.file() }
    }

    /// Returns a number that increases with each new vote, proposal, request or block. An event that leaves it unchanged
    /// has achieved nothing.
    #[must_use]
    pub fn progress(&self) -> u64 {
        self.progress
    }

    pub fn handle(&mut self, now: Moment, event: Event) {
        self.now = now;
        match event {
            Event::Message { from, message } => {
                self.peers.hear(now, &from, message.height);
                self.receive(&from, message);
            }
            Event::Ask { call, ask } => self.answer(call, ask),
            Event::Fetched { from, blocks } => self.catch_up(from, blocks),
            Event::Loaded { call, ask, blocks } => self.answer_with_blocks(call, &ask, blocks),
        }
        self.take_due();
    }

    /// Runs the timers and returns the pending effects. Call this after each batch of events, and at
    /// [`wake_at`](Self::wake_at). Batching lets one block include all requests that arrived together.
    pub fn advance(&mut self, now: Moment) -> Vec<Effect> {
        self.now = now;
        self.run_timers();
        if self.heartbeat_at <= now {
            self.heartbeat_at = now + peers::HEARTBEAT_INTERVAL;
            self.heartbeat();
            self.end_watches();
        }
        let height = self.state.next_height();
        let quorum = self.state.file().weak_quorum();
        if let Some(from) = self.peers.begin_fetch(now, height, quorum) {
            let replacement = self.newest_file().last_replacement();
            let ask = Ask::Blocks { replacement, first: height };
            self.effects.push(Effect::Fetch { from, ask });
        }
        std::mem::take(&mut self.effects)
    }

    #[must_use]
    pub fn wake_at(&self) -> Moment {
        let quorum = self.state.file().weak_quorum();
        let fetch = self.peers.fetch_due(self.now, self.state.next_height(), quorum);
        let timers = self.timers.iter().map(|(timer, since)| *since + self.timeout(*timer));
        timers.chain(fetch).fold(self.heartbeat_at, Moment::min)
    }

    fn update_peers(&mut self) {
        let members = self.newest_file().members();
        let own = self.config.key.public();
        let keys: Vec<_> = members.map(|(_, it)| it.key).filter(|key| *key != own).collect();
        self.peers.set(self.now, &keys);
    }

    fn begin_height(&mut self) {
        let height = self.state.next_height();
        self.voting = None;
        self.intake = Intake::default();
        self.timers.clear();
        self.busy_since = None;
        self.inputs = 0;
        // Votes under a file with retired keys may be forged, and the height is already decided (INV-21).
        let is_superseded = self.state.file().has_retired_keys(self.newest_file());
        if is_superseded || self.resume.as_ref().is_some_and(|(at, _)| *at > height) {
            return;
        }
        self.voting = Voting::begin(&self.state, &self.config.key);
        let Some((_, log)) = self.resume.take().filter(|(at, _)| *at == height) else { return };
        self.inputs = log.len() as u32;
        for input in log {
            self.run(height, input);
        }
    }

    /// Verifies and applies blocks fetched from an untrusted machine.
    fn catch_up(&mut self, from: PublicKey, blocks: Vec<Decided>) {
        let before = self.state.next_height();
        self.peers.offers.insert(from, blocks);
        loop {
            let newest = self.newest_file().clone();
            let Some((sender, decided)) = self.peers.offers.next(&self.state, &newest) else {
                break;
            };
            let Err(error) = self.state.check_decided(&decided) else {
                self.commit(decided);
                continue;
            };
            self.peers.offers.remove(&sender);
            self.has_seen_fork |= error == BlockError::OtherChain;
            self.effects.extend((error == BlockError::OtherRoot).then_some(Effect::Diverged));
        }
        self.peers.end_fetch(self.now, &from, self.state.next_height() > before);
    }

    fn commit(&mut self, decided: Decided) {
        let file_before = self.state.file().digest();
        let motion_before = self.state.last_motion();
        let revision_before = self.state.store().revision();
        let block = decided.block.clone();
        self.effects.push(Effect::Keep(decided));
        self.progress += 1;
        self.state.apply(&block);
        if self.state.file().digest() != file_before {
            self.update_peers();
        }
        self.settle_calls(&block, file_before);
        match self.state.last_motion() == motion_before {
            true => self.wake_watches(revision_before),
            false => self.wake_all_watches(),
        }
        self.peers.postpone_fetch(self.now);
        self.begin_height();
    }
}

#[cfg(test)]
mod tests;
