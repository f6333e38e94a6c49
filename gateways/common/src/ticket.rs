//! What a gateway knows about one request: its credentials, its caller, and its charge.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use quorate_admin::Access;
use quorate_client::Error;
use quorate_client::router::command::{
    ANSWER_BYTES_MAX, Item, OperationResult, Range, Txn, TxnResult,
};
use quorate_client::router::{ReadOptions, Router};
use quorate_protocol::access::{Denial, NAME_BYTES_MAX, Principal};
use quorate_protocol::metrics::now_ms;
use quorate_transport::admission::account::{Account, Urgency, accounts};
use quorate_transport::admission::budget::Held;
use quorate_transport::admission::limits::GATEWAY_REQUEST_BYTES;
use quorate_transport::admission::owner::{Owner, SourceAddress};
use quorate_transport::listen::port::Visitor;
use quorate_transport::sync::Mutex;

use crate::passwords::TOKEN_BYTES_MAX;

/// The room that is reserved for one value, or one page of keys or changes, before it is read.
pub const PAGE_BYTES: usize = 1 << 20;

/// The longest password that a request may have.
const PASSWORD_BYTES_MAX: usize = 4 << 10;

/// The proof of identity in a request.
#[derive(Clone)]
pub enum Credentials {
    /// The request has none, so its caller is the owner of the connection's certificate, if any.
    Certificate,
    Token(String),
    Password {
        name: String,
        password: String,
    },
}

impl Credentials {
    /// Overlong credentials are wrong anyway. They are truncated, because logins keep copies of them.
    #[must_use]
    pub fn token(token: &str) -> Self {
        Self::Token(truncated(token, TOKEN_BYTES_MAX + 1))
    }

    #[must_use]
    pub fn password(name: &str, password: &str) -> Self {
        let name = truncated(name, NAME_BYTES_MAX + 4);
        Self::Password { name, password: truncated(password, PASSWORD_BYTES_MAX) }
    }

    pub(crate) fn means(&self) -> &'static str {
        match self {
            Self::Certificate => "a certificate",
            Self::Token(_) => "a token",
            Self::Password { .. } => "a password",
        }
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.means())
    }
}

fn truncated(text: &str, bytes_max: usize) -> String {
    text[..text.floor_char_boundary(bytes_max)].to_owned()
}

/// A principal on whose behalf a gateway calls the store.
#[derive(Debug)]
pub struct Caller {
    pub who: Principal,
    /// A client with the permissions of `who`. The store checks them on each call; a gateway makes no permission
    /// decisions.
    pub client: Router,
    pub account: Arc<Account>,
    /// The expiry time of the caller's token.
    until_ms: u64,
}

impl Caller {
    /// `client` is the machine's own client.
    pub(crate) fn new(
        (who, until_ms): (Principal, u64),
        client: &Router,
        visitor: &Visitor,
    ) -> Self {
        let account = accounts().of(&who, visitor.origin.ip());
        Self { client: client.on_behalf_of(who.clone()), who, account, until_ms }
    }

    /// The gateway itself, with the permissions of its machine.
    #[must_use]
    pub fn machine(client: &Router) -> Arc<Self> {
        let who = Principal::Machine;
        let account = accounts().of(&who, [0; 4].into());
        Arc::new(Self {
            client: client.on_behalf_of(who.clone()),
            who,
            account,
            until_ms: u64::MAX,
        })
    }

    /// Returns the time until the caller's token expires. The gateway must check only the expiry, because the store
    /// detects all other ways in which a login becomes invalid.
    #[must_use]
    pub fn login_time_left(&self) -> Duration {
        Duration::from_millis(self.until_ms.saturating_sub(now_ms()))
    }

    /// Fails unless the store accepts this caller as an administrator.
    pub async fn check_administrator(&self, options: ReadOptions) -> Result<(), Error> {
        // Reject observers first. An observer can read everything that an administrator can, so it would pass the
        // store's check below.
        if self.who == Principal::Observer {
            let denial = Denial::Observer { what: "do what only root may".to_owned() };
            return Err(Error::Refused(denial.into()));
        }
        Access::new(&self.client).is_on(options).await.map(drop)
    }
}

/// Returns the largest answer to a transaction. If the transaction writes, this much is reserved before it runs,
/// because one that has changed keys can no longer be refused.
#[must_use]
pub fn answer_bytes(txn: &Txn) -> usize {
    let reads = txn.footprints().filter(|it| it.reads && !it.counts);
    let each = reads
        .map(|it| if matches!(*it.range, Range::Key(_)) { PAGE_BYTES } else { ANSWER_BYTES_MAX });
    each.sum::<usize>().min(ANSWER_BYTES_MAX)
}

