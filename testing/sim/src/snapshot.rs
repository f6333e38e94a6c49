//! Encodes and loads a whole state in memory.

use quorate_store::{Loading, Store};

/// The state in a checkpoint.
pub(crate) fn load(checkpoint: &[u8]) -> Result<Store, String> {
    let mut loading = Loading::default();
    loading.take(checkpoint).and_then(|()| loading.finish()).map_err(|why| why.to_string())
}

/// The inverse of [`load`].
pub(crate) fn snapshot_of(store: &mut Store) -> Vec<u8> {
    store.encoded(1 << 20).flatten().collect()
}
