//! Builds the first state of a cluster: from nothing, from another state, or from the keys of a backup.

use std::collections::{BTreeMap, VecDeque};

use quorate_protocol::access::{AccessChange, Name, SystemKey, User, encode};
use quorate_protocol::command::{Item, Range};
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{ClusterId, Index, LeaseId, Revision};
use quorate_protocol::lineage::SavedPosition;
use quorate_protocol::record::{Key, Value};
use quorate_protocol::rpc::bulk::Period;
use quorate_protocol::rpc::recovery::StateSummary;
use quorate_protocol::shard::Site;
use quorate_protocol::time::{Millis, Timestamp};

use crate::changes::{Changes, Origin};
use crate::record::{ChangeSeq, Record};
use crate::sessions::Sessions;
use crate::users::{revoke, revoke_before};
use crate::{Lease, Store};

/// Returns the key and the value with which the archive records that all disks of a cluster were rolled back. A successor
/// inherits the key, and ignores it.
#[must_use]
pub fn rollback_record(cluster: ClusterId) -> (Key, Value) {
    ([Key::LAYER_PREFIX, b"archive/rolled-back"].concat().into(), cluster.to_string().into())
}

/// Returns whether this is the [`rollback_record`]. An observer may write the keys of layers, but is not believed here.
#[must_use]
pub fn is_rollback_record(item: &Item, cluster: ClusterId) -> bool {
    item.value == rollback_record(cluster).1 && !item.headers.is_observer_mark()
}

impl Store {
    /// Describes this state as the committed and intact state of `cluster`.
    #[must_use]
    pub fn summary(&self, cluster: ClusterId) -> StateSummary {
        let has_writes =
            self.revision.0 > 1 || self.leases.iter().len() > 0 || self.shard.is_some();
        StateSummary {
            end: SavedPosition { cluster, revision: self.revision, entry: self.applied },
            committed: self.revision,
            keys: self.keys() as u64,
            fingerprint: self.fingerprint(),
            has_writes,
            last_write: Some(self.changes.newest_time()).filter(|time| has_writes && time.0 > 0),
            is_intact: true,
            is_rolled_back: self
                .items(&Range::Key(rollback_record(cluster).0))
                .any(|item| is_rollback_record(&item, cluster)),
            period: self.periods.of(self.applied.index),
        }
    }

    /// Returns the periods that the state remembers, the newest last. They include those of its predecessors.
    #[must_use]
    pub fn periods(&self) -> Vec<Period> {
        self.periods.all()
    }

    /// Also revokes the certificates that another state's record of this user revokes. The state is unusable
    /// until [`start_successor`](Self::start_successor).
    pub fn keep_revocations(&mut self, name: &Name, other: &User) {
        let key = SystemKey::User(name.clone());
        let before = self.system(&key).unwrap_or_else(User::absent);
        let mut user = before.clone();
        revoke_before(&mut user, other.revoked_before);
        for serial in &other.revoked {
            if revoke(&mut user, *serial).is_err() {
                // The list is full, and it is safer to revoke too much.
                revoke_before(&mut user, Timestamp(serial.issued().0.saturating_add(1)));
            }
        }
        if user != before {
            let origin = Origin { time: self.changes.newest_time(), user: None };
            self.set_system(&key.key(), Some(encode(&user)), &origin);
        }
    }

    /// Returns the time of the last change up to a revision, if the history has one.
    #[must_use]
    pub fn time_at(&self, revision: Revision) -> Option<Timestamp> {
        self.changes.time_at(revision)
    }

    /// Adds a key of a backup, with its revisions. `lease_ttl` is the TTL of the key's lease. The state is unusable until
    /// [`start_successor`](Self::start_successor).
    pub fn insert_saved(&mut self, mut item: Item, lease_ttl: Option<Millis>) {
        let key = item.key.clone();
        let lease = |ttl| Lease::new(Index(0), ttl, Some(Name::root()), Some(key.clone()));
        if let Some(ttl) = item.ttl {
            item.lease = self.new_ttl_id(&key, Index(item.modified.0), None);
            self.leases.adopt_ttl(item.lease, lease(ttl));
        } else if let Some(ttl) = lease_ttl {
            self.leases.adopt(item.lease, lease(ttl));
        }
        self.revision = self.revision.max(item.modified);
        let record = Record::of_item(item, ChangeSeq(0));
        let before = self.records.set(&key, Some(record.clone()));
        self.leases.attach(&key, before.as_ref(), Some(&record));
    }

    /// Gives a new state the user root, without a password, and switches access control on. This is not a write: the
    /// revision stays the same.
    ///
    /// # Panics
    /// Panics if the state is not new.
    pub fn add_root(&mut self) {
        assert!(self.is_new(), "only a founding adds root this way");
        let root = AccessChange::AddUser { user: Name::root(), password: None };
        self.revision = Revision(0);
        let origin = Origin { time: Timestamp(0), user: None };
        self.change_access(vec![root, AccessChange::Switch { on: true }], &origin);
        assert!(self.access_is_on() && self.is_new(), "a new state accepts root");
        let next = self.changes.next_seq();
        self.changes = Changes::load(VecDeque::new(), next, (self.revision, origin.time));
    }

    /// Turns a new state into the first state of a cluster without a predecessor, as of the entry `first`, and with
    /// this state machine version.
    pub fn start_first(&mut self, first: EntryId, version: u32, time: Timestamp) {
        self.raise_state_machine_version(version, &Origin { time, user: None });
        self.applied = first;
        self.periods.note(first, time);
        self.fingerprints = VecDeque::from([self.fingerprint()]);
    }

