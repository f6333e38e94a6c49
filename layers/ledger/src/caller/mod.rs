//! The client's rules: what to ask the machines, and when their replies are enough. It is pure.
//!
//! A [`Call`] goes in rounds. Each sends one question to all machines, and replies of all rounds count together.
//!
//! | task | done at |
//! | --- | --- |
//! | strong write | `2f + 1` equal answers, each with a true proof and signature |
//! | strong read | `2f + 1` equal answers at an equal revision; otherwise it is ordered like a write |
//! | weak write | `f + 1` |
//! | weak read, watch | `f + 1`; if they differ, it asks again at a revision that `f + 1` have |
//!
//! * `session`: what a client remembers between calls.
//! * `tally`: the replies to one question.

mod session;
mod tally;

use bytes::Bytes;
use quorate_protocol::command::Txn;
use quorate_protocol::ids::Revision;
use quorate_protocol::time::{Millis, Moment};

pub use session::LedgerSession;

use crate::format::{
    Action, Ask, Body, Executed, Failure, Found, Height, Outcome, PublicKey, Query,
    REQUEST_BYTES_MAX, Receipt, Refusal, Reply, Request, Seat, WatchQuery, encode,
};
use tally::ReplyTally;

/// How long the first round waits for enough replies. Later ones wait up to four times as long.
const ROUND_TIMEOUT: Millis = Millis(500);

/// How long a round waits for the last machines, once `2f + 1` have replied without agreeing.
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
    /// Has the machines order these actions.
    Submit(Vec<Action>, Strength),
    /// Sends a request again, exactly as it was signed. The call never signs another one, so the actions are applied at
    /// most once, however often the request is sent.
    Resend(Request, Strength),
    Read(Txn, Strength),
    Watch(WatchQuery),
    Writers,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CallResult {
    Ordered(Receipt),
    /// With the machines that agreed.
    Found(Found, Vec<Seat>),
}

/// Why a call has failed. Only after `Unknown` and `Forgotten` may a change have been applied.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    #[error("this request needs a writer's key; specify its file with --identity")]
    NoIdentity,
    #[error(
        "the key {0} is not a writer; the administrator can add it with `quorate ledger allow`"
    )]
    NotWriter(PublicKey),
    #[error(
        "this key has used up its quota; the administrator can raise it with `quorate ledger allow --quota`"
    )]
    OverQuota,
    #[error("a ledger request can have at most {} MiB; split it", REQUEST_BYTES_MAX >> 20)]
    TooLarge,
    #[error("the machines rejected the request as invalid")]
    Invalid,
    /// Only for [`Task::Resend`]. Other calls sign a new request.
    #[error("the writer's permissions changed before the request was applied; sign a new one")]
    Outdated,
    #[error("{0}")]
    Unavailable(String),
    #[error("{0}")]
    Unknown(String),
    #[error("the request is in block {0}, but the machines no longer have its result")]
    Forgotten(Height),
}

/// One question for all machines of the session's file.
#[derive(Clone, Debug)]
pub struct CallRound {
    /// Pass it back with each reply.
    pub question: u32,
    pub ask: Ask,
}

#[derive(Debug)]
enum CallStage {
    /// Asks without ordering.
    Query,
    /// Finds out what a request must name.
    Terms,
    Submit(Request),
}

#[derive(Debug)]
pub struct Call {
    task: Task,
    stage: CallStage,
    /// Rises with the stage and the file. Replies to an earlier question count for nothing.
    question: u32,
    file: u32,
    tally: ReplyTally,
    nonce: u128,
    rounds: u32,
    /// No weak answer is older than this.
    floor: Revision,
    /// The key is not a writer, so a strong read must go on trying without being ordered.
    cannot_order: bool,
    wake_at: Moment,
}

impl Call {
    /// `nonce` is random. Weak reads have at least the revision `at_least`, and all that the session has seen.
    #[must_use]
    pub fn new(session: &LedgerSession, task: Task, nonce: u128, at_least: Revision) -> Self {
        let stage = match &task {
            Task::Submit(..) => CallStage::Terms,
            Task::Resend(request, _) => CallStage::Submit(request.clone()),
            Task::Read(..) | Task::Watch(_) | Task::Writers => CallStage::Query,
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
            cannot_order: session.identity().is_none(),
            wake_at: Moment(0),
        }
    }

    /// When to begin the next round.
    #[must_use]
    pub fn wake_at(&self) -> Moment {
        self.wake_at
    }

    /// The signed request that the machines may still apply, if there is one.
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
        let file = self.file;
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
            Task::Resend(..) | Task::Watch(_) | Task::Writers => unreachable!("these sign nothing"),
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
            Task::Writers | Task::Submit(..) | Task::Resend(..) => Query::Writers,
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

    /// How many equal replies the current question needs.
    fn quorum(&self, session: &LedgerSession) -> usize {
        let strength = match (&self.stage, &self.task) {
            // With fewer, a machine that lags and a liar could give an anchor that has expired.
            (CallStage::Terms, _) => return session.file().strong_quorum(),
            (_, Task::Writers) => Strength::Strong,
            (_, Task::Submit(_, strength) | Task::Resend(_, strength)) => *strength,
            (_, Task::Read(_, strength)) => *strength,
            (_, Task::Watch(_)) => Strength::Weak,
        };
        match strength == Strength::Weak {
            true => session.file().weak_quorum(),
            false => session.file().strong_quorum(),
        }
    }

    /// Takes a machine's reply, or why there is none. Returns the end of the call, if this is it.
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
            Ok(Reply::NewerFile(file)) => {
                session.hear_of_file(from, file);
                None
            }
            Ok(Reply::Executed(executed)) => self.count_executed(session, from, executed),
            Ok(Reply::Refused(why)) => self.count_refusal(session, from, why),
            Ok(Reply::Found { revision, found }) => {
                self.tally.note_revision(from, revision);
                self.count_found(session, now, from, found)
            }
            Ok(Reply::Later | Reply::Heard | Reply::Status(_) | Reply::Blocks(_)) | Err(_) => None,
        };
        self.hurry(session, now);
        ended
    }

    /// Begins the next round sooner if this one is unlikely to do.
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
            // Then all others have failed so, too.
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

    /// A refusal is final, so one honest machine is enough.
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
            Refusal::OverQuota | Refusal::Expired | Refusal::Forgotten(_) if self.is_read() => {
                self.read_unordered();
                return None;
            }
            Refusal::Invalid => CallError::Invalid,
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

    /// The error for a call whose time is up.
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
        } else if !matches!(self.task, Task::Writers)
            && quorum > file.weak_quorum()
            && answering >= file.weak_quorum()
        {
            why += "\nreads with --level weak still work";
        }
        match is_ordered && !self.is_read() {
            true => CallError::Unknown(why),
            false => CallError::Unavailable(why),
        }
    }
}
