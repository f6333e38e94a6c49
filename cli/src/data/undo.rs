//! `undo`: puts keys back as they were at an earlier revision, in one transaction.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_admin::import::{BATCH_BYTES, BATCH_KEYS};
use quorate_cli_io::exit::{Code, Failure};
use quorate_cli_io::output::{CommandOutput, escaped, print_message};
use quorate_client::router::command::{
    CommandError, Compare, Item, KeyChange, Lifetime, Put, Range, Txn,
};
use quorate_client::router::{Changes, Leases, ReadOptions, Router, ShardId, ShardListing};
use quorate_client::shards::core::one_revision;
use quorate_client::{Error, Key, LeaseId, Revision};
use quorate_protocol::metrics::now_ms;
use quorate_protocol::time::Timestamp;
use quorate_protocol::units::counted;
use serde::Serialize;

use super::at::{self, Past};
use super::diff::{Diff, Edit, approve, fits};
use super::keys::{LOCK_LOST, fence, prefix_range, reply_to};
use crate::args;

/// Large changes that follow each other within this time may come from the same command.
const SERIES_GAP_MS: u64 = 2_000;

/// A change is large if it has this part of an import's batch. Shards divide a batch between them.
const BATCH_PARTS: usize = 8;

/// The old and the current state of a key. `None` means that the key does not exist.
struct Difference {
    old: Option<Item>,
    now: Option<Item>,
}

type Differences = BTreeMap<Key, Difference>;

/// The revision to which each shard's keys go back.
type Targets = BTreeMap<ShardId, Revision>;

#[derive(Serialize)]
struct UndoneJson {
    /// `None` if the keys span shards.
    to: Option<u64>,
    changed: usize,
    skipped: usize,
}

pub(super) async fn undo(
    client: &Router,
    args: &args::Undo,
    may_ask: bool,
) -> Result<CommandOutput, Failure> {
    let request = args.common.request;
    let range = match &args.key {
        Some(key) => Range::Key(key.as_str().into()),
        None => prefix_range(args.prefix.as_deref().unwrap_or_default()),
    };
    let name = args.key.clone().or(args.prefix.clone()).unwrap_or_default();
    let options = ReadOptions::default().timeout(request.timeout);
    let past = at::moment(client, args.to, &range, options).await?;
    let parts = ShardListing::all(client, range.clone(), options).await?;
    let targets = match (past, &parts[..]) {
        (Past::Revision(None), _) => before_last_change(&parts, &name, options).await?,
        (Past::Revision(Some(to)), [part]) if to > part.revision => {
            return Err(Error::Failed(CommandError::Future { newest: part.revision }).into());
        }
        (Past::Revision(Some(to)), [_]) if to <= Revision(1) => {
            return Err(Failure::refused(
                "nothing was changed: the store was empty at that point; choose a later time or \
                 revision, or use `delete`",
            ));
        }
        (Past::Revision(Some(to)), [part]) => Targets::from([(part.shard, to)]),
        (Past::Revision(Some(_)), _) => return Err(one_revision(&range).into()),
        (Past::Cut(cut), _) => cut.0.into_iter().map(|(_, shard, to)| (shard, to)).collect(),
    };
    let mut differences = Differences::new();
    for part in &parts {
        if let Some(to) = targets.get(&part.shard) {
            differences.extend(differences_since(part, *to).await?);
        }
    }
    let (to, point) = describe(&targets, parts.len());
    if differences.is_empty() {
        let why = format!("nothing to undo: {name} is the same as at {point}");
        print_message(&why);
        return Ok(CommandOutput::done(why, UndoneJson { to, changed: 0, skipped: 0 }));
    }
    let skipped = skip_temporary(client, &mut differences, &range, request.timeout).await?;
    if differences.is_empty() {
        return Err(Failure::refused(format!(
            "nothing was changed: only temporary keys differ from {point}; use --to to go \
             further back"
        )));
    }
    let changed = differences.len();
    let keys = counted(changed, "key");
    let diff = reverting(differences);
    let mut compares = fence(&args.holding)?;
    compares.extend(parts.iter().map(|part| Compare::unchanged(part.range.clone(), part.revision)));
    let txn = Txn { compares, ..Txn::of(diff.operations()) };
    if !fits(&txn) {
        let to = to.map_or("TIME".to_owned(), |to| to.to_string());
        return Err(Failure::refused(format!(
            "the changes to {keys} are too large for one transaction. Undo one longer prefix at a time, or \
             save the old keys with `export FILE --prefix PREFIX --at {to}` and load them with `import \
             FILE --prefix PREFIX --prune`. For keys with a TTL, save them with `backup FILE --at {to}`"
        )));
    }
    diff.print(request.format())?;
    if args.dry_run {
        print_message(&format!("would revert {keys} to {point}"));
        let json = UndoneJson { to, changed: 0, skipped };
        return Ok(CommandOutput::done("nothing was changed", json));
    }
    approve(args.yes, may_ask, &format!("Revert {keys} to {point}?"))?;
    let committed = super::shards::commit(client, txn, request.timeout).await?;
    if !committed.result.succeeded {
        let or_lock = args.holding.holding.as_ref().map(|_| format!("{LOCK_LOST}, or "));
        let start = or_lock.unwrap_or_else(|| "not done: ".to_owned());
        return Err(Failure::new(
            Code::Unmet,
            format!("{start}{name} was changed in the meantime"),
        ));
    }
    Ok(reply_to(&committed, "undone", UndoneJson { to, changed, skipped }))
}