    /// Turns this state into the first state of the cluster at `site`, as of the entry `first`, whose index is also the
    /// new revision. Drops the history and the results kept for retries. A shard is suspended.
    ///
    /// The index of `first` must be above all indexes of the predecessors. A request that began there then counts as
    /// expired, and is never executed a second time.
    ///
    /// # Panics
    /// Panics unless that index is above the index and the revision of this state.
    pub fn start_successor(&mut self, site: Site, first: EntryId, time: Timestamp) {
        let revision = Revision(first.index.0);
        self.on_new_epoch();
        if let Some(shard) = &mut self.shard {
            shard.move_to(site);
        }
        self.suspend(first, &Origin { time, user: None });
        assert!(first.index > self.applied.index, "indexes rise from one cluster to the next");
        assert!(revision >= self.revision, "revisions rise from one cluster to the next");
        self.applied = first;
        self.founded_at = first.index;
        self.periods.note(first, time);
        self.revision = revision;
        self.access_changed = revision;
        self.owners_changed = revision;
        let next = ChangeSeq(self.changes.next_seq().0 + 1);
        self.changes = Changes::load(VecDeque::new(), next, (revision, time));
        self.sessions = Sessions::load(self.sessions.limits(), BTreeMap::new(), first.index);
        self.fingerprints = VecDeque::from([self.fingerprint()]);
    }

    /// Returns whether a lease comes from a predecessor. Such a lease cannot be renewed: it may have ended there, and its
    /// holder may have been replaced since.
    #[must_use]
    pub fn is_inherited(&self, lease: LeaseId) -> bool {
        self.leases.get(lease).is_some_and(|it| it.granted_at < self.founded_at)
    }

    /// Returns all records of a range, including system keys.
    pub fn items(&self, range: &Range) -> impl Iterator<Item = Item> {
        self.records.range(range).map(|record| record.item(false))
    }

    /// Encodes the whole state as a snapshot, in chunks of about this size.
    ///
    /// # Panics
    /// Panics while an entry is being applied.
    pub fn encoded(&mut self, chunk_bytes: usize) -> impl Iterator<Item = Vec<u8>> {
        let id = self.snapshot().expect("no entry is in progress");
        std::iter::from_fn(move || {
            let mut bytes = Vec::new();
            self.part(id, chunk_bytes)?.encode(&mut bytes);
            Some(bytes)
        })
    }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::command::{
        Command, Operation, Put, STATE_MACHINE_VERSION, ShardCommand, Txn,
    };
    use quorate_protocol::entry::{Entry, Token};
    use quorate_protocol::ids::{ClientId, RequestNumber, ShardId};

    use super::*;
    use crate::{ApplyResult, Loading};

    #[test]
    fn a_shard_without_keys_is_not_empty() {
        let mut store = Store::new();
        store.apply(Entry::of(
            EntryId::new(1, 1),
            Command::RaiseVersion { to: STATE_MACHINE_VERSION },
        ));
        assert!(!store.summary(ClusterId(1)).has_writes);
        let site = |id| Site { cluster: ClusterId(id), addresses: Vec::new() };
        store.apply(Entry::of(
            EntryId::new(1, 2),
            ShardCommand::Add { own: site(1), id: ShardId(2), new: site(2) }.into(),
        ));
        assert!(store.summary(ClusterId(1)).has_writes);
    }

    #[test]
    fn a_first_state_with_root_has_no_writes_and_starts_at_revision_one() {
        let mut first = Store::new();
        first.add_root();
        first.start_first(EntryId::new(1, 1), STATE_MACHINE_VERSION + 1, Timestamp(1));
        let mut loading = Loading::default();
        first.encoded(100).for_each(|bytes| loading.take(&bytes).unwrap());
        let mut store = loading.finish().unwrap();
        assert!(store.access_is_on() && store.is_empty());
        assert_eq!(store.state_machine_version(), STATE_MACHINE_VERSION + 1);
        assert!(!store.summary(ClusterId(1)).has_writes);
        store.apply(Entry::of(EntryId::new(2, 2), Command::Txn(Txn::put("k", "v"))));
        assert_eq!(store.revision(), Revision(2));
        assert!(store.summary(ClusterId(1)).has_writes && !store.is_empty());
    }

    #[test]
    fn a_successor_keeps_the_keys_and_executes_no_request_of_its_predecessor() {
        let lease = LeaseId(7);
        let put = Command::Txn(Txn::of([Operation::Put(
            Put::of("k".into(), "v".into()).with_lease(lease),
        )]));
        let mut old = Store::new();
        old.apply(Entry::of(
            EntryId::new(1, 1),
            Command::Grant { lease, ttl: Millis(9), key: None },
        ));
        old.apply(Entry::of(EntryId::new(1, 2), put.clone()));
        let items: Vec<_> = old.items(&Range::all()).collect();
        let site = Site { cluster: ClusterId(2), addresses: Vec::new() };
        old.start_successor(site, EntryId::new(2, 500), Timestamp(1));

        let mut loading = Loading::default();
        old.encoded(100).for_each(|bytes| loading.take(&bytes).unwrap());
        let mut new = loading.finish().unwrap();
        assert_eq!(Vec::from_iter(new.items(&Range::all())), items);
        assert_eq!((new.revision(), new.oldest()), (Revision(500), Revision(500)));
        assert!(new.is_inherited(lease));
        let number = RequestNumber(1);
        let token =
            Token { client: ClientId(1), request: number, done: number, start_index: Index(90) };
        let retry = Entry { token: Some(token), ..Entry::of(EntryId::new(2, 501), put) };
        assert!(matches!(new.apply(retry), Some(ApplyResult::Expired { .. })));
    }
}
