//! The memory that each principal holds in this process, on all ports together.
//!
//! A request is charged once, at the port where it enters, until its response is written. The response is charged
//! separately, so that requests that wait for room for their responses cannot occupy that room themselves.

use std::net::IpAddr;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use quorate_protocol::access::{Name, Principal};
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::budget::{Budget, Held, PerKey};
use super::limits::{
    ASSURED_UPLOAD_BYTES, GATEWAY_REQUEST_BYTES, Limits, RESERVE_BYTES, USER_IN_FLIGHT_MAX, limits,
};
use super::owner::SourceAddress;
use crate::sync::Mutex;

/// The interval at which the first waiting response of an account looks for room.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// One long upload begins in this interval even without room, because those that hold the room may be stalled.
const LONG_UPLOAD_INTERVAL: Duration = Duration::from_secs(2);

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
    /// The room in `requests` for HTTP/1 bodies. Uploads that wait for it leave room for other requests.
    uploads: Room,
    /// The account's part of the process's room for the longest bodies.
    long_uploads: Room,
    /// When the process last admitted such a body.
    long_upload_at: Arc<Mutex<Instant>>,
    /// Responses that are being built, or that the client has not read.
    pub responses: Arc<Budget>,
    /// The room in `responses` for the changes that watches send, which is at most half of it.
    pub watches: Room,
    /// The calls that this process's node is running on behalf of gateways and observers. A node never cancels a call,
    /// so it can outlive the request that has caused it.
    pub running: Arc<Budget>,
    /// The reads and changes that this process's gateways have sent to the cluster. Further requests wait.
    pub in_flight: Semaphore,
    /// Bounds the results that running reads may return, in KiB. A result is charged only when it has arrived.
    reading: Semaphore,
    reading_kib: usize,
    reserve: Arc<Budget>,
    /// The room in `responses` for all others.
    answers: Room,
    /// The number of password checks that wait, in all and for each user name.
    logins: Arc<Budget>,
    logins_as: PerKey<Option<Name>, Budget>,
}

/// A budget for bodies or responses, and the queue of those that wait for it.
#[derive(Debug)]
pub struct Room {
    pub budget: Arc<Budget>,
    queue: tokio::sync::Mutex<()>,
}

impl Room {
    fn of(budget: Arc<Budget>) -> Self {
        Self { budget, queue: tokio::sync::Mutex::default() }
    }

    /// Waits until there is room for this size, and reserves it. A short body or response never waits.
    ///
    /// The caller must not hold other responses or a turn meanwhile, because the wait lasts until clients read.
    pub async fn reserve(&self, bytes: usize) -> Held {
        if bytes <= GATEWAY_REQUEST_BYTES {
            return self.budget.hold(0);
        }
        let _first = self.queue.lock().await;
        while !self.has_room() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        self.budget.hold(bytes)
    }

    /// Like [`reserve`](Self::reserve), but returns `None` instead of waiting.
    #[must_use]
    pub fn try_reserve(&self, bytes: usize) -> Option<Held> {
        if bytes <= GATEWAY_REQUEST_BYTES {
            return Some(self.budget.hold(0));
        }
        let _first = self.queue.try_lock().ok()?;
        self.has_room().then(|| self.budget.hold(bytes))
    }

    /// There is always room for one long response, whatever other accounts hold. Short ones do not count for that.
    fn has_room(&self) -> bool {
        self.budget.held() <= GATEWAY_REQUEST_BYTES || self.budget.has_room()
    }

    fn is_awaited(&self) -> bool {
        !self.has_room() && self.queue.try_lock().is_err()
    }
}

/// The process's room for the longest bodies, and when it last admitted one.
type LongUploads = (Arc<Budget>, Arc<Mutex<Instant>>);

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
    long_uploads: LongUploads,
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
        let long_uploads =
            (Arc::new(Budget::new(limits.client_bytes / 4)), Arc::new(Mutex::new(Instant::now())));
        let parts = [(); 3].map(|()| clients.part(limits.user_bytes));
        Self {
            limits,
            all: PerKey::default(),
            unauthenticated: Account::new(parts, reserves.part(usize::MAX), &long_uploads, &limits),
            long_uploads,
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
                Account::new(parts, reserve.part(RESERVE_BYTES), &self.long_uploads, &self.limits)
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
            Account::new(parts, self.reserves.part(RESERVE_BYTES), &self.long_uploads, &self.limits)
        })
    }

    /// Returns the memory that all clients hold.
    #[must_use]
    pub fn held_bytes(&self) -> usize {
        self.clients.held() + self.reserves.held() + self.refusals.held()
    }
}

