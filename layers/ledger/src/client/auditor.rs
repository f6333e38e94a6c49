//! Runs an [`Audit`] on the machines' blocks, and reports its findings.

use std::cmp::Reverse;
use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use futures::future::join_all;

use super::{Ledger, LedgerSurvey, SurveyedMachine};
use crate::audit::{Audit, Claim};
use crate::caller::CallError;
use crate::format::{
    Ask, BLOCKS_AT_ONCE_BYTES, BLOCKS_AT_ONCE_MAX, Evidence, Height, PublicKey, Receipt, Reply,
    Seat,
};
use crate::state::{BlockError, Limits};

#[derive(Debug)]
pub struct AuditReport {
    /// The audit state to save for the next run. Do not save the state if the ledger is broken. It would overwrite the
    /// old state, which records the history that the ledger now contradicts.
    pub audit: Audit,
    /// The last block of the earlier audit from which this audit continued.
    pub from: Height,
    pub findings: Vec<Finding>,
}

impl AuditReport {
    #[must_use]
    pub fn is_broken(&self) -> bool {
        self.findings.iter().any(Finding::breaks_the_ledger)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Finding {
    /// A machine has sent a block that was never decided.
    FalseBlock(Seat, Height),
    /// A machine has signed a history that the blocks contradict.
    OtherHistory(PublicKey),
    /// A machine has signed two histories that contradict each other. This proves that it lied, no matter how many
    /// machines lie.
    BothHistories(PublicKey),
    Evidence(Box<Evidence>),
    /// A receipt for this block does not match the blocks.
    LacksReceipt(Height),
    /// `2f + 1` machines have decided an invalid block.
    BrokenBlock(Height, BlockError),
    /// `f + 1` machines have signed a different history, or two blocks were decided at the same height.
    Fork,
    /// `2f + 1` machines are missing this block, although an earlier audit or a receipt includes it.
    RolledBack(Height),
}

impl Finding {
    /// Returns whether this finding shows that more than `f` machines have failed.
    fn breaks_the_ledger(&self) -> bool {
        matches!(self, Self::BrokenBlock(..) | Self::Fork | Self::RolledBack(_))
    }
}

impl Ledger {
    /// Continues an earlier audit, or starts at block 0. The receipts must already be verified. `progress` is called
    /// with the last checked block and the last existing block.
    ///
    /// # Errors
    /// Fails if fewer than `2f + 1` machines respond, or if blocks are missing. However, if the available data already
    /// shows that the ledger is broken, returns the report instead of failing.
    pub async fn audit(
        &self,
        earlier: Option<Audit>,
        receipts: &[Receipt],
        timeout: Duration,
        mut progress: impl FnMut(Height, Height),
    ) -> Result<AuditReport, CallError> {
        let survey = self.survey(timeout).await;
        let file = &survey.file;
        let mut claims: Vec<_> =
            survey.claims().chain(receipts.iter().flat_map(Claim::of)).collect();
        claims.extend(earlier.iter().flat_map(Audit::confirmed));
        let audited = earlier.as_ref().map(|it| it.state().tip().height).unwrap_or_default();
        let trusted = receipts.iter().filter(|receipt| receipt.stands_alone(file));
        let seen = trusted.map(|receipt| receipt.height).fold(audited, Height::max);
        let end = survey.vouched().map_or(seen, |(height, _)| height.max(seen));
        let mut replay = async |mut audit: Audit| {
            let from = audit.state().tip().height;
            claims.iter().for_each(|claim| audit.compare(*claim));
            let mut findings =
                self.fetch(&survey, &mut audit, timeout, |at| progress(at, end)).await;
            findings.extend(judge(&survey, &audit, &claims, seen));
            AuditReport { audit, from, findings }
        };
        // A receipt for an already audited block needs that block's root, so start over at block 0.
        let earlier = earlier.filter(|_| receipts.iter().all(|receipt| receipt.height >= audited));
        let mut report = replay(earlier.unwrap_or_else(|| Audit::new(file, Limits::REAL))).await;
        let is_incomplete = report.is_broken() || report.audit.state().tip().height < end;
        if report.from > Height(0) && is_incomplete {
            // The machines may follow a different branch of a fork than the earlier audit did. Replay their branch from
            // block 0, to find out which machines signed both branches.
            let mut broken = std::mem::take(&mut report.findings);
            report = replay(Audit::new(file, Limits::REAL)).await;
            broken.retain(|it| it.breaks_the_ledger() && !report.findings.contains(it));
            report.findings.extend(broken);
        }
        if !report.findings.contains(&Finding::Fork) && self.has_two_sides(&survey, timeout).await {
            report.findings.push(Finding::Fork);
        }
        let lacked = receipts.iter().filter(|it| !report.audit.has_confirmed(&it.head));
        report.findings.extend(lacked.map(|receipt| Finding::LacksReceipt(receipt.height)));
        let answering = survey.statuses().count();
        let next = report.audit.state().next_height();
        let why = match answering {
            _ if report.is_broken() => return Ok(report),
            _ if answering < file.strong_quorum() => format!(
                "{answering} of {} machines responded, and an audit needs {}; see `quorate ledger \
                 status`",
                file.machines(),
                file.strong_quorum()
            ),
            _ if next <= end => format!("no machine has sent block {next}"),
            _ => return Ok(report),
        };
        Err(CallError::Unavailable(why))
    }

    /// Returns whether the ledger has forked at the last block of some machine: both that block and a different block
    /// at the same height were decided. In that case the machine is not simply lying, and it may hold the only copy of
    /// the original branch.
    async fn has_two_sides(&self, survey: &LedgerSurvey, timeout: Duration) -> bool {
        let files: Vec<_> = (1..=survey.file.number()).map(|it| survey.file.as_of(it)).collect();
        let decided_at = async |source: &SurveyedMachine, height| {
            let reply = self.shared.links.call(&source.member, Ask::Blocks(height), timeout).await;
            let Ok(Reply::Blocks(blocks)) = reply else { return None };
            let first = blocks.into_iter().next().filter(|it| it.block.height == height)?;
            files.iter().any(|file| first.is_certified(file)).then(|| *first.block.hash())
        };
        let heights: BTreeSet<_> = survey.statuses().map(|(_, status)| status.height).collect();
        for height in heights {
            let hashes =
                join_all(survey.statuses().map(|(source, _)| decided_at(source, height))).await;
            if BTreeSet::from_iter(hashes.into_iter().flatten()).len() > 1 {
                return true;
            }
        }
        false
    }

    /// Fetches all blocks from the machines, and passes them to the audit. Returns the findings about those blocks.
    async fn fetch(
        &self,
        survey: &LedgerSurvey,
        audit: &mut Audit,
        timeout: Duration,
        mut progress: impl FnMut(Height),
    ) -> Vec<Finding> {
        // Start with the longest chain. If the ledger has forked, the longest branch contains the proof of the fork.
        let mut sources: Vec<_> = survey.statuses().collect();
        sources.sort_by_key(|(_, status)| Reverse(status.height));
        let mut sources = VecDeque::from(sources);
        let mut findings = Vec::new();
        while let Some((source, status)) = sources.pop_front() {
            let first = audit.state().next_height();
            if status.height < first {
                continue;
            }
            let reply = self.shared.links.call(&source.member, Ask::Blocks(first), timeout).await;
            let Ok(Reply::Blocks(blocks)) = reply else { continue };
            let checked = blocks.iter().try_for_each(|decided| audit.take(decided));
            progress(audit.state().tip().height);
            let bytes: usize = blocks.iter().map(|decided| decided.block.bytes()).sum();
            let next = audit.state().next_height();
            match checked {
                Ok(()) if blocks.is_empty() => {}
                Ok(()) if blocks.len() == BLOCKS_AT_ONCE_MAX || bytes >= BLOCKS_AT_ONCE_BYTES => {
                    sources.push_front((source, status));
                }
                // Rotate the sources, so that a machine that sends small batches cannot slow down the audit.
                Ok(()) => sources.push_back((source, status)),
                Err(BlockError::Uncertified) => {
                    findings.push(Finding::FalseBlock(source.seat, next));
                }
                Err(validation_error) => {
                    findings.push(Finding::BrokenBlock(next, validation_error));
                }
            }
        }
        findings.dedup();
        findings
    }
}

/// Returns the findings that follow from the claims and the evidence. `seen` is the newest block included in an earlier
/// audit or a receipt.
fn judge(survey: &LedgerSurvey, audit: &Audit, claims: &[Claim], seen: Height) -> Vec<Finding> {
    let file = &survey.file;
    // Ignore evidence against a machine that has since been replaced.
    let evidence = survey.evidence.values().filter(|it| file.seat_of(&it.key).is_some());
    let mut findings: Vec<_> = evidence.map(|it| Finding::Evidence(Box::new(it.clone()))).collect();
    // Two conflicting claims for the same tree size prove a lie without any blocks.
    let has_twin = |claim: &&Claim| {
        claims.iter().any(|it| {
            (it.key, it.head.size) == (claim.key, claim.head.size) && it.head != claim.head
        })
    };
    let liars: BTreeSet<_> =
        claims.iter().filter(has_twin).map(|it| it.key).chain(audit.liars()).collect();
    let others: Vec<_> =
        audit.contradicted().map(|it| it.key).filter(|key| !liars.contains(key)).collect();
    // The keys of replaced machines may have leaked. A fork therefore needs either `f + 1` current machines as signers,
    // or `2f + 1` signers including replaced machines.
    let members = liars.iter().chain(&others).filter(|key| file.seat_of(key).is_some()).count();
    let is_fork =
        members >= file.weak_quorum() || liars.len() + others.len() >= file.strong_quorum();
    findings.extend(liars.into_iter().map(Finding::BothHistories));
    findings.extend(others.into_iter().map(Finding::OtherHistory));
    findings.extend(is_fork.then_some(Finding::Fork));
    let lacking = survey.statuses().filter(|(_, status)| status.height < seen).count();
    findings.extend((lacking >= file.strong_quorum()).then_some(Finding::RolledBack(seen)));
    findings
}
