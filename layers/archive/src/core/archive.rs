//! Lists, writes and reads the objects of an archive.

use std::ops::RangeInclusive;

use bytes::{Bytes, BytesMut};
use futures::stream::{self, LocalBoxStream, StreamExt as _};
use quorate_protocol::ids::{ClusterId, Index, Revision};

use super::bucket::Bucket;
use super::error::{Damage, Error, Flaw};
use super::format::{ArchiveKey, Cipher, HEADER_BYTES, Head, Nonce, PREFIX_BYTES};
use super::name::{Name, Object, SEGMENTS, SNAPSHOTS};

/// The length of one read.
const PIECE_BYTES: u64 = 1 << 20;

/// The number of reads that a replay has in flight, which hides the latency of the bucket.
pub(super) const PIECES_AHEAD: usize = 16;

/// The number of objects that must have another key before that counts as the key of the archive.
const MISMATCHES_MAX: usize = 8;

/// A bucket with its key.
#[derive(Debug)]
pub struct Archive<B> {
    pub bucket: B,
    pub key: ArchiveKey,
    /// Receives the number of bytes that a long read has fetched, and the number that it may need.
    pub progress: fn(u64, u64),
}

/// The objects of one cluster, sorted by their last entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Folder {
    pub cluster: ClusterId,
    pub snapshots: Vec<Object>,
    pub segments: Vec<Object>,
    /// Whether a successor took over after the last upload. Later times then belong to that successor.
    pub is_replaced: bool,
}

impl Folder {
    pub fn objects(&self) -> impl Iterator<Item = &Object> {
        self.snapshots.iter().chain(&self.segments)
    }

    #[must_use]
    pub fn last_revision(&self) -> Revision {
        self.objects().map(|it| it.name.revision).max().unwrap_or_default()
    }
}

impl<B: Bucket> Archive<B> {
    pub fn new(bucket: B, key: ArchiveKey) -> Self {
        Self { bucket, key, progress: |_, _| {} }
    }

    /// Returns the clusters that have a folder.
    pub async fn clusters(&self) -> Result<Vec<ClusterId>, Error> {
        let parse =
            |name: &String| name.parse().ok().filter(|it: &ClusterId| it.to_string() == *name);
        Ok(self.bucket.folders().await?.iter().filter_map(parse).collect())
    }

    /// Lists the folder of one cluster, or else all folders, the oldest first. Leaves out empty ones.
    pub async fn folders(&self, only: Option<ClusterId>) -> Result<Vec<Folder>, Error> {
        let mut all = Vec::new();
        for cluster in self.clusters().await? {
            if only.is_none_or(|only| only == cluster) {
                let snapshots = self.snapshots(cluster).await?;
                let segments = self.segments(cluster, Index(0)).await?;
                all.push(Folder { cluster, snapshots, segments, is_replaced: false });
            }
        }
        all.retain(|folder| folder.objects().next().is_some());
        all.sort_by_key(|folder| folder.objects().map(|it| it.name.time).min());
        Ok(all)
    }

    /// Fails unless the key opens the newest snapshot of a cluster, if there is one.
    pub async fn check_key(&self, cluster: ClusterId) -> Result<(), Error> {
        self.newest_head(&self.snapshots(cluster).await?).await.map(drop)
    }

    /// Returns the newest segment of a folder, with a new listing.
    pub async fn newest_segment(&self, folder: &Folder) -> Result<Option<Name>, Error> {
        let from = folder.segments.last().map_or(Index(0), |it| it.name.index);
        Ok(self.segments(folder.cluster, from).await?.last().map(|it| it.name))
    }

    pub(super) async fn snapshots(&self, cluster: ClusterId) -> Result<Vec<Object>, Error> {
        self.list(cluster, SNAPSHOTS, Index(0)..=Index(u64::MAX)).await
    }

    /// Returns the segments that end at `from` or later.
    pub(super) async fn segments(
        &self,
        cluster: ClusterId,
        from: Index,
    ) -> Result<Vec<Object>, Error> {
        self.list(cluster, SEGMENTS, from..=Index(u64::MAX)).await
    }

    /// Returns the snapshots or the segments whose last entry is in the range.
    pub(super) async fn list(
        &self,
        cluster: ClusterId,
        kind: &str,
        ends: RangeInclusive<Index>,
    ) -> Result<Vec<Object>, Error> {
        let folder = format!("{cluster}/{kind}");
        let after = format!("{folder}/{:020}", ends.start().0);
        let mut objects = self.bucket.list(&folder, &after, *ends.end()).await?;
        objects.sort();
        Ok(objects)
    }

    /// Stores an object with the blocks that `next` returns. Returns the length of the object.
    pub(super) async fn write(
        &self,
        (name, head): (Name, &Head),
        nonce: Nonce,
        mut next: impl AsyncFnMut() -> Result<Option<Bytes>, Error>,
    ) -> Result<u64, Error> {
        let (mut cipher, start) = Cipher::begin(&self.key, name, head, nonce);
        let mut bytes = start.len();
        let mut start = Some(start);
        let mut has_ended = false;
        let sealed = async || {
            if start.is_some() || has_ended {
                return Ok(start.take());
            }
            let block = next().await?;
            has_ended = block.is_none();
            let sealed = cipher.seal(&block.unwrap_or_default(), has_ended);
            bytes += sealed.len();
            Ok(Some(sealed))
        };
        self.bucket.put(&name.to_string(), sealed).await?;
        Ok(bytes as u64)
    }

