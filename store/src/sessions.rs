//! Exactly-once execution: keeps the answers that each client may still ask for.
//!
//! The rules, in this order:
//!
//! 1. A request below its client's `done` is a straggler: the client no longer needs the answer.
//! 2. A request whose answer is kept gets that answer.
//! 3. A request born before the last use of a forgotten session may have been executed already. It
//!    has expired, whether its client is known or not.
//! 4. Any other request is new.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use quorate_protocol::command::{ANSWER_BYTES_MAX, Answer, Item, OperationResult};
use quorate_protocol::entry::Token;
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{ClientId, Index, RequestNumber};
use quorate_protocol::mutant::{self, Mutant};
use quorate_protocol::record::Key;
use quorate_protocol::rpc::kv::{ChangeReply, Refused};
use serde::{Deserialize, Serialize};

/// The most sessions. Beyond that the least recently used one is forgotten.
pub(crate) const SESSIONS_MAX: usize = 1 << 16;

/// The most answers that are kept for one client. At the limit, its new requests are refused.
const SESSION_ANSWERS_MAX: usize = 32_768;

/// The same limit in bytes. The last answer may exceed it.
const SESSION_BYTES_MAX: usize = 12 << 20;

/// A session without answers keeps room for at most this many.
const SPARE_ANSWERS_MAX: usize = 8;

// Snapshots do not split a session, and each part of a snapshot must fit into a message.
const _: () = assert!(SESSION_BYTES_MAX + ANSWER_BYTES_MAX + (1 << 20) < 32 << 20);

/// About how much memory a session takes without its answers, and the least that an answer takes.
const SESSION_BYTES: usize = 300;
const ANSWER_BYTES: usize = 200;

/// An answer, and the entry that it belongs to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredAnswer {
    /// The entry. A retry gets that of the first attempt.
    pub entry_id: EntryId,
    /// Its answer.
    pub answer: Answer,
}

/// The result of applying an entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ApplyResult {
    /// It was executed, now or earlier.
    Answer(Arc<StoredAnswer>),
    /// It was not executed now. It may have been before: its client's session was forgotten.
    Expired {
        /// The index of the entry applied now. A request born at this index or later is not expired.
        now: Index,
    },
    /// It was not executed: its client needs no answer any more.
    Outdated,
    /// It was not executed: too many answers are kept for its client.
    Full,
}

impl ApplyResult {
    /// The reply to the client.
    #[must_use]
    pub fn reply(&self) -> ChangeReply {
        match self {
            Self::Answer(answered) => {
                let StoredAnswer { entry_id, answer } = StoredAnswer::clone(answered);
                ChangeReply::Applied { entry_id, answer }
            }
            Self::Expired { now } => ChangeReply::Expired { now: *now },
            // The client does not wait for this reply.
            Self::Outdated => ChangeReply::Unknown,
            Self::Full => ChangeReply::Refused(Refused::TooManyAnswers),
        }
    }
}

/// The answers that one client may still ask for.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Session {
    /// The client needs no answer to any request below this one.
    done: RequestNumber,
    /// The last entry with a request of this client.
    last: Index,
    /// Sorted by request. Nearly all are added at the back, and all leave at the front.
    answers: VecDeque<(RequestNumber, Arc<StoredAnswer>)>,
    /// About how much memory the answers take.
    #[serde(skip)]
    bytes: usize,
}

impl Session {
    pub(crate) fn bytes(&self) -> usize {
        SESSION_BYTES + self.bytes
    }

    /// The position of the answer to a request; as an error, where it belongs.
    fn find(&self, request: RequestNumber) -> Result<usize, usize> {
        if self.answers.back().is_none_or(|(last, _)| *last < request) {
            return Err(self.answers.len());
        }
        self.answers.binary_search_by_key(&request, |(request, _)| *request)
    }

    pub(crate) fn is_sorted(&self) -> bool {
        self.answers.iter().is_sorted_by(|(one, _), (next, _)| one < next)
    }

    /// Computes `bytes`, which snapshots leave out.
    pub(crate) fn counted(mut self) -> Self {
        self.bytes = self.answers.iter().map(|(_, answered)| answer_bytes(&answered.answer)).sum();
        self
    }
}

/// All sessions.
///
/// Invariant: a request that was executed is in its session, or is below the session's `done`, or its
/// entry is at or below `forgotten`.
#[derive(Debug)]
pub(crate) struct Sessions {
    /// The most sessions.
    max: usize,
    clients: BTreeMap<ClientId, Arc<Session>>,
    /// Each client once, by the entry of its last use. That may be outdated: `forget` corrects it.
    used: BTreeMap<Index, ClientId>,
    /// The last use of any forgotten session.
    forgotten: Index,
    bytes: usize,
}

