//! Fuzzes snapshots of the store, as they are read from a checkpoint or received from another node.
//!
//! The result must not depend on where the bytes are split. A snapshot with a missing or an extra byte must be
//! rejected. A snapshot of the loaded store must load as the same store.

#![no_main]

use libfuzzer_sys::fuzz_target;
use quorate_fuzz::{checksums, choose, snapshot};
use quorate_store::{BadSnapshot, Loading, Store};

/// Loads a snapshot in two parts.
fn load(bytes: &[u8], cut: usize) -> Result<Store, BadSnapshot> {
    let (begin, end) = bytes.split_at(cut.min(bytes.len()));
    let mut loading = Loading::default();
    loading.take(begin)?;
    loading.take(end)?;
    loading.finish()
}

fuzz_target!(|data: &[u8]| {
    let Some((choice, rest)) = choose(data) else { return };
    let mut bytes = rest.to_vec();
    if choice & 1 == 1 {
        checksums::batch(&mut bytes);
    }
    let loaded = load(&bytes, 0);
    let in_parts = load(&bytes, usize::from(choice));
    assert_eq!(in_parts.as_ref().err(), loaded.as_ref().err());
    let Ok(mut store) = loaded else { return };

    let made = snapshot(&mut store);
    let mut again = load(&made, 0).expect("it was just made");
    assert_eq!(snapshot(&mut again), made);

    assert!(load(&bytes[..bytes.len() - 1], 0).is_err(), "a missing byte");
    bytes.push(0);
    assert!(load(&bytes, 0).is_err(), "an extra byte");
});
