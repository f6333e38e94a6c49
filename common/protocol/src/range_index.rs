//! Finds the ranges that contain a key, without scanning all ranges.
//!
//! The index is an interval tree: a balanced (AVL) tree of the ranges, ordered by their first keys. Each node stores
//! the greatest end of any range in its subtree, so a search skips the subtrees that end before the key.

use std::cmp::Ordering;

use crate::range::Range;
use crate::record::Key;

/// An index of ranges, each with a unique id.
#[derive(Debug)]
pub struct RangeIndex<Id>(Tree<Id>);

type Tree<Id> = Option<Box<Node<Id>>>;

#[derive(Debug)]
struct Node<Id> {
    range: Range,
    id: Id,
    /// An upper bound on the keys of all ranges in this subtree. `None` if one of the ranges is unbounded.
    reach: Option<Key>,
    height: u8,
    /// The left (lesser) and right (greater) subtrees.
    children: [Tree<Id>; 2],
}

impl<Id> Default for RangeIndex<Id> {
    fn default() -> Self {
        Self(None)
    }
}

impl<Id: Ord + Copy> RangeIndex<Id> {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    pub fn insert(&mut self, range: Range, id: Id) {
        let node =
            Node { reach: end(&range).cloned(), range, id, height: 1, children: [None, None] };
        insert(&mut self.0, Box::new(node));
    }

    /// Removes a range. Does nothing if the index does not contain the range with this id.
    pub fn remove(&mut self, range: &Range, id: Id) {
        remove(&mut self.0, range, id);
    }

    /// Calls `found` with the id of each range that contains the key.
    pub fn find(&self, key: &Key, mut found: impl FnMut(Id)) {
        find(&self.0, key, &mut found);
    }
}

impl<Id: Ord + Copy> Node<Id> {
    /// Compares a range and its id with this node's, in tree order.
    fn place_of(&self, range: &Range, id: Id) -> Ordering {
        (range.first(), id).cmp(&(self.range.first(), self.id))
    }

    /// Computes `height` and `reach` from the children.
    fn update(&mut self) {
        self.height = 1 + height(&self.children[0]).max(height(&self.children[1]));
        let mut reach = end(&self.range);
        for child in self.children.iter().flatten() {
            reach = reach.zip(child.reach.as_ref()).map(|(ours, theirs)| ours.max(theirs));
        }
        self.reach = reach.cloned();
    }
}

fn end(range: &Range) -> Option<&Key> {
    match range {
        Range::Key(key) => Some(key),
        Range::Span(_, end) => end.as_ref(),
    }
}

fn height<Id>(tree: &Tree<Id>) -> u8 {
    tree.as_ref().map_or(0, |node| node.height)
}

fn find<Id: Copy>(tree: &Tree<Id>, key: &Key, found: &mut impl FnMut(Id)) {
    let Some(node) = tree else { return };
    if node.reach.as_ref().is_some_and(|reach| reach < key) {
        return;
    }
    find(&node.children[0], key, found);
    if node.range.first() <= key {
        if node.range.contains(key) {
            found(node.id);
        }
        find(&node.children[1], key, found);
    }
}

fn insert<Id: Ord + Copy>(tree: &mut Tree<Id>, new: Box<Node<Id>>) {
    let Some(node) = tree else { return *tree = Some(new) };
    let side = usize::from(node.place_of(&new.range, new.id).is_gt());
    insert(&mut node.children[side], new);
    balance(node);
}

fn remove<Id: Ord + Copy>(tree: &mut Tree<Id>, range: &Range, id: Id) {
    let Some(node) = tree else { return };
    match node.place_of(range, id) {
        Ordering::Equal => match take_first(&mut node.children[1]) {
            Some(next) => (node.range, node.id) = (next.range, next.id),
            None => return *tree = node.children[0].take(),
        },
        place => remove(&mut node.children[usize::from(place.is_gt())], range, id),
    }
    balance(node);
}

fn take_first<Id: Ord + Copy>(tree: &mut Tree<Id>) -> Tree<Id> {
    let node = tree.as_mut()?;
    if let Some(first) = take_first(&mut node.children[0]) {
        balance(node);
        return Some(first);
    }
    let greater = node.children[1].take();
    std::mem::replace(tree, greater)
}

/// Restores the balance of a node after one of its children has grown or shrunk by a level.
fn balance<Id: Ord + Copy>(node: &mut Box<Node<Id>>) {
    let [lesser, greater] = node.children.each_ref().map(height);
    if lesser.abs_diff(greater) <= 1 {
        return node.update();
    }
    let high = usize::from(greater > lesser);
    if let Some(child) = &mut node.children[high]
        && height(&child.children[1 - high]) > height(&child.children[high])
    {
        rotate(child, 1 - high);
    }
    rotate(node, high);
}

/// Rotates the subtree so that the child on `side` becomes its root.
fn rotate<Id: Ord + Copy>(node: &mut Box<Node<Id>>, side: usize) {
    let mut child = node.children[side].take().expect("the higher side has a node");
    node.children[side] = child.children[1 - side].take();
    node.update();
    let parent = std::mem::replace(node, child);
    node.children[1 - side] = Some(parent);
    node.update();
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::seeded::SeededRng;

    #[test]
    fn it_finds_what_a_scan_finds() {
        let mut rng = SeededRng::new(1);
        let mut below = |end: u64| rng.next_u64() % end;
        let key = |number: u64| Key::from(number.to_string());
        let mut index = RangeIndex::default();
        let mut model = BTreeMap::new();
        for _ in 0..5_000 {
            let id = below(300);
            if let Some(range) = model.remove(&id) {
                index.remove(&range, id);
                continue;
            }
            let range = match below(20) {
                0 => Range::Span(key(below(200)), None),
                1..5 => Range::Span(key(below(200)), Some(key(below(200)))),
                5..10 => Range::prefix(&key(below(200))),
                _ => Range::Key(key(below(200))),
            };
            index.insert(range.clone(), id);
            model.insert(id, range);
            let key = key(below(200));
            let mut found = Vec::new();
            index.find(&key, |id| found.push(id));
            found.sort_unstable();
            let expected = model.iter().filter(|(_, range)| range.contains(&key));
            assert_eq!(found, expected.map(|(id, _)| *id).collect::<Vec<_>>(), "{key}");
        }
    }

    #[test]
    fn it_stays_balanced_when_ranges_come_and_go_in_order() {
        let range = |id: u32| Range::Key(id.to_be_bytes().to_vec().into());
        let mut index = RangeIndex::default();
        (0..1 << 14).for_each(|id| index.insert(range(id), id));
        assert!(height(&index.0) <= 16);
        (16..1 << 14).for_each(|id| index.remove(&range(id), id));
        assert!(height(&index.0) <= 6);
    }
}
