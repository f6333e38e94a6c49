//! The ledger client, which adds sockets and timers to the protocol logic in [`caller`](crate::caller).
//!
//! The submodules are:
//! * `error`: the error type.
//! * `reads`: lists and watches.
//! * `administration`: motions, surveys, audits and the renewal of receipts.

mod error;
mod reads;
mod administration;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt};
use quorate_protocol::command::{Get, Item, Range, Txn, TxnResult};
use quorate_protocol::ids::Revision;
use quorate_protocol::record::{Key, Value};
use quorate_protocol::time::Moment;
use quorate_transport::sync::{Mutex, MutexGuard};
use tokio::time::{Instant, sleep_until};

pub use administration::Renewal;
pub use error::Error;
pub use reads::{Changes, Listing};

use crate::caller::{Call, CallError, CallResult, LedgerSession, Strength, Task};
use crate::format::{
    Action, Failure, Found, LedgerFile, Outcome, Receipt, Request, Seat, SecretKey,
};
use crate::links::Links;
use error::MISMATCH;

/// The time for which a reply is still accepted after the next round has started.
const LATE_REPLY: Duration = Duration::from_secs(10);

/// A ledger client. Cloning is cheap, and all clones share their connections. Once a clone has seen a state, no clone
/// reads an older state.
#[derive(Clone, Debug)]
pub struct Ledger {
    shared: Arc<ClientInner>,
}

#[derive(Debug)]
struct ClientInner {
    session: Mutex<LedgerSession>,
    links: Links,
    started: Instant,
}

/// The options of one request.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// The required strength. A weak request completes with `f + 1` equal answers. A weak write is committed
    /// permanently, but a read may not see it yet. A weak read may be stale.
    pub strength: Strength,
    pub timeout: Duration,
}

impl Options {
    #[must_use]
    pub const fn strong(timeout: Duration) -> Self {
        Self { strength: Strength::Strong, timeout }
    }
}

impl Default for Options {
    fn default() -> Self {
        Self::strong(Duration::from_secs(10))
    }
}

/// The result of an ordered transaction, with the receipt that proves it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Committed {
    pub result: TxnResult,
    pub receipt: Receipt,
}

/// Decodes the receipt of a request with one transaction.
impl TryFrom<Receipt> for Committed {
    type Error = Error;

    fn try_from(receipt: Receipt) -> Result<Self, Error> {
        match receipt.decode_outcomes().pop() {
            Some(Outcome::Txn(result)) => Ok(Self { result, receipt }),
            Some(Outcome::Failed(failure)) => {
                Err(Error::Failed { failure, receipt: receipt.into() })
            }
            Some(Outcome::Done) | None => {
                Err(Error::Unknown { request: receipt.request, why: MISMATCH.to_owned() })
            }
        }
    }
}

impl Ledger {
    /// Creates a client, which connects on first use. A client without an identity can only read.
    #[must_use]
    pub fn new(file: LedgerFile, identity: Option<SecretKey>) -> Self {
        let links = Links::new(*file.id(), identity.clone().unwrap_or_else(SecretKey::generate));
        let session = Mutex::new(LedgerSession::new(file, identity));
        Self { shared: Arc::new(ClientInner { session, links, started: Instant::now() }) }
    }

    /// Returns the newest ledger file that `f + 1` machines have confirmed.
    #[must_use]
    pub fn file(&self) -> LedgerFile {
        self.session().file().clone()
    }

    /// Returns the machines that gave provably wrong answers since the last call of this method. An answer that arrives
    /// after its request has completed is not checked.
    #[must_use]
    pub fn take_differed(&self) -> BTreeSet<Seat> {
        self.session().take_differed()
    }

    /// Writes a value.
    pub async fn write(
        &self,
        key: impl Into<Key>,
        value: impl Into<Value>,
        options: Options,
    ) -> Result<Committed, Error> {
        self.txn(Txn::put(key, value), options).await
    }

    /// Submits a transaction to be ordered. Use this method also to get a receipt for a read.
    pub async fn txn(&self, txn: Txn, options: Options) -> Result<Committed, Error> {
        check_limits(&txn)?;
        self.submit(vec![Action::Txn(txn)], options).await?.try_into()
    }

    /// Signs several actions as one request, and submits it to be ordered. The receipt contains an outcome for each
    /// action. If the future is dropped, the actions may still be applied.
    pub async fn submit(&self, actions: Vec<Action>, options: Options) -> Result<Receipt, Error> {
        self.order(Task::Submit(actions, options.strength), options.timeout).await
    }

