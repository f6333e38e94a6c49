//! Event ids and continuation tokens. Both encode a position in the history of a range, from which any machine of any
//! shard can resume.
//!
//! Each shard has its own revisions, so a position holds one revision for each part of its range. One revision can
//! change many keys, so a position also counts the changes already sent from an unfinished revision.

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use quorate_client::router::command::{KeyChange, Range};
use quorate_client::router::{Changes, Cut, Router, ShardId};
use quorate_client::{Error, Key, Revision};
use quorate_protocol::exact;
use quorate_protocol::ids::ClusterId;
use quorate_protocol::shard::SHARDS_MAX;
use serde::{Deserialize, Serialize};

use crate::caller::HttpCaller;
use crate::problem::{Code, Problem};

/// The maximum number of unfinished revisions in a position. There is about one for each shard.
const UNFINISHED_MAX: usize = 2 * SHARDS_MAX;

/// The history that a position belongs to.
#[derive(Clone, Debug)]
pub(super) struct Scope {
    /// The cluster id. With shards, this is the id of the first shard.
    cluster: ClusterId,
    pub(super) range: Range,
    /// Whether published events count as changes.
    has_events: bool,
}

impl Scope {
    /// Creates a scope. As a side effect, the router learns whether the cluster is sharded. `own` is this machine's
    /// cluster.
    pub(super) async fn new(
        caller: &HttpCaller,
        range: Range,
        has_events: bool,
    ) -> Result<Self, Error> {
        let own = caller.gateway.config.cluster.id();
        let status = caller.shard_status().await?;
        let first = status.and_then(|it| Some(it.map.shards.get(&ShardId::FIRST)?.cluster));
        Ok(Self { cluster: first.unwrap_or(own), range, has_events })
    }

    fn cluster_bytes(&self) -> [u8; 8] {
        (self.cluster.0 as u64).to_le_bytes()
    }

    /// Returns a checksum that ties `body` to this scope. `has_events` is included only if there are unfinished
    /// revisions, because only their counts depend on it.
    fn checksum(&self, body: &Body) -> [u8; 4] {
        let has_events = self.has_events && !body.unfinished.is_empty();
        let bytes = postcard::to_vec(&(&self.range, has_events, body)).expect("it is plain data");
        crc32c::crc32c(&bytes).to_le_bytes()
    }
}

#[derive(Clone, Debug)]
pub(super) struct StreamPosition {
    scope: Scope,
    /// A cut that covers the whole range. All changes up to the cut have been sent.
    cut: Cut,
    unfinished: Vec<Unfinished>,
    /// In a continuation, the first key of the next page.
    pub(super) next_key: Option<Key>,
}

/// A revision that has been sent only in part: the client has received the first `sent` changes in `range`.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Unfinished {
    /// The part of the watched range. `None` means the whole range, which keeps the event id short in the common case.
    range: Option<Range>,
    revision: Revision,
    sent: u64,
    /// The number of this revision's changes that the current stream has read. A resumed stream reads the revision from
    /// its start, and skips the changes that were already sent.
    #[serde(skip)]
    met: u64,
}

#[derive(Serialize, Deserialize)]
struct Encoded {
    cluster: [u8; 8],
    checksum: [u8; 4],
    body: Body,
}

#[derive(Serialize, Deserialize)]
struct Body {
    /// The parts of the range. Each part ends where the next one starts. The first part starts at the start of the
    /// range, and is stored with an empty key.
    parts: Vec<(Key, ShardId, Revision)>,
    unfinished: Vec<Unfinished>,
    next_key: Option<Key>,
}

impl StreamPosition {
    /// Creates a position. `cut` is `None` if the cluster is not sharded.
    pub(super) fn new(scope: Scope, cut: Option<&Cut>, revision: Revision) -> Self {
        let whole = || Cut(vec![(scope.range.clone(), ShardId::FIRST, revision)]);
        let cut = cut.cloned().unwrap_or_else(whole);
        Self { scope, cut, unfinished: Vec::new(), next_key: None }
    }

