//! Code that the fuzz targets share.
//!
//! Every target checks two properties. First, no input causes a panic or unbounded memory use. Second, accepted input
//! is decoded correctly, which the target verifies by encoding it again and comparing the result.
//!
//! * [`checksums`]: corrects the checksums in an input, so that it gets past them.
//! * [`directory`]: the directory of a log as an input.
//! * [`ledger`]: a ledger with known keys.
//! * [`machine`]: a running machine, for the targets that send their input to a port.
//!
//! `examples/seeds/` generates the seed inputs with the production encoders.

pub mod directory;
pub mod checksums;
pub mod ledger;
pub mod machine;

use quorate_store::Store;

/// Splits off the first byte of an input, which selects the variant of a test.
#[must_use]
pub fn choose(data: &[u8]) -> Option<(u8, &[u8])> {
    data.split_first().map(|(choice, rest)| (*choice, rest))
}

/// A complete snapshot of a store.
///
/// # Panics
/// Panics if the store is in the middle of applying an entry.
#[must_use]
pub fn snapshot(store: &mut Store) -> Vec<u8> {
    let id = store.snapshot().expect("no entry is unfinished");
    let mut bytes = Vec::new();
    while let Some(part) = store.part(id, usize::MAX) {
        part.encode(&mut bytes);
    }
    bytes
}

/// Compares an input with its decoded and encoded form.
///
/// The input may be longer, since postcard accepts numbers with unnecessary bytes. Any other difference is an error.
///
/// # Panics
/// Panics if the re-encoded form is longer than the input, or has the same length but different bytes.
pub fn check_encoded_again(from: &[u8], again: &[u8]) {
    assert!(again.len() <= from.len(), "longer than the input");
    if again.len() == from.len() {
        assert_eq!(again, from, "same length, different bytes");
    }
}
