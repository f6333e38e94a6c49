//! Tests of the memory use of a state.

use quorate_heap_meter::{Counting, measured};
use quorate_protocol::command::{Command, Operation, Put, Txn};
use quorate_protocol::entry::Entry;
use quorate_protocol::entry_id::EntryId;
use quorate_store::{Loading, Store};

#[global_allocator]
static HEAP: Counting = Counting;

/// All checks run in one test, because the allocator counts the whole process.
#[test]
fn memory_is_bounded() {
    a_state_takes_no_more_than_it_says();
    a_kept_value_is_not_copied_by_a_put_or_by_loading();
}

fn apply(store: &mut Store, txn: Txn) {
    store.apply(Entry::of(EntryId::new(1, store.applied().index.0 + 1), Command::Txn(txn)));
}

fn a_state_takes_no_more_than_it_says() {
    let mut store = Store::new();
    let ((), bytes) = measured(|| {
        // Insert in key order, which leaves the B-tree nodes least full.
        for key in (0..1 << 18).map(|number| format!("key-{number:07}")) {
            apply(&mut store, Txn::put(key.as_str(), vec![7; 256]));
            drop(store.read(&Txn::get(key)));
        }
    });
    assert!(bytes <= store.bytes(), "it takes {bytes} bytes, and says {}", store.bytes());
}

/// A put that keeps the value must not copy it. Such a put is only a few bytes long, so the size limits on requests and
/// batches would not bound the memory of the copies.
fn a_kept_value_is_not_copied_by_a_put_or_by_loading() {
    const VALUE_BYTES: usize = 1 << 20;
    let (revision, bytes) = measured(|| {
        let mut store = Store::new();
        let mut loading = Loading::default();
        apply(&mut store, Txn::put("k", vec![7; VALUE_BYTES]));
        for _ in 0..100 {
            let keep = Put::touch("k".into());
            apply(&mut store, Txn::of([Operation::Put(keep)]));
        }
        let snapshot = store.snapshot().expect("no entry is under way");
        while let Some(part) = store.part(snapshot, 1) {
            let mut frame = Vec::new();
            part.encode(&mut frame);
            loading.take(&frame).expect("it is not damaged");
        }
        loading.finish().expect("it is whole").revision()
    });
    assert_eq!(revision.0, 102);
    assert!(bytes < 16 * VALUE_BYTES, "100 puts take {bytes} bytes");
}