    pub(super) fn cut(&self) -> &Cut {
        &self.cut
    }

    /// Returns the approximate size of the position in memory. The size is also an upper bound for the position's event
    /// id.
    pub(super) fn size(&self) -> usize {
        let parts = self.cut.0.iter().map(|(range, ..)| size_of::<Range>() + range.bytes());
        let unfinished = self
            .unfinished
            .iter()
            .map(|it| size_of::<Unfinished>() + it.range.as_ref().map_or(0, Range::bytes));
        parts.chain(unfinished).sum()
    }

    /// The revision to continue from in a cluster without shards.
    pub(super) fn unsharded_revision(&self) -> Result<Revision, Problem> {
        match self.cut.0[..] {
            [(_, ShardId::FIRST, revision)] => Ok(revision),
            _ => Err(Problem::new(
                Code::Unavailable,
                "this machine has not loaded the shard map yet",
            )),
        }
    }

    /// Starts a watch after the last completely sent revision of each part. Pass each change of the watch to
    /// [`take`](Self::take).
    pub(super) fn changes(&self, client: &Router) -> Result<Changes, Problem> {
        let after = |revision| Changes::new(client, self.scope.range.clone(), revision);
        let changes = match client.is_sharded() {
            true => after(Revision(0)).after_cut(&self.cut),
            false => after(self.unsharded_revision()?).of_own_cluster(),
        };
        Ok(if self.scope.has_events { changes.with_events() } else { changes })
    }

    /// Advances the position past a change. Returns the change, unless it has already been sent.
    pub(super) fn take<'a>(&mut self, change: &'a KeyChange) -> Option<&'a KeyChange> {
        let KeyChange { key, revision, .. } = change;
        let is_whole = self.cut.0.len() == 1;
        let (range, _, after) = self.cut.0.iter_mut().find(|(range, ..)| range.contains(key))?;
        *after = Revision(revision.0.saturating_sub(1)).max(*after);
        let range = (!is_whole).then(|| range.clone());
        self.drop_finished();
        let is_its = |it: &Unfinished| {
            it.revision == *revision && it.range.as_ref().is_none_or(|it| it.contains(key))
        };
        let at = self.unfinished.iter().position(is_its).unwrap_or_else(|| {
            self.unfinished.push(Unfinished { range, revision: *revision, sent: 0, met: 0 });
            self.unfinished.len() - 1
        });
        let Unfinished { sent, met, .. } = &mut self.unfinished[at];
        *met += 1;
        let is_new = *met > *sent;
        *sent = (*sent).max(*met);
        is_new.then_some(change)
    }

    /// Advances to the watch's cut. Call this after all changes of a poll have been taken.
    pub(super) fn advance(&mut self, cut: Cut) {
        self.cut = cut;
        self.drop_finished();
    }

    fn drop_finished(&mut self) {
        self.unfinished.retain(|it| {
            let mut parts = self.cut.0.iter();
            parts.any(|(part, _, after)| {
                *after < it.revision && it.range.as_ref().is_none_or(|it| it.overlaps(part))
            })
        });
    }

    pub(super) fn encode(&self) -> String {
        let parts = self.cut.0.iter().enumerate().map(|(at, (range, shard, revision))| {
            (if at == 0 { Key::default() } else { range.first().clone() }, *shard, *revision)
        });
        let body = Body {
            parts: parts.collect(),
            unfinished: self.unfinished.clone(),
            next_key: self.next_key.clone(),
        };
        let encoded = Encoded {
            cluster: self.scope.cluster_bytes(),
            checksum: self.scope.checksum(&body),
            body,
        };
        // The leading letter distinguishes a position from a revision number, and allows for other formats later.
        format!("p{}", BASE64.encode(postcard::to_vec(&encoded).expect("it is plain data")))
    }

    pub(super) fn decode(text: &str, scope: Scope) -> Result<Self, Problem> {
        let invalid = || {
            let why = "this position is malformed, or belongs to other keys; pass it unchanged, \
                with the parameters of the request that returned it";
            Problem::new(Code::Invalid, why)
        };
        let bytes = text.strip_prefix('p').and_then(|text| BASE64.decode(text).ok());
        let Encoded { cluster, checksum, body } =
            bytes.and_then(|it| exact::decode(&it)).ok_or_else(invalid)?;
        if checksum != scope.checksum(&body) || body.unfinished.len() > UNFINISHED_MAX {
            return Err(invalid());
        }
        if cluster != scope.cluster_bytes() {
            let why = "this position belongs to another cluster, such as the one before a recovery; \
                       list the keys again";
            return Err(Problem::new(Code::Compacted, why));
        }
        let cut = cut_of(&scope.range, &body.parts).ok_or_else(invalid)?;
        if body.next_key.as_ref().is_some_and(|key| key < scope.range.first()) {
            return Err(invalid());
        }
        Ok(Self { scope, cut, unfinished: body.unfinished, next_key: body.next_key })
    }
}

