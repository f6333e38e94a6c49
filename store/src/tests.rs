//! Golden scripts in `testscripts/`, one claim a file, and random commands against a naive model.
//!
//! Each command of a script is one entry, unless it says otherwise.
//!
//! ```text
//! put KEY VALUE [lease=1|keep] [prev=]    VALUE may be `keep`
//! delete KEY | FROM.. | FROM..TO [prev=]
//! get KEY | FROM.. | FROM..TO [at=REVISION] [limit=] [bytes=] [reverse=] [keys=] [count=]
//! if KEY created|modified|changes|lease|value is|not|below|above WHAT     a condition of the next transaction
//! then put …, else delete …               an operation of the next transaction; `then txn … end` nests
//! commit                                  applies that transaction
//! grant LEASE TTL_MS, revoke LEASE [at=INDEX], compact REVISION, barrier [incarnation=]
//! as CLIENT REQUEST [done=] [born=]       the token of the next entry
//! read …                                  as `get`, without an entry
//! changes AFTER [KEYS] [part=] [bytes=]   what a watcher gets
//! fill COUNT                              writes COUNT keys, one entry each
//! snapshot NAME                           opens a snapshot
//! parts NAME COUNT                        reads COUNT of its parts
//! load NAME                               reads the rest, and replaces the store by the snapshot
//! clients COUNT                           COUNT new clients send a request each
//! many COUNT                              client 1 sends COUNT requests
//! flip KEY                                flips a bit of the value in memory
//! state                                   prints revision, fingerprint and so on
//! ```

mod model;
mod script;

use quorate_golden_scripts::run_all;

#[test]
fn scripts() {
    run_all(concat!(env!("CARGO_MANIFEST_DIR"), "/src/testscripts"), script::Runner::default);
}