/// Returns the size of the keys and values that a transaction has read.
#[must_use]
pub fn result_bytes(result: &TxnResult) -> usize {
    let each = result.results.iter().map(|result| match result {
        OperationResult::Get(got) => got.items.iter().map(Item::bytes).sum(),
        _ => size_of::<OperationResult>(),
    });
    each.sum()
}

/// The charge for one request. It lasts until the response is written, and keeps the connection busy.
#[derive(Debug)]
pub struct Ticket {
    pub visitor: Arc<Visitor>,
    pub(crate) has_read_body: AtomicBool,
    pub(crate) urgency: Urgency,
    /// The charge for the request without its body.
    head_bytes: usize,
    charge: Mutex<(Arc<Account>, Held)>,
    /// Set for a watch. The first one of a connection has the part of `head_bytes` that the connection pays.
    watch: OnceLock<Option<Held>>,
    /// The room that a long body has waited for.
    upload: Mutex<Option<(Held, Held)>>,
}

impl Ticket {
    pub(crate) fn new(
        visitor: &Arc<Visitor>,
        charge: (Arc<Account>, Held),
        urgency: Urgency,
    ) -> Arc<Self> {
        visitor.slot.begin_requests(1);
        let head_bytes = charge.1.amount();
        Arc::new(Self {
            visitor: visitor.clone(),
            urgency,
            head_bytes,
            charge: Mutex::new(charge),
            watch: OnceLock::new(),
            upload: Mutex::new(None),
            has_read_body: AtomicBool::new(false),
        })
    }

    /// Charges the request to another account. Returns `false` if that account has no room.
    #[must_use]
    pub(crate) fn move_to(&self, account: &Arc<Account>) -> bool {
        let mut charge = self.charge.lock();
        if Arc::ptr_eq(&charge.0, account) {
            return true;
        }
        let held = account.admit(charge.1.amount(), self.urgency);
        held.map(|held| *charge = (account.clone(), held)).is_some()
    }

    /// Returns the account that pays for the request.
    #[must_use]
    pub fn account(&self) -> Arc<Account> {
        self.charge.lock().0.clone()
    }

    /// Makes this request a watch, after its login. The charge for its connection includes `bytes` for one watch.
    pub fn begin_watch(&self, bytes: usize) {
        let included = self.watch.get_or_init(|| self.visitor.first_watch.try_hold(bytes));
        let held = &mut self.charge.lock().1;
        held.resize(held.amount().saturating_sub(included.as_ref().map_or(0, Held::amount)));
    }

    /// Charges a response that is not written yet.
    #[must_use]
    pub fn hold_response(&self, bytes: usize) -> Held {
        let account = self.account();
        let is_watch = self.watch.get().is_some();
        if is_watch { account.watches.budget.hold(bytes) } else { account.responses.hold(bytes) }
    }

    /// Waits for room for a long body, of which `bytes` have arrived. If the length of its `rest` is unknown, waits for room
    /// for a page. Returns `false` after the timeout.
    pub async fn reserve_body(&self, bytes: usize, rest: Option<usize>, timeout: Duration) -> bool {
        let known = bytes + rest.unwrap_or(0);
        if known <= GATEWAY_REQUEST_BYTES || self.upload.lock().is_some() {
            return true;
        }
        let account = self.account();
        let reserving = account.reserve_upload(if rest.is_some() { known } else { PAGE_BYTES });
        let held = Box::pin(tokio::time::timeout(timeout, reserving)).await;
        held.map(|held| *self.upload.lock() = Some(held)).is_ok()
    }

    /// Notes that the body has ended, so that an HTTP/1 connection can carry another request. Keeps at most `bytes` of its
    /// reservation, and returns whether it had more.
    pub fn end_body(&self, bytes: usize) -> bool {
        self.has_read_body.store(true, Ordering::Relaxed);
        let mut upload = self.upload.lock();
        upload
            .as_mut()
            .map(|(room, _)| room)
            .filter(|it| it.amount() > bytes)
            .map(|it| it.shrink_to(bytes))
            .is_some()
    }

    /// Charges the part of the body that is in memory. Returns `false` if the request must be refused.
    #[must_use]
    pub fn hold_body(&self, bytes: usize) -> bool {
        // The charge for the head includes a short body, so that the reserve is enough for a lease renewal.
        let more = bytes.saturating_sub(
            self.head_bytes / 2 + self.upload.lock().as_ref().map_or(0, |(room, _)| room.amount()),
        );
        let included = self.watch.get().into_iter().flatten().map(Held::amount).sum();
        let bytes = (self.head_bytes + more).saturating_sub(included);
        let held = &mut self.charge.lock().1;
        held.shrink_to(bytes);
        held.grow_to(bytes)
    }

    /// Returns the owner of the request's turns.
    #[must_use]
    pub fn owner(&self, who: &Principal) -> Owner {
        Owner::of(who, SourceAddress::of(self.visitor.origin.ip()))
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.visitor.slot.end_requests(1);
    }
}
