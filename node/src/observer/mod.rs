//! An observer: a replica that has the whole state, but no vote.
//!
//! ```text
//!  clients ──▶ observer ──▶ source         committed entries, or a snapshot
//!                      └──▶ coordinator    confirmations of reads; writes
//! ```
//!
//! The cluster does not depend on an observer for anything, so an observer needs no log, no heartbeats and no entry in
//! the registry. Like the node's driver, the observer's driver takes the time and an [`Input`], and produces
//! [`Output`]s.
//!
//! * `message`: inputs and outputs.
//! * `sources`: chooses the node to follow.
//! * `follow`: fetches and applies entries, and tracks the age of the state.
//! * `checkpoints`: saves the state, and fetches snapshots.
//! * `requests`: calls from clients.
//!
//! An observer deliberately does not retry forwarded requests, because only the client can decide to retry. It also
//! does not follow other observers.

mod message;
mod sources;
mod follow;
mod checkpoints;
mod requests;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use quorate_protocol::ids::{ClusterId, DiskId, NodeId};
use quorate_protocol::record::Key;
use quorate_protocol::rpc::kv::{AGE_UNKNOWN, ObserverReport};
use quorate_protocol::rpc::source::{News, SourceResponse};
use quorate_protocol::settings::Settings;
use quorate_protocol::time::{Millis, Moment};
use quorate_store::Store;

use crate::core::BEHIND_AFTER_SUSPECTS;
use crate::core::event::CallId;
use crate::driver::Probe;
use crate::reader::{Reader, WaitingCalls};
use checkpoints::Checkpoints;
use follow::Following;
use requests::Forwarded;
use sources::Sources;

pub use message::{CallFailed, Input, Output, Purpose};

/// The additional staleness that an observer's state is allowed, compared with a node's, before it counts as behind.
/// This gives the observer time to find another source.
const BEHIND_LATER: Millis = Millis(2_500);

/// The initial state of an observer.
pub struct InitialState {
    pub disk_id: DiskId,
    /// The address that the observer's clients use.
    pub address: String,
    /// The last saved information about the cluster, if the observer has ever reached one.
    pub news: Option<News>,
    /// The state from the observer's checkpoint, or an empty state if there is no checkpoint.
    pub store: Store,
    /// The number of bytes of memory that the machine has available for a state.
    pub state_bytes_max: u64,
    /// The approximate size of one part of the state, as for a [node](crate::driver::InitialState).
    pub part_bytes: usize,
    pub supported_version: u32,
}

/// A running observer, without its sockets, threads and files.
pub struct Driver {
    now: Moment,
    me: NodeId,
    disk_id: DiskId,
    address: String,
    /// The latest information about the cluster. The cluster id is zero until the first check-in.
    news: News,
    store: Store,
    /// A point in time, and the age of the state at that time. `None` if the state has not been up to date since this
    /// process started.
    aged: Option<(Moment, Millis)>,
    /// The state was loaded from a checkpoint, so it answers stale reads even though its age is unknown.
    was_loaded: bool,
    sources: Sources,
    following: Following,
    checkpoints: Checkpoints,
    waiting: WaitingCalls,
    forwarded: BTreeMap<CallId, Forwarded>,
    state_bytes_max: u64,
    part_bytes: usize,
    supported_version: u32,
    is_stopping: bool,
    out: Vec<Output>,
}

impl Driver {
    #[must_use]
    pub fn new(now: Moment, initial: InitialState) -> Self {
        let InitialState {
            disk_id,
            address,
            news,
            store,
            state_bytes_max,
            part_bytes,
            supported_version,
        } = initial;
        let me = NodeId::of_observer(disk_id);
        let mut out = Vec::new();
        if store.state_machine_version() > supported_version {
            out.push(Output::Fail(follow::unknown_state_machine_version(
                store.state_machine_version(),
                supported_version,
            )));
        }
        Self {
            now,
            me,
            disk_id,
            address,
            news: news.unwrap_or_default(),
            aged: None,
            was_loaded: store.applied().index.0 > 0,
            sources: Sources::new(me),
            following: Following::new(now),
            checkpoints: Checkpoints::new(now, &store),
            store,
            waiting: WaitingCalls::default(),
            forwarded: BTreeMap::new(),
            state_bytes_max,
            part_bytes,
            supported_version,
            is_stopping: false,
            out,
        }
    }

    /// Handles one input. [`outputs`](Self::outputs) returns the resulting actions.
    pub fn take(&mut self, now: Moment, input: Input, probe: &mut impl Probe) {
        self.now = now;
        if self.store.is_damaged() {
            return;
        }
        match input {
            Input::Request { call, author, request, deadline } => {
                self.request(call, author, request, deadline);
            }
            Input::Answered(purpose, answer) => self.answered(purpose, answer, probe),
            Input::Found(found) => self.found(found),
            Input::CheckpointReply(number, reply) => self.checkpoint_answered(number, reply),
            Input::ApplyMore => self.apply(probe),
            Input::Tick => self.tick(),
        }
        if self.store.is_damaged() {
            self.out.push(Output::Reopen("a record in memory does not match its hash".to_owned()));
        }
    }

