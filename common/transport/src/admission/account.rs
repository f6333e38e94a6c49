//! The memory that each principal holds in this process, on all ports together.
//!
//! A request is charged once, at the port where it enters, until its response is written. The response is charged
//! separately, so that requests that wait for room for their responses cannot occupy that room themselves.

use std::net::IpAddr;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use quorate_protocol::access::{Name, Principal};
use tokio::sync::Semaphore;

use super::budget::{Budget, Held, PerKey};
use super::limits::{GATEWAY_REQUEST_BYTES, Limits, RESERVE_BYTES, USER_IN_FLIGHT_MAX, limits};
use super::owner::SourceAddress;

/// The interval at which the first waiting response of an account looks for room.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Whether a request may use the whole reserve of its account.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Urgency {
    Ordinary,
    /// A lease renewal or a health check.
    Urgent,
}

/// The budgets of one principal, or of the unauthenticated clients at one source address.
///
/// Keep the account for as long as anything is held in it. Otherwise its owner would get a new, empty account.
#[derive(Debug)]
pub struct Account {
    /// Requests, including watches and lock waits.
    pub requests: Arc<Budget>,
    /// The changes that wait for the account's watches. This is a part of `requests`.
    pub changes: Arc<Budget>,
    /// Responses that are being built, or that the client has not read.
    pub responses: Arc<Budget>,
    /// The calls that this process's node is running on behalf of gateways and observers. A node never cancels a call,
    /// so it can outlive the request that has caused it.
    pub running: Arc<Budget>,
    /// The reads and changes that this process's gateways have sent to the cluster. Further requests wait.
    pub in_flight: Semaphore,
    reserve: Arc<Budget>,
    /// The queue of the responses that wait for room.
    queue: tokio::sync::Mutex<()>,
    /// The number of password checks that wait, in all and for each user name.
    logins: Arc<Budget>,
    logins_as: PerKey<Option<Name>, Budget>,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Holder {
    Source(SourceAddress),
    /// `None` is everybody while access control is off.
    Principal(Option<Name>),
}

/// All accounts of a process.
#[derive(Debug)]
pub struct Accounts {
    limits: Limits,
    all: PerKey<Holder, Account>,
    clients: Arc<Budget>,
    reserves: Arc<Budget>,
    /// The account that the sources divide.
    unauthenticated: Account,
    /// The refusals that clients have not read. They cannot be charged to an account, which had no room.
    pub refusals: Arc<Budget>,
}

/// Returns the accounts of this process.
#[must_use]
pub fn accounts() -> &'static Accounts {
    static ACCOUNTS: LazyLock<Accounts> = LazyLock::new(|| Accounts::new(*limits()));
    &ACCOUNTS
}

impl Accounts {
    #[must_use]
    pub fn new(limits: Limits) -> Self {
        let clients = Arc::new(Budget::new(limits.client_bytes));
        let reserves = Arc::new(Budget::new(limits.reserve_bytes));
        let parts = [(); 3].map(|()| clients.part(limits.user_bytes));
        Self {
            limits,
            all: PerKey::default(),
            unauthenticated: Account::new(parts, reserves.part(usize::MAX), &limits),
            clients,
            reserves,
            refusals: Arc::new(Budget::new(limits.reserve_bytes)),
        }
    }

    /// Returns the account of a client at this address.
    #[must_use]
    pub fn of(&self, who: &Principal, address: IpAddr) -> Arc<Account> {
        if *who == Principal::Unauthenticated {
            let Account { requests, responses, running, reserve, .. } = &self.unauthenticated;
            return self.all.get(Holder::Source(SourceAddress::of(address)), || {
                let parts = [requests, responses, running].map(|all| all.part(usize::MAX));
                Account::new(parts, reserve.part(RESERVE_BYTES), &self.limits)
            });
        }
        self.of_user(who)
    }

    /// Returns the account of a principal, regardless of its address.
    #[must_use]
    pub fn of_user(&self, who: &Principal) -> Arc<Account> {
        self.all.get(Holder::Principal(who.account()), || {
            let bytes_max = if who.is_limited() { self.limits.user_bytes } else { usize::MAX };
            let parts = [(); 3].map(|()| self.clients.part(bytes_max));
            Account::new(parts, self.reserves.part(RESERVE_BYTES), &self.limits)
        })
    }

    /// Returns the memory that all clients hold.
    #[must_use]
    pub fn held_bytes(&self) -> usize {
        self.clients.held() + self.reserves.held() + self.refusals.held()
    }
}

impl Account {
    fn new(parts: [Arc<Budget>; 3], reserve: Arc<Budget>, limits: &Limits) -> Self {
        let [requests, responses, running] = parts;
        Self {
            changes: requests.part(usize::MAX),
            requests,
            responses,
            running,
            in_flight: Semaphore::new(USER_IN_FLIGHT_MAX),
            reserve,
            queue: tokio::sync::Mutex::default(),
            logins: Arc::new(Budget::new(limits.source_logins)),
            logins_as: PerKey::default(),
        }
    }

    /// Charges a request that enters the process. Returns `None` if it must be refused.
    #[must_use]
    pub fn admit(&self, bytes: usize, urgency: Urgency) -> Option<Held> {
        self.hold_in(&self.requests, bytes, urgency)
    }

    /// Charges a call to [`running`](Self::running). Returns `None` if it must be refused.
    #[must_use]
    pub fn run(&self, bytes: usize, urgency: Urgency) -> Option<Held> {
        self.hold_in(&self.running, bytes, urgency)
    }

