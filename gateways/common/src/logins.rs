//! The way into the HTTP and etcd gateways: charges each request, and finds out on whose behalf it runs.
//!
//! A request with known credentials is charged to its user at once. Any other request is charged to its source address
//! until the store has accepted the credentials. So a flood of failed logins through a proxy does not affect the
//! proxy's other users. The cache grants no permission, because the store checks each call again.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use quorate_admin::Access;
use quorate_client::router::{Level, ReadOptions, Refused, Router};
use quorate_client::{Error, ErrorKind};
use quorate_protocol::access::{Denial, Name, Principal, User};
use quorate_protocol::metrics::now_ms;
use quorate_transport::OwnNode;
use quorate_transport::admission::account::{Account, Urgency, accounts};
use quorate_transport::admission::audit;
use quorate_transport::admission::budget::PerKey;
use quorate_transport::admission::owner::SourceAddress;
use quorate_transport::admission::table::LoginCount;
use quorate_transport::listen::port::Visitor;
use quorate_transport::password::PasswordKey;
use quorate_transport::sync::Mutex;
use tokio::sync::Notify;

use crate::passwords::{self, PASSWORD_LASTS_MS, ParsedToken};
use crate::ticket::{Caller, Credentials, Ticket};

/// The maximum number of cached callers.
const KNOWN_MAX: usize = 1 << 12;

/// The time after which a cached caller is checked with the store again.
const CHECK_LASTS_MS: u64 = 1_000;

/// The timeout of each read of the store.
const READ_TIMEOUT: Duration = Duration::from_secs(1);

/// The reason why a request is not let in.
#[derive(Debug)]
pub enum LoginError {
    /// The account has no room for the request.
    Busy,
    /// The pool has no room for the connection.
    Full,
    InvalidToken,
    /// The store has denied the caller, or has not responded.
    Store(Error),
}

impl From<Error> for LoginError {
    fn from(error: Error) -> Self {
        Self::Store(error)
    }
}

#[derive(Debug, PartialEq, Eq, Hash)]
enum CacheKey {
    Certificate(Principal),
    Token(String),
    /// The fields are the source and the user's name.
    Password(SourceAddress, String),
}

#[derive(Debug)]
struct Known {
    caller: Arc<Caller>,
    password: Option<(u64, PasswordKey)>,
    checked_ms: AtomicU64,
}

/// The logins of one gateway.
#[derive(Debug)]
pub struct Logins {
    /// A client with the machine's permissions.
    client: Router,
    node: OwnNode,
    known: Mutex<HashMap<CacheKey, Arc<Known>>>,
    /// Lets parallel requests with the same password wait for one check.
    checks: PerKey<(SourceAddress, String), Checks>,
}

/// The checks of one user's password from one address.
#[derive(Debug, Default)]
struct Checks {
    /// Holds the last failure of the store. The checks that were waiting then share it, instead of failing one by one.
    turn: tokio::sync::Mutex<Option<(Instant, Error)>>,
    ended: Notify,
}

/// Announces the end of a check when it is dropped.
struct Checking<'a>(&'a Notify);

impl Drop for Checking<'_> {
    fn drop(&mut self) {
        self.0.notify_waiters();
    }
}

/// A request that has been charged, and whose caller may not be known yet.
#[derive(Debug)]
pub struct Arrival {
    pub ticket: Arc<Ticket>,
    pub credentials: Credentials,
    known: Option<Arc<Known>>,
}

impl Logins {
    #[must_use]
    pub fn new(client: Router, node: OwnNode) -> Self {
        Self { client, node, known: Mutex::default(), checks: PerKey::default() }
    }

    /// Charges a request of this size. Returns `None` if it must be refused.
    pub(crate) fn admit(
        &self,
        visitor: &Arc<Visitor>,
        credentials: Credentials,
        (bytes, urgency): (usize, Urgency),
    ) -> Option<Arrival> {
        let known = self.find(visitor, &credentials);
        let charge =
            |account: Arc<Account>| account.admit(bytes, urgency).map(|held| (account, held));
        let charge = match known.as_ref().and_then(|it| charge(it.caller.account.clone())) {
            Some(charge) => charge,
            // While access control is off, all clients are one caller. Its other requests must not fail a health check.
            None if known.is_none() || urgency == Urgency::Urgent => {
                let account = source_account(visitor);
                let held =
                    account.admit(bytes, urgency).or_else(|| visitor.spare.try_hold(bytes))?;
                (account, held)
            }
            None => return None,
        };
        let ticket = Ticket::new(visitor, charge, urgency);
        Some(Arrival { ticket, credentials, known })
    }