    /// Returns the outputs so far.
    pub fn outputs(&mut self) -> Vec<Output> {
        std::mem::take(&mut self.out)
    }

    /// Tells the fair shares that the work so far has ended.
    pub fn worked_until(&mut self, now: Moment) {
        self.waiting.shares.worked_until(now);
    }

    /// Resets the work budget for reads. Call this once no more inputs are ready.
    pub fn settle(&mut self) {
        self.store.begin_turn();
    }

    fn answered(
        &mut self,
        purpose: Purpose,
        answer: Result<SourceResponse, CallFailed>,
        probe: &mut impl Probe,
    ) {
        match purpose {
            Purpose::Nothing => {}
            Purpose::CheckIn(attempt) => self.checked_in(attempt, answer),
            Purpose::Follow(attempt) => self.followed(attempt, answer, probe),
            Purpose::Copy(attempt) => self.copy_answered(attempt, answer),
            Purpose::Confirm(ask) => self.confirmed(ask, answer),
            Purpose::Forward(call) => self.forward_answered(call, answer),
        }
    }

    fn tick(&mut self) {
        self.reader().tick();
        let bytes_max = self.state_bytes_max.max(self.state_room());
        self.waiting.watches.free_history(self.now, &mut self.store, bytes_max);
        self.save_if_due();
        if !self.is_stopping {
            self.keep_following();
        }
    }

    /// Starts a planned stop: the observer stops following, and saves its state.
    pub fn stop(&mut self, now: Moment) {
        self.now = now;
        self.is_stopping = true;
        self.end_attempt();
        self.save_if_due();
    }

    #[must_use]
    pub fn is_stopping(&self) -> bool {
        self.is_stopping
    }

    /// Whether a planned stop is complete.
    #[must_use]
    pub fn may_end(&self) -> bool {
        self.is_stopping && self.is_done_saving()
    }

    /// Returns how stale the state may be, or `None` if the observer cannot answer reads yet.
    #[must_use]
    pub fn age(&self) -> Option<Millis> {
        match self.aged {
            Some((at, age)) => Some(Millis(age.0.saturating_add(self.now.since(at).0))),
            None => self.was_loaded.then_some(AGE_UNKNOWN),
        }
    }

    /// Whether the state may be too stale for a watch to wait for its next change.
    #[must_use]
    pub fn is_behind(&self) -> bool {
        self.age().is_none_or(|age| age.0 > self.source_age_max().0 + BEHIND_LATER.0)
    }

    fn source_age_max(&self) -> Millis {
        self.news.settings.suspect_after_ms.times(BEHIND_AFTER_SUSPECTS)
    }

    fn reader(&mut self) -> Reader<'_> {
        let age = self.age();
        Reader {
            now: self.now,
            me: self.me,
            age,
            has_caught_up: age.is_some(),
            is_behind: self.is_behind(),
            part_bytes: self.part_bytes,
            store: Some(&self.store),
            waiting: &mut self.waiting,
            out: &mut self.out,
        }
    }

    fn state_changed(&mut self) {
        self.reader().state_changed();
        self.ask_coordinator();
    }

    fn report(&self) -> ObserverReport {
        ObserverReport {
            observer: self.me,
            address: self.address.clone(),
            source: self.following.source.as_ref().and_then(|source| source.node),
            revision: self.store.revision(),
            age: self.age().filter(|age| *age != AGE_UNKNOWN),
            supported_version: self.supported_version,
            problem: self.following.problem().filter(|_| self.is_behind()).map(str::to_owned),
            retired: Vec::new(),
            heard_ago: Millis(0),
        }
    }

    #[must_use]
    pub fn id(&self) -> NodeId {
        self.me
    }

    /// Returns the observer's cluster id, once it has reached a cluster.
    #[must_use]
    pub fn cluster(&self) -> Option<ClusterId> {
        Some(self.news.cluster).filter(|cluster| *cluster != ClusterId::default())
    }

    /// Returns the observer's information about its cluster, other than the state.
    #[must_use]
    pub fn news(&self) -> &News {
        &self.news
    }

    #[must_use]
    pub fn settings(&self) -> &Settings {
        &self.news.settings
    }

    #[must_use]
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// Flips a bit of a value in memory, for simulations. Returns `false` if the key does not exist.
    pub fn damage(&mut self, key: &Key) -> bool {
        self.store.damage(key)
    }

    /// Returns the number of watches that are waiting for changes.
    #[must_use]
    pub fn watchers(&self) -> usize {
        self.waiting.watches.len()
    }

    /// Returns the maximum size of the state: the configured limit, or else what this machine can hold.
    #[must_use]
    pub fn state_room(&self) -> u64 {
        match self.settings().state_bytes_max {
            0 => self.state_bytes_max,
            bytes => bytes,
        }
    }
}
