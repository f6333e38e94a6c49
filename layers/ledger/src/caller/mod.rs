//! The client protocol: which questions to send to the machines, and when enough replies have arrived. This module does
//! no I/O.
//!
//! A [`Call`] proceeds in rounds. Each round sends one question to all machines, and the replies from all rounds are
//! counted together.
//!
//! | task | completes with |
//! | --- | --- |
//! | strong write | `2f + 1` equal answers, each with a valid proof and signature |
//! | strong read | `2f + 1` equal answers at the same revision; otherwise the read is ordered like a write |
//! | weak write | `f + 1` equal answers |
//! | weak read, watch | `f + 1` equal answers; if they differ, the call asks again at a revision that `f + 1` machines have |
//!
//! The submodules are:
//! * `session`: the state that a client keeps between calls.
//! * `tally`: the replies to one question.

mod session;
mod tally;

use bytes::Bytes;
use quorate_protocol::command::Txn;
use quorate_protocol::ids::Revision;
use quorate_protocol::time::{Millis, Moment};

pub use session::LedgerSession;

use crate::format::{
    Action, Ask, Body, Denial, Executed, Failure, Found, Height, Outcome, PublicKey, Query,
    REQUEST_BYTES_MAX, Receipt, Refusal, Reply, Request, Seat, WatchQuery, encode,
};
use tally::ReplyTally;

/// The timeout of the first round. Later rounds wait up to four times as long.
const ROUND_TIMEOUT: Millis = Millis(500);

/// The time that a round waits for the remaining machines after `2f + 1` machines have replied but do not agree.
const STRAGGLER_WAIT: Millis = Millis(10);

/// The longest pause before the next round, if all machines have replied or failed.
const PAUSE_MAX: Millis = Millis(200);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Strength {
    Strong,
    Weak,
}

#[derive(Clone, Debug)]
pub enum Task {
    /// Submits these actions to be ordered.
    Submit(Vec<Action>, Strength),
    /// Sends a request again, exactly as it was signed. The call never signs a new request, so the actions are applied
    /// at most once, however often the request is sent.
    Resend(Request, Strength),
    Read(Txn, Strength),
    Watch(WatchQuery),
    /// Lists the writers. Only the weak variant reports their usage.
    Permissions(Strength),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CallResult {
    Ordered(Receipt),
    /// The result of a query, with the machines that agreed on it.
    Found(Found, Vec<Seat>),
}

/// The reason why a call failed. After `Unknown` or `Forgotten`, the write may have been applied. After any other
/// error, it was not applied.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    #[error("this request needs a writer's key; specify its file with --identity")]
    NoIdentity,
    #[error(
        "the key {0} is not a writer; the administrators can add it with `quorate ledger allow`"
    )]
    NotWriter(PublicKey),
    #[error(
        "this key has used up its quota; the administrators can raise it with `quorate ledger allow --quota`"
    )]
    OverQuota,
    #[error(
        "an administrator's key cannot write, and gets no receipts; use the key of a writer, which \
         `quorate ledger allow` adds"
    )]
    Administrator,
    #[error(transparent)]
    Denied(Denial),
    #[error("a ledger request can have at most {} MiB; split it", REQUEST_BYTES_MAX >> 20)]
    TooLarge,
    #[error("the machines rejected the request as invalid")]
    Invalid,
    /// Returned only for [`Task::Resend`]. Other tasks sign a new request instead.
    #[error("the writer's permissions changed before the request was applied; sign a new one")]
    Outdated,
    #[error("{0}")]
    Unavailable(String),
    #[error("{0}")]
    Unknown(String),
    #[error("the request is in block {0}, but the machines no longer have its result")]
    Forgotten(Height),
}

/// One question, to be sent to all machines in the session's ledger file.
#[derive(Clone, Debug)]
pub struct CallRound {
    /// Identifies the question. Pass this number back with each reply.
    pub question: u32,
    pub ask: Ask,
}

#[derive(Debug)]
enum CallStage {
    /// Sends a query, which the machines answer without including it in a block.
    Query,
    /// Fetches the terms (anchor and `since` height) that a signed request must include.
    Terms,
    Submit(Request),
}

#[derive(Debug)]
pub struct Call {
    task: Task,
    stage: CallStage,
    /// The number of the current question, which increases whenever the stage or the ledger file changes. Replies to
    /// earlier questions are ignored.
    question: u32,
    file: u32,
    tally: ReplyTally,
    nonce: u128,
    rounds: u32,
    /// The oldest revision that is acceptable for a weak read.
    floor: Revision,
    /// Set if the client's key is not a writer. Only writers can submit requests, so a strong read must keep retrying
    /// as a query instead of falling back to a request in a block.
    cannot_order: bool,
    wake_at: Moment,
}

