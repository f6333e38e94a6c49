//! Changes to system keys: users and their attributes, roles, quotas, the access control switch, and the state machine
//! version.
//!
//! All changes of a command are first made to a draft. The draft is written, in one revision, only if every change is
//! valid.

use std::collections::BTreeMap;

use quorate_protocol::access::{
    ATTRIBUTE_BYTES_MAX, ATTRIBUTES_MAX, AccessChange, AccessError, GRANTS_MAX, Grant, Name,
    Password, QUOTAS_MAX, ROLES_MAX, ROOT, Role, SERIALS_MAX, Serial, SystemKey, USER_PLACEHOLDER,
    User, encode,
};
use quorate_protocol::command::Expiry;
use quorate_protocol::command::{
    Answer, CommandError, Range, STATE_MACHINE_VERSION_MIN, TxnResult,
};
use quorate_protocol::exact;
use quorate_protocol::ids::Revision;
use quorate_protocol::record::{Headers, Key, Value};
use quorate_protocol::time::Timestamp;
use serde::de::DeserializeOwned;

use crate::Store;
use crate::changes::Origin;
use crate::record::Record;

/// The new value of each key; `None` deletes it.
type Writes = BTreeMap<Key, Option<Value>>;

impl Store {
    pub(crate) fn change_access(&mut self, changes: Vec<AccessChange>, origin: &Origin) -> Answer {
        let quota_count = self.quota_count();
        let mut draft =
            Draft { store: self, time: origin.time, writes: Writes::new(), quota_count };
        let outcome = changes.into_iter().try_for_each(|change| draft.change(change));
        match outcome.and_then(|()| draft.finish()) {
            Ok(writes) => self.write_system(writes, origin),
            Err(error) => Answer::Failed(CommandError::Access(error)),
        }
    }

    /// Returns the state machine version of this state.
    #[must_use]
    pub fn state_machine_version(&self) -> u32 {
        self.system(&SystemKey::StateMachineVersion).unwrap_or(STATE_MACHINE_VERSION_MIN)
    }

    pub(crate) fn raise_state_machine_version(&mut self, to: u32, origin: &Origin) -> Answer {
        let raised = (to > self.state_machine_version())
            .then(|| (SystemKey::StateMachineVersion.key(), Some(encode(&to))));
        if raised.is_some() && self.is_new() {
            // Do not consume a revision for this change, so that the first write to a new cluster gets revision 2, as
            // in etcd.
            self.revision = Revision(self.revision.0 - 1);
        }
        self.write_system(raised.into_iter().collect(), origin)
    }

    /// Whether nothing was ever written, and the version was never raised.
    #[must_use]
    pub fn is_new(&self) -> bool {
        let was_raised = self.state_machine_version() > STATE_MACHINE_VERSION_MIN;
        self.revision == Revision(1) && self.shard.is_none() && !was_raised
    }

    /// Whether the state has nothing but what a new cluster may start with: its version, access control with root, and
    /// revoked certificates.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        let is_initial = |key: Key| match SystemKey::of(&key) {
            Some(SystemKey::StateMachineVersion | SystemKey::Switch) => true,
            Some(SystemKey::User(name)) => name.is_root() || self.user(&name).is_none(),
            _ => false,
        };
        self.leases.iter().len() == 0 && self.records.keys(&Range::all()).all(is_initial)
    }

    /// Writes or deletes a system key, as part of the next revision.
    pub(crate) fn set_system(&mut self, key: &Key, value: Option<Value>, origin: &Origin) {
        let before = self.records.get(key);
        let at = (self.revision.next(), self.changes.next_seq(), origin.time);
        let record =
            |value| Record::new(key, (value, Headers::default()), Expiry::NEVER, before, at);
        let after = value.map(record);
        let before = self.records.set(key, after.clone());
        self.note_change(key, before, after, origin);
    }

    pub(crate) fn write_system(&mut self, writes: Writes, origin: &Origin) -> Answer {
        let first = self.changes.next_seq();
        for (key, value) in writes {
            let before = self.records.get(&key);
            if before.map(Record::value) == value.as_ref().map(Value::as_bytes) {
                continue;
            }
            self.set_system(&key, value, origin);
        }
        if self.changes.next_seq() > first {
            self.revision = self.revision.next();
            self.access_changed = self.revision;
        }
        Answer::Txn(TxnResult { revision: self.revision, succeeded: true, results: Vec::new() })
    }
}

/// A view of the system keys with the command's changes so far applied.
struct Draft<'a> {
    store: &'a Store,
    time: Timestamp,
    writes: Writes,
    quota_count: usize,
}

