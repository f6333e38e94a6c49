//! Authentication and authorization of callers.
//!
//! A caller authenticates with the certificate of its connection, or with a token that it got for a password.
//! The access rules are those of this machine's node.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use quorate_client::command::{Command, Range, Txn};
use quorate_protocol::access::{AUDIT, Access, Principal};
use quorate_transport::KnownCluster;
use quorate_transport::password::{self, PasswordKey};

use crate::errors;
use crate::status::Status;

/// How long a token is valid. After that etcd's clients log in again by themselves.
const TOKEN_LASTS: Duration = Duration::from_secs(24 * 3_600);

/// Identifies callers, and has the access rules.
#[derive(Debug)]
pub(crate) struct Auth {
    cluster: KnownCluster,
    /// Whether callers must authenticate even if there are no users.
    needs_login: bool,
}

impl Auth {
    pub(crate) fn new(cluster: KnownCluster, needs_login: bool) -> Self {
        Self { cluster, needs_login }
    }

    /// The cluster id, cut to the 64 bits of etcd.
    pub(crate) fn cluster(&self) -> u64 {
        u64::try_from(self.cluster.id().0 & u128::from(u64::MAX)).unwrap_or_default()
    }

    /// The rules in force. Fails until the node has joined a cluster.
    pub(crate) fn rules(&self) -> Result<Arc<Access>, Status> {
        self.cluster.access().ok_or_else(errors::timed_out)
    }

    /// Derives the key of a password. That is slow on purpose, so it runs on a thread of its own.
    pub(crate) async fn derive(
        &self,
        user: String,
        password: String,
    ) -> Result<PasswordKey, Status> {
        let cluster = self.cluster.id();
        let derive = move || PasswordKey::derive(cluster, &user, &password);
        tokio::task::spawn_blocking(derive).await.map_err(|_| errors::timed_out())
    }

    /// Returns a token for a password. Every machine can check it, and a new password invalidates it.
    pub(crate) async fn log_in(&self, user: String, password: String) -> Result<String, Status> {
        let rules = self.rules()?;
        if !rules.is_on() {
            return Err(errors::auth_off());
        }
        let key = self.derive(user.clone(), password).await?;
        if !key.is_of(&user, &rules) {
            tracing::warn!(target: AUDIT, user, "wrong password");
            return Err(errors::bad_password());
        }
        let until = now() + TOKEN_LASTS.as_secs();
        let mac = password::mac(&key.hash(), &format!("{user} {until}"));
        Ok(format!("{user}.{until}.{mac:x}"))
    }

    /// The caller of a request, authenticated by its token or its connection.
    pub(crate) fn caller(&self, peer: &Principal, token: Option<&str>) -> Result<Caller, Status> {
        let rules = self.rules()?;
        let is_on = rules.is_on();
        let who = match token.filter(|_| is_on) {
            Some(token) => user_of(&rules, token).ok_or_else(|| {
                tracing::warn!(target: AUDIT, "a token is forged or no longer valid");
                errors::bad_token()
            })?,
            None => peer.clone(),
        };
        if (is_on || self.needs_login) && who == Principal::Unknown {
            return Err(errors::no_user());
        }
        let caller = Caller { cluster: self.cluster.clone(), who };
        caller.may_call()?;
        Ok(caller)
    }
}

/// The user of a token, if the token is valid.
fn user_of(rules: &Access, token: &str) -> Option<Principal> {
    let (user, rest) = token.split_once('.')?;
    let (until, mac) = rest.split_once('.')?;
    let password = rules.users.get(user)?.password?;
    let is_good = password::mac(&password, &format!("{user} {until}"))
        == u128::from_str_radix(mac, 16).ok()?;
    (is_good && until.parse::<u64>().ok()? > now()).then(|| Principal::User(user.to_owned()))
}

/// The seconds since 1970.
fn now() -> u64 {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs()
}

/// An authenticated caller. Each check uses the rules in force at that moment.
#[derive(Clone)]
pub(crate) struct Caller {
    cluster: KnownCluster,
    who: Principal,
}

impl Caller {
    /// Fails if the user was removed. The user's certificate is still valid then.
    pub(crate) fn may_call(&self) -> Result<(), Status> {
        self.check(|rules| (!rules.knows(&self.who)).then(|| (Range::all(), false)))
    }

    pub(crate) fn may(&self, command: &Command) -> Result<(), Status> {
        self.check(|rules| rules.denies(&self.who, command))
    }

    pub(crate) fn may_txn(&self, txn: &Txn) -> Result<(), Status> {
        self.check(|rules| rules.denies_txn(&self.who, txn))
    }

    pub(crate) fn may_read(&self, range: &Range) -> Result<(), Status> {
        self.check(|rules| (!rules.allows(&self.who, range, false)).then(|| (range.clone(), false)))
    }

    pub(crate) fn may_write(&self, range: &Range) -> Result<(), Status> {
        self.check(|rules| (!rules.allows(&self.who, range, true)).then(|| (range.clone(), true)))
    }

    pub(crate) fn may_administer(&self) -> Result<(), Status> {
        self.check(|rules| (!rules.is_administrator(&self.who)).then(|| (Range::all(), true)))
    }

    fn check(&self, denied: impl Fn(&Access) -> Option<(Range, bool)>) -> Result<(), Status> {
        let rules = self.cluster.access().ok_or_else(errors::timed_out)?;
        let Some((keys, writes)) = denied(&rules) else { return Ok(()) };
        tracing::warn!(target: AUDIT, who = %self.who, %keys, writes, "denied");
        Err(errors::denied())
    }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::access::{AccessChange, ROOT};
    use quorate_protocol::settings::Settings;

    use super::*;
    use crate::status::Code;

    #[test]
    fn the_certificate_of_a_removed_user_is_refused() {
        let (cluster, mut settings) = (KnownCluster::default(), Settings::default());
        let auth = Auth::new(cluster.clone(), true);
        for user in [ROOT, "alice"] {
            let user = AccessChange::SetUser { user: user.to_owned(), password: None };
            settings.change_access(user).unwrap();
        }
        cluster.apply_settings(&settings);
        let alice = Principal::User("alice".to_owned());
        let caller = auth.caller(&alice, None).unwrap();
        settings.change_access(AccessChange::RemoveUser { user: "alice".to_owned() }).unwrap();
        cluster.apply_settings(&settings);
        for refused in [caller.may_call(), auth.caller(&alice, None).map(drop)] {
            assert_eq!(refused.unwrap_err().code, Code::PermissionDenied);
        }
    }
}