impl Difference {
    fn is_empty(&self) -> bool {
        let content = |it: &Item| {
            // Each write with a TTL has a new lease.
            (it.value.clone(), it.headers.clone(), it.ttl.ok_or(it.lease))
        };
        self.old.as_ref().map(content) == self.now.as_ref().map(content)
    }
}

/// A revision that has changed keys of the range.
#[derive(Clone, Copy)]
struct LastChange {
    revision: Revision,
    time: Timestamp,
    /// The time of the change before this one.
    previous: Option<Timestamp>,
    keys: usize,
    bytes: usize,
    deletes: bool,
    /// The first revision of the command that probably made this change. An import spans many revisions.
    series_from: Revision,
}

impl LastChange {
    /// Adds the change of one key, which is now `item`.
    fn after(last: Option<Self>, revision: Revision, time: Timestamp, item: Option<&Item>) -> Self {
        let (bytes, deletes) = (item.map_or(0, |it| it.value.len()), item.is_none());
        let is_batch = |it: &Self| {
            let is_large = (it.keys * BATCH_PARTS) as u64 >= BATCH_KEYS
                || it.bytes * BATCH_PARTS >= BATCH_BYTES;
            is_large && it.deletes == deletes && time.since(it.time).0 <= SERIES_GAP_MS
        };
        match last {
            Some(last) if last.revision == revision => {
                Self { keys: last.keys + 1, bytes: last.bytes + bytes, ..last }
            }
            _ => {
                let series_from = last.filter(is_batch).map_or(revision, |it| it.series_from);
                Self {
                    revision,
                    time,
                    previous: last.map(|it| it.time),
                    keys: 1,
                    bytes,
                    deletes,
                    series_from,
                }
            }
        }
    }
}

/// Returns the revision of keys that are in one part, and the words for the targets.
fn describe(targets: &Targets, parts: usize) -> (Option<u64>, String) {
    let one = targets.values().next().filter(|_| parts == 1);
    let each: Vec<_> =
        targets.iter().map(|(shard, to)| format!("revision {to} of {shard}")).collect();
    (one.map(|to| to.0), one.map_or(each.join(" and "), |to| format!("revision {to}")))
}

/// Returns the revisions just before the latest change that can be undone.
///
/// The history does not link the parts of a cross-shard transaction. The last changes of several shards are therefore
/// reverted together if they were made at about the same time, and only if no other change is close to them.
async fn before_last_change(
    parts: &[ShardListing],
    name: &str,
    options: ReadOptions,
) -> Result<Targets, Failure> {
    let mut all = Vec::new();
    for part in parts {
        all.extend(last_change(part).await?.map(|change| (part.shard, change)));
    }
    all.sort_by_key(|(_, change)| change.revision);
    let why = || format!("nothing to undo: the history contains no change to {name}");
    let newest = all.iter().map(|(_, change)| change.time).max();
    let newest = newest.ok_or_else(|| {
        Failure::new(Code::Missing, why()).hint(
            "the history has only recent changes, and none from before a recovery or a move to another shard",
        )
    })?;
    let mut last = BTreeMap::from_iter(all.iter().copied());
    last.retain(|_, change| newest.since(change.time).0 <= SERIES_GAP_MS);
    let first = last.values().map(|change| change.time).fold(newest, Timestamp::min);
    let quiet_from = Timestamp(first.0.saturating_sub(SERIES_GAP_MS));
    // A key that has moved since has left its changes behind.
    for part in parts.iter().filter(|_| parts.len() > 1) {
        at::revision_of(part, quiet_from, true, options).await?;
    }
    let latest_other = |(shard, change): &(ShardId, LastChange)| {
        let is_reverted = last.get(shard).is_some_and(|it| it.revision == change.revision);
        if is_reverted { change.previous } else { Some(change.time) }
    };
    if last.len() > 1 && all.iter().filter_map(latest_other).any(|time| time >= quiet_from) {
        return Err(Failure::refused(format!(
            "nothing was changed: several changes to {name} in different shards followed each other \
             closely, so the last one cannot be told from the others; add --to TIME"
        )));
    }
    if last.len() > 1 {
        print_message(&format!(
            "warning: this reverts the last change in each of {} shards, because they were made at \
             about the same time; to revert less, undo a longer prefix",
            last.len()
        ));
    }
    if let Some(change) = last.values().find(|it| it.series_from < it.revision) {
        let to =
            if parts.len() == 1 { (change.series_from.0 - 1).to_string() } else { "TIME".into() };
        print_message(&format!(
            "warning: this reverts only the last of several changes made in quick succession, for \
             example by an import or `delete --batches`; to revert them all, add --to {to}"
        ));
    }
    Ok(last.into_iter().map(|(shard, it)| (shard, Revision(it.revision.0 - 1))).collect())
}

