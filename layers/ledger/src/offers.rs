//! The blocks that machines have sent, and that are not applied yet. The machines and the audit both catch up this way.
//!
//! A block normally proves itself by its certificate. But the keys of replaced machines may have leaked, and a
//! certificate from before a replacement can then be forged. Such a block counts only if `f + 1` machines of the newest
//! ledger file have sent it (INV-21). A machine that such keys may have misled sends no blocks (INV-22). A forged block is
//! therefore never applied, and nothing has to be undone.

use std::collections::{BTreeMap, VecDeque};

use crate::format::{Decided, LedgerFile, PublicKey};
use crate::state::State;

/// The unapplied part of the last batch from each machine.
#[derive(Debug, Default)]
pub(crate) struct Offers(BTreeMap<PublicKey, VecDeque<Decided>>);

impl Offers {
    pub(crate) fn insert(&mut self, from: PublicKey, blocks: Vec<Decided>) {
        self.0.insert(from, blocks.into());
    }

    /// Returns whether a machine had offered the next block at the last call of [`next`](Self::next).
    pub(crate) fn contains(&self, from: &PublicKey) -> bool {
        self.0.contains_key(from)
    }

    /// Drops the offer of a machine whose block was invalid.
    pub(crate) fn remove(&mut self, from: &PublicKey) {
        self.0.remove(from);
    }

    /// Returns a copy of the block after `state` that enough machines of `newest` have sent, with its sender. The caller
    /// must check the block, and then either apply it or [`remove`](Self::remove) the offer.
    pub(crate) fn next(
        &mut self,
        state: &State,
        newest: &LedgerFile,
    ) -> Option<(PublicKey, Decided)> {
        let height = state.next_height();
        self.0.retain(|from, blocks| {
            while blocks.pop_front_if(|it| it.block.height < height).is_some() {}
            let is_next = blocks.front().is_some_and(|it| it.block.height == height);
            is_next && newest.seat_of(from).is_some()
        });
        let copies = || self.0.iter().map(|(from, blocks)| (from, &blocks[0]));
        let needs_agreement = state.file().has_retired_keys(newest);
        let is_agreed = |one: &Decided| {
            let same = copies().filter(|(_, other)| other.block.hash() == one.block.hash());
            same.count() >= newest.weak_quorum()
        };
        let (from, decided) = copies().find(|(_, it)| !needs_agreement || is_agreed(it))?;
        Some((*from, decided.clone()))
    }
}