    /// Authenticates a request, checks that the store accepts its caller, and charges it to that caller.
    pub async fn log_in(&self, arrival: &Arrival) -> Result<Arc<Caller>, LoginError> {
        let visitor = &arrival.ticket.visitor;
        let (caller, is_new) = match &arrival.known {
            Some(known) if self.still_holds(known, arrival).await => (known.caller.clone(), false),
            // Box the future, so that it does not enlarge the future of every request.
            _ => (Box::pin(self.authenticate(arrival)).await?, true),
        };
        if !arrival.ticket.move_to(&caller.account) {
            return Err(LoginError::Busy);
        }
        let is_urgent = arrival.ticket.urgency == Urgency::Urgent;
        let count = visitor.slot.admit(&caller.who, is_urgent).map_err(|_| LoginError::Full)?;
        if is_new || count == LoginCount::First {
            let means = arrival.credentials.means();
            audit::login(&visitor.origin, &caller.who, format_args!("logged in with {means}"));
        }
        Ok(caller)
    }

    /// Exchanges a password for a token, and returns the token with its expiry time. Every machine can verify the
    /// token. Changing the password invalidates it.
    pub async fn issue_token(
        &self,
        visitor: &Visitor,
        (name, password): (&str, &str),
        ttl: Duration,
    ) -> Result<(String, u64), LoginError> {
        let credentials = Credentials::password(name, password);
        let known = self.authenticate_password(visitor, &credentials, (name, password)).await?;
        let name = known.caller.who.name().expect("a password belongs to a user");
        let (_, key) = known.password.as_ref().expect("the login had a password");
        // The password may have changed since it was cached.
        let user = self.user(name).await?;
        let Some((who, user)) = user.and_then(|it| Some((key.log_in(name.clone(), &it)?, it)))
        else {
            self.known.lock().remove(&cache_key(visitor, &credentials));
            return Err(reject(visitor, Some(name)).await);
        };
        known.checked_ms.store(now_ms(), Ordering::Relaxed);
        audit::login(&visitor.origin, &who, "was issued a token");
        Ok(passwords::sign_token(name, &user, key, ttl))
    }

    /// Returns whether access control is on.
    pub async fn is_on(&self) -> Result<bool, Error> {
        self.read(|options| Access::new(&self.client).is_on(options)).await
    }

    fn find(&self, visitor: &Visitor, credentials: &Credentials) -> Option<Arc<Known>> {
        let known = self.known.lock().get(&cache_key(visitor, credentials))?.clone();
        if let Credentials::Password { password, .. } = credentials {
            let (right, _) = known.password.as_ref()?;
            let is_right = *right == passwords::digest_of(password);
            let unused_ms = now_ms().abs_diff(known.checked_ms.load(Ordering::Relaxed));
            return (is_right && unused_ms < PASSWORD_LASTS_MS).then_some(known);
        }
        (!known.caller.login_time_left().is_zero()).then_some(known)
    }

    fn remember(&self, key: CacheKey, known: Arc<Known>) {
        let mut all = self.known.lock();
        if all.len() >= KNOWN_MAX {
            // A user who fills the cache loses only its own entries.
            all.retain(|_, it| !Arc::ptr_eq(&it.caller.account, &known.caller.account));
            if all.len() > KNOWN_MAX / 4 * 3 {
                all.clear();
            }
        }
        all.insert(key, known);
    }

    async fn still_holds(&self, known: &Known, arrival: &Arrival) -> bool {
        let now = now_ms();
        if now.abs_diff(known.checked_ms.load(Ordering::Relaxed)) <= CHECK_LASTS_MS {
            return true;
        }
        known.checked_ms.store(now, Ordering::Relaxed);
        let holds = Box::pin(self.check_with_store(&known.caller)).await.is_ok();
        if !holds {
            self.known.lock().remove(&cache_key(&arrival.ticket.visitor, &arrival.credentials));
        }
        holds
    }