impl Call {
    /// Creates a call. `nonce` must be random. A weak read sees at least the revision `at_least`, and every revision
    /// that the session has seen.
    #[must_use]
    pub fn new(session: &LedgerSession, task: Task, nonce: u128, at_least: Revision) -> Self {
        let stage = match &task {
            Task::Submit(..) => CallStage::Terms,
            Task::Resend(request, _) => CallStage::Submit(request.clone()),
            Task::Read(..) | Task::Watch(_) | Task::Permissions(_) => CallStage::Query,
        };
        Self {
            stage,
            task,
            question: 0,
            file: session.file().number(),
            tally: ReplyTally::default(),
            nonce,
            rounds: 0,
            floor: at_least.max(session.revision()),
            cannot_order: session
                .identity()
                .is_none_or(|key| session.file().is_administrator(&key.public())),
            wake_at: Moment(0),
        }
    }

    /// Returns the time at which to start the next round.
    #[must_use]
    pub fn wake_at(&self) -> Moment {
        self.wake_at
    }

    /// Returns the signed request of this call, if the machines might still apply it.
    #[must_use]
    pub fn request(&self) -> Option<&Request> {
        match &self.stage {
            CallStage::Submit(request) => Some(request),
            CallStage::Query | CallStage::Terms => None,
        }
    }

    pub fn next_round(
        &mut self,
        session: &LedgerSession,
        now: Moment,
    ) -> Result<CallRound, CallError> {
        if self.file != session.file().number() {
            self.file = session.file().number();
            self.restart();
        }
        let is_strong_read = matches!(self.task, Task::Read(_, Strength::Strong));
        if is_strong_read
            && matches!(self.stage, CallStage::Query)
            && self.rounds > 0
            && !self.cannot_order
        {
            self.enter(CallStage::Terms);
        }
        if let (CallStage::Terms, Some((anchor, since))) = (&self.stage, session.terms(now)) {
            let key = session.identity().expect("terms are those of a key");
            self.nonce = self.nonce.wrapping_add(1);
            let nonce = self.nonce;
            let actions = self.actions();
            if actions.len() > REQUEST_BYTES_MAX {
                return Err(CallError::TooLarge);
            }
            let body = Body { writer: key.public(), since, anchor, nonce, actions };
            self.enter(CallStage::Submit(Request::sign(body, session.file().id(), key)));
        }
        let file = session.file().digest();
        let mut timeout = ROUND_TIMEOUT.times(1 << self.rounds.min(2));
        let ask = match &self.stage {
            CallStage::Submit(request) => {
                timeout = timeout.times(2);
                Ask::Submit { file, request: request.clone() }
            }
            CallStage::Terms => {
                let key = session.identity().ok_or(CallError::NoIdentity)?.public();
                Ask::Query { file, query: Query::Terms(key) }
            }
            CallStage::Query => Ask::Query { file, query: self.query(session) },
        };
        if let Ask::Query { query: Query::Changes(watch, None), .. } = &ask {
            timeout = Millis(timeout.0 + watch.wait.0);
        }
        self.rounds += 1;
        self.tally.begin_round();
        self.wake_at = now + timeout;
        Ok(CallRound { question: self.question, ask })
    }

    fn actions(&self) -> Bytes {
        match &self.task {
            Task::Submit(actions, _) => encode(actions).into(),
            Task::Read(txn, _) => encode(&vec![Action::Txn(txn.clone())]).into(),
            Task::Resend(..) | Task::Watch(_) | Task::Permissions(_) => {
                unreachable!("these sign nothing")
            }
        }
    }

    fn query(&self, session: &LedgerSession) -> Query {
        let at = self.tally.common_revision(session.file().weak_quorum());
        match &self.task {
            Task::Read(txn, Strength::Strong) => Query::StrongRead(txn.clone()),
            Task::Read(txn, Strength::Weak) => {
                Query::WeakRead(txn.clone(), at.map(|at| at.max(self.floor)))
            }
            Task::Watch(watch) => Query::Changes(watch.clone(), at),
            Task::Permissions(strength) => {
                Query::Permissions { with_usage: *strength == Strength::Weak }
            }
            Task::Submit(..) | Task::Resend(..) => unreachable!("these are no queries"),
        }
    }

