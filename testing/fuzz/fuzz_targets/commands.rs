//! Fuzzes the state machine with sequences of commands, without the checks that a coordinator makes first.
//!
//! A panic here would stop every node at the same entry, also after a restart. After the last command, a store that is
//! loaded from a snapshot must have the same fingerprint.

#![no_main]

use libfuzzer_sys::fuzz_target;
use quorate_fuzz::snapshot;
use quorate_protocol::access::Author;
use quorate_protocol::command::Command;
use quorate_protocol::entry::{Entry, Token};
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::time::Timestamp;
use quorate_store::{Loading, Store};

fuzz_target!(|data: &[u8]| {
    let mut store = Store::new();
    let mut rest = data;
    while let Ok(((token, command), behind)) =
        postcard::take_from_bytes::<(Option<Token>, Command)>(rest)
    {
        rest = behind;
        // Only a coordinator creates barriers.
        if matches!(command, Command::Barrier) {
            continue;
        }
        let index = store.applied().index.0 + 1;
        let id = EntryId::new(1, index);
        let time = Timestamp(1_800_000_000_000 + index);
        let mut result = store.apply(Entry { id, time, author: Author::MACHINE, token, command });
        while result.is_none() {
            result = store.apply_more();
        }
    }
    let mut loading = Loading::default();
    loading.take(&snapshot(&mut store)).expect("it was just made");
    let loaded = loading.finish().expect("it was just made");
    let index = store.applied().index;
    assert_eq!(loaded.fingerprint_at(index), store.fingerprint_at(index));
});
