//! Compares the users and roles of the sources. A recovery undoes later changes to them, but no revocation.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::access::{SystemKey, User};
use quorate_protocol::exact;
use quorate_protocol::record::{Key, Value};
use quorate_store::Store;

/// The users and roles of one state, and whether its access control is on.
#[derive(Clone, Debug, Default)]
pub(super) struct AccessRecords(BTreeMap<Key, Value>);

impl AccessRecords {
    pub(super) fn of(store: &Store) -> Self {
        let all = SystemKey::all();
        let items = store.items(&all);
        Self(items.filter(|it| label(&it.key).is_some()).map(|it| (it.key, it.value)).collect())
    }

    /// Revokes in `store` every certificate that is revoked here.
    pub(super) fn keep_revocations(&self, store: &mut Store) {
        for (key, value) in &self.0 {
            if let (Some(SystemKey::User(name)), Some(user)) =
                (SystemKey::of(key), exact::decode(value.as_bytes()))
            {
                store.keep_revocations(&name, &user);
            }
        }
    }

    /// Names everything that differs in another way than by its revocations.
    pub(super) fn differences(&self, other: &Self) -> BTreeSet<String> {
        let user = |records: &Self, key| {
            let found: User = exact::decode(records.0.get(key)?.as_bytes())?;
            (!found.is_removed).then_some((found.password, found.roles))
        };
        let differs = |key| match SystemKey::of(key) {
            Some(SystemKey::User(_)) => user(self, key) != user(other, key),
            _ => self.0.get(key) != other.0.get(key),
        };
        self.0.keys().chain(other.0.keys()).filter(|key| differs(*key)).filter_map(label).collect()
    }
}

fn label(key: &Key) -> Option<String> {
    match SystemKey::of(key)? {
        SystemKey::User(name) => Some(format!("user {name}")),
        SystemKey::Role(name) => Some(format!("role {name}")),
        SystemKey::Switch => Some("whether access control is on".to_owned()),
        _ => None,
    }
}
