//! Runs an [`Audit`] on the blocks of the machines, and says what it has found.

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
    /// For the next time. Do not keep it if the ledger is broken: the old one has what the ledger has gone back on.
    pub audit: Audit,
    /// The last block of the earlier audit that this one has continued.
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
    /// A machine has signed two histories that contradict each other. That is proof, however many lie.
    BothHistories(PublicKey),
    Evidence(Box<Evidence>),
    /// The blocks do not have what a receipt for this block says.
    LacksReceipt(Height),
    /// `2f + 1` machines have decided a block that breaks the rules.
    BrokenBlock(Height, BlockError),
    /// `f + 1` machines have signed another history, or two blocks were decided at one height.
    Fork,
    /// `2f + 1` machines lack this block, which an earlier audit or a receipt has.
    RolledBack(Height),
}

impl Finding {
    /// Whether it shows that more than `f` machines have failed.
    fn breaks_the_ledger(&self) -> bool {
        matches!(self, Self::BrokenBlock(..) | Self::Fork | Self::RolledBack(_))
    }
}

impl Ledger {
    /// Continues an earlier audit, or begins at block 0. The receipts must be verified. `progress` gets the last block that
    /// was checked, and the last that there is.
    ///
    /// # Errors
    /// If fewer than `2f + 1` machines answer, or blocks are missing, unless the rest shows that the ledger is broken.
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
        // Receipts of earlier blocks need their roots again.
        let earlier = earlier.filter(|_| receipts.iter().all(|receipt| receipt.height >= audited));
        let mut report = replay(earlier.unwrap_or_else(|| Audit::new(file, Limits::REAL))).await;
        let is_incomplete = report.is_broken() || report.audit.state().tip().height < end;
        if report.from > Height(0) && is_incomplete {
            // The machines may be on another side of a fork. Only that side from its start shows who has signed both.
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

    /// Whether the last block of some machine, and another at its height, were both decided. Then that machine is not
    /// a liar that was outvoted, but may be the only one with the first side of a fork.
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

    /// Gives the audit all blocks that any machine has. Returns what was wrong with them.
    async fn fetch(
        &self,
        survey: &LedgerSurvey,
        audit: &mut Audit,
        timeout: Duration,
        mut progress: impl FnMut(Height),
    ) -> Vec<Finding> {
        // The longest first: if there is a fork, that side has the proof.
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
                // One that sends little at a time must not set the pace.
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

/// What the claims and the evidence show. `seen` is the newest block that an earlier audit or a receipt has.
fn judge(survey: &LedgerSurvey, audit: &Audit, claims: &[Claim], seen: Height) -> Vec<Finding> {
    let file = &survey.file;
    // A machine that was replaced for it is no longer a reason for alarm.
    let evidence = survey.evidence.values().filter(|it| file.seat_of(&it.key).is_some());
    let mut findings: Vec<_> = evidence.map(|it| Finding::Evidence(Box::new(it.clone()))).collect();
    // These need no blocks.
    let has_twin = |claim: &&Claim| {
        claims.iter().any(|it| {
            (it.key, it.head.size) == (claim.key, claim.head.size) && it.head != claim.head
        })
    };
    let liars: BTreeSet<_> =
        claims.iter().filter(has_twin).map(|it| it.key).chain(audit.liars()).collect();
    let others: Vec<_> =
        audit.contradicted().map(|it| it.key).filter(|key| !liars.contains(key)).collect();
    // The keys of retired machines may have leaked, so it takes more of those.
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
