//! Finds the filters that match a topic, either among all subscribers or within one session.
//!
//! The filters are stored in one sorted map, which a search walks like a tree of topic levels. A filter therefore uses
//! memory only for its bytes, however many levels it has.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use super::topic;
use super::work::{LOOKUP_NS, Work};

/// The maximum number of filters that are compared one by one instead of searched.
const SCANNED_MAX: usize = 8;

/// Filters, each with the ids of its subscribers.
#[derive(Debug)]
pub(crate) struct FilterIndex<Id>(BTreeMap<Arc<str>, BTreeSet<Id>>);

impl<Id> Default for FilterIndex<Id> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<Id: Clone + Ord> FilterIndex<Id> {
    /// Adds or removes a subscriber of a filter. Returns whether that changed the index.
    pub(crate) fn set(&mut self, filter: &Arc<str>, id: &Id, is_subscribed: bool) -> bool {
        if is_subscribed {
            return self.0.entry(filter.clone()).or_default().insert(id.clone());
        }
        let Some(ids) = self.0.get_mut(filter) else { return false };
        let was_subscribed = ids.remove(id);
        if ids.is_empty() {
            self.0.remove(filter);
        }
        was_subscribed
    }

    /// Returns the filters that match a topic, each with its subscribers.
    pub(crate) fn matching(&self, topic: &str, work: &Work) -> Vec<(&Arc<str>, &BTreeSet<Id>)> {
        matching(&self.0, topic, work)
    }

    /// Returns the subscribers that have a matching filter, without duplicates.
    pub(crate) fn find(&self, topic: &str, work: &Work) -> Vec<Id> {
        let sets = self.matching(topic, work);
        let mut ids: Vec<_> = sets.iter().flat_map(|(_, ids)| *ids).cloned().collect();
        work.spend(ids.len() as u64 * LOOKUP_NS / 8);
        if sets.len() > 1 {
            ids.sort();
            ids.dedup();
        }
        ids
    }

    /// Returns the subscriber of a filter that follows `after`, or the first one. This allows an iteration that spans
    /// several turns.
    pub(crate) fn next_subscriber(&self, filter: &str, after: Option<&Id>) -> Option<&Id> {
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        self.0.get(filter)?.range((start, Bound::Unbounded)).next()
    }
}

/// The shape of a topic filter: the set of levels at which the filter has a `+` wildcard. A search follows one path
/// for each shape, so limiting the number of shapes bounds the time spent matching a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Shape(u32);

impl Shape {
    /// Returns `None` for a filter without a `+`.
    pub(crate) fn of(filter: &str) -> Option<Self> {
        if !filter.contains('+') {
            return None;
        }
        let pluses = filter.split('/').enumerate().filter(|(_, level)| *level == "+");
        let bits = pluses.fold(0, |bits, (at, _)| bits | 1 << at.min(31));
        (bits != 0).then_some(Self(bits))
    }
}

/// A multiset, which counts how often each item is in use.
#[derive(Debug)]
pub(crate) struct Tally<T>(BTreeMap<T, usize>);

impl<T> Default for Tally<T> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<T: Ord> Tally<T> {
    /// Counts one more use of an item, or one fewer.
    pub(crate) fn count(&mut self, item: T, is_added: bool) {
        match self.0.entry(item) {
            entry if is_added => *entry.or_default() += 1,
            Entry::Occupied(entry) if *entry.get() == 1 => drop(entry.remove()),
            Entry::Occupied(mut entry) => *entry.get_mut() -= 1,
            Entry::Vacant(_) => unreachable!("only a counted use is removed"),
        }
    }

    /// Returns the number of uses of an item.
    pub(crate) fn get(&self, item: &T) -> usize {
        self.0.get(item).copied().unwrap_or(0)
    }

    /// Returns the number of uses of all items.
    pub(crate) fn total(&self) -> usize {
        self.0.values().sum()
    }

    pub(crate) fn contains(&self, item: &T) -> bool {
        self.0.contains_key(item)
    }

    pub(crate) fn items(&self) -> impl Iterator<Item = &T> {
        self.0.keys()
    }
}

/// Returns the filters that match a topic, with their values.
pub(crate) fn matching<'a, T>(
    filters: &'a BTreeMap<Arc<str>, T>,
    topic: &str,
    work: &Work,
) -> Vec<(&'a Arc<str>, &'a T)> {
    if filters.len() <= SCANNED_MAX {
        work.spend(filters.len() as u64 * (LOOKUP_NS / 4 + 4 * topic.len() as u64));
        return filters.iter().filter(|(filter, _)| topic::matches(filter, topic)).collect();
    }
    let mut found = Vec::new();
    walk(filters, &mut String::with_capacity(topic.len() + 2), Some(topic), &mut found, work);
    found
}

/// Searches the filters that start with `path`, which is empty or ends in a slash. `rest` is the part of the topic that
/// `path` has not matched yet.
fn walk<'a, T>(
    filters: &'a BTreeMap<Arc<str>, T>,
    path: &mut String,
    rest: Option<&str>,
    found: &mut Vec<(&'a Arc<str>, &'a T)>,
    work: &Work,
) {
    work.spend(3 * LOOKUP_NS);
    let start = path.len();
    let allows_wildcard = start > 0 || !rest.is_some_and(|topic| topic.starts_with('$'));
    if allows_wildcard {
        path.push('#');
        found.extend(filters.get_key_value(path.as_str()));
    }
    let Some(rest) = rest else { return };
    let (level, rest) =
        rest.split_once('/').map_or((rest, None), |(level, rest)| (level, Some(rest)));
    for step in [level].into_iter().chain(allows_wildcard.then_some("+")) {
        path.truncate(start);
        path.push_str(step);
        if rest.is_none() {
            found.extend(filters.get_key_value(path.as_str()));
        }
        path.push('/');
        let mut below = filters.range::<str, _>((Bound::Included(path.as_str()), Bound::Unbounded));
        if below.next().is_some_and(|(filter, _)| filter.starts_with(path.as_str())) {
            walk(filters, path, rest, found, work);
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::seeded::SeededRng;

    use super::*;

    #[test]
    fn it_finds_what_a_scan_finds() {
        let mut rng = SeededRng::new(1);
        let mut random = |levels: &[&str]| {
            let count = 1 + rng.below(4);
            (0..count).map(|_| *rng.pick(levels).unwrap()).collect::<Vec<_>>().join("/")
        };
        let mut filters: Vec<_> =
            (0..300).map(|_| random(&["a", "ab", "", "$", "+", "#"])).collect();
        filters.retain(|filter| topic::is_filter(filter));
        let mut index = FilterIndex::default();
        for (id, filter) in filters.iter().enumerate() {
            index.set(&filter.as_str().into(), &id, true);
        }
        for _ in 0..300 {
            let name = random(&["a", "ab", "", "$"]);
            let mut found: Vec<_> = index.find(&name, &Work::default());
            found.sort_unstable();
            let scanned = (0..filters.len()).filter(|id| topic::matches(&filters[*id], &name));
            assert_eq!(found, scanned.collect::<Vec<_>>(), "{name}");
        }
    }
}
