//! The Merkle tree of RFC 6962 over all ordered requests.
//!
//! No machine stores the whole tree. A proof always refers to the tree right after the leaf's own block, so it needs
//! only that block's leaves and the preceding [`Frontier`].

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::hash::Hash;

/// The size and root of the tree: what a machine signs after each block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TreeHead {
    pub size: u64,
    pub root: Hash,
}

impl TreeHead {
    /// Whether the proof shows that this tree has the leaf at this index.
    #[must_use]
    pub fn includes(&self, index: u64, leaf: &[u8], proof: &[Hash]) -> bool {
        index < self.size
            && root_from_proof(index, self.size, leaf_hash(leaf), proof) == Some(self.root)
    }
}

/// Computes the root that a proof leads to. The proof's last hash is the topmost sibling.
fn root_from_proof(index: u64, size: u64, leaf: Hash, proof: &[Hash]) -> Option<Hash> {
    if size == 1 {
        return proof.is_empty().then_some(leaf);
    }
    let (sibling, below) = proof.split_last()?;
    let left = left_size(size);
    Some(match index.checked_sub(left) {
        None => parent(&root_from_proof(index, left, leaf, below)?, sibling),
        Some(index) => parent(sibling, &root_from_proof(index, size - left, leaf, below)?),
    })
}

/// The roots (peaks) of the tree's largest complete subtrees, from left to right. Appending a leaf needs only these
/// roots, not the rest of the tree.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Frontier {
    size: u64,
    peaks: Vec<Hash>,
}

impl Frontier {
    #[must_use]
    pub fn head(&self) -> TreeHead {
        let root = self.peaks.iter().rev().copied().reduce(|right, left| parent(&left, &right));
        TreeHead { size: self.size, root: root.unwrap_or_else(|| Hash::of(&[])) }
    }

    /// Appends the leaves of one block.
    pub fn grow(&mut self, leaves: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Growth {
        let first = self.size;
        let mut nodes = BTreeMap::new();
        let mut start = 0;
        let widths = (0..u64::BITS).rev().map(|bit| 1 << bit).filter(|width| first & width != 0);
        for (width, peak) in widths.zip(&self.peaks) {
            nodes.insert((start, start + width), *peak);
            start += width;
        }
        for leaf in leaves {
            self.size += 1;
            let mut hash = leaf_hash(leaf.as_ref());
            nodes.insert((self.size - 1, self.size), hash);
            for level in 1..=self.size.trailing_zeros() {
                hash = parent(&self.peaks.pop().expect("a peak for each bit of the size"), &hash);
                nodes.insert((self.size - (1 << level), self.size), hash);
            }
            self.peaks.push(hash);
        }
        Growth { first, head: self.head(), nodes }
    }
}

/// The part of the tree that one block added.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Growth {
    /// The index of the block's first leaf.
    pub first: u64,
    pub head: TreeHead,
    /// The hashes of subtrees, keyed by their ranges of leaves. The map holds the peaks of the tree before this block,
    /// and every complete subtree that ends in this block.
    nodes: BTreeMap<(u64, u64), Hash>,
}

impl Growth {
    /// The proof of inclusion for a leaf of this block.
    #[must_use]
    pub fn prove(&self, index: u64) -> Vec<Hash> {
        assert!((self.first..self.head.size).contains(&index), "the leaf is of this block");
        let mut proof = Vec::new();
        let mut range = 0..self.head.size;
        while range.end - range.start > 1 {
            let middle = range.start + left_size(range.end - range.start);
            if index < middle {
                proof.push(self.subtree(middle, range.end));
                range.end = middle;
            } else {
                proof.push(self.subtree(range.start, middle));
                range.start = middle;
            }
        }
        proof.reverse();
        proof
    }

    /// Returns the root that the tree had at `size` leaves, or `None` unless the tree reached that size in this block.
    #[must_use]
    pub fn root_at(&self, size: u64) -> Option<Hash> {
        (size > self.first && size <= self.head.size).then(|| self.subtree(0, size))
    }

    fn subtree(&self, start: u64, end: u64) -> Hash {
        if (end - start).is_power_of_two() {
            return self.nodes[&(start, end)];
        }
        let middle = start + left_size(end - start);
        parent(&self.subtree(start, middle), &self.subtree(middle, end))
    }
}

/// Returns the largest power of two below `size`, which must be at least two.
fn left_size(size: u64) -> u64 {
    1 << (size - 1).ilog2()
}

fn leaf_hash(leaf: &[u8]) -> Hash {
    Hash::of(&[&[0], leaf])
}

fn parent(left: &Hash, right: &Hash) -> Hash {
    Hash::of(&[&[1], &left.0, &right.0])
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Computes the root directly from its definition in section 2.1 of RFC 6962.
    fn root_of(leaves: &[[u8; 1]]) -> Hash {
        match leaves {
            [] => Hash::of(&[]),
            [leaf] => leaf_hash(leaf),
            _ => {
                let (left, right) = leaves.split_at(leaves.len().next_power_of_two() / 2);
                parent(&root_of(left), &root_of(right))
            }
        }
    }

    #[test]
    fn each_leaf_of_each_block_has_a_proof_that_fits_no_other() {
        let leaves: Vec<_> = (0..40).map(|number| [number]).collect();
        for first in 0..leaves.len() {
            for end in first + 1..=leaves.len() {
                let mut frontier = Frontier::default();
                frontier.grow(&leaves[..first]);
                assert_eq!(frontier.head().root, root_of(&leaves[..first]));
                let growth = frontier.grow(&leaves[first..end]);
                for (index, leaf) in (0..).zip(&leaves[..end]).skip(first) {
                    let proof = growth.prove(index);
                    assert!(growth.head.includes(index, leaf, &proof));
                    assert!(!growth.head.includes(index ^ 1, leaf, &proof));
                    assert!(!growth.head.includes(index, &[99], &proof));
                    let root = root_of(&leaves[..=index as usize]);
                    assert_eq!(growth.root_at(index + 1), Some(root));
                }
            }
        }
    }
}