impl Draft<'_> {
    fn change(&mut self, change: AccessChange) -> Result<(), AccessError> {
        match change {
            AccessChange::Switch { on } => {
                self.writes.insert(SystemKey::Switch.key(), on.then(Value::default));
            }
            AccessChange::AddUser { user: name, password } => {
                if name == Name::observer() {
                    let why = format!("the name {name} is reserved; choose another one");
                    return Err(AccessError::Invalid(why));
                }
                let old = self.record_of(&name);
                if !old.is_removed {
                    return Err(AccessError::UserExists(name));
                }
                self.set_password(name, User { is_removed: false, ..old }, password);
            }
            AccessChange::SetPassword { user: name, password } => {
                let user = self.user(&name)?;
                self.set_password(name, user, password);
            }
            AccessChange::RemoveUser { user, now } => self.remove_user(user, now)?,
            AccessChange::SetRole { user, role, has } => self.set_role(user, role, has)?,
            AccessChange::AddRole { role } => match self.role(&role) {
                Ok(_) => return Err(AccessError::RoleExists(role)),
                Err(_) => self.put_role(role, &Role::default()),
            },
            AccessChange::Allow { role, grant } => self.allow(role, grant)?,
            AccessChange::Disallow { role: name, keys } => {
                let mut role = self.role(&name)?;
                let at = role.grants.iter().position(|grant| grant.keys == keys);
                role.grants.remove(at.ok_or_else(|| AccessError::NoGrant(name.clone()))?);
                self.put_role(name, &role);
            }
            AccessChange::RemoveRole { role } => self.remove_role(role)?,
            AccessChange::Revoke { user, .. } | AccessChange::RevokeAll { user, .. }
                if user.is_root() =>
            {
                return Err(invalid(
                    "the servers revoke certificates of root, one by one: name its directory or serial",
                ));
            }
            AccessChange::Revoke { user: name, serial } => {
                let mut user = self.record_of(&name);
                revoke(&mut user, serial)?;
                self.put_user(name, &user);
            }
            AccessChange::RevokeAll { user: name, now } => {
                let mut user = self.record_of(&name);
                revoke_before(&mut user, now.max(self.time));
                self.put_user(name, &user);
            }
            AccessChange::SetQuota { prefix, bytes_max } => self.set_quota(&prefix, bytes_max)?,
            AccessChange::SetAttribute { user, name, value } => {
                self.user(&user)?;
                self.set_attribute(user, name, value)?;
            }
        }
        Ok(())
    }

    /// Returns the writes. Fails if they would leave access control on without an administrator.
    fn finish(self) -> Result<Writes, AccessError> {
        let is_on = self.get::<()>(&SystemKey::Switch).is_some();
        if is_on && self.user(&Name::root()).is_err() {
            return Err(match self.store.access_is_on() {
                true => invalid(format!(
                    "{ROOT} is the administrator; first run `quorate auth disable`"
                )),
                false => AccessError::NoRoot,
            });
        }
        Name::SEPARATORS.into_iter().try_for_each(|it| self.check_separator(it))?;
        Ok(self.writes)
    }

    /// Fails if a user name contains a separator such as `_` while a role has a prefix that contains `{user}_`. Such a
    /// prefix could then match the keys of another user.
    fn check_separator(&self, separator: char) -> Result<(), AccessError> {
        let has_separator = |key: &SystemKey| matches!(key, SystemKey::User(name) if name.as_str().contains(separator) && self.user(name).is_ok());
        let marker = format!("{USER_PLACEHOLDER}{separator}");
        let is_ambiguous = |grant: &Grant| {
            String::from_utf8_lossy(grant.keys.first().as_bytes()).contains(&marker)
        };
        let has_marker = |key: &SystemKey| matches!(key, SystemKey::Role(name) if self.role(name).is_ok_and(|it| it.grants.iter().any(is_ambiguous)));
        let drafted = || self.writes.keys().filter_map(SystemKey::of);
        let all = |range: Range| {
            let stored = self.store.records.keys(&range).filter_map(|key| SystemKey::of(&key));
            stored.chain(drafted()).collect::<Vec<_>>()
        };
        let may_conflict = drafted().any(|key| has_separator(&key) || has_marker(&key));
        if may_conflict
            && all(SystemKey::roles()).iter().any(has_marker)
            && all(SystemKey::users()).iter().any(has_separator)
        {
            return Err(invalid(format!(
                "a role has a prefix with {marker}, so the user ann would get the keys of \
                 ann{separator}b; use another separator, or names without {separator}"
            )));
        }
        Ok(())
    }

    fn set_password(&mut self, name: Name, user: User, password: Option<Password>) {
        let password_set_at = self.store.revision.next();
        self.put_user(name, &User { password, password_set_at, ..user });
    }

    fn remove_user(&mut self, name: Name, now: Timestamp) -> Result<(), AccessError> {
        let User { revoked_before, revoked, .. } = self.user(&name)?;
        let mut left = User { revoked_before, revoked, ..User::absent() };
        // Root's certificates are revoked in the registry instead, because the servers cannot see this record.
        if !name.is_root() {
            revoke_before(&mut left, now.max(self.time));
        }
        self.remove_attributes(&name);
        self.put_user(name, &left);
        Ok(())
    }

    fn set_attribute(
        &mut self,
        user: Name,
        name: Name,
        value: Option<Value>,
    ) -> Result<(), AccessError> {
        let all = SystemKey::attributes_of(&user);
        let is_too_large = value.as_ref().is_some_and(|value| value.len() > ATTRIBUTE_BYTES_MAX);
        self.writes.insert(SystemKey::Attribute { user, name }.key(), value);
        if is_too_large || self.keys(&all).count() > ATTRIBUTES_MAX {
            return Err(invalid(format!(
                "a user has at most {ATTRIBUTES_MAX} attributes, of up to {ATTRIBUTE_BYTES_MAX} bytes each"
            )));
        }
        Ok(())
    }

    fn remove_attributes(&mut self, user: &Name) {
        let keys: Vec<_> = self.keys(&SystemKey::attributes_of(user)).collect();
        self.writes.extend(keys.into_iter().map(|key| (key, None)));
    }

    fn set_role(&mut self, name: Name, role: Name, has: bool) -> Result<(), AccessError> {
        let mut user = self.user(&name)?;
        match (user.roles.binary_search(&role), has) {
            (Ok(_), true) => {}
            (Ok(at), false) => drop(user.roles.remove(at)),
            (Err(_), false) => return Err(AccessError::RoleNotHeld(role)),
            (Err(_), true) if user.roles.len() >= ROLES_MAX => {
                return Err(invalid(format!("a user has at most {ROLES_MAX} roles")));
            }
            (Err(at), true) => {
                // The role root needs no grants, so it needs no record.
                if !role.is_root() {
                    self.role(&role)?;
                }
                user.roles.insert(at, role);
            }
        }
        self.put_user(name, &user);
        Ok(())
    }

    fn allow(&mut self, name: Name, grant: Grant) -> Result<(), AccessError> {
        let mut role = self.role(&name)?;
        check_grant(&grant)?;
        role.grants.retain(|it| it.keys != grant.keys);
        if role.grants.len() >= GRANTS_MAX {
            return Err(invalid(format!("a role has at most {GRANTS_MAX} key ranges")));
        }
        role.grants.push(grant);
        self.put_role(name, &role);
        Ok(())
    }

    fn remove_role(&mut self, role: Name) -> Result<(), AccessError> {
        self.role(&role)?;
        let users = SystemKey::users();
        let stored = self.store.records.keys(&users);
        let drafted = self.writes.range::<Key, _>(users.bounds()).map(|(key, _)| key.clone());
        let keys: Vec<_> = stored.chain(drafted).filter_map(|key| SystemKey::of(&key)).collect();
        for key in keys {
            let Some(mut user) = self.get::<User>(&key) else { continue };
            if let Ok(at) = user.roles.binary_search(&role) {
                user.roles.remove(at);
                self.writes.insert(key.key(), Some(encode(&user)));
            }
        }
        self.writes.insert(SystemKey::Role(role).key(), None);
        Ok(())
    }

    fn set_quota(&mut self, prefix: &str, bytes_max: Option<u64>) -> Result<(), AccessError> {
        let key = SystemKey::Quota(prefix.to_owned());
        let exists = self.get::<u64>(&key).is_some();
        match (exists, bytes_max) {
            (false, None) => {
                return Err(invalid(format!("'{prefix}' has no quota; see `quorate quota list`")));
            }
            (false, Some(_)) => {
                self.check_new_quota(prefix)?;
                self.quota_count += 1;
            }
            (true, None) => self.quota_count -= 1,
            (true, Some(_)) => {}
        }
        self.writes.insert(key.key(), bytes_max.as_ref().map(encode));
        Ok(())
    }

    fn check_new_quota(&self, prefix: &str) -> Result<(), AccessError> {
        // The existing quotas do not overlap each other, so only the nearest one on each side can overlap the new one.
        let key = SystemKey::Quota(prefix.to_owned()).key();
        let before = Range::Span(SystemKey::quotas().first().clone(), Some(key.clone()));
        let after = Range::Span(key, SystemKey::quotas().end());
        let neighbours = [
            self.unchanged_keys(&before).next_back(),
            self.written_keys(&before).next_back(),
            self.unchanged_keys(&after).next(),
            self.written_keys(&after).next(),
        ];
        for key in neighbours.into_iter().flatten() {
            let Some(SystemKey::Quota(other)) = SystemKey::of(&key) else { continue };
            if other.starts_with(prefix) || prefix.starts_with(&other) {
                return Err(invalid(format!(
                    "quotas must not overlap, and '{other}' has one; remove that, or choose another prefix"
                )));
            }
        }
        if self.quota_count >= QUOTAS_MAX || prefix.len() > GRANT_BYTES_MAX {
            return Err(invalid(format!(
                "there are at most {QUOTAS_MAX} quotas, with prefixes of up to {GRANT_BYTES_MAX} bytes"
            )));
        }
        Ok(())
    }

    /// Returns the keys of a range that exist in the draft, in no particular order.
    fn keys(&self, range: &Range) -> impl Iterator<Item = Key> {
        self.unchanged_keys(range).chain(self.written_keys(range))
    }

    /// Returns the stored keys of a range that the draft neither writes nor deletes, in order.
    fn unchanged_keys(&self, range: &Range) -> impl DoubleEndedIterator<Item = Key> {
        self.store.records.keys(range).filter(|key| !self.writes.contains_key(key))
    }

    /// Returns the keys of a range that the draft writes, in order.
    fn written_keys(&self, range: &Range) -> impl DoubleEndedIterator<Item = Key> {
        let drafted = self.writes.range::<Key, _>(range.bounds());
        drafted.filter(|(_, value)| value.is_some()).map(|(key, _)| key.clone())
    }

    fn get<T: DeserializeOwned>(&self, key: &SystemKey) -> Option<T> {
        match self.writes.get(&key.key()) {
            Some(drafted) => exact::decode(drafted.as_ref()?.as_bytes()),
            None => self.store.system(key),
        }
    }

    /// Returns the record for a name, even if the user was removed or never existed.
    fn record_of(&self, name: &Name) -> User {
        self.get(&SystemKey::User(name.clone())).unwrap_or_else(User::absent)
    }

    fn user(&self, name: &Name) -> Result<User, AccessError> {
        let user = self.record_of(name);
        if user.is_removed { Err(AccessError::NoUser(name.clone())) } else { Ok(user) }
    }

    fn role(&self, name: &Name) -> Result<Role, AccessError> {
        self.get(&SystemKey::Role(name.clone())).ok_or_else(|| AccessError::NoRole(name.clone()))
    }

    fn put_user(&mut self, name: Name, user: &User) {
        self.writes.insert(SystemKey::User(name).key(), Some(encode(user)));
    }

    fn put_role(&mut self, name: Name, role: &Role) {
        self.writes.insert(SystemKey::Role(name).key(), Some(encode(role)));
    }
}