impl Sessions {
    /// Restores the sessions of a snapshot.
    pub(crate) fn load(
        max: usize,
        clients: BTreeMap<ClientId, Arc<Session>>,
        forgotten: Index,
    ) -> Self {
        let used = clients.iter().map(|(client, session)| (session.last, *client)).collect();
        let bytes = clients.values().map(|session| session.bytes()).sum();
        Self { max, clients, used, forgotten, bytes }
    }

    /// Checks the request of the entry `now` against the rules. Returns `None` if it must be executed.
    pub(crate) fn admit(&mut self, token: Token, now: Index) -> Option<ApplyResult> {
        let session = match self.clients.entry(token.client) {
            Entry::Occupied(place) => place.into_mut(),
            Entry::Vacant(_) if token.born < self.forgotten => {
                return Some(ApplyResult::Expired { now });
            }
            Entry::Vacant(place) => {
                self.bytes += SESSION_BYTES;
                self.used.insert(now, token.client);
                place.insert(Arc::default())
            }
        };
        let session = Arc::make_mut(session);
        session.last = now;
        if token.request < session.done {
            return Some(ApplyResult::Outdated);
        }
        session.done = session.done.max(token.done.min(token.request));
        while let Some((_, first)) = session.answers.pop_front_if(|(it, _)| *it < session.done) {
            let bytes = answer_bytes(&first.answer);
            session.bytes -= bytes;
            self.bytes -= bytes;
        }
        if session.answers.capacity() > 4 * session.answers.len() + SPARE_ANSWERS_MAX {
            session.answers.shrink_to(2 * session.answers.len());
        }
        if let Ok(at) = session.find(token.request) {
            return Some(ApplyResult::Answer(Arc::clone(&session.answers[at].1)));
        }
        let is_full =
            session.answers.len() >= SESSION_ANSWERS_MAX || session.bytes >= SESSION_BYTES_MAX;
        let refusal = if token.born < self.forgotten {
            Some(ApplyResult::Expired { now })
        } else {
            is_full.then_some(ApplyResult::Full)
        };
        self.forget();
        refusal
    }

    /// Forgets the least recently used sessions if there are too many.
    fn forget(&mut self) {
        while self.clients.len() > self.max
            && let Some((noted, client)) = self.used.pop_first()
            && let Entry::Occupied(place) = self.clients.entry(client)
        {
            let last = place.get().last;
            if last > noted {
                self.used.insert(last, client);
                continue;
            }
            if !mutant::is_on(Mutant::ForgetSessions) {
                self.forgotten = self.forgotten.max(last);
            }
            self.bytes -= place.remove().bytes();
        }
    }

    /// Keeps the answer to a request that was executed.
    pub(crate) fn keep(&mut self, token: Token, answered: &Arc<StoredAnswer>) {
        if let Some(session) = self.clients.get_mut(&token.client) {
            let bytes = answer_bytes(&answered.answer);
            let session = Arc::make_mut(session);
            let (Ok(at) | Err(at)) = session.find(token.request);
            session.answers.insert(at, (token.request, Arc::clone(answered)));
            session.bytes += bytes;
            self.bytes += bytes;
        }
    }

    pub(crate) fn clients(&self) -> &BTreeMap<ClientId, Arc<Session>> {
        &self.clients
    }

    pub(crate) fn max(&self) -> usize {
        self.max
    }

    pub(crate) fn forgotten(&self) -> Index {
        self.forgotten
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }
}

/// About how much memory an answer takes.
fn answer_bytes(answer: &Answer) -> usize {
    fn results_bytes(results: &[OperationResult]) -> usize {
        let items = |items: &[Item]| items.iter().map(|item| ANSWER_BYTES + item.bytes()).sum();
        let bytes = |done: &OperationResult| match done {
            OperationResult::Get(got) => items(&got.items) + got.next.as_ref().map_or(0, Key::len),
            OperationResult::Delete { previous, .. } => items(previous),
            OperationResult::Put { previous } => {
                items(previous.as_deref().map_or(&[], std::slice::from_ref))
            }
            OperationResult::Txn { results, .. } => results_bytes(results),
        };
        results.iter().map(|done| size_of::<OperationResult>() + bytes(done)).sum()
    }
    ANSWER_BYTES
        + match answer {
            Answer::Txn(result) => results_bytes(&result.results),
            Answer::Failed(failure) => failure.key().map_or(0, Key::len),
            Answer::Done => 0,
        }
}
