//! Users and roles, and what a gateway needs to call on their behalf.

use std::net::IpAddr;

use quorate_protocol::access::{AccessChange, Denial, Name, Principal, Role, SystemKey, User};
use quorate_protocol::command::{Command, Get, Range, Txn};
use quorate_protocol::exact;
use quorate_transport::audit;
use quorate_transport::password::{PasswordKey, WRONG_PASSWORD_DELAY};
use serde::de::DeserializeOwned;

use crate::client::Client;
use crate::error::Error;
use crate::options::{ChangeOptions, ReadOptions};

impl Client {
    /// Changes users and roles, all or nothing. Every request that begins afterwards meets the new rights, except for
    /// weak reads and watches at a node that lags: those see nothing that was written after the change.
    pub async fn change_access(
        &self,
        changes: Vec<AccessChange>,
        options: ChangeOptions,
    ) -> Result<(), Error> {
        self.command(Command::Access(changes), options).await.map(drop)
    }

    /// Whether access control is on. For administrators, like the following.
    pub async fn access_is_on(&self, options: ReadOptions) -> Result<bool, Error> {
        Ok(self.system_key::<()>(&SystemKey::Switch, options).await?.is_some())
    }

    /// One user.
    pub async fn user(&self, name: &Name, options: ReadOptions) -> Result<Option<User>, Error> {
        let user: Option<User> = self.system_key(&SystemKey::User(name.clone()), options).await?;
        Ok(user.filter(|user| !user.is_removed))
    }

    /// One role.
    pub async fn role(&self, name: &Name, options: ReadOptions) -> Result<Option<Role>, Error> {
        self.system_key(&SystemKey::Role(name.clone()), options).await
    }

    /// All users, by name.
    pub async fn users(&self, options: ReadOptions) -> Result<Vec<(Name, User)>, Error> {
        let mut users: Vec<(Name, User)> = self.system_keys(SystemKey::users(), options).await?;
        users.retain(|(_, user)| !user.is_removed);
        Ok(users)
    }

    /// All roles, by name.
    pub async fn roles(&self, options: ReadOptions) -> Result<Vec<(Name, Role)>, Error> {
        self.system_keys(SystemKey::roles(), options).await
    }

    /// Fails unless the store lets this client in at all.
    pub async fn check_login(&self, options: ReadOptions) -> Result<(), Error> {
        self.query(Txn::default(), options).await.map(drop)
    }

    /// Fails unless the store takes this client for an administrator.
    pub async fn check_administrator(&self, options: ReadOptions) -> Result<(), Error> {
        // It may read what an administrator may, so the store would say yes.
        if self.acts_for() == Some(Principal::Observer) {
            let denial = Denial::Observer { what: "do what only root may".to_owned() };
            // No node sees this request, so none logs it.
            audit::refusal(&Principal::Observer, format_args!("denied: {}", denial.brief()));
            return Err(Error::Refused(denial.into()));
        }
        self.access_is_on(options).await.map(drop)
    }

    /// For a gateway: checks a password that came from an address. Returns whom it logs in, with the user's record and
    /// the password's key.
    pub async fn log_in(
        &self,
        (name, password): (&str, &str),
        from: IpAddr,
        options: ReadOptions,
    ) -> Result<Option<(Principal, User, PasswordKey)>, Error> {
        let name = name.parse::<Name>().ok();
        if let Some(name) = &name
            && let Some(user) = self.user(name, options).await?
            && let Some(stored) = user.password
        {
            let key =
                PasswordKey::derive_in_turn(stored.salt, name.as_str(), password, Some(from)).await;
            if let Some(who) = key.log_in(name.clone(), &user) {
                return Ok(Some((who, user, key)));
            }
        }
        let name = name.as_ref().map_or("with an invalid name", Name::as_str);
        audit::refusal(
            &Principal::Stranger,
            format_args!("turned {from} away: wrong password for user {name}"),
        );
        tokio::time::sleep(WRONG_PASSWORD_DELAY).await;
        Ok(None)
    }

    async fn system_key<T: DeserializeOwned>(
        &self,
        key: &SystemKey,
        options: ReadOptions,
    ) -> Result<Option<T>, Error> {
        let (got, _) = self.get(Get::system(Range::Key(key.key())), options).await?;
        Ok(got.items.first().and_then(|item| exact::decode(item.value.as_bytes())))
    }

    async fn system_keys<T: DeserializeOwned>(
        &self,
        range: Range,
        options: ReadOptions,
    ) -> Result<Vec<(Name, T)>, Error> {
        let items = self.list(Get::system(range), options).all().await?;
        let named = items.iter().filter_map(|item| match SystemKey::of(&item.key)? {
            SystemKey::User(name) | SystemKey::Role(name) => {
                Some((name, exact::decode(item.value.as_bytes())?))
            }
            SystemKey::Switch | SystemKey::Rules => None,
        });
        Ok(named.collect())
    }
}
