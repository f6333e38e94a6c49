//! Authenticates a device, and looks up its limits. Whether the store accepts the device is decided later, by its
//! CONNECT transaction.
//!
//! A login takes at most one read of the store, because thousands of devices may log in at once.

use std::collections::BTreeMap;

use quorate_client::Error;
use quorate_client::router::command::{Get, Operation, OperationResult, Range, Txn};
use quorate_client::router::{ReadOptions, Router};
use quorate_gateway::{check_password, reject_password};
use quorate_protocol::access::{Name, Principal, Proof, SystemKey, User};
use quorate_protocol::exact;
use quorate_protocol::record::{Key, Value};
use quorate_transport::admission::audit::{self, Origin};
use rmqtt_codec::v5::{Connect, ConnectAckReason as Reason};
use serde::de::DeserializeOwned;

use super::calls::TIMEOUT;
use crate::attributes::{self, LoginRecord};
use crate::core::UserLimits;
use crate::login_name;
use crate::mosquitto::MosquittoHash;

/// The result of a successful login.
#[derive(Debug)]
pub(super) struct LoggedIn {
    pub(super) who: Principal,
    pub(super) limits: UserLimits,
}

/// Logs a device in. If the device sends no password, its principal is `peer`, which is either the owner of its
/// certificate or an anonymous principal.
///
/// # Errors
/// Fails with the reason code to send to the device.
pub(super) async fn log_in(
    client: &Router,
    connect: &Connect,
    peer: Principal,
    from: &Origin,
) -> Result<LoggedIn, Reason> {
    let credentials = connect.username.as_ref().zip(connect.password.as_ref());
    if credentials.is_none() && peer == Principal::Unauthenticated {
        audit::refusal(from, &peer, "rejected a connection: the MQTT client did not log in");
        return Err(Reason::NotAuthorized);
    }
    let users = match credentials {
        Some((login, _)) => login_name::candidates(login),
        None => peer.name().cloned().into_iter().collect(),
    };
    let found = read(client, &users).await.map_err(|_| Reason::ServerUnavailable)?;
    let who = match credentials {
        None => peer,
        // Many devices send a user name even if none is needed. Ignore it unless such a user exists.
        Some(_) if peer == Principal::Unknown && found.needs_no_login(&users) => peer,
        Some((_, password)) => found.authenticate(&users, password, from).await?,
    };
    let limits = who.name().and_then(|user| found.attribute(user, attributes::limits_name()));
    Ok(LoggedIn { who, limits: limits.unwrap_or_default() })
}

/// Reads the records for a login as one of these users.
async fn read(client: &Router, users: &[Name]) -> Result<LoginState, Error> {
    let mut found = LoginState::default();
    if users.is_empty() {
        return Ok(found);
    }
    let mut ranges = vec![Range::Key(SystemKey::Switch.key())];
    for user in users {
        ranges.push(Range::Key(SystemKey::User(user.clone()).key()));
        ranges.push(SystemKey::attributes_of(user));
    }
    let gets = ranges.into_iter().map(|range| Operation::Get(Get::system(range)));
    let txn = Txn::of(gets.collect::<Vec<_>>());
    let options = ReadOptions::default().timeout(TIMEOUT);
    for result in client.query(txn, options).await?.result.results {
        if let OperationResult::Get(got) = result {
            found.0.extend(got.items.into_iter().map(|item| (item.key, item.value)));
        }
    }
    Ok(found)
}

/// The system keys that one login has read, all at the same revision.
#[derive(Default)]
struct LoginState(BTreeMap<Key, Value>);

impl LoginState {
    /// Returns whether access control is off and none of these users exists.
    fn needs_no_login(&self, users: &[Name]) -> bool {
        let is_on = self.0.contains_key(&SystemKey::Switch.key());
        !is_on && users.iter().all(|name| self.user(name).is_none())
    }

    /// Returns the first of these users that has this password.
    async fn authenticate(
        &self,
        users: &[Name],
        password: &[u8],
        from: &Origin,
    ) -> Result<Principal, Reason> {
        for name in users {
            if let Some(who) = self.check_password(name, password, from).await {
                return Ok(who);
            }
        }
        let name = users.iter().find(|name| self.user(name).is_some());
        reject_password(name, from).await;
        Err(Reason::BadUserNameOrPassword)
    }

    async fn check_password(
        &self,
        name: &Name,
        password: &[u8],
        from: &Origin,
    ) -> Option<Principal> {
        let user = self.user(name)?;
        let login: Option<LoginRecord> = self.attribute(name, attributes::login_name());
        if let Some(hash) = login.as_ref().and_then(|login| login.imported_hash(&user)) {
            let is_correct =
                MosquittoHash::parse(hash).ok()?.verify(password, name, from.ip()).await;
            let proof = Proof::Password(user.password_set_at);
            return is_correct.then(|| Principal::user(name.clone(), proof));
        }
        let password = std::str::from_utf8(password).ok()?;
        Some(check_password(name, &user, password, from).await?.0)
    }

    fn user(&self, name: &Name) -> Option<User> {
        self.get(&SystemKey::User(name.clone())).filter(|user: &User| !user.is_removed)
    }

    fn attribute<T: DeserializeOwned>(&self, user: &Name, name: Name) -> Option<T> {
        self.get(&SystemKey::Attribute { user: user.clone(), name })
    }

    fn get<T: DeserializeOwned>(&self, key: &SystemKey) -> Option<T> {
        exact::decode(self.0.get(&key.key())?.as_bytes())
    }
}