    /// Sends the request of an [`Error::Unknown`] again. The request is applied at most once, and the receipt describes
    /// its first execution. Any client of the same ledger can resend the request. It needs a listed key only if the
    /// request exceeds 64 KiB.
    ///
    /// The outcome stays unknown if too few machines answer, or if they no longer remember the request.
    pub async fn resend(&self, request: Request, options: Options) -> Result<Receipt, Error> {
        // If the request was signed for another ledger, this ledger would refuse it. That refusal would not show
        // whether the other ledger applied the request, so the outcome stays unknown.
        if !request.is_signed(self.file().id()) {
            let why = "the request was signed for another ledger".to_owned();
            return Err(Error::Unknown { request, why });
        }
        self.order(Task::Resend(request, options.strength), options.timeout).await
    }

    /// Reads a key, without a receipt.
    pub async fn read(&self, key: impl Into<Key>, options: Options) -> Result<Option<Item>, Error> {
        Ok(self.query(Txn::get(key), options).await?.item().cloned())
    }

    /// Runs a transaction that only reads, without a receipt.
    pub async fn query(&self, txn: Txn, options: Options) -> Result<TxnResult, Error> {
        check_limits(&txn)?;
        if !txn.is_read() {
            return Err(Error::Invalid("a read cannot change keys".to_owned()));
        }
        match self.run(Task::Read(txn, options.strength), options.timeout).await? {
            CallResult::Found(Found::Read(_, result), _) => result.map_err(Error::Unreadable),
            CallResult::Found(..) => Err(Error::mismatch()),
            CallResult::Ordered(receipt) => match Committed::try_from(receipt) {
                Ok(committed) => Ok(committed.result),
                Err(Error::Failed { failure: Failure::Store(error), .. }) => {
                    Err(Error::Unreadable(error))
                }
                Err(error) => Err(error),
            },
        }
    }

    /// Lists a range in pages.
    #[must_use]
    pub fn list(&self, get: Get, options: Options) -> Listing {
        Listing::new(self.clone(), get, options)
    }

    /// Watches a range: returns each change after a revision exactly once, in order.
    #[must_use]
    pub fn changes(&self, range: Range, after: Revision) -> Changes {
        Changes::new(self.clone(), range, after)
    }

    async fn order(&self, task: Task, timeout: Duration) -> Result<Receipt, Error> {
        match self.run(task, timeout).await? {
            CallResult::Ordered(receipt) => Ok(receipt),
            // A call accepts a query result only while it has no request in flight, so nothing was applied.
            CallResult::Found(..) => Err(Error::mismatch()),
        }
    }

    fn session(&self) -> MutexGuard<'_, LedgerSession> {
        self.shared.session.lock()
    }

    fn now(&self) -> Moment {
        Moment(self.shared.started.elapsed().as_micros() as u64)
    }

    async fn run(&self, task: Task, timeout: Duration) -> Result<CallResult, Error> {
        let mut nonce = [0; 16];
        getrandom::fill(&mut nonce).expect("the system gives out randomness");
        let mut call = Call::new(&self.session(), task, u128::from_le_bytes(nonce), Revision(0));
        let ended = self.drive(&mut call, Instant::now() + timeout).await;
        ended.map_err(|error| Error::of_call(error, call.request()))
    }

    async fn drive(&self, call: &mut Call, deadline: Instant) -> Result<CallResult, CallError> {
        let wake_at = |call: &Call| self.shared.started + Duration::from_micros(call.wake_at().0);
        let mut replies = FuturesUnordered::new();
        loop {
            if Instant::now() >= deadline {
                return Err(call.give_up(&self.session()));
            }
            if call.wake_at() <= self.now() {
                let session = self.session();
                let round = call.next_round(&session, self.now())?;
                let timeout = wake_at(call).saturating_duration_since(Instant::now()) + LATE_REPLY;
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
                () = sleep_until(deadline.min(wake_at(call))) => {}
            }
        }
    }
}

/// Checks a transaction's limits on the client. The machines cannot decode a transaction that exceeds the limits, so
/// they could not report the reason.
fn check_limits(txn: &Txn) -> Result<(), Error> {
    txn.validation_error().map_or(Ok(()), |why| Err(Error::Invalid(why)))
}