    async fn authenticate(&self, arrival: &Arrival) -> Result<Arc<Caller>, LoginError> {
        let visitor = &*arrival.ticket.visitor;
        let of_certificate = (visitor.principal.clone(), u64::MAX);
        let login = match &arrival.credentials {
            Credentials::Certificate => of_certificate,
            Credentials::Token(token) => match self.user_of_token(token).await? {
                Some(login) => login,
                // Clients keep sending their old token after access control is turned off.
                None if !self.is_on().await? => {
                    return Ok(Arc::new(Caller::new(of_certificate, &self.client, visitor)));
                }
                None => {
                    let why = "rejected a login: the token is forged or no longer valid";
                    audit::refusal(&visitor.origin, &Principal::Unauthenticated, why);
                    return Err(LoginError::InvalidToken);
                }
            },
            credentials @ Credentials::Password { name, password } => {
                let known = self.authenticate_password(visitor, credentials, (name, password));
                return Ok(known.await?.caller.clone());
            }
        };
        Ok(self.accept(login, (visitor, &arrival.credentials), None).await?.caller.clone())
    }

    async fn authenticate_password(
        &self,
        visitor: &Visitor,
        credentials: &Credentials,
        (text, password): (&str, &str),
    ) -> Result<Arc<Known>, LoginError> {
        if let Some(known) = self.find(visitor, credentials) {
            return Ok(known);
        }
        let name = text.parse::<Name>().ok();
        let check = async || -> Result<Option<Arc<Known>>, LoginError> {
            let checked = self.check_password(visitor, name.as_ref(), password).await?;
            let Some((who, key)) = checked else { return Ok(None) };
            let password = Some((passwords::digest_of(password), key));
            self.accept((who, u64::MAX), (visitor, credentials), password).await.map(Some)
        };
        let known = match &name {
            Some(name) if passwords::is_recent(name, password, &visitor.origin) => check().await?,
            _ => self.in_turn(visitor, (credentials, text), check()).await?,
        };
        match (known, &name) {
            (Some(known), _) => Ok(known),
            (None, Some(name)) if !matches!(self.user(name).await, Ok(None)) => {
                Err(reject(visitor, Some(name)).await)
            }
            (None, _) => Err(reject(visitor, None).await),
        }
    }

    /// Runs the check of a password in its turn, unless an earlier check of the same user makes that unnecessary.
    async fn in_turn(
        &self,
        visitor: &Visitor,
        (credentials, name): (&Credentials, &str),
        check: impl Future<Output = Result<Option<Arc<Known>>, LoginError>>,
    ) -> Result<Option<Arc<Known>>, LoginError> {
        let (arrived, account) = (Instant::now(), source_account(visitor));
        let queue = (SourceAddress::of(visitor.origin.ip()), name.to_owned());
        let checks = self.checks.get(queue, Default::default);
        let Some(_waiting) = account.wait_for_login(name.parse().ok()) else {
            // If the queue holds a burst of correct logins, the running check settles this one too.
            let ended = checks.ended.notified();
            if checks.turn.try_lock().is_err() {
                let _ = tokio::time::timeout(3 * READ_TIMEOUT, ended).await;
            }
            return self.find(visitor, credentials).map(Some).ok_or(LoginError::Busy);
        };
        let (mut failure, _checking) = (checks.turn.lock().await, Checking(&checks.ended));
        if let Some(known) = self.find(visitor, credentials) {
            return Ok(Some(known));
        }
        if let Some((_, error)) = failure.as_ref().filter(|(at, _)| *at > arrived) {
            return Err(error.clone().into());
        }
        check.await.inspect_err(|error| match error {
            LoginError::Store(error) if error.kind() == ErrorKind::Unavailable => {
                *failure = Some((Instant::now(), error.clone()));
            }
            _ => {}
        })
    }

