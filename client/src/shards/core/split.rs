//! Splits a transaction by shard, and joins the results of the participants.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::command::{
    Compare, Delete, Description, Get, GetResult, Operation, OperationResult, Range, Relation,
    Target, Txn, TxnResult,
};
use quorate_protocol::ids::{LeaseId, ShardId};
use quorate_protocol::shard::{ShardMap, is_in_no_map};

use super::{invalid, one_revision};
use crate::error::Error;

/// The owners of the keys, as known for one attempt.
pub(super) struct Owners<'a> {
    pub(super) map: &'a ShardMap,
    pub(super) local: ShardId,
}

/// A transaction across shards.
pub(super) struct Split {
    pub(super) parts: BTreeMap<ShardId, Txn>,
    /// For each operation, the shards that run a piece of it, in the order in which their results are joined.
    pub(super) places: Vec<Vec<ShardId>>,
}

impl Owners<'_> {
    pub(super) fn of(&self, range: &Range) -> Vec<(Range, ShardId)> {
        match is_in_no_map(range) {
            true if range.first().is_system() => vec![(range.clone(), ShardId::FIRST)],
            true => vec![(range.clone(), self.local)],
            false => self.map.split(range),
        }
    }

    /// The shard that has all keys of a transaction, if there is one.
    pub(super) fn only_shard(&self, txn: &Txn) -> Option<ShardId> {
        let compared = txn.all_compares().into_iter().flat_map(|it| self.of(&it.range));
        let all = compared.chain(txn.footprints().flat_map(|it| self.of(&it.range)));
        let shards: BTreeSet<_> = all.map(|(_, shard)| shard).collect();
        (shards.len() <= 1).then(|| shards.first().copied().unwrap_or(self.local))
    }

    pub(super) fn split(&self, txn: &Txn) -> Result<Split, Error> {
        if let Some(why) = txn.validation_error_across_shards() {
            return Err(invalid(why));
        }
        let mut split = Split { parts: BTreeMap::new(), places: Vec::new() };
        for compare in &txn.compares {
            let pieces = self.of(&compare.range);
            if pieces.len() > 1 && !holds_piece_by_piece(compare) {
                return Err(invalid(format!(
                    "the condition on {} spans several shards, which is not supported for a \
                     condition that fails on a missing key; compare single keys instead",
                    compare.range
                )));
            }
            for (range, shard) in pieces {
                split
                    .parts
                    .entry(shard)
                    .or_default()
                    .compares
                    .push(Compare { range, ..compare.clone() });
            }
        }
        let mut written: Vec<Range> = Vec::new();
        for operation in &txn.then {
            let Description::Keys(footprint) = operation.describe() else {
                unreachable!("none is nested")
            };
            let mut pieces = self.of(&footprint.range);
            if let Operation::Get(get) = operation {
                if written.iter().any(|range| range.overlaps(&get.range)) {
                    return Err(invalid(
                        "a cross-shard transaction cannot read a key that it writes",
                    ));
                }
                if get.at.is_some() && pieces.len() > 1 {
                    return Err(one_revision(&get.range));
                }
                if get.reverse {
                    pieces.reverse();
                }
            } else {
                written.push(footprint.range.into_owned());
            }
            split.places.push(pieces.iter().map(|(_, shard)| *shard).collect());
            for (range, shard) in pieces {
                split.parts.entry(shard).or_default().then.push(match operation {
                    Operation::Get(get) => Operation::Get(Get { range, ..get.clone() }),
                    Operation::Delete(delete) => Operation::Delete(Delete { range, ..*delete }),
                    other => other.clone(),
                });
            }
        }
        Ok(split)
    }
}

/// Returns whether a condition on a range can be checked separately on each shard's piece of the range. A piece without
/// keys is evaluated as one missing key, so a missing key must satisfy the condition.
fn holds_piece_by_piece(compare: &Compare) -> bool {
    let number = match compare.target {
        Target::Unchanged(_) => return true,
        Target::Value(_) | Target::Number(_) => return false,
        Target::Created(revision) | Target::Modified(revision) => revision.0,
        Target::Changes(number) | Target::Lease(LeaseId(number)) => number,
    };
    match compare.relation {
        Relation::Equal => number == 0,
        Relation::NotEqual | Relation::Less => number > 0,
        Relation::Greater => false,
    }
}

/// Builds the results of `txn` from those of its participants, all of which must have succeeded.
pub(super) fn join(
    txn: &Txn,
    places: &[Vec<ShardId>],
    parts: BTreeMap<ShardId, TxnResult>,
) -> Result<Vec<OperationResult>, Error> {
    let mut parts: BTreeMap<_, _> =
        parts.into_iter().map(|(shard, it)| (shard, it.results.into_iter())).collect();
    let joined = txn.then.iter().zip(places).map(|(operation, shards)| {
        let mut pieces = shards.iter().map(|shard| parts.get_mut(shard)?.next());
        let first = pieces.next()??;
        pieces.try_fold(first, |sum, piece| add(operation, sum, piece?))
    });
    joined.collect::<Option<_>>().ok_or_else(Error::mismatch)
}

/// Merges the result of an operation's next piece into `sum`, the result of its earlier pieces.
fn add(
    operation: &Operation,
    sum: OperationResult,
    next: OperationResult,
) -> Option<OperationResult> {
    use OperationResult::{Delete, Get};
    match (operation, sum, next) {
        (_, Delete { count, mut previous }, Delete { count: more, previous: others }) => {
            previous.extend(others);
            Some(Delete { count: count + more, previous })
        }
        // The page is already full with keys from an earlier piece, so ignore this piece.
        (_, Get(sum), Get(_)) if sum.next.is_some() => Some(Get(sum)),
        (Operation::Get(get), Get(GetResult { mut items, more, count, .. }), Get(piece)) => {
            let limit = get.limit.map_or(usize::MAX, |limit| limit as usize);
            items.extend(piece.items);
            let more = more || piece.more || items.len() > limit;
            items.truncate(limit);
            let count = count.zip(piece.count).map(|(count, more)| count + more);
            let next = piece.next.filter(|_| !more || get.count);
            Some(Get(GetResult { items, more, count, next }))
        }
        _ => None,
    }
}