impl Account {
    fn new(
        parts: [Arc<Budget>; 3],
        reserve: Arc<Budget>,
        (long_uploads, long_upload_at): &LongUploads,
        limits: &Limits,
    ) -> Self {
        let [requests, responses, running] = parts;
        let reading_kib = limits.user_bytes >> 10;
        Self {
            changes: requests.part(usize::MAX),
            uploads: Room::of(requests.part(usize::MAX)),
            long_uploads: Room::of(long_uploads.part(usize::MAX)),
            long_upload_at: Arc::clone(long_upload_at),
            watches: Room::of(responses.part(usize::MAX)),
            answers: Room::of(Arc::clone(&responses)),
            requests,
            responses,
            running,
            in_flight: Semaphore::new(USER_IN_FLIGHT_MAX),
            reading: Semaphore::new(reading_kib),
            reading_kib,
            reserve,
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
            // If the account itself holds little beside one upload, other accounts have exhausted the process.
            let upload = self.uploads.budget.held().min(ASSURED_UPLOAD_BYTES);
            let held = budget.held().saturating_sub(upload) + self.reserve.held();
            let holds_little = held + bytes <= RESERVE_BYTES / 2;
            let may_use_reserve = urgency == Urgency::Urgent || holds_little;
            may_use_reserve.then(|| self.reserve.try_hold(bytes))?
        })
    }

    /// Waits for room for a body. Keep both reservations until its request ends.
    pub async fn reserve_upload(&self, bytes: usize) -> (Held, Held) {
        let Room { budget, queue } = &self.long_uploads;
        let mut long = budget.hold(0);
        if bytes > ASSURED_UPLOAD_BYTES {
            let _first = queue.lock().await;
            while !long.grow_to(bytes)
                && self.long_upload_at.lock().elapsed() < LONG_UPLOAD_INTERVAL
            {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            *self.long_upload_at.lock() = Instant::now();
        }
        (self.uploads.reserve(bytes).await, long)
    }

    /// Reserves [`Room`] for a response that is no watch's.
    pub async fn reserve_response(&self, bytes: usize) -> Held {
        self.answers.reserve(bytes).await
    }

    /// Like [`reserve_response`](Self::reserve_response), but returns `None` instead of waiting.
    #[must_use]
    pub fn try_reserve_response(&self, bytes: usize) -> Option<Held> {
        self.answers.try_reserve(bytes)
    }

    /// Runs a read of at most `bytes_max`, and reserves room for its response. Most results are short, and need none. Nothing pays for a result
    /// during a wait, so it is dropped, and read again afterwards. Returns `None` if there is no room within `timeout`.
    pub async fn read<T, E, Read: Future<Output = Result<T, E>>>(
        &self,
        (bytes_max, timeout): (usize, Duration),
        read: impl Fn() -> Read,
        bytes_of: impl Fn(&T) -> usize,
    ) -> Result<Option<(T, Held)>, E> {
        let mut reserved: Option<Held> = None;
        loop {
            let turn = self.reading.acquire_many((bytes_max >> 10).min(self.reading_kib) as u32);
            let Ok(turn) = tokio::time::timeout(timeout, turn).await else { return Ok(None) };
            let found = read().await?;
            drop(turn);
            let bytes = bytes_of(&found);
            reserved.iter_mut().for_each(|room| room.resize(bytes));
            if let Some(room) = reserved.or_else(|| self.try_reserve_response(bytes)) {
                return Ok(Some((found, room)));
            }
            drop(found);
            let reserving = Box::pin(tokio::time::timeout(timeout, self.reserve_response(bytes)));
            let Ok(room) = reserving.await else { return Ok(None) };
            reserved = Some(room);
        }
    }

    pub(crate) fn has_room_for_response(&self) -> bool {
        self.answers.has_room()
    }

    /// Returns whether a response waits for room.
    #[must_use]
    pub fn is_awaited(&self) -> bool {
        self.answers.is_awaited() || self.watches.is_awaited()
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

    #[tokio::test(start_paused = true)]
    async fn stalled_uploads_only_delay_a_long_upload_of_another_user() {
        let accounts = small();
        let [ann, bob, cyd] = ["ann", "bob", "cyd"].map(|name| user(&accounts, name));
        let _stalled = (ann.reserve_upload(15 << 20).await, bob.reserve_upload(15 << 20).await);
        let waiting = tokio::time::timeout(2 * LONG_UPLOAD_INTERVAL, cyd.reserve_upload(15 << 20));
        assert!(waiting.await.is_ok());
    }

    #[tokio::test]
    async fn an_upload_does_not_cost_its_user_the_reserve() {
        let accounts = small();
        let ann = user(&accounts, "ann");
        let _upload = ann.reserve_upload(1 << 20).await;
        let _others = accounts.clients.hold(usize::MAX / 2);
        assert!(ann.admit(REQUEST, Urgency::Ordinary).is_some());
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
    async fn watches_leave_half_of_the_room_and_a_short_read_needs_none() {
        let accounts = small();
        let ann = user(&accounts, "ann");
        let _changes = Vec::from_iter(std::iter::from_fn(|| ann.watches.try_reserve(2 * REQUEST)));
        assert!(ann.responses.held() <= accounts.limits.user_bytes / 2 + 2 * REQUEST);
        let _unread = ann.try_reserve_response(accounts.limits.user_bytes).unwrap();
        for (bytes, is_served) in [(1, true), (1 << 20, false)] {
            let read = ann.read((1 << 20, POLL_INTERVAL), async || Ok::<_, ()>(bytes), |it| *it);
            assert_eq!(read.await.unwrap().is_some(), is_served);
        }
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

    #[tokio::test]
    async fn the_longest_uploads_of_many_users_leave_room_to_run_them() {
        let accounts = Accounts::new(Limits::for_memory(1 << 30));
        let users = Vec::from_iter((0..24).map(|it| user(&accounts, &format!("u{it}"))));
        let admitted = users.iter().filter_map(|it| it.reserve_upload(15 << 20).now_or_never());
        let admitted = Vec::from_iter(admitted);
        assert_eq!(admitted.len(), 2);
        assert!(users[0].run(15 << 20, Urgency::Ordinary).is_some());
        assert!(users[23].reserve_upload(ASSURED_UPLOAD_BYTES).now_or_never().is_some());
    }
}
