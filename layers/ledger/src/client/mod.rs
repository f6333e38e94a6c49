//! The client of a ledger: sockets and timers around the rules in [`caller`](crate::caller).
//!
//! * `backend`: lets the ordinary [`Client`] speak to a ledger.
//! * `survey`: what all machines say of themselves, and who is caught lying.
//! * `auditor`: fetches the blocks for an [`Audit`](crate::audit::Audit).

mod backend;
mod survey;
mod auditor;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt};
use quorate_client::Client;
use quorate_protocol::ids::Revision;
use quorate_protocol::time::Moment;
use quorate_transport::sync::{Mutex, MutexGuard};
use tokio::time::{Instant, sleep_until};

pub use auditor::{AuditReport, Finding};
pub use survey::{Sighting, Survey};

use crate::caller::{Call, CallError, Done, Session, Strength, Task};
use crate::format::{Action, Found, LedgerFile, PublicKey, Receipt, Seat, SecretKey, Writer};
use crate::links::Links;

/// How long after the next round has begun a reply still counts.
const LATE_REPLY: Duration = Duration::from_secs(10);

/// A client of a ledger. Cheap to clone; all clones share their connections, and never go back in time together.
#[derive(Clone, Debug)]
pub struct Ledger {
    shared: Arc<Shared>,
    writes: Strength,
    /// Where [`client`](Self::client) leaves its last receipt, if it keeps them.
    receipt: Option<Arc<Mutex<Option<Receipt>>>>,
}

#[derive(Debug)]
struct Shared {
    session: Mutex<Session>,
    links: Links,
    started: Instant,
}

impl Ledger {
    /// Connects when it is first used. Without an identity it can only read.
    #[must_use]
    pub fn new(file: LedgerFile, identity: Option<SecretKey>) -> Self {
        let links = Links::new(*file.id(), identity.clone().unwrap_or_else(SecretKey::generate));
        let session = Mutex::new(Session::new(file, identity));
        let shared = Arc::new(Shared { session, links, started: Instant::now() });
        Self { shared, writes: Strength::Strong, receipt: None }
    }

    /// The ordinary client, with its reads, writes, transactions, lists and watches. [`Level::Weak`] reads are weak, all
    /// others strong. Leases, locks and cursors are refused.
    ///
    /// [`Level::Weak`]: quorate_client::Level::Weak
    #[must_use]
    pub fn client(&self) -> Client {
        Client::over(Arc::new(self.clone()))
    }

    /// The same client, whose changes are done at `f + 1` answers: committed for good, but a read may not see them yet.
    #[must_use]
    pub fn with_weak_writes(&self) -> Self {
        Self { writes: Strength::Weak, ..self.clone() }
    }

    /// The same client, which has its reads ordered too, and keeps its [last receipt](Self::last_receipt).
    #[must_use]
    pub fn with_receipts(&self) -> Self {
        Self { receipt: Some(Arc::default()), ..self.clone() }
    }

    #[must_use]
    pub fn last_receipt(&self) -> Option<Receipt> {
        self.receipt.as_ref()?.lock().clone()
    }

    /// The newest file that `f + 1` machines have vouched for.
    #[must_use]
    pub fn file(&self) -> LedgerFile {
        self.session().file().clone()
    }

    /// The machines whose answers were found false since this was last called. One that answers after a call has ended
    /// is not noticed.
    #[must_use]
    pub fn take_differed(&self) -> BTreeSet<Seat> {
        self.session().take_differed()
    }

    /// Signs many actions at once, and has them ordered. The receipt has an outcome for each.
    pub async fn submit(
        &self,
        actions: Vec<Action>,
        timeout: Duration,
    ) -> Result<Receipt, CallError> {
        let task = Task::Submit(actions, self.writes);
        match self.run(task, Revision(0), Instant::now() + timeout).await? {
            Done::Ordered(receipt) => Ok(receipt),
            Done::Found(..) => Err(misfit()),
        }
    }

    /// The keys that may sign requests, the administrator's included.
    pub async fn writers(&self, timeout: Duration) -> Result<Vec<(PublicKey, Writer)>, CallError> {
        match self.run(Task::Writers, Revision(0), Instant::now() + timeout).await? {
            Done::Found(Found::Writers(writers), _) => Ok(writers),
            _ => Err(misfit()),
        }
    }

    fn session(&self) -> MutexGuard<'_, Session> {
        self.shared.session.lock()
    }

    fn now(&self) -> Moment {
        Moment(self.shared.started.elapsed().as_micros() as u64)
    }

    async fn run(
        &self,
        task: Task,
        at_least: Revision,
        deadline: Instant,
    ) -> Result<Done, CallError> {
        let mut nonce = [0; 16];
        getrandom::fill(&mut nonce).expect("the system gives out randomness");
        let mut call = Call::new(&self.session(), task, u128::from_le_bytes(nonce), at_least);
        let wake_at = |call: &Call| self.shared.started + Duration::from_micros(call.wake_at().0);
        let mut replies = FuturesUnordered::new();
        loop {
            if Instant::now() >= deadline {
                return Err(call.give_up(&self.session()));
            }
            if call.wake_at() <= self.now() {
                let session = self.session();
                let round = call.next_round(&session, self.now())?;
                let timeout = wake_at(&call).saturating_duration_since(Instant::now()) + LATE_REPLY;
                for (seat, member) in session.file().members() {
                    let reply = self.shared.links.call(member, round.ask.clone(), timeout);
                    let question = round.question;
                    replies.push(async move { ((question, seat), reply.await) });
                }
            }
            tokio::select! {
                Some((from, reply)) = replies.next() => {
                    if let Some(ended) = call.receive(&mut self.session(), self.now(), from, reply) {
                        return ended;
                    }
                }
                () = sleep_until(deadline.min(wake_at(&call))) => {}
            }
        }
    }
}

fn misfit() -> CallError {
    CallError::Unavailable(
        "the answer does not fit the request; do all machines run this release?".to_owned(),
    )
}
