//! Authenticates the clients of a gateway, and checks their permissions.

use std::net::IpAddr;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use quorate_admin::Access;
use quorate_client::router::{ReadOptions, Router};
use quorate_client::{Error, Revision};
use quorate_protocol::access::{Denial, NAME_BYTES_MAX, Name, Password, Principal, Proof, User};
use quorate_protocol::metrics::now_ms;
use quorate_protocol::rpc::kv::{Level, PermissionsReply, Principals};
use quorate_transport::admission::audit;
use quorate_transport::dial::stub::within;
use quorate_transport::password::{self, PasswordKey, WRONG_PASSWORD_DELAY};

/// The lifetime of a token. When a token expires, etcd clients log in again automatically.
const TOKEN_LASTS_MS: u64 = 24 * 3_600 * 1_000;

/// The maximum length of a token: a name, two 20-digit numbers, three dots, and 64 bytes in Base64.
pub const TOKEN_BYTES_MAX: usize = NAME_BYTES_MAX + 2 * 20 + 3 + 86;

/// The authentication and permission checks of a gateway. The router must have a machine's permissions.
#[derive(Clone, Copy, Debug)]
pub struct Logins<'a>(&'a Router);

impl<'a> Logins<'a> {
    #[must_use]
    pub fn new(router: &'a Router) -> Self {
        Self(router)
    }

    /// Fails unless the store accepts this client as an administrator.
    pub async fn check_administrator(self, options: ReadOptions) -> Result<(), Error> {
        // Reject observers first. An observer can read everything that an administrator can, so it would pass the
        // store's check below.
        if self.0.acts_for() == Some(Principal::Observer) {
            let denial = Denial::Observer { what: "do what only root may".to_owned() };
            // No node sees this request, so the gateway must log the refusal.
            audit::refusal(&Principal::Observer, format_args!("denied: {}", denial.brief()));
            return Err(Error::Refused(denial.into()));
        }
        Access::new(self.0).is_on(options).await.map(drop)
    }

    /// Verifies a password sent from the address `from`. On success, returns the principal, the user's record and the
    /// password's key.
    pub async fn log_in(
        self,
        (name, password): (&str, &str),
        from: IpAddr,
        options: ReadOptions,
    ) -> Result<Option<(Principal, User, PasswordKey)>, Error> {
        let name = name.parse::<Name>().ok();
        if let Some(name) = &name
            && let Some(user) = Access::new(self.0).user(name, options).await?
            && let Some(stored) = user.password
        {
            let key =
                PasswordKey::derive_in_turn(stored.salt, name.as_str(), password, Some(from)).await;
            if let Some(who) = key.log_in(name.clone(), &user) {
                return Ok(Some((who, user, key)));
            }
        }
        Self::reject(name.as_ref(), from).await;
        Ok(None)
    }

    /// Writes a wrong password to the audit log, and delays the response. `name` is `None` if the client sent an
    /// invalid user name.
    pub async fn reject(name: Option<&Name>, from: IpAddr) {
        let name = name.map_or("with an invalid name", Name::as_str);
        audit::refusal(
            &Principal::Unauthenticated,
            format_args!("rejected a login from {from}: wrong password for user {name}"),
        );
        tokio::time::sleep(WRONG_PASSWORD_DELAY).await;
    }

    /// Exchanges a password for a token, and returns the token with its expiry time. Every machine can verify the
    /// token. Changing the password invalidates it.
    pub async fn issue_token(
        self,
        login @ (name, _): (&str, &str),
        from: IpAddr,
        options: ReadOptions,
    ) -> Result<Option<(String, u64)>, Error> {
        let Some((_, user, key)) = self.log_in(login, from, options).await? else {
            return Ok(None);
        };
        let until_ms = now_ms() + TOKEN_LASTS_MS;
        let claim = format!("{name}.{}.{until_ms}", user.password_set_at);
        Ok(Some((format!("{claim}.{}", BASE64.encode(key.sign(&claim))), until_ms)))
    }

    /// Returns the token's user and expiry time, or `None` if the token is not valid.
    pub async fn user_of_token(
        self,
        token: &str,
        options: ReadOptions,
    ) -> Result<Option<(Principal, u64)>, Error> {
        let Some(ParsedLogin { claim, name, set_at, until_ms, signature }) =
            ParsedLogin::parse(token)
        else {
            return Ok(None);
        };
        let user = Access::new(self.0).user(&name, options).await?;
        let is_signed = |it: Password| password::is_signed(&it.hash, claim, &signature);
        let is_valid =
            user.and_then(|user| user.password).is_some_and(is_signed) && now_ms() < until_ms;
        Ok(is_valid.then(|| (Principal::user(name, Proof::Password(set_at)), until_ms)))
    }

    /// Returns the permissions of the given users, according to the state of the gateway's node.
    pub async fn permissions(
        self,
        of: Vec<Principal>,
        timeout: Duration,
    ) -> Result<PermissionsReply, Error> {
        let node = self.0.calls(Level::Weak);
        node.permissions(within(timeout), Principals(of)).await?.map_err(Error::Refused)
    }
}

/// A parsed token of the form `NAME.SET_AT.UNTIL_MS.SIGNATURE`.
struct ParsedLogin<'a> {
    /// The signed part of the token: everything before the last dot.
    claim: &'a str,
    name: Name,
    /// The revision at which the password was set.
    set_at: Revision,
    until_ms: u64,
    signature: Vec<u8>,
}

impl<'a> ParsedLogin<'a> {
    fn parse(token: &'a str) -> Option<Self> {
        let (claim, signature) = token.rsplit_once('.')?;
        let mut parts = claim.split('.');
        Some(Self {
            claim,
            name: parts.next()?.parse().ok()?,
            set_at: parts.next()?.parse().ok()?,
            until_ms: parts.next()?.parse().ok()?,
            signature: BASE64.decode(signature).ok()?,
        })
    }
}