    /// Caches a caller, if the store accepts it.
    async fn accept(
        &self,
        login: (Principal, u64),
        (visitor, credentials): (&Visitor, &Credentials),
        password: Option<(u64, PasswordKey)>,
    ) -> Result<Arc<Known>, LoginError> {
        let caller = Arc::new(Caller::new(login, &self.client, visitor));
        let verdict = self.check_with_store(&caller).await?;
        let known = Arc::new(Known { caller, password, checked_ms: now_ms().into() });
        // If no node responds, the request continues and fails with the same error. Nothing is known about its caller.
        if verdict == Verdict::Accepted {
            self.remember(cache_key(visitor, credentials), known.clone());
        }
        Ok(known)
    }

    /// Fails if the store denies the caller all access.
    async fn check_with_store(&self, caller: &Caller) -> Result<Verdict, Error> {
        let check = |options| Access::new(&caller.client).check_login(options);
        let is_denied =
            |it: &Result<(), Error>| matches!(it, Err(Error::Refused(Refused::Denied(_))));
        // Prefer this machine's node, because a stalled peer would delay the request.
        let is_current = self.node.with_standing(|it| it.is_current);
        let nearby = caller.client.via(self.node.address()).ok().filter(|_| is_current);
        let stale = ReadOptions::default().timeout(READ_TIMEOUT).level(Level::Stale);
        let mut checked =
            Access::new(nearby.as_ref().unwrap_or(&caller.client)).check_login(stale).await;
        // The node that served the stale read may not know a new user yet.
        if is_denied(&checked) && caller.who.name().is_some() {
            checked = self.read(check).await;
        }
        match checked {
            Ok(()) => Ok(Verdict::Accepted),
            _ if is_denied(&checked) => checked.map(|()| Verdict::Accepted),
            Err(_) => Ok(Verdict::Unknown),
        }
    }

    async fn check_password(
        &self,
        visitor: &Visitor,
        name: Option<&Name>,
        password: &str,
    ) -> Result<Option<(Principal, PasswordKey)>, Error> {
        let Some(name) = name else { return Ok(None) };
        let Some(user) = self.user(name).await? else { return Ok(None) };
        Ok(passwords::check_password(name, &user, password, &visitor.origin).await)
    }

    /// Returns the token's user and expiry time, or `None` if the token is not valid.
    async fn user_of_token(&self, token: &str) -> Result<Option<(Principal, u64)>, Error> {
        let Some(token) = ParsedToken::parse(token) else { return Ok(None) };
        Ok(self.user(&token.name).await?.and_then(|user| token.verify(&user)))
    }

    async fn user(&self, name: &Name) -> Result<Option<User>, Error> {
        self.read(|options| Access::new(&self.client).user(name, options)).await
    }

    /// Runs `read` linearizably, so that a new password works immediately. During an outage, falls back to a stale read,
    /// so that the status and stale reads still work. The store refuses an old password in either case.
    async fn read<T, Read: Future<Output = Result<T, Error>>>(
        &self,
        read: impl Fn(ReadOptions) -> Read,
    ) -> Result<T, Error> {
        let options = ReadOptions::default().timeout(READ_TIMEOUT);
        if self.node.with_standing(|it| it.is_current || !it.has_caught_up) {
            match read(options).await {
                Err(error) if error.kind() == ErrorKind::Unavailable => {}
                outcome => return outcome,
            }
        }
        read(options.level(Level::Stale)).await
    }
}

#[derive(PartialEq, Eq)]
enum Verdict {
    Accepted,
    /// No node has responded.
    Unknown,
}

fn cache_key(visitor: &Visitor, credentials: &Credentials) -> CacheKey {
    match credentials {
        Credentials::Certificate => CacheKey::Certificate(visitor.principal.clone()),
        Credentials::Token(token) => CacheKey::Token(token.clone()),
        Credentials::Password { name, .. } => {
            CacheKey::Password(SourceAddress::of(visitor.origin.ip()), name.clone())
        }
    }
}

fn source_account(visitor: &Visitor) -> Arc<Account> {
    accounts().of(&Principal::Unauthenticated, visitor.origin.ip())
}

async fn reject(visitor: &Visitor, name: Option<&Name>) -> LoginError {
    passwords::reject_password(name, &visitor.origin).await;
    Error::Refused(Denial::WrongPassword.into()).into()
}