pub(crate) fn revoke(user: &mut User, serial: Serial) -> Result<(), AccessError> {
    if serial.issued() < user.revoked_before || user.revoked.contains(&serial) {
        return Ok(());
    }
    if user.revoked.len() >= SERIALS_MAX {
        return Err(invalid(format!(
            "{SERIALS_MAX} certificates of this user are revoked; revoke all of them with --all-of USER"
        )));
    }
    user.revoked.push(serial);
    Ok(())
}

pub(crate) fn revoke_before(user: &mut User, time: Timestamp) {
    user.revoked_before = user.revoked_before.max(time);
    user.revoked.retain(|serial| serial.issued() >= user.revoked_before);
}

/// The maximum length of a grant's key or prefix. It is limited because every permission check decodes the user's
/// roles.
const GRANT_BYTES_MAX: usize = 1 << 10;

fn check_grant(grant: &Grant) -> Result<(), AccessError> {
    let first = grant.keys.first();
    if first.is_system() || !(grant.read || grant.write) {
        return Err(invalid("a grant needs a right, and must not cover system keys"));
    }
    if grant.keys.bytes() > 2 * GRANT_BYTES_MAX {
        return Err(invalid(format!("a prefix has at most {GRANT_BYTES_MAX} bytes")));
    }
    let text = String::from_utf8_lossy(first.as_bytes());
    let is_span = matches!(grant.keys, Range::Span(..));
    let runs_on = |rest: &str| rest.bytes().next().map_or(is_span, Name::may_contain);
    if text.split(USER_PLACEHOLDER).skip(1).any(runs_on) {
        return Err(invalid(format!(
            "put a separator such as / after {USER_PLACEHOLDER}, or the user ann would get the keys of anna"
        )));
    }
    Ok(())
}

fn invalid(why: impl Into<String>) -> AccessError {
    AccessError::Invalid(why.into())
}
