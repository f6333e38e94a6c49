//! Permissions: the single function that authorizes requests, based on the users and roles in the state.

use quorate_protocol::access::{
    AccessChange, Author, DEVICE_ROLE, Denial, Forbidden, Grant, Identity, MissingGrant, Name,
    Permissions, Principal, Proof, Role, SuggestedRole, SystemKey, USER_PLACEHOLDER, User,
};
use quorate_protocol::command::{Command, CursorName, Range, ShardCommand, Txn};
use quorate_protocol::exact;
use quorate_protocol::ids::LeaseId;
use quorate_protocol::record::Key;
use serde::de::DeserializeOwned;

use crate::Store;

/// The maximum number of a lease's keys whose permissions one command checks.
const CHECKED_KEYS_MAX: usize = 1_000;

/// An action that requires authorization.
#[derive(Clone, Copy, Debug)]
pub enum Action<'a> {
    /// Read information that is available to every user, such as the time to live of a lease.
    Inquire,
    /// Read or watch a range.
    Read(&'a Range),
    Txn(&'a Txn),
    Command(&'a Command),
    /// Run a layer's transaction that a gateway has sent. Layer keys are accessed with the gateway's permissions, and
    /// are not checked against the user's.
    Layer(&'a Txn),
    /// Move a cursor, or remove it.
    UseCursor(&'a CursorName),
    /// Renew a lease, revoke it, or attach a key to it.
    UseLease(LeaseId),
    /// Read information that only an administrator may see.
    Administer,
}

impl<'a> Action<'a> {
    /// Returns the action that the author of an entry requests.
    fn of(author: &Author, command: &'a Command) -> Self {
        match command {
            Command::Layer { txn, .. } if author.via.is_gateway() => Self::Layer(txn),
            _ => Self::Command(command),
        }
    }
}

impl Store {
    /// Checks whether `who` may perform `action` in the current state. Every permission is decided here (INV-13).
    ///
    /// # Errors
    /// Fails with the reason for the denial.
    pub fn authorize(&self, who: &Principal, action: Action<'_>) -> Result<(), Denial> {
        let permissions = self.permissions_in(who, matches!(action, Action::Layer(_)))?;
        if permissions == Permissions::All {
            return Ok(());
        }
        if let Action::Command(Command::Access(changes)) = action
            && is_own_password(who, changes)
        {
            return Ok(());
        }
        let name = who.account().expect("only users and observers have limited permissions");
        let is_observer = *who == Principal::Observer;
        let user = LimitedUser { store: self, name: &name, permissions, is_observer };
        user.check(action).map_err(|what| match is_observer {
            true => Denial::Observer { what: what.to_string() },
            false => Denial::NoPermission { user: name.clone(), what },
        })
    }

    /// Like [`authorize`](Self::authorize), but for a command. Fewer commands are allowed through an observer, because
    /// the observer's operator is not trusted.
    ///
    /// # Errors
    /// Fails with the reason why the command must not run.
    pub fn authorize_command(&self, author: &Author, command: &Command) -> Result<(), Denial> {
        if author.involves_observer() {
            let deny = |what: &str| Err(Denial::Observer { what: what.to_owned() });
            if self.access_is_on() && self.permissions(&author.who)? == Permissions::All {
                return deny("change anything for root, or for a user with root's role");
            }
            match command {
                Command::Txn(_) | Command::Layer { .. } | Command::Compact { .. } => {}
                Command::Grant { .. } | Command::Revoke { .. } => {}
                Command::Shard(command) if command.txn().is_some() => {}
                Command::Shard(command)
                    if matches!(**command, ShardCommand::Finish { commit: false, .. }) => {}
                _ => return deny("change users, roles or the cluster"),
            }
        }
        let is_from_recovery_task =
            matches!(command, Command::Shard(command) if command.is_from_recovery_task());
        if is_from_recovery_task && author.who != Principal::Machine {
            let user = author.who.account().ok_or(Denial::NoLogin)?;
            return Err(Denial::NoPermission { user, what: "do what only a machine may".into() });
        }
        self.authorize(&author.who, Action::of(author, command))
    }

    /// Returns the keys that `who` may read and write. A gateway uses this to filter a change that it delivers to many
    /// users.
    ///
    /// # Errors
    /// Fails if `who` has no valid login and the store requires one, or if the login has been invalidated.
    pub fn permissions(&self, who: &Principal) -> Result<Permissions, Denial> {
        self.permissions_in(who, true)
    }

    fn permissions_in(&self, who: &Principal, is_layer: bool) -> Result<Permissions, Denial> {
        let identity = match who {
            Principal::Machine => return Ok(Permissions::All),
            Principal::Unknown | Principal::Observer if !self.access_is_on() => {
                return Ok(Permissions::All);
            }
            Principal::Observer => {
                let reads_all = Grant { keys: Range::all(), read: true, write: false };
                return Ok(Permissions::Granted(vec![reads_all]));
            }
            Principal::Unknown | Principal::Unauthenticated => return Err(Denial::NoLogin),
            Principal::User(identity) => identity,
        };
        let name = &identity.name;
        let ended = || Denial::LoginEnded { user: name.clone() };
        // An invalidated login stays invalid even while access control is off.
        let user: User = self.system(&SystemKey::User(name.clone())).unwrap_or_else(User::absent);
        if !is_valid(identity, &user) {
            return Err(ended());
        }
        if !self.access_is_on() {
            return Ok(Permissions::All);
        }
        if user.is_removed {
            return Err(ended());
        }
        if name.is_root() || user.roles.iter().any(Name::is_root) {
            return Ok(Permissions::All);
        }
        if !is_layer && user.roles.iter().any(|it| it.as_str() == DEVICE_ROLE) {
            return Err(Denial::Device { user: name.clone() });
        }
        let roles = user.roles.into_iter().filter_map(|it| self.system(&SystemKey::Role(it)));
        let grants = roles.flat_map(|role: Role| role.grants).map(|grant| expand(grant, name));
        Ok(Permissions::Granted(grants.collect()))
    }

    /// Returns whether access control is on, so that clients need to log in and have permissions.
    #[must_use]
    pub fn access_is_on(&self) -> bool {
        self.records.has_switch()
    }

    /// Returns the user with this name, unless the user does not exist or was removed.
    #[must_use]
    pub fn user(&self, name: &Name) -> Option<User> {
        self.system(&SystemKey::User(name.clone())).filter(|user: &User| !user.is_removed)
    }

    /// The decoded value of a system key.
    pub(crate) fn system<T: DeserializeOwned>(&self, key: &SystemKey) -> Option<T> {
        let key = key.key();
        let record = self.records.get(&key)?;
        self.check(record);
        exact::decode(record.value())
    }

    /// Returns the user who owns anything that `who` creates now. Returns `None` while access control is off, which
    /// means that every user may use it.
    pub(crate) fn owner(&self, who: &Principal) -> Option<Name> {
        if self.access_is_on() { who.account() } else { None }
    }
}

/// Returns whether a user only replaces the password that the user has logged in with. A certificate does not suffice,
/// because a password that it has set would outlive its revocation.
fn is_own_password(who: &Principal, changes: &[AccessChange]) -> bool {
    let (Principal::User(identity), [AccessChange::SetPassword { user, password: Some(_) }]) =
        (who, changes)
    else {
        return false;
    };
    *user == identity.name && matches!(identity.proof, Proof::Password(_))
}

/// Returns whether the password or certificate of a login is still valid.
fn is_valid(identity: &Identity, user: &User) -> bool {
    match identity.proof {
        Proof::Password(set_at) => user.password.is_some() && set_at == user.password_set_at,
        Proof::Certificate(serial) => {
            serial.issued() >= user.revoked_before && !user.revoked.contains(&serial)
        }
    }
}

/// Substitutes the user's name for the placeholder in a grant's key or prefix.
fn expand(grant: Grant, name: &Name) -> Grant {
    let first = grant.keys.first();
    let Some(expanded) = with_name(first, name) else { return grant };
    let keys = match &grant.keys {
        Range::Key(_) => Range::Key(expanded),
        span if *span == Range::prefix(first) => Range::prefix(&expanded),
        Range::Span(..) => return grant,
    };
    Grant { keys, ..grant }
}

/// Substitutes `name` for the placeholder in `key`. Returns `None` if the key has no placeholder.
fn with_name(key: &Key, name: &Name) -> Option<Key> {
    let text = std::str::from_utf8(key.as_bytes()).ok()?;
    text.contains(USER_PLACEHOLDER).then(|| text.replace(USER_PLACEHOLDER, name.as_str()).into())
}

/// Checks the permissions of a user who is not an administrator. An error describes the forbidden action.
struct LimitedUser<'a> {
    store: &'a Store,
    name: &'a Name,
    permissions: Permissions,
    /// Observers get extra permissions, because they have a copy of all data and their gateways need a lease.
    is_observer: bool,
}

impl LimitedUser<'_> {
    fn check(&self, action: Action<'_>) -> Result<(), Forbidden> {
        match action {
            Action::Inquire => Ok(()),
            Action::Administer if self.is_observer => Ok(()),
            Action::Read(range) => self.reads(range),
            Action::Txn(txn) | Action::Command(Command::Txn(txn)) => self.txn(txn, |_| false),
            Action::Layer(txn) => self.txn(txn, Range::is_layer),
            Action::UseCursor(name) => self.cursor(name),
            Action::UseLease(lease) => self.lease(lease),
            Action::Command(Command::Grant { key: Some(key), .. }) => {
                self.writes_any().map_err(|_| self.lacks(&Range::Key(key.clone()), true))
            }
            Action::Command(Command::Grant { .. }) => self.writes_any(),
            Action::Command(Command::Revoke { lease, .. }) => self.revokes(*lease),
            Action::Command(Command::Shard(command)) => self.shard(command),
            Action::Command(_) | Action::Administer => Err("do what only root may".into()),
        }
    }

    fn shard(&self, command: &ShardCommand) -> Result<(), Forbidden> {
        match command {
            ShardCommand::Prepare { txn, .. } | ShardCommand::Commit { txn, .. } => {
                // Require write permission, because locks block other users and decisions use memory.
                self.writes_any()?;
                self.txn(txn, |_| false)
            }
            ShardCommand::Finish { attempt, commit: false } => {
                match self.store.owner_of_attempt(*attempt) {
                    Some(owner) if owner != self.name => {
                        Err("end the transaction of another user".into())
                    }
                    _ => Ok(()),
                }
            }
            _ => Err("do what only root may".into()),
        }
    }

    /// Checks both branches of a transaction, so that the outcome does not depend on the stored data.
    fn txn(&self, txn: &Txn, is_gateways: fn(&Range) -> bool) -> Result<(), Forbidden> {
        for compare in txn.all_compares().into_iter().filter(|it| !is_gateways(&it.range)) {
            self.reads(&compare.range)?;
        }
        for footprint in txn.footprints().filter(|it| !is_gateways(&it.range)) {
            if let Some(name) = footprint.cursor {
                self.cursor(name)?;
            }
            if footprint.is_system {
                self.check(Action::Administer)?;
            }
            if footprint.reads {
                self.reads(&footprint.range)?;
            }
            if footprint.writes {
                self.writes(&footprint.range)?;
            }
            if footprint.lease != LeaseId::NONE {
                self.attaches(footprint.lease)?;
            }
        }
        Ok(())
    }

    fn reads(&self, range: &Range) -> Result<(), Forbidden> {
        if self.is_observer || self.permissions.may_read(range) {
            Ok(())
        } else {
            Err(self.lacks(range, false))
        }
    }

    fn writes(&self, range: &Range) -> Result<(), Forbidden> {
        if self.permissions.may_write(range) { Ok(()) } else { Err(self.lacks(range, true)) }
    }

    fn lacks(&self, range: &Range, is_write: bool) -> Forbidden {
        let roles = self.store.user(self.name).map(|user| user.roles).unwrap_or_default();
        let held = roles.iter().find(|role| *role == self.name || roles.len() == 1);
        let namesake = self.store.system::<Role>(&SystemKey::Role(self.name.clone()));
        let role = match (held, namesake) {
            (Some(role), _) => SuggestedRole::Held(role.to_string()),
            (None, None) if self.name.as_str() != DEVICE_ROLE => SuggestedRole::New,
            (None, _) => SuggestedRole::Undecided,
        };
        let may_write = self.permissions.may_write(range);
        Forbidden::Keys(MissingGrant { keys: range.clone(), is_write, may_write, role }.into())
    }

    /// Checks that the user has write permission for at least one key. Using leases requires this, because leases take
    /// memory and are useless without keys.
    fn writes_any(&self) -> Result<(), Forbidden> {
        let may = self.is_observer || self.permissions.any(|grant| grant.write);
        if may { Ok(()) } else { Err("use leases without the right to write any key".into()) }
    }

    fn cursor(&self, name: &CursorName) -> Result<(), Forbidden> {
        let owner = self.store.cursor(name).and_then(|cursor| cursor.owner);
        if name.is_reserved() || owner.is_some_and(|owner| owner != *self.name) {
            return Err(Forbidden::ForeignCursor { name: name.to_string() });
        }
        Ok(())
    }

    /// Checks that the user may attach a key. On an ownerless lease, a foreign key would block the holder's revocation.
    fn attaches(&self, id: LeaseId) -> Result<(), Forbidden> {
        self.lease(id)?;
        let first = self
            .store
            .leases
            .get(id)
            .filter(|it| it.owner.is_none())
            .and_then(|it| it.keys.first());
        match first.is_none_or(|key| self.permissions.may_write(&Range::Key(key.clone()))) {
            true => Ok(()),
            false => Err(Forbidden::Other(format!("use lease {id} of another user"))),
        }
    }

    /// Checks that the user may revoke a lease. An ownerless lease requires write permission for all its keys.
    fn revokes(&self, id: LeaseId) -> Result<(), Forbidden> {
        self.lease(id)?;
        let Some(lease) = self.store.leases.get(id).filter(|it| it.owner.is_none()) else {
            return Ok(());
        };
        let is_writable = |key: &Key| self.permissions.may_write(&Range::Key(key.clone()));
        if lease.keys.len() <= CHECKED_KEYS_MAX && lease.keys.iter().all(is_writable) {
            return Ok(());
        }
        Err(Forbidden::Other(format!("revoke lease {id}, which may have keys of other users")))
    }

    /// Checks that the user is allowed to use a lease. Only the lease's owner is checked. Its keys are not checked,
    /// because there can be millions of them. A TTL belongs to whoever may write its one key.
    fn lease(&self, id: LeaseId) -> Result<(), Forbidden> {
        self.writes_any()?;
        let may = self.store.leases.get(id).is_none_or(|lease| match &lease.key {
            Some(key) if lease.is_ttl() => self.permissions.may_write(&Range::Key(key.clone())),
            _ => lease.owner.as_ref().is_none_or(|owner| owner == self.name),
        });
        if may { Ok(()) } else { Err(Forbidden::Other(format!("use lease {id} of another user"))) }
    }
}
