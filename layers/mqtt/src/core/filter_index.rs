//! Finds the filters that match a topic, either among all subscribers or within one session.
//!
//! The filters are stored in one sorted map, which a search walks like a tree of topic levels. A filter therefore uses
//! memory only for its bytes, however many levels it has.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use super::topic;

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

impl<Id: Ord> FilterIndex<Id> {
    pub(crate) fn insert(&mut self, filter: &Arc<str>, id: Id) {
        self.0.entry(filter.clone()).or_default().insert(id);
    }

    pub(crate) fn remove(&mut self, filter: &str, id: &Id) {
        let Some(ids) = self.0.get_mut(filter) else { return };
        ids.remove(id);
        if ids.is_empty() {
            self.0.remove(filter);
        }
    }

    /// Returns the subscribers that have a matching filter, without duplicates.
    pub(crate) fn find(&self, topic: &str) -> Vec<&Id> {
        let sets = matching(&self.0, topic);
        let mut ids: Vec<_> = sets.iter().copied().flatten().collect();
        if sets.len() > 1 {
            ids.sort();
            ids.dedup();
        }
        ids
    }
}

/// The values of the filters that match a topic.
pub(crate) fn matching<'a, T>(filters: &'a BTreeMap<Arc<str>, T>, topic: &str) -> Vec<&'a T> {
    if filters.len() <= SCANNED_MAX {
        let found = filters.iter().filter(|(filter, _)| topic::matches(filter, topic));
        return found.map(|(_, value)| value).collect();
    }
    let mut found = Vec::new();
    walk(filters, &mut String::with_capacity(topic.len() + 2), Some(topic), &mut found);
    found
}

/// Searches the filters that start with `path`, which is empty or ends in a slash. `rest` is the part of the topic that
/// `path` has not matched yet.
fn walk<'a, T>(
    filters: &'a BTreeMap<Arc<str>, T>,
    path: &mut String,
    rest: Option<&str>,
    found: &mut Vec<&'a T>,
) {
    let start = path.len();
    let allows_wildcard = start > 0 || !rest.is_some_and(|topic| topic.starts_with('$'));
    if allows_wildcard {
        path.push('#');
        found.extend(filters.get(path.as_str()));
    }
    let Some(rest) = rest else { return };
    let (level, rest) =
        rest.split_once('/').map_or((rest, None), |(level, rest)| (level, Some(rest)));
    for step in [level].into_iter().chain(allows_wildcard.then_some("+")) {
        path.truncate(start);
        path.push_str(step);
        if rest.is_none() {
            found.extend(filters.get(path.as_str()));
        }
        path.push('/');
        let mut below = filters.range::<str, _>((Bound::Included(path.as_str()), Bound::Unbounded));
        if below.next().is_some_and(|(filter, _)| filter.starts_with(path.as_str())) {
            walk(filters, path, rest, found);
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
            index.insert(&filter.as_str().into(), id);
        }
        for _ in 0..300 {
            let name = random(&["a", "ab", "", "$"]);
            let mut found: Vec<_> = index.find(&name).into_iter().copied().collect();
            found.sort_unstable();
            let scanned = (0..filters.len()).filter(|id| topic::matches(&filters[*id], &name));
            assert_eq!(found, scanned.collect::<Vec<_>>(), "{name}");
        }
    }
}
