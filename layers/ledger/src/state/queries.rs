//! Read-only questions, which a machine answers without including them in a block. If a question specifies a revision,
//! honest machines give the same answer even if they are at different revisions.

use quorate_protocol::command::{
    Answer, CommandError, Get, Operation, Txn, TxnResult, WatchPosition, WatchScope,
};
use quorate_protocol::ids::Revision;

use super::State;
use crate::format::{Found, PAGE_BYTES, Permissions, PublicKey, WatchQuery};

impl State {
    #[must_use]
    pub fn terms(&self, key: &PublicKey) -> Found {
        let anchor = *self.chain.anchors.back().expect("the window has an anchor");
        Found::Terms { anchor, since: self.chain.writers.get(key).map(|writer| writer.since) }
    }

    #[must_use]
    pub fn permissions(&self, with_usage: bool) -> Found {
        let mut writers = Vec::from_iter(self.chain.writers.clone());
        if !with_usage {
            writers.iter_mut().for_each(|(_, writer)| writer.used_bytes = 0);
        }
        Found::Permissions(Permissions { writers, last_motion: self.chain.last_motion })
    }

    /// Reads at revision `at` if possible, and otherwise at the newest revision. Returns `None` if the transaction is
    /// not a valid read.
    #[must_use]
    pub fn read(&self, txn: &Txn, at: Option<Revision>) -> Option<Found> {
        if txn.validation_error().is_some() || !txn.is_read() {
            return None;
        }
        let newest = self.store.revision();
        let at = at.filter(|at| (self.store.oldest()..newest).contains(at));
        let earlier = at.and_then(|at| Some((at, rewind(txn, at)?)));
        let (revision, txn) = earlier.as_ref().map_or((newest, txn), |(at, txn)| (*at, txn));
        let result = match self.store.read(txn) {
            Answer::Txn(result) => Ok(TxnResult { revision, ..result }),
            Answer::Failed(error) => Err(error),
            Answer::Done | Answer::Shard(_) => Err(CommandError::TooLarge),
        };
        Some(Found::Read(revision, result))
    }

    /// The next changes, up to `until` if there is one.
    #[must_use]
    pub fn changes(&self, watch: &WatchQuery, until: Option<Revision>) -> Found {
        let end = WatchPosition { revision: until.unwrap_or(self.store.revision()), changes: 0 };
        if watch.after >= end {
            return Found::Changes(Vec::new(), watch.after);
        }
        let scope = if watch.with_events { WatchScope::Events } else { WatchScope::Changes };
        match self.store.changes_after(watch.after, (&watch.range, scope), PAGE_BYTES as usize) {
            Ok((mut changes, up_to)) => {
                changes.retain(|change| change.revision <= end.revision);
                if !watch.with_previous {
                    changes.iter_mut().for_each(|change| change.previous = None);
                }
                Found::Changes(changes, up_to.min(end))
            }
            Err(oldest) => Found::Compacted(oldest),
        }
    }
}

/// Rewrites the reads of `txn` for an earlier revision. Returns `None` if the transaction has conditions, which can
/// only test the current state.
fn rewind(txn: &Txn, at: Revision) -> Option<Txn> {
    let rewound = txn.then.iter().map(|operation| match operation {
        Operation::Get(get) if get.at.is_none_or(|its| its <= at) => {
            Some(Operation::Get(Get { at: get.at.or(Some(at)), ..get.clone() }))
        }
        _ => None,
    });
    rewound.collect::<Option<Vec<_>>>().filter(|_| txn.compares.is_empty()).map(Txn::of)
}
