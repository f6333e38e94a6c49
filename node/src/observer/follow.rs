//! Follows a source: checks in, asks for entries, applies them, and asks again.
//!
//! An *attempt* is the period during which the observer follows one source. Any failure ends the attempt, and the next
//! attempt chooses the best source again. Once the observer has reached a cluster, no response from a source can end
//! the process or destroy the state, because the observer may hold the last copy of the data if the cluster is lost.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use quorate_protocol::command::Command;
use quorate_protocol::entry::{Entry, decode_batch};
use quorate_protocol::ids::NodeId;
use quorate_protocol::rpc::source::{
    Follow, Followed, News, Offer, Position, SourceRequest, SourceResponse,
};
use quorate_protocol::time::{Millis, Moment};
use quorate_protocol::view::Registration;
use quorate_store::Store;

use super::{CallFailed, Driver, Output, Purpose};
use crate::driver::Probe;
use crate::driver::apply_loop::{ApplyLoop, Entries, Stopped};

const CHECK_IN_INTERVAL: Millis = Millis(1_000);
/// The interval between check-ins after a sign that the coordinator has changed.
const CHECK_IN_INTERVAL_MIN: Millis = Millis(50);
const CHECK_IN_TIMEOUT: Millis = Millis(3_000);

/// The interval at which the configured addresses are asked for the list of nodes, while the state is behind.
const FIND_INTERVAL: Millis = Millis(500);

/// The initial time for which a call for entries or a page waits while nothing arrives. The timeout doubles each time it
/// expires, because the link may just be slow.
const CALL_TIMEOUT_MIN: Millis = Millis(1_500);
const CALL_TIMEOUT_MAX: Millis = Millis(24_000);

/// The initial number of bytes that one call requests. The size doubles while responses arrive quickly.
const BATCH_BYTES_MIN: u32 = 64 << 10;
const BATCH_BYTES_MAX: u32 = 4 << 20;

/// An observer that has never reached a cluster exits once it has been rejected for this long. The delay lets it try
/// all its other addresses.
const REJECTED_MAX: Millis = Millis(5_000);

/// The maximum number of distinct errors that are logged during one outage.
const LOGGED_MAX: usize = 16;

const OLDER_HISTORY: &str = "the cluster is missing changes that this observer has seen, so the \
    cluster's disks were probably rolled back; keep the observer's data, and run `quorate recover` \
    with `--from` and this observer's address: see docs/runbooks/recover.md";

pub(super) fn unknown_state_machine_version(version: u32, known: u32) -> String {
    format!(
        "the data uses state machine version {version}, but this program supports only up to \
         version {known}; install the newer release for this observer, which keeps its data"
    )
}

/// The reason why the observer is not following a source.
#[derive(Debug)]
pub(super) enum Problem {
    /// The problem may be temporary.
    Transient(String),
    /// The problem needs an operator.
    Permanent(String),
}

impl From<CallFailed> for Problem {
    fn from(failed: CallFailed) -> Self {
        match failed {
            CallFailed::Rejected(why) => Self::Permanent(why),
            CallFailed::NotSent(why) | CallFailed::Unanswered(why) => Self::Transient(why),
        }
    }
}

/// The node of the current attempt.
#[derive(Debug)]
pub(super) struct SourceNode {
    pub(super) address: String,
    /// `None` until the source has responded to a check-in.
    pub(super) node: Option<NodeId>,
    is_checking_in: bool,
    /// Whether the source's own state was out of date when it last responded.
    is_stale: bool,
}

