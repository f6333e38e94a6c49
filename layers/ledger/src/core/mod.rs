//! One machine of a ledger. It is pure: it takes the time and an [`Event`], and returns [`Effect`]s.
//!
//! Blocks are ordered by Tendermint. In each round one machine proposes a block, and all prevote for it if it is valid.
//! A machine that sees `2f + 1` prevotes *locks* the block and precommits it, and `2f + 1` precommits decide it. A round
//! that fails ends by timeouts, and the next has another proposer. Those rules are a library's. All around them is here:
//!
//! * `event`: what goes in and out.
//! * `library`, `voting`: the library's types; the rounds of one height.
//! * `intake`: checks and bounds what the library gets.
//! * `pool`: requests that wait; `peers`: the other machines.
//! * `order`: messages, timers and proposals; `calls`: what clients ask.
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

/// How long the first round waits for a proposal, unless the operator says otherwise.
pub const ROUND_TIMEOUT: Millis = Millis(500);

#[derive(Clone, Debug)]
pub struct Config {
    pub key: SecretKey,
    /// The operator's file. It may be newer than that of the state, and then says where the other machines are.
    pub file: LedgerFile,
    pub round_timeout: Millis,
}

/// What a machine has from before its start. All of it is durable.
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
    /// `None` without a seat, and while `resume` is ahead.
    voting: Option<Voting>,
    intake: Intake,
    /// The log's last height, if blocks before it were lost. We may have voted for those, so we do not vote until then.
    resume: Option<(Height, Vec<Input>)>,
    /// When the running timers of this round began.
    timers: BTreeMap<(u32, Timer), Moment>,
    /// When the first input of this height came.
    busy_since: Option<Moment>,
    pool: Pool,
    peers: Peers,
    watchers: VecDeque<Watcher>,
    /// One piece for each key.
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

    /// See [`State::save`]. All effects so far must be done.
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

    /// Call it after each batch of events, and at [`wake_at`](Self::wake_at). So a block has all that came together.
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

    /// Takes blocks from a machine that may lie.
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
