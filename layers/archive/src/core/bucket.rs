//! The interface to object storage. All paths are relative to the archive.

use std::ops::Range;

use bytes::Bytes;
use quorate_protocol::ids::Index;

use super::error::Error;
use super::name::Object;

/// Object storage. Every call ends within a bounded time. A call that fails may still have had its effect.
#[expect(async_fn_in_trait, reason = "the archive runs on one thread")]
pub trait Bucket {
    /// Returns the names of the folders at the top level.
    async fn folders(&self) -> Result<Vec<String>, Error>;

    /// Returns the snapshots and segments in `folder` whose path sorts after `after`, and that end at `last` or earlier, in any
    /// order.
    async fn list(&self, folder: &str, after: &str, last: Index) -> Result<Vec<Object>, Error>;

    /// Reads a part of an object. Returns `None` if there is no such object.
    async fn read(&self, path: &str, range: Range<u64>) -> Result<Option<Bytes>, Error>;

    /// Stores all bytes that `next` returns as one object, which appears completely or not at all.
    async fn put(
        &self,
        path: &str,
        next: impl AsyncFnMut() -> Result<Option<Bytes>, Error>,
    ) -> Result<(), Error>;

    /// Deletes an object, if it exists.
    async fn delete(&self, path: &str) -> Result<(), Error>;
}