#[derive(Debug)]
pub(super) struct Following {
    pub(super) attempt: u64,
    pub(super) source: Option<SourceNode>,
    checked_in_at: Moment,
    check_in_after: Millis,
    /// When a node last answered a check-in, or a call for entries.
    pub(super) heard_at: Option<Moment>,
    /// The earliest time for the next [`Output::Find`]. `None` while one is in progress.
    find_at: Option<Moment>,
    /// When the last call for entries or a page was made.
    asked_at: Moment,
    pub(super) timeout: Millis,
    batch_bytes: u32,
    /// The received entries that are not applied yet. `aged_then` is the age that the state will have once they are
    /// applied.
    entries: VecDeque<Entry>,
    aged_then: Option<(Moment, Millis)>,
    progress: ApplyLoop,
    /// The next call for entries waits until the received entries are applied.
    is_applying: bool,
    /// When the state last changed, or was loaded.
    pub(super) applied_at: Moment,
    problem: Option<Problem>,
    /// When the first problem occurred that needs an operator.
    rejected_at: Option<Moment>,
    logged: BTreeSet<String>,
}

impl Following {
    pub(super) fn new(now: Moment) -> Self {
        Self {
            attempt: 0,
            source: None,
            checked_in_at: Moment(0),
            check_in_after: CHECK_IN_INTERVAL,
            heard_at: None,
            find_at: Some(Moment(0)),
            asked_at: Moment(0),
            timeout: CALL_TIMEOUT_MIN,
            batch_bytes: BATCH_BYTES_MIN,
            entries: VecDeque::new(),
            aged_then: None,
            progress: ApplyLoop::default(),
            is_applying: false,
            applied_at: now,
            problem: None,
            rejected_at: None,
            logged: BTreeSet::new(),
        }
    }

    pub(super) fn problem(&self) -> Option<&str> {
        let (Problem::Transient(why) | Problem::Permanent(why)) = self.problem.as_ref()?;
        Some(why)
    }

    pub(super) fn needs_operator(&self) -> bool {
        matches!(self.problem, Some(Problem::Permanent(_)))
    }

    pub(super) fn check_in_soon(&mut self) {
        self.check_in_after = CHECK_IN_INTERVAL_MIN;
    }

    /// Returns whether the state had been unchanged for longer than `span` when the last call was sent. Uses the send
    /// time rather than the current time, because the response may have been delayed.
    fn was_idle_for(&self, span: Millis) -> bool {
        self.asked_at > self.applied_at + span
    }

    /// Adapts to the speed of the link, after a call for entries or a page.
    pub(super) fn adapt(&mut self, now: Moment, answer: &Result<SourceResponse, CallFailed>) {
        let took = now.since(self.asked_at);
        if answer.is_ok() && took.times(3) < self.timeout {
            self.timeout = Millis(self.timeout.0 / 2).max(CALL_TIMEOUT_MIN);
            if took.times(3) < CALL_TIMEOUT_MIN {
                self.batch_bytes = (self.batch_bytes * 2).min(BATCH_BYTES_MAX);
            }
        } else if answer.is_err() && took >= self.timeout {
            self.timeout = self.timeout.times(2).min(CALL_TIMEOUT_MAX);
            self.batch_bytes = BATCH_BYTES_MIN;
        }
    }
}

impl Entries for VecDeque<Entry> {
    fn has_next(&self, _: &Store) -> bool {
        !self.is_empty()
    }

    fn take_next(&mut self, _: &Store) -> Option<Entry> {
        self.pop_front()
    }
}

impl Driver {
    /// Starts an attempt if none is running, and makes the calls that are due.
    pub(super) fn keep_following(&mut self) {
        let now = self.now;
        // `quorate init` relies on these calls to notice an observer whose machines have lost their disks.
        let is_lost = self.is_behind() || self.following.problem.is_some();
        if is_lost && self.following.find_at.take_if(|at| now >= *at).is_some() {
            self.out.push(Output::Find);
        }
        let following = &mut self.following;
        let is_due = match &following.source {
            Some(source) => {
                !source.is_checking_in && now >= following.checked_in_at + following.check_in_after
            }
            None if following.is_applying || self.checkpoints.is_copying() => false,
            None => {
                let begin = |address| SourceNode {
                    address,
                    node: None,
                    is_checking_in: false,
                    is_stale: false,
                };
                following.source = self.sources.choose(&self.news, now).map(begin);
                true
            }
        };
        if is_due && let Some(source) = &mut following.source {
            source.is_checking_in = true;
            following.checked_in_at = now;
            following.check_in_after = CHECK_IN_INTERVAL;
            let purpose = Purpose::CheckIn(following.attempt);
            let report = self.report();
            self.call_source(SourceRequest::CheckIn { report }, purpose, CHECK_IN_TIMEOUT);
        }
    }