    fn enter(&mut self, stage: CallStage) {
        self.stage = stage;
        self.restart();
    }

    fn restart(&mut self) {
        self.question += 1;
        self.tally = ReplyTally::default();
        self.rounds = 0;
        self.wake_at = Moment(0);
    }

    /// Returns the number of equal replies that the current question needs.
    fn quorum(&self, session: &LedgerSession) -> usize {
        let strength = match (&self.stage, &self.task) {
            // The terms need a strong quorum. With a smaller quorum, a lagging machine and a lying machine could agree
            // on an expired anchor.
            (CallStage::Terms, _) => return session.file().strong_quorum(),
            (_, Task::Submit(_, strength) | Task::Resend(_, strength)) => *strength,
            (_, Task::Read(_, strength) | Task::Permissions(strength)) => *strength,
            (_, Task::Watch(_)) => Strength::Weak,
        };
        match strength == Strength::Weak {
            true => session.file().weak_quorum(),
            false => session.file().strong_quorum(),
        }
    }

    /// Handles a machine's reply, or the reason why there is none. Returns the call's result if this completes the
    /// call.
    pub fn receive(
        &mut self,
        session: &mut LedgerSession,
        now: Moment,
        (question, from): (u32, Seat),
        reply: Result<Reply, String>,
    ) -> Option<Result<CallResult, CallError>> {
        if self.file != session.file().number() {
            self.wake_at = now;
        }
        if question != self.question || self.file != session.file().number() {
            return None;
        }
        self.tally.hear(from, reply.as_ref().err());
        let ended = match reply {
            Ok(Reply::NewerFile(amendments)) => {
                session.hear_of_file(from, &amendments);
                None
            }
            Ok(Reply::Denied(why)) => self.count_denial(session, from, why),
            Ok(Reply::Executed(executed)) => self.count_executed(session, from, executed),
            Ok(Reply::Refused(why)) => self.count_refusal(session, from, why),
            Ok(Reply::Found { revision, found }) => {
                self.tally.note_revision(from, revision);
                self.count_found(session, now, from, found)
            }
            Ok(Reply::Later | Reply::Heard | Reply::Status(_))
            | Ok(Reply::Blocks(_) | Reply::TreeHead(..))
            | Err(_) => None,
        };
        self.hurry(session, now);
        ended
    }

    /// Starts the next round sooner if the current round is unlikely to succeed.
    fn hurry(&mut self, session: &LedgerSession, now: Moment) {
        let pause = Millis((1u64 << self.rounds.min(9)).saturating_sub(2)).min(PAUSE_MAX);
        let is_query = !matches!(self.stage, CallStage::Submit(_));
        let wait = if self.file != session.file().number() {
            Millis(0)
        } else if self.tally.ended() == session.file().machines() {
            pause
        } else if is_query && self.tally.replied() >= session.file().strong_quorum() {
            Millis(pause.0 + STRAGGLER_WAIT.0)
        } else {
            return;
        };
        self.wake_at = self.wake_at.min(now + wait);
    }

    fn count_executed(
        &mut self,
        session: &mut LedgerSession,
        from: Seat,
        executed: Executed,
    ) -> Option<Result<CallResult, CallError>> {
        let CallStage::Submit(request) = &self.stage else { return None };
        let quorum = self.quorum(session);
        let signatures = self.tally.count_executed(session, request, from, &executed);
        if signatures.len() < quorum {
            return None;
        }
        session.suspect(self.tally.signed_otherwise(&signatures));
        let Executed { height, outcomes, index, proof, head, .. } = executed;
        let file = session.file().clone();
        let request = request.clone();
        let receipt = Receipt { file, height, request, outcomes, index, proof, head, signatures };
        let outcomes = receipt.decode_outcomes();
        if outcomes.first() == Some(&Outcome::Failed(Failure::Busy)) && !self.is_resend() {
            // If the first action failed as busy, every action did. Nothing was applied, so it is safe to sign a new
            // request.
            self.enter(CallStage::Terms);
            return None;
        }
        for outcome in outcomes {
            if let Outcome::Txn(result) = outcome {
                session.see(result.revision);
            }
        }
        Some(Ok(CallResult::Ordered(receipt)))
    }

