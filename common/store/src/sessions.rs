//! Exactly-once execution: keeps the answers that each client may still ask for.
//!
//! The rules, in this order:
//!
//! 1. A session belongs to the user who began it. Nobody else learns its answers, or changes it.
//! 2. A request below its client's `done` is a straggler: the client no longer needs the answer.
//! 3. A request whose answer is kept gets that answer.
//! 4. A request may have been executed already if it was born before the last use of a forgotten session, or if its
//!    answer may have been dropped. It has expired. So has one that was born after its own entry, in a history that was
//!    abandoned: we could not tell later whether it has run.
//! 5. Any other request is new.
//!
//! All answers share one budget. Beyond it, the oldest answers of the user who has most are dropped. So one user's large
//! answers cost the others nothing, also within the session of a gateway.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BinaryHeap};
use std::ops::Bound;
use std::sync::Arc;

use quorate_protocol::access::{Denial, Name};
use quorate_protocol::command::{Answer, Item, OperationResult};
use quorate_protocol::entry::{Token, TokenId};
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{ClientId, Index, RequestNumber};
use quorate_protocol::record::Key;
use quorate_protocol::rpc::kv::{ChangeReply, Refused};
use serde::{Deserialize, Serialize};

/// How much a store remembers of its clients. It is part of the state, so all nodes agree on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionLimits {
    /// The most sessions. Beyond that the least recently used one is forgotten.
    pub sessions: usize,
    /// The budget for all answers.
    pub answer_bytes: usize,
}

impl Default for SessionLimits {
    fn default() -> Self {
        Self { sessions: 1 << 16, answer_bytes: 64 << 20 }
    }
}

/// What a session, an answer and each result in it count, besides keys and values. Part of the rules.
const SESSION_BYTES: usize = 400;
const ANSWER_BYTES: usize = 300;
const RESULT_BYTES: usize = 80;

/// An answer, and the entry that it belongs to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredAnswer {
    /// The entry. A retry gets that of the first attempt.
    pub entry_id: EntryId,
    /// The user for whom it was made, and counts.
    pub user: Option<Name>,
    pub answer: Answer,
}

/// The result of applying an entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ApplyResult {
    /// It was executed, now or earlier.
    Answer(Arc<StoredAnswer>),
    /// It was not executed now. It may have been before: its session was forgotten, or its answer dropped.
    Expired {
        /// The index of the entry applied now. A new request born at this index or later is not expired.
        now: Index,
    },
    /// It was not executed: its client needs no answer any more.
    Outdated,
    /// It was not executed: its author lacks the right.
    Denied(Denial),
}

impl ApplyResult {
    /// The reply to the client.
    #[must_use]
    pub fn reply(&self) -> ChangeReply {
        match self {
            Self::Answer(stored) => {
                ChangeReply::Applied { entry_id: stored.entry_id, answer: stored.answer.clone() }
            }
            Self::Expired { now } => ChangeReply::Expired { now: *now },
            // The client does not wait for this reply.
            Self::Outdated => ChangeReply::Unknown,
            Self::Denied(denial) => ChangeReply::Refused(Refused::Denied(denial.clone())),
        }
    }
}

/// The answers that one client may still ask for.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Session {
    /// `None`: everybody, because it began while access control was off.
    owner: Option<Name>,
    /// The client needs no answer to any request below this one.
    done: RequestNumber,
    /// The highest request whose answer was dropped to make room.
    dropped: Option<RequestNumber>,
    /// The last entry with a request of this client.
    last: Index,
    answers: BTreeMap<RequestNumber, Arc<StoredAnswer>>,
}

impl Session {
    /// A copy with only the answers after `after`, of about `bytes_max` bytes. Also returns its size, and its last
    /// answer if there are more. A session can be larger than a part of a snapshot.
    pub(crate) fn piece(
        &self,
        after: Option<RequestNumber>,
        bytes_max: usize,
    ) -> (Self, usize, Option<RequestNumber>) {
        let mut piece = Self { owner: self.owner.clone(), answers: BTreeMap::new(), ..*self };
        let mut bytes = SESSION_BYTES;
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        for (request, stored) in self.answers.range((from, Bound::Unbounded)) {
            if bytes >= bytes_max
                && let Some(last) = piece.answers.keys().next_back().copied()
            {
                return (piece, bytes, Some(last));
            }
            bytes += answer_bytes(&stored.answer);
            piece.answers.insert(*request, Arc::clone(stored));
        }
        (piece, bytes, None)
    }