    pub(super) fn call_source(
        &mut self,
        request: SourceRequest,
        purpose: Purpose,
        timeout: Millis,
    ) {
        if let Some(SourceNode { address, .. }) = &self.following.source {
            self.out.push(Output::Call { address: address.clone(), request, purpose, timeout });
        }
    }

    /// Calls the source for entries or for part of a snapshot. Only one such call is in flight at a time.
    pub(super) fn fetch(&mut self, request: SourceRequest, purpose: fn(u64) -> Purpose) {
        self.following.asked_at = self.now;
        self.call_source(request, purpose(self.following.attempt), self.following.timeout);
    }

    pub(super) fn found(&mut self, found: Result<Vec<String>, CallFailed>) {
        self.following.find_at = Some(self.now + FIND_INTERVAL);
        match found {
            Ok(addresses) => self.sources.set_found(addresses),
            // Ignore the failure while a source is responding. The observer can follow that source even if the
            // configured address is unreachable.
            Err(_) if self.following.source.as_ref().is_some_and(|it| it.node.is_some()) => {}
            Err(failed) => self.note_problem(failed.into()),
        }
    }

    pub(super) fn end_attempt(&mut self) {
        self.give_up_copy();
        self.following.attempt += 1;
        self.following.source = None;
    }

    /// Ends the attempt, and avoids its source for a while.
    pub(super) fn fail(&mut self, problem: Problem) {
        if let Some(source) = &self.following.source {
            self.sources.failed(source.address.clone(), self.now);
        }
        self.end_attempt();
        self.note_problem(problem);
    }

    /// Logs each lasting problem once, and only the first of the temporary problems.
    fn note_problem(&mut self, problem: Problem) {
        let is_behind = self.is_behind();
        let has_cluster = self.cluster().is_some();
        let Following { problem: known, rejected_at, logged, .. } = &mut self.following;
        match &problem {
            Problem::Permanent(why) => {
                if logged.len() < LOGGED_MAX && logged.insert(why.clone()) {
                    tracing::error!(why, "cannot follow the cluster");
                }
                // Without a cluster, the observer has no data to serve while it waits for the operator.
                if !has_cluster && self.now >= *rejected_at.get_or_insert(self.now) + REJECTED_MAX {
                    self.out.push(Output::Fail(format!("cannot follow the cluster: {why}")));
                }
            }
            Problem::Transient(_) if matches!(known, Some(Problem::Permanent(_))) => return,
            Problem::Transient(why) => {
                if is_behind && logged.is_empty() {
                    logged.insert(why.clone());
                    tracing::warn!(why, "no source node is up to date; retrying");
                }
            }
        }
        *known = Some(problem);
    }

    pub(super) fn checked_in(&mut self, attempt: u64, answer: Result<SourceResponse, CallFailed>) {
        let source = self.following.source.as_mut().filter(|_| attempt == self.following.attempt);
        let Some(source) = source else { return };
        source.is_checking_in = false;
        let is_first = source.node.is_none();
        let news = match answer {
            Ok(SourceResponse::CheckIn(Ok(news))) => *news,
            // Ignore the failure of any check-in after the first. Its response may just be queued behind a large batch,
            // and the call for entries has its own timeout.
            _ if !is_first => return,
            Ok(_) => {
                return self.fail(Problem::Transient("the source node is not ready".to_owned()));
            }
            Err(failed) => return self.fail(failed.into()),
        };
        source.node = Some(news.node);
        if let Some(ours) = self.cluster().filter(|ours| *ours != news.cluster) {
            return self.fail(Problem::Permanent(format!(
                "this observer's data belongs to cluster {ours}, but it reached cluster {}; use \
                 the address of the original cluster, or move the observer's directory \
                 aside",
                news.cluster
            )));
        }
        self.following.heard_at = Some(self.now);
        self.learn(news);
        if is_first {
            self.ask_for_entries();
        }
    }

