//! Lists and watches, as streams.

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt as _, TryStreamExt as _};

use crate::data::{Change, Record};
use crate::error::Error;
use crate::router::{Changes, Listing};

/// A stream of records in key order, from one consistent snapshot. Returned by [`Client::list`](crate::Client::list).
///
/// Only one page of about a megabyte is in memory at a time. The stream ends after an error.
#[must_use = "a stream does nothing unless it is polled"]
pub struct List {
    records: BoxStream<'static, Result<Record, Error>>,
    /// The changes after the list's snapshot.
    later: Changes,
}

impl List {
    /// Fetches the first page, which fixes the snapshot.
    pub(crate) async fn begin(mut listing: Listing) -> Result<Self, Error> {
        let first = listing.next().await?;
        let later = listing.changes().expect("a page was read");
        let others = stream::try_unfold(listing, |mut listing| async move {
            Ok::<_, Error>(listing.next().await?.map(|page| (page, listing)))
        });
        let pages = stream::iter(first.map(Ok)).chain(others);
        let records = pages.map_ok(|page| stream::iter(page).map(|item| Ok(Record(item))));
        Ok(Self { records: records.try_flatten().boxed(), later })
    }

    /// Watches the same keys, starting from this list's snapshot. Together, the list and the watch neither miss nor
    /// duplicate a change.
    pub fn into_watch(self) -> Watch {
        Watch::new(self.later)
    }
}

impl Stream for List {
    type Item = Result<Record, Error>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.records.poll_next_unpin(cx)
    }
}

impl fmt::Debug for List {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("List").finish_non_exhaustive()
    }
}

/// A stream of every change to some keys, exactly once and in order. Returned by
/// [`Client::watch`](crate::Client::watch). In a sharded cluster, changes are ordered per key.
///
/// An outage only delays the changes. The stream ends only after an error: [`Error::Compacted`] if the history no
/// longer has the next changes, or a refusal if the user has lost permission to read the keys.
#[must_use = "a stream does nothing unless it is polled"]
pub struct Watch(BoxStream<'static, Result<Change, Error>>);

impl Watch {
    pub(crate) fn new(changes: Changes) -> Self {
        let batches = stream::try_unfold(changes, |mut changes| async move {
            Ok::<_, Error>(Some((changes.next().await?, changes)))
        });
        let each = batches.map_ok(|batch| stream::iter(batch).map(|change| Ok(change.into())));
        Self(each.try_flatten().boxed())
    }
}

impl Stream for Watch {
    type Item = Result<Change, Error>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.poll_next_unpin(cx)
    }
}

impl fmt::Debug for Watch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watch").finish_non_exhaustive()
    }
}
