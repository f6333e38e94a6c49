//! Authenticates the caller before any of the request body is read.
//!
//! A caller authenticates with the certificate of its connection, or with a token that it obtained with a password. The
//! gateway asks the store whether the caller is accepted. It caches the result for one second, or until the store
//! refuses a request. The cached result only decides whether the gateway reads the body, because the store checks each
//! request again.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

use quorate_admin::Access;
use quorate_client::Error;
use quorate_client::router::{Level, ReadOptions, Refused};
use quorate_gateway::Logins;
use quorate_protocol::access::Principal;
use quorate_protocol::metrics::now_ms;
use quorate_transport::admission::audit;
use quorate_transport::sync::{Mutex, MutexGuard};

use crate::body::CALL_BYTES;
use crate::caller::Caller;
use crate::status::Status;
use crate::{TIMEOUT, errors};

/// The maximum number of cached callers. When the cache is full, it is cleared.
const KNOWN_MAX: usize = 1 << 14;

/// The owner of the connection's certificate, and the token of the request.
pub(crate) type Credentials = (Principal, Option<String>);

/// The lifetime of a cached check. After this time, the gateway checks the caller with the store again before it reads
/// a request body.
const CHECK_LASTS_MS: u64 = 1_000;

/// A caller that the store has accepted.
#[derive(Clone, Debug)]
struct Admitted {
    caller: Arc<Caller>,
    /// The expiry time of the caller's token.
    until_ms: u64,
    checked_ms: u64,
}

type AdmittedLogins = HashMap<Credentials, Admitted>;

#[derive(Debug)]
pub(crate) struct Auth {
    /// The gateway itself, with a machine's permissions. Used for logins, and for methods that need no login.
    pub(crate) gateway: Arc<Caller>,
    known: Mutex<AdmittedLogins>,
}

impl Auth {
    pub(crate) fn new(gateway: Arc<Caller>) -> Self {
        Self { gateway, known: Mutex::default() }
    }

    /// Exchanges a password for a token. Every machine can verify the token. Changing the password invalidates it.
    pub(crate) async fn log_in(
        &self,
        name: &str,
        password: &str,
        from: IpAddr,
    ) -> Result<String, Status> {
        let client = &self.gateway.client;
        let options = self.login_options();
        if !Access::new(client).is_on(options).await.map_err(errors::of)? {
            return Err(errors::auth_off());
        }
        let found = Logins::new(client).issue_token((name, password), from, options).await;
        Ok(found.map_err(errors::of)?.ok_or_else(errors::bad_password)?.0)
    }

    /// Returns the read options for a login. Logins work without a majority, so that serializable reads remain
    /// possible.
    fn login_options(&self) -> ReadOptions {
        options().level(if self.gateway.machine.has_leader() {
            Level::Majority
        } else {
            Level::Weak
        })
    }

    pub(crate) async fn is_on(&self) -> Result<bool, Status> {
        Access::new(&self.gateway.client).is_on(options()).await.map_err(errors::of)
    }

    /// Returns the cached caller, if the store has accepted these credentials before.
    pub(crate) async fn known(&self, credentials: &Credentials) -> Option<Arc<Caller>> {
        let Admitted { caller, until_ms, checked_ms } = self.lock().get(credentials).cloned()?;
        if now_ms().abs_diff(checked_ms) > CHECK_LASTS_MS {
            let _waits = caller.budget.try_hold(CALL_BYTES)?;
            let checked =
                Box::pin(Access::new(&caller.client).check_login(options().level(Level::Weak)))
                    .await;
            // If no node responds, continue, because the client's call will report the same error.
            if matches!(checked, Err(Error::Refused(Refused::Denied(_)))) {
                self.lock().remove(credentials);
                return None;
            }
            self.lock().get_mut(credentials)?.checked_ms = now_ms();
        }
        (now_ms() < until_ms).then_some(caller)
    }

    /// Asks the store whether it accepts a caller, and caches the caller if so.
    pub(crate) async fn admit(&self, credentials: &Credentials) -> Result<Arc<Caller>, Status> {
        let (peer, token) = credentials;
        let (who, until_ms) = match token {
            None => (peer.clone(), u64::MAX),
            Some(token) => match self.user_of(token).await? {
                Some(user) => user,
                // Ignore an invalid token if access control is off, because clients keep sending their old token.
                None if !self.is_on().await? => (peer.clone(), u64::MAX),
                None => {
                    audit::refusal(
                        &Principal::Unauthenticated,
                        "a token is forged or no longer valid",
                    );
                    return Err(errors::bad_token());
                }
            },
        };
        let caller = Caller::new(who, &self.gateway.client, self.gateway.machine.clone());
        // Use a weak read, so that the check works without a majority.
        Access::new(&caller.client)
            .check_login(options().level(Level::Weak))
            .await
            .map_err(errors::of)?;
        let mut known = self.lock();
        if known.len() >= KNOWN_MAX {
            known.clear();
        }
        known.insert(
            credentials.clone(),
            Admitted { caller: caller.clone(), until_ms, checked_ms: now_ms() },
        );
        Ok(caller)
    }

    /// Removes a caller from the cache if a call failed with an authentication error.
    pub(crate) fn note_failure(&self, credentials: &Credentials, status: &Status) {
        if [errors::bad_token(), errors::no_user()].iter().any(|it| it.message == status.message) {
            self.lock().remove(credentials);
        }
    }

    /// Returns the token's user and expiry time, or `None` if the token is not valid.
    async fn user_of(&self, token: &str) -> Result<Option<(Principal, u64)>, Status> {
        let logins = Logins::new(&self.gateway.client);
        logins.user_of_token(token, self.login_options()).await.map_err(errors::of)
    }

    fn lock(&self) -> MutexGuard<'_, AdmittedLogins> {
        self.known.lock()
    }
}

fn options() -> ReadOptions {
    ReadOptions::default().timeout(TIMEOUT)
}