    fn hold_in(&self, budget: &Arc<Budget>, bytes: usize, urgency: Urgency) -> Option<Held> {
        budget.try_hold(bytes).or_else(|| {
            // If the account itself holds little, other accounts have exhausted the process.
            let holds_little = budget.held() + self.reserve.held() + bytes <= RESERVE_BYTES / 2;
            let may_use_reserve = urgency == Urgency::Urgent || holds_little;
            may_use_reserve.then(|| self.reserve.try_hold(bytes))?
        })
    }

    /// Waits until there is room for a gateway's response of this size, and reserves it. A short response never waits.
    ///
    /// The caller must not hold other responses or a turn meanwhile, because the wait lasts until clients read.
    pub async fn reserve_response(&self, bytes: usize) -> Held {
        if bytes <= GATEWAY_REQUEST_BYTES {
            return self.responses.hold(0);
        }
        let _first = self.queue.lock().await;
        while !self.has_room_for_response() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        self.responses.hold(bytes)
    }

    /// Like [`reserve_response`](Self::reserve_response), but returns `None` instead of waiting.
    #[must_use]
    pub fn try_reserve_response(&self, bytes: usize) -> Option<Held> {
        if bytes <= GATEWAY_REQUEST_BYTES {
            return Some(self.responses.hold(0));
        }
        let _first = self.queue.try_lock().ok()?;
        self.has_room_for_response().then(|| self.responses.hold(bytes))
    }

    /// An account can always have one long response, whatever the others hold. Short ones do not count for that.
    pub(crate) fn has_room_for_response(&self) -> bool {
        self.responses.held() <= GATEWAY_REQUEST_BYTES || self.responses.has_room()
    }

    /// Counts a login that waits for its password check, or for the delay after it. `user` is `None` for the delay.
    /// Returns `None` if too many wait. Guessing one user's password leaves room for the logins of other users.
    #[must_use]
    pub fn wait_for_login(&self, user: Option<Name>) -> Option<Held> {
        self.logins_as.get(user, || Budget::within(&self.logins, usize::MAX)).try_hold(1)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use quorate_protocol::access::Proof;

    use super::*;

    const REQUEST: usize = GATEWAY_REQUEST_BYTES;

    fn small() -> Accounts {
        Accounts::new(Limits::for_memory(256 << 20))
    }

    fn user(accounts: &Accounts, name: &str) -> Arc<Account> {
        let who = Principal::user(name.parse().unwrap(), Proof::Password(Default::default()));
        accounts.of(&who, [10, 0, 0, 1].into())
    }

    fn anonymous(accounts: &Accounts, host: u8) -> Arc<Account> {
        accounts.of(&Principal::Unauthenticated, [10, 0, 0, host].into())
    }

    fn fill(account: &Account) -> Vec<Held> {
        std::iter::from_fn(|| account.admit(REQUEST, Urgency::Ordinary)).collect()
    }

    #[test]
    fn an_exhausted_account_still_renews_its_leases() {
        let accounts = small();
        let ann = user(&accounts, "ann");
        let held = fill(&ann);
        assert_eq!(held.len(), accounts.limits.user_bytes.div_ceil(REQUEST));
        assert!(user(&accounts, "ann").admit(1, Urgency::Ordinary).is_none());
        assert!(ann.admit(REQUEST, Urgency::Urgent).is_some());
        assert!(fill(&user(&accounts, "root")).len() > held.len());
    }

    #[test]
    fn many_greedy_users_stay_within_the_limit_and_shut_nobody_out() {
        let accounts = small();
        let greedy: Vec<_> = (0..5).map(|it| user(&accounts, &format!("u{it}"))).collect();
        let _frames: Vec<_> = greedy.iter().map(|it| it.requests.try_hold(32 << 20)).collect();
        let _held: Vec<_> = greedy.iter().map(|it| fill(it)).collect();
        assert!(accounts.held_bytes() < accounts.limits.client_bytes * 3 / 2);
        let bob = user(&accounts, "bob");
        assert!(fill(&bob).len() >= 8 && bob.try_reserve_response(1 << 20).is_some());
    }

    #[test]
    fn unauthenticated_clients_divide_one_account_by_source() {
        let accounts = small();
        let sources = [1, 2, 3].map(|host| anonymous(&accounts, host));
        let held = sources.each_ref().map(|it| fill(it));
        assert!(held.iter().all(|it| it.len() > 50));
        assert!(accounts.held_bytes() < accounts.limits.user_bytes);
        assert!(anonymous(&accounts, 1).admit(REQUEST, Urgency::Ordinary).is_none());
    }

    #[test]
    fn guesses_for_one_user_leave_room_for_the_logins_of_another() {
        let proxy = anonymous(&small(), 1);
        let wait = |name: &str| proxy.wait_for_login(name.parse().ok());
        let _guesses: Vec<_> = std::iter::from_fn(|| wait("ann")).collect();
        assert!(wait("bob").is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_response_waits_for_room_and_a_short_one_does_not() {
        let accounts = small();
        let ann = user(&accounts, "ann");
        let unread = ann.reserve_response(accounts.limits.user_bytes).await;
        let mut waiting = Box::pin(ann.reserve_response(1 << 20));
        assert!(futures::poll!(&mut waiting).is_pending());
        assert!(ann.reserve_response(REQUEST).now_or_never().is_some());
        drop(unread);
        assert!(ann.try_reserve_response(1 << 20).is_none(), "it would overtake");
        assert_eq!(waiting.await.amount(), 1 << 20);
    }
}
