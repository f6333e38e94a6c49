//! Chooses the proposers. Machines take turns, so no machine can censor a request. A machine that missed its turn moves
//! to the end of the order for a while, so that a dead machine does not delay every fourth block.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use crate::format::{Header, Height, LedgerFile, Seat};

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Turns {
    /// The seat of the last block's proposer, or zero before the first block.
    last: u8,
    /// The skipped proposers, each with the height until which it is skipped. At most `f` proposers are skipped, so
    /// that lying machines cannot get all honest machines skipped.
    passed_over: VecDeque<(Seat, Height)>,
}

impl Turns {
    pub(super) fn order(&self, file: &LedgerFile) -> Vec<Seat> {
        let mut seats: Vec<_> = file.members().map(|(seat, _)| seat).collect();
        let is_passed_over = |seat: &Seat| self.passed_over.iter().any(|(it, _)| it == seat);
        seats.sort_by_key(|seat| (is_passed_over(seat), seat.0 <= self.last));
        seats
    }

    pub(super) fn advance(&mut self, file: &LedgerFile, block: &Header, pass_over_blocks: u64) {
        let order = self.order(file);
        let (missed, rest) = order.split_at(block.round as usize % order.len());
        self.last = rest[0].0;
        self.passed_over.retain(|(seat, until)| *until > block.height && !missed.contains(seat));
        let until = block.height.plus(pass_over_blocks);
        self.passed_over.extend(missed.iter().map(|seat| (*seat, until)));
        let surplus = self.passed_over.len().saturating_sub(file.liars_max());
        self.passed_over.drain(..surplus);
    }
}