/// Builds the cut for `parts`. Returns `None` unless the parts partition the range.
fn cut_of(range: &Range, parts: &[(Key, ShardId, Revision)]) -> Option<Cut> {
    let starts = || parts.iter().skip(1).map(|(start, ..)| start.clone());
    let bounds = [range.first().clone()].into_iter().chain(starts());
    let bounds = bounds.zip(starts().map(Some).chain([range.end()]));
    let mut cut = Vec::new();
    for ((start, end), (_, shard, revision)) in bounds.zip(parts) {
        let part = Range::Span(start, end);
        if part.is_empty() || shard.0 == 0 || revision.0 >= 1 << 63 {
            return None;
        }
        cut.push((part, *shard, *revision));
    }
    let shards: BTreeSet<_> = cut.iter().map(|(_, shard, _)| *shard).collect();
    (1..=SHARDS_MAX).contains(&shards.len()).then_some(Cut(cut))
}

#[cfg(test)]
mod tests {
    use quorate_protocol::time::Timestamp;

    use super::*;

    fn scope(cluster: u128, prefix: &str) -> Scope {
        Scope {
            cluster: ClusterId(cluster),
            range: Range::prefix(&prefix.into()),
            has_events: false,
        }
    }

    fn delete((key, revision): (&str, u64)) -> KeyChange {
        let key = key.into();
        let revision = Revision(revision);
        let time = Timestamp(0);
        KeyChange { revision, time, user: None, key, item: None, previous: None, is_event: false }
    }

    #[test]
    fn a_stream_resumes_behind_any_change_of_two_shards() {
        let first = (Range::Span("".into(), Some("m".into())), ShardId(1), Revision(4));
        let cut = Cut(vec![first, (Range::Span("m".into(), None), ShardId(2), Revision(4))]);
        let all =
            [("a", 5), ("x", 5), ("b", 5), ("y", 5), ("z", 9), ("a", 6), ("c", 6)].map(delete);
        let mut position = StreamPosition::new(scope(1, ""), Some(&cut), Revision(0));
        for (at, change) in all.iter().enumerate() {
            assert!(position.take(change).is_some());
            let mut resumed = StreamPosition::decode(&position.encode(), scope(1, "")).unwrap();
            let cut = resumed.cut.clone();
            let is_after_cut = |it: &&KeyChange| {
                cut.0.iter().any(|(part, _, after)| part.contains(&it.key) && it.revision > *after)
            };
            let rest: Vec<_> =
                all.iter().filter(is_after_cut).filter_map(|it| resumed.take(it)).collect();
            assert_eq!(rest, all[at + 1..].iter().collect::<Vec<_>>());
        }
    }

    #[test]
    fn a_position_is_refused_elsewhere() {
        let text = StreamPosition::new(scope(1, "a/"), None, Revision(7)).encode();
        let code = |text: &str, scope| StreamPosition::decode(text, scope).unwrap_err().code();
        assert_eq!(code(&text, scope(2, "a/")), Code::Compacted);
        assert_eq!(code(&text, scope(1, "b/")), Code::Invalid);
        assert_eq!(code(&text[..text.len() - 1], scope(1, "a/")), Code::Invalid);
    }
}
