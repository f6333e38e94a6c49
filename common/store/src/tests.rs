//! Tests of the store: golden scripts in `testscripts/` (one claim per file), random commands checked against a naive
//! model, and the frozen logs.
//!
//! Each script command applies one entry, unless noted otherwise. The shard commands are documented in `shards.rs`.
//!
//! ```text
//! put KEY VALUE [lease=1|keep] [prev=]    VALUE may be `keep`; `times=` repeats it; `system/…` is a system key,
//!                                         and `layer/…` one of a layer; `headers=` has its headers
//! publish KEY VALUE [times=] [headers=]
//! cursor NAME KEYS LEASE [from=] [to=], remove-cursor NAME
//! delete KEY | FROM.. | FROM..TO [prev=]
//! get KEY | FROM.. | FROM..TO [at=REVISION] [limit=] [bytes=] [reverse=] [keys=] [count=] [system=]
//! if KEY created|modified|changes|lease|value|unchanged is|not|below|above WHAT     a condition of the next transaction
//! then put …, else delete …               an operation of the next transaction; `then txn … end` nests
//! commit [layer=]                         applies that transaction
//! grant LEASE TTL_MS [key=], revoke LEASE [at=INDEX] [key=], compact REVISION, shrink REVISION, barrier [incarnation=] [epoch=]
//! access CHANGE… [more=]                  changes users and roles, see `access.rs`; `more`: together with the next
//! raise VERSION                           raises the rules
//! by WHO [gateway=] [observer=]           the author from now on, see `access.rs`; at first a machine
//! time MS                                 the time of the entries from now on
//! as CLIENT REQUEST [done=] [born=]       the token of the next entry
//! read …                                  as `get`, without an entry
//! changes AFTER [KEYS] [part=] [bytes=] [eager=] [events=] [layers=]    what a watcher gets
//! keep-for-watchers REVISION, free        frees no change after REVISION from now on; frees what a tick does
//! may inquire | administer | watch KEYS | renew LEASE      whether the author has that right
//! when KEY, revision-at MS                the time of a key's last change; the revision at a time
//! leases USER, memory                     the leases of a user; what takes the memory
//! quotas                                  all quotas, with their usage
//! cursors                                 all cursors, as a node lists them
//! many-cursors PREFIX COUNT LEASE         creates COUNT cursors
//! limits [sessions=] [bytes=]             begins again with a store that remembers less
//! grants COUNT                            grants COUNT leases, from number 1,000 on
//! fill COUNT [prefix=k] [lease=]          writes COUNT keys, one entry each
//! snapshot NAME                           opens a snapshot
//! parts NAME COUNT                        reads COUNT of its parts
//! load NAME                               reads the rest, and replaces the store by the snapshot
//! clients COUNT                           COUNT new clients send a request each
//! flip KEY                                flips a bit of the value in memory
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