    /// Prepares to read these objects in order, with `ahead` reads in flight.
    pub(super) fn download(&self, objects: Vec<Object>, ahead: usize) -> Download<'_> {
        let all = objects.iter().map(|it| it.bytes).fold(0, u64::saturating_add);
        let pieces = objects.into_iter().flat_map(|Object { name, bytes, .. }| {
            let starts = (0..bytes).step_by(PIECE_BYTES as usize);
            starts.map(move |start| (name, start..bytes.min(start.saturating_add(PIECE_BYTES))))
        });
        let reads = stream::iter(pieces).map(async |(name, range)| {
            let wanted = range.end - range.start;
            match self.bucket.read(&name.to_string(), range).await? {
                None => Err(name.damaged(Flaw::Missing)),
                Some(piece) if piece.len() as u64 != wanted => Err(name.damaged(Flaw::Truncated)),
                Some(piece) => Ok(piece),
            }
        });
        let mut done = 0;
        let pieces = reads.buffered(ahead).inspect(move |piece| {
            done += piece.as_ref().map_or(0, |it| it.len() as u64);
            (self.progress)(done, all);
        });
        Download { key: &self.key, pieces: pieces.boxed_local() }
    }

    /// Returns the last of these objects whose head can be read. Fails if the key or the release fits none of them.
    pub(super) async fn newest_head(
        &self,
        objects: &[Object],
    ) -> Result<Option<(Object, Head)>, Error> {
        let mut mismatches = Vec::new();
        for object in objects.iter().rev() {
            match unless_damaged(self.head(object).await)? {
                Ok(head) => return Ok(Some((*object, head))),
                Err(damage) => mismatches.extend(damage.why.of_reader()),
            }
            if mismatches.len() == MISMATCHES_MAX {
                break;
            }
        }
        mismatches.pop().map_or(Ok(None), Err)
    }

    pub(super) async fn head(&self, object: &Object) -> Result<Head, Error> {
        self.download(vec![*object], 1).open(object).await.map(|(head, _)| head)
    }

    /// Returns the addresses that the nodes of a cluster had last.
    pub async fn machines_of(&self, cluster: ClusterId) -> Result<Vec<String>, Error> {
        Ok(self.head_of(cluster).await?.map(|head| head.machines).unwrap_or_default())
    }

    /// Returns the head of the newest object of a cluster.
    pub(super) async fn head_of(&self, cluster: ClusterId) -> Result<Option<Head>, Error> {
        let mut objects = self.snapshots(cluster).await?;
        let from = objects.last().map_or(Index(0), |it| it.name.index);
        objects.extend(self.segments(cluster, from).await?);
        Ok(self.newest_head(&objects).await?.map(|(_, head)| head))
    }

    /// Reads a whole object, which authenticates it. One wrong response does not count as damage.
    pub(super) async fn read_through(&self, object: &Object) -> Result<Head, Error> {
        let read = async || {
            let mut download = self.download(vec![*object], 2);
            let (head, mut blocks) = download.open(object).await?;
            while blocks.next().await?.is_some() {}
            Ok(head)
        };
        match read().await {
            Err(Error::Damaged(_)) => read().await,
            other => other,
        }
    }
}

/// Separates damage, after which other objects may still be usable, from all other errors.
pub(super) fn unless_damaged<T>(outcome: Result<T, Error>) -> Result<Result<T, Damage>, Error> {
    match outcome {
        Err(Error::Damaged(damage)) => Ok(Err(damage)),
        other => other.map(Ok),
    }
}

/// The bytes of several objects.
pub(super) struct Download<'a> {
    key: &'a ArchiveKey,
    pieces: LocalBoxStream<'a, Result<Bytes, Error>>,
}

impl<'a> Download<'a> {
    /// Opens the next object. The previous one must have been read to its end.
    pub(super) async fn open(&mut self, object: &Object) -> Result<(Head, Blocks<'_, 'a>), Error> {
        let Object { name, bytes, .. } = *object;
        let mut input =
            Input { name, pieces: &mut self.pieces, buffer: BytesMut::new(), left: bytes };
        let cipher = Cipher::of_header(self.key, name, &input.take(HEADER_BYTES).await?)?;
        let mut blocks = Blocks { input, cipher };
        let head = blocks.next().await?.unwrap_or_default();
        Ok((blocks.cipher.head(&head)?, blocks))
    }
}

/// The blocks of one object.
pub(super) struct Blocks<'d, 'a> {
    input: Input<'d, 'a>,
    cipher: Cipher,
}

impl Blocks<'_, '_> {
    /// Returns the next block, or `None` at the authenticated end of the object.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        let (is_last, length) = self.cipher.prefix(&self.input.take(PREFIX_BYTES).await?)?;
        let block = self.cipher.open(self.input.take(length).await?.into(), is_last)?;
        if is_last && self.input.left > 0 {
            return Err(self.input.name.damaged(Flaw::Corrupt));
        }
        Ok((!is_last).then_some(block))
    }
}

struct Input<'d, 'a> {
    name: Name,
    pieces: &'d mut LocalBoxStream<'a, Result<Bytes, Error>>,
    buffer: BytesMut,
    /// The number of the object's bytes that were not taken yet.
    left: u64,
}

impl Input<'_, '_> {
    async fn take(&mut self, count: usize) -> Result<BytesMut, Error> {
        let left = self.left.checked_sub(count as u64);
        self.left = left.ok_or_else(|| self.name.damaged(Flaw::Truncated))?;
        while self.buffer.len() < count {
            let piece = self.pieces.next().await.expect("the pieces cover each object");
            self.buffer.extend_from_slice(&piece?);
        }
        Ok(self.buffer.split_to(count))
    }
}