    /// Adds the answers of a further piece.
    pub(crate) fn join(&mut self, piece: Self) {
        self.answers.extend(piece.answers);
    }
}

/// The answers that are kept for one user, by their entries.
#[derive(Debug, Default)]
struct UserAnswers {
    answers: BTreeMap<Index, TokenId>,
    bytes: usize,
}

/// The accounts of all users who have answers, and the sum of their bytes.
#[derive(Debug, Default)]
struct Accounts {
    users: BTreeMap<Option<Name>, UserAnswers>,
    bytes: usize,
}

impl Accounts {
    fn add(&mut self, token: TokenId, stored: &StoredAnswer) {
        let bytes = answer_bytes(&stored.answer);
        let account = self.users.entry(stored.user.clone()).or_default();
        account.answers.insert(stored.entry_id.index, token);
        account.bytes += bytes;
        self.bytes += bytes;
    }

    fn remove(&mut self, stored: &StoredAnswer) {
        let bytes = answer_bytes(&stored.answer);
        let account = self.users.get_mut(&stored.user).expect("each answer is in an account");
        account.answers.remove(&stored.entry_id.index);
        account.bytes -= bytes;
        self.bytes -= bytes;
        if account.bytes == 0 {
            self.users.remove(&stored.user);
        }
    }
}

/// All sessions.
///
/// Invariant: a request that was executed is in its session, or is below the session's `done`, or is at most its
/// `dropped`, or its entry is at or below `forgotten`.
#[derive(Debug)]
pub(crate) struct Sessions {
    limits: SessionLimits,
    clients: BTreeMap<ClientId, Arc<Session>>,
    /// Each client once, by the entry of its last use. That may be outdated: `forget` corrects it.
    used: BTreeMap<Index, ClientId>,
    /// The last use of any forgotten session.
    forgotten: Index,
    accounts: Accounts,
}

impl Sessions {
    /// Restores the sessions of a snapshot.
    pub(crate) fn load(
        limits: SessionLimits,
        clients: BTreeMap<ClientId, Arc<Session>>,
        forgotten: Index,
    ) -> Self {
        let used = clients.iter().map(|(client, session)| (session.last, *client)).collect();
        let mut accounts = Accounts::default();
        for (&client, session) in &clients {
            for (&request, stored) in &session.answers {
                accounts.add(TokenId { client, request }, stored);
            }
        }
        Self { limits, clients, used, forgotten, accounts }
    }

    /// Checks the request of the entry `now` against the rules. `owner` is the user who holds the token; `None` while
    /// access control is off. Returns `None` if the request must be executed.
    pub(crate) fn admit(
        &mut self,
        token: Token,
        owner: Option<Name>,
        now: Index,
    ) -> Option<ApplyResult> {
        if token.born >= now {
            return Some(ApplyResult::Expired { now });
        }
        let session = match self.clients.entry(token.client) {
            Entry::Occupied(place) => {
                if let (Some(user), Some(theirs)) = (owner, &place.get().owner)
                    && user != *theirs
                {
                    let what = "use the token of another user".into();
                    return Some(ApplyResult::Denied(Denial::NoRight { user, what }));
                }
                place.into_mut()
            }
            Entry::Vacant(_) if token.born < self.forgotten => {
                return Some(ApplyResult::Expired { now });
            }
            Entry::Vacant(place) => {
                self.used.insert(now, token.client);
                place.insert(Arc::new(Session { owner, ..Session::default() }))
            }
        };
        let session = Arc::make_mut(session);
        session.last = now;
        if token.request < session.done {
            return Some(ApplyResult::Outdated);
        }
        session.done = session.done.max(token.done.min(token.request));
        while let Some(first) = session.answers.first_entry().filter(|it| *it.key() < session.done)
        {
            self.accounts.remove(&first.remove());
        }
        if let Some(stored) = session.answers.get(&token.request) {
            return Some(ApplyResult::Answer(Arc::clone(stored)));
        }
        let may_have_run = token.born < self.forgotten || Some(token.request) <= session.dropped;
        self.forget();
        may_have_run.then_some(ApplyResult::Expired { now })
    }

