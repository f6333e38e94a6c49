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
//! * `calls`: the calls of clients.
//!
//! An idle ledger waits in round 0 with no timer, and makes no empty blocks.

mod event;
mod library;
mod voting;
mod intake;
mod pool;
mod peers;
mod order;
mod calls;

use std::collections::{BTreeMap, VecDeque};

use quorate_protocol::time::{Millis, Moment};

pub use event::{CallId, Effect, Event};
pub use voting::{Input, Timer};

use crate::format::{
    Decided, Evidence, Height, LedgerFile, PublicKey, Reply, SecretKey, Signature, TreeHead,
};
use crate::state::{BlockError, State};
use calls::Watcher;
use intake::Intake;
use peers::Peers;
use pool::Pool;
use voting::Voting;

/// The default time that the first round waits for a proposal.
pub const ROUND_TIMEOUT: Millis = Millis(500);

#[derive(Clone, Debug)]
pub struct Config {
    pub key: SecretKey,
    /// The ledger file given by the operator. If this file is newer than the file in the state, the addresses of the
    /// other machines come from this file.
    pub file: LedgerFile,
    pub round_timeout: Millis,
}

/// The durable data that a machine recovers at startup.
#[derive(Debug)]
pub struct Recovered {
    pub state: State,
    pub log: Vec<(Height, Input)>,
    pub evidence: Vec<Evidence>,
}

#[derive(Debug)]
pub struct Machine {
    config: Config,
    state: State,
    /// The rounds of the current height. `None` if this machine is not in the ledger file, or has not yet reached the
    /// height in `resume`.
    voting: Option<Voting>,
    intake: Intake,
    /// The last height in the vote log, with the inputs for that height. Set only if this machine has lost blocks below
    /// that height. The machine does not vote until it reaches that height again, because it may already have voted on
    /// the lost blocks.
    resume: Option<(Height, Vec<Input>)>,
    /// The start times of this round's running timers.
    timers: BTreeMap<(u32, Timer), Moment>,
    /// The arrival time of the first input for this height.
    busy_since: Option<Moment>,
    pool: Pool,
    peers: Peers,
    watchers: VecDeque<Watcher>,
    /// The evidence against lying machines, one piece per key.
    evidence: BTreeMap<PublicKey, Evidence>,
    has_seen_fork: bool,
    /// The last tree head that was signed.
    signed_head: Option<(TreeHead, Signature)>,
    heartbeat_at: Moment,
    now: Moment,
    effects: Vec<Effect>,
}

impl Machine {
    #[must_use]
    pub fn new(now: Moment, config: Config, recovered: Recovered) -> Self {
        let Recovered { state, mut log, evidence } = recovered;
        let last = log.iter().map(|(height, _)| *height).max().unwrap_or_default();
        log.retain(|(height, _)| *height == last);
        let mut machine = Self {
            config,
            state,
            voting: None,
            intake: Intake::default(),
            resume: Some((last, log.into_iter().map(|(_, input)| input).collect())),
            timers: BTreeMap::new(),
            busy_since: None,
            pool: Pool::default(),
            peers: Peers::default(),
            watchers: VecDeque::new(),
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

    pub fn handle(&mut self, now: Moment, event: Event) {
        self.now = now;
        match event {
            Event::Message { from, message } => {
                self.peers.hear(now, &from, message.height);
                self.receive(&from, message);
            }
            Event::Ask { call, ask } => self.answer(call, ask),
            Event::Fetched { from, blocks } => self.catch_up(&from, blocks),
            Event::Loaded { call, blocks } => self.reply(call, Reply::Blocks(blocks)),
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
            self.effects.push(Effect::Fetch { from, height });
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
        let members = self.state.file().members().chain(self.newest_file().members());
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
        if self.resume.as_ref().is_some_and(|(at, _)| *at > height) {
            return;
        }
        self.voting = Voting::begin(&self.state, &self.config.key);
        let Some((_, log)) = self.resume.take().filter(|(at, _)| *at == height) else { return };
        for input in log {
            self.run(height, input);
        }
    }

    /// Verifies and applies blocks fetched from an untrusted machine.
    fn catch_up(&mut self, from: &PublicKey, blocks: Vec<Decided>) {
        let before = self.state.next_height();
        for decided in blocks {
            if decided.block.height < self.state.next_height() {
                continue;
            }
            match self.state.check_decided(&decided) {
                Ok(()) => self.commit(decided),
                Err(validation_error) => {
                    self.has_seen_fork |= validation_error == BlockError::OtherChain;
                    self.effects.extend(
                        (validation_error == BlockError::OtherRoot).then_some(Effect::Diverged),
                    );
                    break;
                }
            }
        }
        self.peers.end_fetch(self.now, from, self.state.next_height() > before);
    }

    fn commit(&mut self, decided: Decided) {
        let file_before = self.state.file().number();
        let block = decided.block.clone();
        self.effects.push(Effect::Keep(decided));
        self.state.apply(&block);
        let is_new_file = self.state.file().number() != file_before;
        if is_new_file {
            self.update_peers();
        }
        self.settle_calls(&block, is_new_file);
        self.peers.postpone_fetch(self.now);
        self.begin_height();
    }
}

#[cfg(test)]
mod tests;