    /// Adopts the source's information about the cluster, where it is newer than the observer's.
    fn learn(&mut self, mut news: News) {
        let epoch = |it: &News| it.view.as_ref().map(|view| view.epoch);
        let theirs = epoch(&news);
        let ours = epoch(&self.news);
        if theirs < ours {
            return;
        }
        if theirs == ours && news.settings.version < self.news.settings.version {
            news.settings = self.news.settings.clone();
        }
        let [new, old] =
            [&news, &self.news].map(|it| it.nodes.values().map(Registration::for_clients));
        let has_same_nodes = new.eq(old);
        let is_same = self.cluster().is_some()
            && theirs == ours
            && news.settings == self.news.settings
            && has_same_nodes;
        if !is_same {
            self.news = news;
            self.out.push(Output::Remember(Box::new(self.news.clone())));
            self.coordinator_may_have_changed();
        }
    }

    pub(super) fn ask_for_entries(&mut self) {
        if self.has_better_source() {
            self.end_attempt();
            return self.keep_following();
        }
        let after = self.store.position();
        let bytes_max = self.following.batch_bytes;
        let follow = Follow { observer: self.me, after, bytes_max };
        self.fetch(SourceRequest::Follow { follow }, Purpose::Follow);
    }

    /// Returns whether the observer is following a stale node or the coordinator, even though another node is available
    /// as a source.
    fn has_better_source(&self) -> bool {
        let Some(source) = &self.following.source else { return false };
        let coordinator = self.coordinator();
        let is_coordinator = coordinator.is_some_and(|(node, _)| source.node == Some(node));
        if !source.is_stale && !is_coordinator {
            return false;
        }
        let Some(best) = self.sources.choose(&self.news, self.now) else { return false };
        let is_better = source.is_stale || coordinator.is_some_and(|(_, address)| best != address);
        is_better && best != source.address && self.sources.is_trusted(&best, self.now)
    }

    pub(super) fn followed(
        &mut self,
        attempt: u64,
        answer: Result<SourceResponse, CallFailed>,
        probe: &mut impl Probe,
    ) {
        if attempt != self.following.attempt {
            return;
        }
        self.following.adapt(self.now, &answer);
        let Followed { offer, source, age, waited } = match answer {
            Ok(SourceResponse::Follow(Ok(followed))) => followed,
            Ok(_) => {
                return self.fail(Problem::Transient("the source node is not ready".to_owned()));
            }
            Err(failed) => return self.fail(failed.into()),
        };
        self.following.heard_at = Some(self.now);
        // Measure from when the request was sent, so that a slow link makes the state look older, never younger.
        let aged = age.map(|age| ((self.following.asked_at + waited).min(self.now), age));
        let is_current = age.is_some_and(|age| age <= self.source_age_max());
        // A node that lags behind the cluster always has more entries, but never brings the observer up to date.
        if let Some(source) = &mut self.following.source {
            source.is_stale = !is_current;
            if source.is_stale {
                self.sources.failed(source.address.clone(), self.now);
            }
        }
        let ours = self.store.position();
        let problem = match offer {
            Offer::Entries(batch) if batch.is_empty() && !is_current => {
                self.note_age(aged.filter(|_| source.applied == ours.applied));
                Problem::Transient(
                    "the source node has no contact with a coordinator that has a majority"
                        .to_owned(),
                )
            }
            Offer::Entries(batch) => match self.take_entries(&batch) {
                Ok(()) => {
                    let last = self.following.entries.back().map_or(ours.applied, |it| it.id);
                    self.following.aged_then = aged.filter(|_| last == source.applied);
                    return self.apply(probe);
                }
                Err(problem) => problem,
            },
            Offer::Differs if is_current => Problem::Permanent(OLDER_HISTORY.to_owned()),
            Offer::Differs => {
                Problem::Transient("the source node has an outdated history".to_owned())
            }
            _ if self.may_copy(&source) => return self.open_transfer(),
            // The source lacks the observer's last entry, although the source was up to date long after the observer
            // received that entry. So the cluster has lost the entry.
            _ if is_current && self.following.was_idle_for(self.source_age_max().times(3)) => {
                Problem::Permanent(OLDER_HISTORY.to_owned())
            }
            _ => Problem::Transient("the source node is behind this observer".to_owned()),
        };
        self.fail(problem);
    }

