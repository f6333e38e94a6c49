//! The audit, which replays the blocks without trusting any machine. This module does no I/O.
//!
//! The audit verifies every certificate, every writer's signature and every root. It also compares the tree heads that
//! machines have signed with the tree that the audit builds. A machine that has signed two incompatible tree heads has
//! provably lied, no matter how many other machines lie.
//!
//! * This file: the replay.
//! * `log`: the changes and motions of a verified block.
//! * `run`: one whole audit, with its findings.

mod log;
mod run;

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::exact;

pub use log::{LogEntry, LogEvent};
pub use run::{AuditPlan, AuditReport, Finding, Progress, run};

use crate::format::{Claim, Decided, Frontier, Hash, LedgerFile, PublicKey, TreeHead, encode};
use crate::state::{BlockError, Limits, State};

#[derive(Debug)]
pub struct Audit {
    state: State,
    /// The claims that cannot be checked yet, because their trees are larger than the tree replayed so far.
    open: BTreeSet<Claim>,
    /// For each machine, the claim with the largest tree size that matches the blocks.
    confirmed: BTreeMap<PublicKey, Claim>,
    /// The tree heads of all claims that match the blocks.
    heads: BTreeSet<TreeHead>,
    /// For each machine, the claim with the smallest tree size that contradicts the blocks.
    contradicted: BTreeMap<PublicKey, Claim>,
}

impl Audit {
    /// Creates an audit that starts at block 0.
    #[must_use]
    pub fn new(file: &LedgerFile, limits: Limits) -> Self {
        Self::from_state(State::new(file, limits), Vec::new())
    }

    fn from_state(state: State, confirmed: Vec<Claim>) -> Self {
        let confirmed = confirmed.into_iter().map(|claim| (claim.key, claim)).collect();
        Self {
            state,
            open: BTreeSet::new(),
            confirmed,
            heads: BTreeSet::new(),
            contradicted: BTreeMap::new(),
        }
    }

    #[must_use]
    pub fn state(&self) -> &State {
        &self.state
    }

    /// Compares a claim with the blocks, either now or when the replay reaches it. A claim from before the last
    /// replayed block cannot be compared.
    pub fn compare(&mut self, claim: Claim) {
        let head = self.state.head();
        if claim.head.size == head.size {
            self.judge(claim, head.root);
        } else if claim.head.size == 0 {
            self.judge(claim, Frontier::default().head().root);
        } else if claim.head.size > head.size {
            self.open.insert(claim);
        }
    }

    /// Checks and applies the next block.
    pub fn take(&mut self, decided: &Decided) -> Result<Vec<LogEntry>, BlockError> {
        self.state.check_decided(decided)?;
        self.state.check(&decided.block, |_| false)?;
        let before = self.state.store().revision();
        let growth = &self.state.apply(&decided.block).growth;
        let reached = self.open.extract_if(.., |claim| claim.head.size <= growth.head.size);
        let roots = reached.filter_map(|claim| Some((claim, growth.root_at(claim.head.size)?)));
        for (claim, root) in roots.collect::<Vec<_>>() {
            self.judge(claim, root);
        }
        Ok(log::entries(&self.state, &decided.block, before))
    }

    fn judge(&mut self, claim: Claim, root: Hash) {
        if claim.head.root == root {
            self.heads.insert(claim.head);
            let largest = self.confirmed.entry(claim.key).or_insert(claim);
            *largest = claim.max(*largest);
        } else {
            let smallest = self.contradicted.entry(claim.key).or_insert(claim);
            *smallest = claim.min(*smallest);
        }
    }

    /// Returns whether the audit has checked a claim with this tree head, and found that it matches the blocks.
    #[must_use]
    pub fn has_confirmed(&self, head: &TreeHead) -> bool {
        self.heads.contains(head)
    }

    /// Returns the claims that cannot be checked yet, because they extend beyond the last replayed block.
    pub fn open(&self) -> impl Iterator<Item = &Claim> {
        self.open.iter()
    }

    pub fn confirmed(&self) -> impl Iterator<Item = &Claim> {
        self.confirmed.values()
    }

    /// Returns the claims that contradict the audited blocks, one for each machine. If there are more than `f` such
    /// claims, the ledger has forked, and some of the machines that signed them may be honest.
    pub fn contradicted(&self) -> impl ExactSizeIterator<Item = &Claim> {
        self.contradicted.values()
    }

    /// Returns the machines that have signed two conflicting histories. Each has signed a tree head that contradicts
    /// the audited blocks, and also a matching tree head of the same or a larger size.
    #[must_use]
    pub fn liars(&self) -> Vec<PublicKey> {
        let has_signed_both = |other: &&Claim| {
            self.confirmed.get(&other.key).is_some_and(|this| this.head.size >= other.head.size)
        };
        self.contradicted().filter(has_signed_both).map(|claim| claim.key).collect()
    }

    /// Serializes the audit's progress, so that the next audit can continue from it.
    pub fn save(&mut self) -> Vec<u8> {
        let state = self.state.save();
        encode(&(self.confirmed().collect::<Vec<_>>(), bytes::Bytes::from(state)))
    }

    /// Restores a saved audit. Returns `None` if the bytes are malformed.
    #[must_use]
    pub fn load(bytes: &[u8]) -> Option<Self> {
        let (confirmed, state): (Vec<Claim>, &[u8]) = exact::decode(bytes)?;
        Some(Self::from_state(State::load(state)?, confirmed))
    }
}
