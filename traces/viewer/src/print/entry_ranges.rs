//! Finds the events that concern a request after the coordinator has turned it into a log entry.
//!
//! At first, events mention the request itself. Once the request is an entry of the replicated log, events refer to a
//! whole range of entries that are appended, synced, applied or committed together. An event specifies its range with
//! the fields `prev` and `version`, or with `prev` and the number of `entries`. If an event has only `held` or only
//! `version`, its range is every entry up to that one. Versions are written `EPOCH.INDEX`.
//!
//! An index alone does not identify an entry: entries that only the old coordinator had are lost with it, and the next
//! coordinator reuses their indexes. The first append of the new epoch shows where that epoch's entries start: `prev`
//! is the last entry that the new coordinator took over. Each shard has its own log, so the same version can occur in
//! several shards.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use crate::read::{EventRef, Trace};

/// The kind of event that turns a request into an entry. Its field `version` identifies the entry.
const ORDERED: &str = "order";

type EntryId = (u64, u64);

/// Returns the indexes of the events that concern certain log entries: the entries that the `order` events in `chosen`
/// created.
pub(super) fn events_of_entries(trace: &Trace, chosen: &BTreeSet<u32>) -> Vec<u32> {
    let mut of_clusters: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    for event in chosen.iter().map(|&index| trace.event(index)).filter(|it| it.kind() == ORDERED) {
        if let Some((epoch, index)) = event.field("version").as_deref().and_then(version) {
            of_clusters
                .entry(event.process().cluster.as_deref())
                .or_default()
                .insert((index, epoch));
        }
    }
    of_clusters.iter().flat_map(|(cluster, entries)| events_in(trace, *cluster, entries)).collect()
}

/// Returns the events that concern the given entries of one cluster. `entries` holds (index, epoch) pairs, so it is
/// sorted by index.
fn events_in(trace: &Trace, cluster: Option<&str>, entries: &BTreeSet<(u64, u64)>) -> Vec<u32> {
    let is_other = |event: &EventRef<'_>| {
        event.process().cluster.as_deref().zip(cluster).is_some_and(|(its, ours)| its != ours)
    };
    let events = trace.events().filter(|event| !is_other(event));
    let ranges: Vec<_> = events.filter_map(|event| Some((event, range(event)?))).collect();
    let begins = begins(ranges.iter().map(|(_, range)| range));
    let mut found = Vec::new();
    // Events that cover all entries up to some index are repetitive. Keep only the first such event for each
    // combination of process, kind, sender and entry. The sender is empty for a send, and `None` for a local event.
    let mut reached: HashSet<(u32, &str, Option<&str>, u64)> = HashSet::new();
    for (event, range) in &ranges {
        let concerns = |entry: &&(u64, u64)| survives(&begins, (entry.1, entry.0), range.epoch);
        let of_range = entries.range((range.after.map_or(0, |after| after.saturating_add(1)), 0)..);
        let mut of_range = of_range.take_while(|entry| entry.0 <= range.through).filter(concerns);
        let concerned = match range.after {
            Some(_) => of_range.next().is_some(),
            None => of_range.last().is_some_and(|&(index, _)| {
                let process = trace.events[event.index() as usize].process;
                let from = event.from().map(|send| send.process().host.as_str());
                let to = event.sends().then_some("");
                reached.insert((process, event.kind(), from.or(to), index))
            }),
        };
        if concerned {
            found.push(event.index());
        }
    }
    found
}

/// The range of entries that an event concerns.
struct Range {
    /// The epoch of the event.
    epoch: u64,
    /// The index of the entry before the range. `None` if the range is everything up to `through`.
    after: Option<u64>,
    /// The epoch of the entry before the range.
    after_epoch: u64,
    /// The index of the last entry.
    through: u64,
}

fn range(event: EventRef<'_>) -> Option<Range> {
    // Most events have no range. Find that out before parsing their fields.
    let text = event.text();
    if event.kind() == ORDERED
        || !(text.contains("version=") || text.contains("prev=") || text.contains("held="))
    {
        return None;
    }
    let mut prev = None;
    let mut through = None;
    let mut entries = None;
    let mut held = None;
    for (name, value) in event.fields() {
        match name {
            "prev" => prev = version(&value),
            "version" => through = version(&value),
            "entries" => entries = value.parse::<u64>().ok(),
            "held" => held = version(&value),
            // An event about one key has no range.
            "key" => return None,
            _ => {}
        }
    }
    let epoch_of_event = || event.field("epoch")?.strip_prefix('e')?.parse().ok();
    match (prev, through, entries, held) {
        (Some((after_epoch, after)), Some((epoch, through)), ..) => {
            Some(Range { epoch, after: Some(after), after_epoch, through })
        }
        (Some((after_epoch, after)), None, Some(entries), _) => {
            let epoch = epoch_of_event().unwrap_or(after_epoch);
            let through = after.saturating_add(entries);
            Some(Range { epoch, after: Some(after), after_epoch, through })
        }
        (None, Some((epoch, through)), ..) | (None, None, _, Some((epoch, through))) => {
            Some(Range { epoch, after: None, after_epoch: epoch, through })
        }
        _ => None,
    }
}

/// Returns, for each epoch, the index of the last entry that it inherited from earlier epochs. The index is inferred
/// from the epoch's appends.
fn begins<'a>(ranges: impl Iterator<Item = &'a Range>) -> BTreeMap<u64, u64> {
    let mut begins = BTreeMap::new();
    for range in ranges {
        if let Some(after) = range.after
            && range.after_epoch < range.epoch
        {
            // Use the highest index, because the first appends to a lagging member start at older entries.
            let begin = begins.entry(range.epoch).or_insert(after);
            *begin = after.max(*begin);
        }
    }
    begins
}

/// Whether an entry still exists in a later epoch.
fn survives(begins: &BTreeMap<u64, u64>, (of, index): EntryId, epoch: u64) -> bool {
    if of == epoch {
        return true;
    }
    of < epoch
        && begins.contains_key(&epoch)
        && begins.range(of + 1..=epoch).all(|(_, &last)| index <= last)
}

/// Parses `EPOCH.INDEX`.
pub(super) fn version(version: &str) -> Option<EntryId> {
    let (epoch, index) = version.split_once('.')?;
    Some((epoch.parse().ok()?, index.parse().ok()?))
}