    /// Whether a snapshot at the position `theirs` may replace the local state.
    pub(super) fn may_copy(&self, theirs: &Position) -> bool {
        theirs.is_ahead_of(&self.store.position())
    }

    fn take_entries(&mut self, batch: &Bytes) -> Result<(), Problem> {
        let frames = decode_batch(self.store.applied(), batch);
        let frames =
            frames.map_err(|error| Problem::Transient(format!("a batch is invalid: {error}")))?;
        let mut entries: VecDeque<_> = frames.into_iter().map(|frame| frame.entry).collect();
        let needs = |entry: &Entry| match entry.command {
            Command::RaiseVersion { to } if to > self.supported_version => Some(to),
            _ => None,
        };
        if let Some(version) = entries.front().and_then(needs) {
            return Err(Problem::Permanent(unknown_state_machine_version(
                version,
                self.supported_version,
            )));
        }
        entries.truncate(entries.iter().position(|it| needs(it).is_some()).unwrap_or(usize::MAX));
        self.following.entries = entries;
        Ok(())
    }

    /// Applies entries until none are left or the work budget is used up. Reads then get their turn.
    pub(super) fn apply(&mut self, probe: &mut impl Probe) {
        let store = &mut self.store;
        let following = &mut self.following;
        let before = store.applied();
        probe.before_batch(before);
        following.progress.begin_turn();
        let stopped = following.progress.run(store, &mut following.entries, self.part_bytes, probe);
        let applied = store.applied();
        following.is_applying = stopped == Stopped::OutOfTime;
        if following.is_applying {
            self.out.push(Output::ApplyMore);
        } else {
            let aged = following.aged_then.take();
            self.note_age(aged);
            self.ask_for_entries();
        }
        if applied > before {
            probe.after_batch(before, applied);
            self.following.applied_at = self.now;
            if self.news.view.as_ref().is_none_or(|view| view.epoch < applied.epoch) {
                self.following.check_in_soon();
            }
            self.state_changed();
        }
    }

    /// Records that the state has caught up with a source whose state had the given age.
    fn note_age(&mut self, aged: Option<(Moment, Millis)>) {
        let Some((at, age)) = aged else { return };
        let now_old = Millis(age.0.saturating_add(self.now.since(at).0));
        if self.aged.is_some() && self.age().is_some_and(|ours| ours <= now_old) {
            return;
        }
        let is_first = self.aged.replace((at, age)).is_none();
        if self.is_behind() {
            return;
        }
        self.following.problem = None;
        if is_first || !self.following.logged.is_empty() {
            self.following.logged.clear();
            // Check in soon, so that `quorate status` shows the change immediately.
            self.following.check_in_soon();
            let source = self.following.source.as_ref().map(|source| source.address.as_str());
            tracing::info!(revision = %self.store.revision(), source, "caught up with the cluster");
        }
    }
}
