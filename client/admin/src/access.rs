//! Reads and changes users and roles.

use std::time::Duration;

use futures::future::join_all;
use quorate_client::Error;
use quorate_client::router::{ChangeOptions, Level, Listing, ReadOptions, Refused, Router};
use quorate_protocol::access::{AccessChange, Name, Role, SystemKey, User};
use quorate_protocol::command::{Answer, COMMAND_BYTES_MAX, Command, Get, Range, Txn, USERS_MAX};
use quorate_protocol::exact;
use quorate_protocol::ids::{Revision, ShardId};
use quorate_transport::dial::stub::within;
use serde::de::DeserializeOwned;
use tokio::time::{sleep, timeout};

/// The interval between checks of whether a shard has received a change to the users.
const USERS_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The space that a copy of the users leaves for the shard map, and the space that it needs for each record in addition
/// to the key and the value.
const COPY_OVERHEAD_BYTES: usize = 1 << 20;
const COPIED_RECORD_OVERHEAD_BYTES: usize = 5;

/// The users and roles of a cluster. All methods except [`check_login`](Self::check_login) require an administrator.
#[derive(Clone, Copy, Debug)]
pub struct Access<'a>(&'a Router);

impl<'a> Access<'a> {
    #[must_use]
    pub fn new(router: &'a Router) -> Self {
        Self(router)
    }

    /// Changes users and roles atomically. The new permissions apply to every request that starts afterwards. The
    /// exception is a lagging node, which still uses the old permissions for stale reads and watches. Such a node has no
    /// data that was written after the change.
    pub async fn change(
        self,
        changes: Vec<AccessChange>,
        options: ChangeOptions,
    ) -> Result<(), Error> {
        self.0.command(Command::Access(changes), options).await.map(drop)
    }

    /// Calls [`change`](Self::change), then waits up to `wait` for every shard to receive the change. Returns the
    /// shards that may still use the old permissions.
    pub async fn change_everywhere(
        self,
        changes: Vec<AccessChange>,
        options: ChangeOptions,
        wait: Duration,
    ) -> Result<Vec<ShardId>, Error> {
        // List the shards first, because the change may invalidate our login.
        let shards = self.0.shards(wait).await?;
        let (_, answer, _) = self.0.command(Command::Access(changes), options).await?;
        let (Answer::Txn(result), [(_, first), others @ ..]) = (answer, &shards[..]) else {
            return Ok(Vec::new());
        };
        let at_first = users_at(first, wait).await;
        // A command that changed nothing is not copied to the other shards, so do not wait for its revision.
        let wanted = at_first.as_ref().map_or(result.revision, |at| result.revision.min(*at));
        let is_denied = |error: &Error| matches!(error, Error::Refused(Refused::Denied(_)));
        let has_ended_login = at_first.as_ref().is_err_and(is_denied);
        let has_it = |found: Result<Revision, Error>| match found {
            Ok(at) => at >= wanted,
            Err(error) => has_ended_login && is_denied(&error),
        };
        let waits = others.iter().map(|(shard, client)| async {
            let copied = async {
                while !has_it(users_at(client, wait).await) {
                    sleep(USERS_POLL_INTERVAL).await;
                }
            };
            timeout(wait, copied).await.err().map(|_| *shard)
        });
        Ok(join_all(waits).await.into_iter().flatten().collect())
    }

    /// Returns whether access control is enabled.
    pub async fn is_on(self, options: ReadOptions) -> Result<bool, Error> {
        Ok(self.system_key::<()>(&SystemKey::Switch, options).await?.is_some())
    }

    /// Returns the user with this name, if it exists.
    pub async fn user(self, name: &Name, options: ReadOptions) -> Result<Option<User>, Error> {
        let user: Option<User> = self.system_key(&SystemKey::User(name.clone()), options).await?;
        Ok(user.filter(|user| !user.is_removed))
    }

    /// Returns whether a user with this name once existed, and does not exist now.
    pub async fn is_removed(self, name: &Name, options: ReadOptions) -> Result<bool, Error> {
        let user: Option<User> = self.system_key(&SystemKey::User(name.clone()), options).await?;
        Ok(user.is_some_and(|user| user.is_removed))
    }

    /// Returns the decoded value of a user's attribute, if it exists.
    pub async fn attribute<T: DeserializeOwned>(
        self,
        user: &Name,
        name: Name,
        options: ReadOptions,
    ) -> Result<Option<T>, Error> {
        self.system_key(&SystemKey::Attribute { user: user.clone(), name }, options).await
    }

    /// Returns whether the users, roles, attributes and quotas fit into the one command that copies them to a new
    /// shard.
    pub async fn fit_one_copy(self, options: ReadOptions) -> Result<bool, Error> {
        let mut listing = Listing::new(self.0, Get::system(SystemKey::all()), options);
        let mut records = 0;
        let mut bytes = COPY_OVERHEAD_BYTES;
        while let Some(page) = listing.next().await? {
            records += page.len();
            for item in page {
                bytes += item.key.len() + item.value.len() + COPIED_RECORD_OVERHEAD_BYTES;
            }
        }
        Ok(records <= USERS_MAX && bytes <= COMMAND_BYTES_MAX)
    }

    /// Returns the role with this name, if it exists.
    pub async fn role(self, name: &Name, options: ReadOptions) -> Result<Option<Role>, Error> {
        self.system_key(&SystemKey::Role(name.clone()), options).await
    }

    /// Returns all users, sorted by name.
    pub async fn users(self, options: ReadOptions) -> Result<Vec<(Name, User)>, Error> {
        let mut users: Vec<(Name, User)> = self.system_keys(SystemKey::users(), options).await?;
        users.retain(|(_, user)| !user.is_removed);
        Ok(users)
    }

    /// Returns all roles, sorted by name.
    pub async fn roles(self, options: ReadOptions) -> Result<Vec<(Name, Role)>, Error> {
        self.system_keys(SystemKey::roles(), options).await
    }

    /// Checks that the store accepts this client's login.
    pub async fn check_login(self, options: ReadOptions) -> Result<(), Error> {
        self.0.query(Txn::default(), options).await.map(drop)
    }

    async fn system_key<T: DeserializeOwned>(
        self,
        key: &SystemKey,
        options: ReadOptions,
    ) -> Result<Option<T>, Error> {
        let (got, _) = self.0.get(Get::system(Range::Key(key.key())), options).await?;
        Ok(got.items.first().and_then(|item| exact::decode(item.value.as_bytes())))
    }

    async fn system_keys<T: DeserializeOwned>(
        self,
        range: Range,
        options: ReadOptions,
    ) -> Result<Vec<(Name, T)>, Error> {
        let items = Listing::new(self.0, Get::system(range), options).all().await?;
        let named = items.iter().filter_map(|item| match SystemKey::of(&item.key)? {
            SystemKey::User(name) | SystemKey::Role(name) => {
                Some((name, exact::decode(item.value.as_bytes())?))
            }
            _ => None,
        });
        Ok(named.collect())
    }
}

/// Returns how current this shard's copy of the users is, as a revision of the first shard.
async fn users_at(shard: &Router, timeout: Duration) -> Result<Revision, Error> {
    let found = shard.calls(Level::Linearizable).shard(within(timeout), shard.acts_for()).await?;
    Ok(found.map_err(Error::Refused)?.map(|status| status.users_at).unwrap_or_default())
}
