//! Tests of the store: golden scripts in `testscripts/` (one claim per file), random commands checked against a naive
//! model, and the frozen logs.
//!
//! Each script command applies one entry, unless noted otherwise. The shard commands are documented in `shards.rs`.
//!
//! ```text
//! put KEY VALUE [lease=1|keep] [prev=]    VALUE may be `keep`; `times=` repeats the value; `system/…` is a
//!                                         system key, and `layer/…` a layer's key; `headers=` adds headers
//! publish KEY VALUE [times=] [headers=]
//! cursor NAME KEYS LEASE [from=] [to=], remove-cursor NAME
//! delete KEY | FROM.. | FROM..TO [prev=]
//! get KEY | FROM.. | FROM..TO [at=REVISION] [limit=] [bytes=] [reverse=] [keys=] [count=] [system=]
//! if KEY created|modified|changes|lease|value|unchanged is|not|below|above WHAT     a condition of the next transaction
//! then put …, else delete …               an operation of the next transaction; `then txn … end` nests
//! commit [layer=]                         applies that transaction
//! grant LEASE TTL_MS [key=], revoke LEASE [at=INDEX] [key=], compact REVISION, shrink REVISION, barrier  [epoch=]
//! access CHANGE… [more=]                  changes users and roles, see `access.rs`; `more`: batch with the next
//! recover ENTRY                           makes the state the first one of a successor
//! raise VERSION                           raises the state machine version
//! by WHO [gateway=] [observer=]           sets the author of later entries (initially a machine), see `access.rs`
//! time MS                                 sets the timestamp of later entries
//! as CLIENT REQUEST [done=] [start_index=]  sets the token of the next entry
//! read …                                  like `get`, but without a log entry
//! changes AFTER [KEYS] [part=] [bytes=] [eager=] [events=] [layers=]    prints the changes that a watcher receives
//! keep-for-watchers REVISION, free        retains the changes after REVISION; frees memory as one tick would
//! may inquire | administer | watch KEYS | renew LEASE      checks a permission of the author
//! when KEY, revision-at MS                the time of a key's last change; the revision at a time
//! leases USER, memory                     prints a user's leases; prints the memory usage
//! quotas                                  all quotas, with their usage
//! attributes                              all attributes of users, with their sizes
//! many-quotas COUNT, fullest              sets COUNT quotas in one entry; summarizes the quotas in the metrics
//! cursors                                 all cursors, as a node lists them
//! many-cursors PREFIX COUNT LEASE         creates COUNT cursors
//! limits [sessions=] [bytes=]             restarts with a new store that has lower session limits
//! grants COUNT                            grants COUNT leases, from number 1,000 on
//! fill COUNT [prefix=k] [lease=]          writes COUNT keys, one entry each
//! snapshot NAME                           opens a snapshot
//! parts NAME COUNT                        reads COUNT parts of the snapshot
//! load NAME                               reads the remaining parts, and replaces the store with the snapshot
//! clients COUNT                           COUNT new clients send a request each
//! flip KEY                                flips a bit of the value in memory
//! flip-fingerprint                        flips a bit of the fingerprint in memory
//! state                                   prints revision, fingerprint and so on
//! ```

mod access;
mod script;
mod shards;
mod model;
mod frozen;

use quorate_golden_scripts::run_all;

#[test]
fn scripts() {
    run_all(concat!(env!("CARGO_MANIFEST_DIR"), "/src/testscripts"), shards::Runner::default);
}

#[test]
fn a_million_writes_of_one_key_with_a_ttl_leave_one_lease() {
    use quorate_protocol::command::{Command, Lifetime, Operation, Put, Txn};
    use quorate_protocol::entry::Entry;
    use quorate_protocol::entry_id::EntryId;
    use quorate_protocol::time::Millis;

    let mut store = crate::Store::new();
    let put =
        Put { lifetime: Lifetime::Ttl(Millis(86_400_000)), ..Put::of("k".into(), "v".into()) };
    let write = Command::Txn(Txn::of([Operation::Put(put)]));
    for index in 1..=1_000_000 {
        store.apply(Entry::of(EntryId::new(1, index), write.clone()));
    }
    assert_eq!((store.revision().0, store.leases().len()), (1_000_001, 1));
}