    /// Forgets the least recently used sessions if there are too many.
    fn forget(&mut self) {
        while self.clients.len() > self.limits.sessions
            && let Some((noted, client)) = self.used.pop_first()
            && let Entry::Occupied(place) = self.clients.entry(client)
        {
            let last = place.get().last;
            if last > noted {
                self.used.insert(last, client);
                continue;
            }
            self.forgotten = self.forgotten.max(last);
            for stored in place.remove().answers.values() {
                self.accounts.remove(stored);
            }
        }
    }

    /// Keeps the answer to a request that was executed.
    pub(crate) fn keep(&mut self, token: Token, stored: &Arc<StoredAnswer>) {
        let Some(session) = self.clients.get_mut(&token.client) else { return };
        Arc::make_mut(session).answers.insert(token.request, Arc::clone(stored));
        self.accounts.add(token.id(), stored);
        if self.accounts.bytes > self.limits.answer_bytes {
            self.make_room();
        }
    }

    /// Drops answers until an eighth of the budget is free, so that it need not rank the users for every entry.
    fn make_room(&mut self) {
        let users = self.accounts.users.iter();
        let mut largest: BinaryHeap<_> = users.map(|(user, it)| (it.bytes, user.clone())).collect();
        while self.accounts.bytes > self.limits.answer_bytes / 8 * 7
            && let Some((_, user)) = largest.pop()
        {
            let oldest = self.accounts.users[&user].answers.values().next().copied();
            let Some(TokenId { client, request }) = oldest else { continue };
            let session = self.clients.get_mut(&client).expect("each answer is in a session");
            let session = Arc::make_mut(session);
            session.dropped = session.dropped.max(Some(request));
            self.accounts.remove(&session.answers.remove(&request).expect("the account has it"));
            largest.extend(
                self.accounts.users.get(&user).map(|account| (account.bytes, user.clone())),
            );
        }
    }

    /// Whether a client has a session that belongs to a user.
    pub(crate) fn is_owned(&self, client: ClientId) -> bool {
        self.clients.get(&client).is_some_and(|session| session.owner.is_some())
    }

    pub(crate) fn clients(&self) -> &BTreeMap<ClientId, Arc<Session>> {
        &self.clients
    }

    pub(crate) fn limits(&self) -> SessionLimits {
        self.limits
    }

    pub(crate) fn forgotten(&self) -> Index {
        self.forgotten
    }

    pub(crate) fn bytes(&self) -> usize {
        self.clients.len() * SESSION_BYTES + self.accounts.bytes
    }

    /// The size of the answers that are kept for a user.
    pub(crate) fn bytes_of(&self, user: &Name) -> usize {
        self.accounts.users.get(&Some(user.clone())).map_or(0, |account| account.bytes)
    }
}

/// About how much memory an answer takes.
pub(crate) fn answer_bytes(answer: &Answer) -> usize {
    fn results_bytes(results: &[OperationResult]) -> usize {
        let items = |items: &[Item]| items.iter().map(|item| ANSWER_BYTES + item.bytes()).sum();
        let bytes = |done: &OperationResult| match done {
            OperationResult::Get(got) => items(&got.items) + got.next.as_ref().map_or(0, Key::len),
            OperationResult::Delete { previous, .. } => items(previous),
            OperationResult::Put { previous } => {
                items(previous.as_deref().map_or(&[], std::slice::from_ref))
            }
            OperationResult::Txn { results, .. } => results_bytes(results),
            OperationResult::Publish | OperationResult::Cursor(_) => 0,
        };
        results.iter().map(|done| RESULT_BYTES + bytes(done)).sum()
    }
    ANSWER_BYTES
        + match answer {
            Answer::Txn(result) => results_bytes(&result.results),
            Answer::Failed(failure) => failure.key().map_or(0, Key::len),
            Answer::Done | Answer::Shard(_) => 0,
        }
}
