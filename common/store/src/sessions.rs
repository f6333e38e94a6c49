//! Exactly-once execution: stores the results that each client may still ask for.
//!
//! Each request is checked against these rules, in order:
//!
//! 1. A session belongs to the user who started it. No other user can read its results or change it.
//! 2. A request below its client's `done` is outdated: the client no longer needs the result.
//! 3. A request whose result is stored gets that result.
//! 4. A request has expired if it may have been executed already: its start index is before the last use of an
//!    evicted session, or its result may have been dropped. A request has also expired if its start index is after its
//!    own entry, and so comes from disks that were rolled back. We could not determine later whether such a request has run.
//! 5. Any other request is new.
//!
//! All results share one memory budget. When it is exceeded, the store drops the oldest results of the user who uses
//! the most memory. One user's large results therefore do not displace those of other users, even within a gateway's
//! session.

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

/// The limits on the sessions and results that a store keeps. They are part of the state, so all nodes agree on them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionLimits {
    /// The maximum number of sessions. Beyond that, the least recently used session is evicted.
    pub sessions: usize,
    /// The memory budget for all stored results.
    pub answer_bytes: usize,
}

impl Default for SessionLimits {
    fn default() -> Self {
        Self { sessions: 1 << 16, answer_bytes: 64 << 20 }
    }
}

/// The sizes charged for a session, a stored result and each operation result within it, excluding keys and values.
/// Changing one requires a new state machine version.
const SESSION_BYTES: usize = 400;
const ANSWER_BYTES: usize = 300;
const RESULT_BYTES: usize = 80;

/// An answer, and the entry that it belongs to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredAnswer {
    /// The entry that executed the request. A retry gets the entry of the first attempt.
    pub entry_id: EntryId,
    /// The user who made the request, and to whom the result's memory is charged.
    pub user: Option<Name>,
    pub answer: Answer,
}

/// The result of applying an entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ApplyResult {
    /// The request was executed, now or earlier.
    Answer(Arc<StoredAnswer>),
    /// The request was not executed now, but may have been earlier: its session was evicted, or its result was dropped.
    Expired {
        /// The index of the entry applied now. A new request with this or a later start index has not expired.
        now: Index,
    },
    /// The request was not executed, because its client no longer needs the result.
    Outdated,
    /// The request was not executed, because its author lacks the permission.
    Denied(Denial),
}

impl ApplyResult {
    /// The reply to the client.
    #[must_use]
    pub fn reply(&self) -> ChangeReply {
        match self {
            Self::Answer(stored) => ChangeReply::Applied {
                entry_id: stored.entry_id,
                answer: stored.answer.clone(),
                timing: Default::default(),
            },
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
    /// The user who owns the session. `None` if it started while access control was off, in which case every user may
    /// use it.
    owner: Option<Name>,
    /// The client needs no answer to any request below this one.
    done: RequestNumber,
    /// The highest request whose result was dropped to free memory.
    dropped: Option<RequestNumber>,
    /// The last entry with a request of this client.
    last: Index,
    answers: BTreeMap<RequestNumber, Arc<StoredAnswer>>,
}

impl Session {
    /// Returns a copy with only the results after `after`, up to about `bytes_max` bytes. Also returns the size of the
    /// copy and, if more results follow, its last request number. A session is split like this because it can be larger
    /// than a snapshot part.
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

/// The stored results of one user, keyed by entry index.
#[derive(Debug, Default)]
struct UserAnswers {
    answers: BTreeMap<Index, TokenId>,
    bytes: usize,
}

/// The stored results of each user, and their total size.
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
            assert!(account.answers.is_empty(), "every stored result is charged to its user");
            self.users.remove(&stored.user);
        }
    }
}

/// All sessions.
///
/// Invariant: for every request that was executed, one of the following holds. Its result is in its session, its number
/// is below the session's `done`, its number is at most the session's `dropped`, or its entry is at or below
/// `forgotten`.
#[derive(Debug)]
pub(crate) struct Sessions {
    limits: SessionLimits,
    clients: BTreeMap<ClientId, Arc<Session>>,
    /// Lists each client once, keyed by the entry of its last use. The key may be outdated; `forget` corrects it.
    used: BTreeMap<Index, ClientId>,
    /// The most recent use of any evicted session.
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

    /// Checks the request in entry `now` against the rules in the module documentation. `owner` is the user who holds
    /// the token, or `None` while access control is off. Returns `None` if the request must be executed.
    pub(crate) fn admit(
        &mut self,
        token: Token,
        owner: Option<Name>,
        now: Index,
    ) -> Option<ApplyResult> {
        if token.start_index >= now {
            return Some(ApplyResult::Expired { now });
        }
        let session = match self.clients.entry(token.client) {
            Entry::Occupied(place) => {
                if let (Some(user), Some(theirs)) = (owner, &place.get().owner)
                    && user != *theirs
                {
                    let what = "use the token of another user".into();
                    return Some(ApplyResult::Denied(Denial::NoPermission { user, what }));
                }
                place.into_mut()
            }
            Entry::Vacant(_) if token.start_index < self.forgotten => {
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
        let may_have_run =
            token.start_index < self.forgotten || Some(token.request) <= session.dropped;
        self.forget();
        may_have_run.then_some(ApplyResult::Expired { now })
    }

    /// Evicts the least recently used sessions if there are too many.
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
        let earlier = Arc::make_mut(session).answers.insert(token.request, Arc::clone(stored));
        assert!(earlier.is_none(), "a request is executed only once");
        self.accounts.add(token.id(), stored);
        if self.accounts.bytes > self.limits.answer_bytes {
            self.make_room();
        }
    }

    /// Drops results until an eighth of the budget is free, so that the users need not be ranked again for every entry.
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

    /// Drops the results that contain stored keys and values. A retry of such a request has an unknown outcome.
    pub(crate) fn drop_values(&mut self) {
        fn has_items(result: &OperationResult) -> bool {
            match result {
                OperationResult::Get(got) => !got.items.is_empty(),
                OperationResult::Put { previous } => previous.is_some(),
                OperationResult::Delete { previous, .. } => !previous.is_empty(),
                OperationResult::Txn { results, .. } => results.iter().any(has_items),
                OperationResult::Publish | OperationResult::Cursor(_) | OperationResult::Add(_) => {
                    false
                }
            }
        }
        let must_go = |stored: &StoredAnswer| match &stored.answer {
            Answer::Txn(result) => result.results.iter().any(has_items),
            // An error can name a key.
            other => matches!(other, Answer::Failed(_)),
        };
        for session in
            self.clients.values_mut().filter(|it| it.answers.values().any(|it| must_go(it)))
        {
            let session = Arc::make_mut(session);
            for (request, stored) in session.answers.extract_if(.., |_, it| must_go(it)) {
                session.dropped = session.dropped.max(Some(request));
                self.accounts.remove(&stored);
            }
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

/// Returns the approximate memory use of an answer.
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
            OperationResult::Publish | OperationResult::Cursor(_) | OperationResult::Add(_) => 0,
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
