//! Fuzzes the state machine with sequences of commands, without the checks that a coordinator makes first.
//!
//! A panic here would stop every node at the same entry, also after a restart. After the last command, a store that is
//! loaded from a snapshot must have the same fingerprint. That holds for every command except one with a TTL of zero,
//! which no coordinator orders, and which a snapshot cannot tell from a missing TTL.

#![no_main]

use libfuzzer_sys::fuzz_target;
use quorate_fuzz::snapshot;
use quorate_protocol::access::Author;
use quorate_protocol::command::Command;
use quorate_protocol::entry::{Entry, Token};
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::time::{Millis, Timestamp};
use quorate_store::{Loading, Store};

fuzz_target!(|data: &[u8]| {
    let mut store = Store::new();
    let mut rest = data;
    let mut has_zero_ttl = false;
    while let Ok(((token, command), behind)) =
        postcard::take_from_bytes::<(Option<Token>, Command)>(rest)
    {
        rest = behind;
        // Only a coordinator creates barriers.
        if matches!(command, Command::Barrier) {
            continue;
        }
        has_zero_ttl |=
            command.txn().is_some_and(|txn| txn.footprints().any(|it| it.ttl == Some(Millis(0))));
        let index = store.applied().index.0 + 1;
        let id = EntryId::new(1, index);
        let time = Timestamp(1_800_000_000_000 + index);
        let mut result = store.apply(Entry { id, time, author: Author::MACHINE, token, command });
        while result.is_none() {
            result = store.apply_more();
        }
    }
    let bytes = snapshot(&mut store);
    if has_zero_ttl {
        return;
    }
    let mut loading = Loading::default();
    loading.take(&bytes).expect("it was just made");
    let loaded = loading.finish().expect("it was just made");
    let index = store.applied().index;
    assert_eq!(loaded.fingerprint_at(index), store.fingerprint_at(index));
});