async fn last_change(part: &ShardListing) -> Result<Option<LastChange>, Error> {
    let from = |after| Changes::new(&part.client, part.range.clone(), after).with_previous();
    // Revision 1 is the empty state, so there are no changes before it.
    let mut changes = from(Revision(1));
    let mut last = None;
    loop {
        match changes.next_until(part.revision).await {
            Ok(None) => return Ok(last),
            Ok(Some(batch)) => {
                for KeyChange { revision, time, previous: old, item: now, .. } in batch {
                    let difference = Difference { old, now };
                    if !difference.is_empty() {
                        last =
                            Some(LastChange::after(last, revision, time, difference.now.as_ref()));
                    }
                }
            }
            Err(Error::Compacted { oldest }) => (changes, last) = (from(oldest), None),
            Err(error) => return Err(error),
        }
    }
}

async fn differences_since(part: &ShardListing, to: Revision) -> Result<Differences, Error> {
    let mut changes = Changes::new(&part.client, part.range.clone(), to).with_previous();
    let mut differences = Differences::new();
    while let Some(batch) = changes.next_until(part.revision).await? {
        for KeyChange { key, previous: old, item, .. } in batch {
            differences.entry(key).or_insert(Difference { old, now: None }).now = item;
        }
    }
    differences.retain(|_, difference| !difference.is_empty());
    Ok(differences)
}

/// Removes temporary keys from `differences`, reports them, and returns their number. A key is skipped if the lease of
/// its old value has expired. When undoing a prefix, a new key with a lease is also skipped, because it may be a running
/// program's lock or registration.
async fn skip_temporary(
    client: &Router,
    differences: &mut Differences,
    range: &Range,
    timeout: Duration,
) -> Result<usize, Failure> {
    let is_temporary = |item: &&Item| item.lease != LeaseId::NONE;
    let mut skipped = Vec::new();
    for (key, Difference { old, now }) in differences.iter() {
        let why = if let Some(old @ Item { modified, .. }) = old.as_ref().filter(is_temporary)
            && has_expired(client, old, timeout).await?
        {
            format!("its old value has expired; view it with `read --at {modified}`")
        } else if old.is_none() && now.iter().any(|it| is_temporary(&it)) && !is_one_key(range) {
            "it is a new key with a TTL, and may belong to a running program".to_owned()
        } else {
            continue;
        };
        print_message(&format!("skipping {}: {why}", escaped(key.as_bytes())));
        skipped.push(key.clone());
    }
    for key in &skipped {
        differences.remove(key);
    }
    Ok(skipped.len())
}

/// A TTL ends as soon as its key is overwritten, so only the clock can tell whether it would have expired.
async fn has_expired(client: &Router, old: &Item, timeout: Duration) -> Result<bool, Error> {
    Ok(match old.ttl {
        Some(ttl) => Timestamp(now_ms()).since(old.time) >= ttl,
        None => Leases::of_key(client, &old.key).ends(old.lease, timeout).await?.is_none(),
    })
}

fn is_one_key(range: &Range) -> bool {
    matches!(range, Range::Key(_))
}

/// Returns the changes that restore the old state.
fn reverting(differences: Differences) -> Diff {
    let edit = |(key, Difference { old, now }): (Key, Difference)| {
        let put = old.map(|Item { key, value, headers, lease, ttl, .. }| {
            let is_same_lease = now.as_ref().is_some_and(|now| now.lease == lease);
            let lifetime =
                ttl.filter(|_| !is_same_lease).map_or(Lifetime::Lease(lease), Lifetime::Ttl);
            Put { headers, lifetime, ..Put::of(key, value) }
        });
        (key, Edit { now, put })
    };
    Diff(differences.into_iter().map(edit).collect())
}