    /// Counts a denial. It needs a strong quorum, because a lagging machine may not know of a new key yet.
    fn count_denial(
        &mut self,
        session: &LedgerSession,
        from: Seat,
        why: Denial,
    ) -> Option<Result<CallResult, CallError>> {
        if self.tally.count(from, &(3u8, why)).len() < session.file().strong_quorum() {
            return None;
        }
        Some(Err(match self.request().filter(|_| !self.is_read()) {
            Some(_) => CallError::Unknown(why.to_string()),
            None => CallError::Denied(why),
        }))
    }

    /// Counts a refusal. `f + 1` equal refusals are enough, because at least one comes from an honest machine, and a
    /// refusal is final.
    fn count_refusal(
        &mut self,
        session: &mut LedgerSession,
        from: Seat,
        why: Refusal,
    ) -> Option<Result<CallResult, CallError>> {
        if self.tally.count(from, &(0u8, why)).len() < session.file().weak_quorum() {
            return None;
        }
        session.forget_terms();
        Some(Err(match why {
            Refusal::Outdated if self.is_resend() => CallError::Outdated,
            Refusal::Outdated => {
                self.enter(CallStage::Terms);
                return None;
            }
            Refusal::Invalid => CallError::Invalid,
            _ if self.is_read() => {
                self.read_unordered();
                return None;
            }
            Refusal::Administrator => CallError::Administrator,
            Refusal::OverQuota => CallError::OverQuota,
            Refusal::Expired => CallError::Unknown("the request has expired".to_owned()),
            Refusal::Forgotten(height) => CallError::Forgotten(height),
        }))
    }

    fn is_read(&self) -> bool {
        matches!(self.task, Task::Read(..))
    }

    fn is_resend(&self) -> bool {
        matches!(self.task, Task::Resend(..))
    }

    fn read_unordered(&mut self) {
        self.cannot_order = true;
        self.enter(CallStage::Query);
    }

    fn count_found(
        &mut self,
        session: &mut LedgerSession,
        now: Moment,
        from: Seat,
        found: Found,
    ) -> Option<Result<CallResult, CallError>> {
        let agreed = match &found {
            _ if matches!(self.stage, CallStage::Submit(_)) => return None,
            Found::Read(revision, _) if *revision < self.floor => return None,
            _ => self.tally.count(from, &(2u8, &found)),
        };
        if let Found::Read(revision, _) = &found {
            self.tally.note_read(from, *revision);
        }
        if agreed.len() < self.quorum(session) {
            return None;
        }
        match found {
            Found::Terms { anchor, since: Some(since) } => {
                session.set_terms(now, anchor, since);
                self.wake_at = now;
                None
            }
            Found::Terms { .. } if self.is_read() => {
                self.read_unordered();
                None
            }
            Found::Terms { .. } => Some(Err(CallError::NotWriter(session.identity()?.public()))),
            found => {
                if let Found::Read(revision, _) = found {
                    session.see(revision);
                    session.suspect(self.tally.read_otherwise(revision, &agreed));
                }
                Some(Ok(CallResult::Found(found, agreed)))
            }
        }
    }

    /// Returns the error for a call that has timed out.
    #[must_use]
    pub fn give_up(&self, session: &LedgerSession) -> CallError {
        let file = session.file();
        let quorum = self.quorum(session);
        let answering = self.tally.answering();
        let is_ordered = matches!(self.stage, CallStage::Submit(_));
        let mut why = match answering {
            _ if is_ordered => format!(
                "{answering} of {} machines responded, and this request needs {quorum} matching \
                 responses; deciding a block needs {} machines",
                file.machines(),
                file.strong_quorum()
            ),
            _ if answering < quorum => {
                format!(
                    "{answering} of {} machines responded, and this request needs {quorum}",
                    file.machines()
                )
            }
            _ => format!(
                "fewer than {quorum} of the {} machines returned the same response",
                file.machines()
            ),
        };
        for (seat, failure) in self.tally.failures() {
            why += &format!("\n{seat}: {failure}");
        }
        if self.is_read() && self.cannot_order && answering >= quorum && quorum > file.weak_quorum()
        {
            why += "\n\
                 during concurrent writes, a strong read may have to be ordered in a block, which \
                 needs a writer's key with remaining quota";
        } else if !matches!(self.task, Task::Permissions(_))
            && quorum > file.weak_quorum()
            && self.tally.common_revision(file.weak_quorum()).is_some()
        {
            why += "\nreads with --level weak still work";
        }
        match is_ordered && !self.is_read() {
            true => CallError::Unknown(why),
            false => CallError::Unavailable(why),
        }
    }
}
