//! One run of the audit: fetches the blocks, asks the machines to confirm the result, and reports the findings.
//!
//! The audit fails closed. It succeeds only if `2f + 1` current machines have signed the tree that it has built, in this
//! run. Signatures from earlier runs and from receipts can only add findings.

use std::cmp::Reverse;
use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use futures::future::join_all;

use super::{Audit, LogEntry};
use crate::caller::CallError;
use crate::format::{
    Ask, BLOCKS_AT_ONCE_BYTES, BLOCKS_AT_ONCE_MAX, Claim, Decided, Evidence, Hash, Height,
    LedgerFile, PublicKey, Receipt, Reply, TreeHead,
};
use crate::offers::Offers;
use crate::state::{BlockError, Limits};
use crate::survey::{LedgerSurvey, Machines, SurveyedMachine};

/// The number of times that the audit asks lagging machines to confirm its result.
const CONFIRMATION_ROUNDS: u32 = 20;

/// The time that the audit waits for one machine's blocks in total, before it turns to the next machine.
const TURN: Duration = Duration::from_secs(5);

/// A generous time for sending one block, which is about twice the time that its replay takes.
const BLOCK_TIME: Duration = Duration::from_millis(1);

/// The inputs of one run.
#[derive(Debug)]
pub struct AuditPlan<'a> {
    /// The result of the last successful run. The ledger must still contain that history.
    pub earlier: Option<Audit>,
    /// Whether to replay all blocks, even if the earlier audit could be continued.
    pub starts_over: bool,
    /// Verified receipts that the ledger must contain.
    pub receipts: &'a [Receipt],
    pub limits: Limits,
}

#[derive(Debug)]
pub enum Progress {
    /// A replay begins after this block. Any entries that this run has reported before are void.
    Begin(Height),
    /// A block was verified. `of` is the approximate height of the ledger.
    Block { height: Height, of: Height, entries: Vec<LogEntry> },
}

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
    FalseBlock(PublicKey, Height),
    /// A machine has signed a history that the blocks contradict.
    OtherHistory(PublicKey),
    /// A machine has signed two histories that contradict each other. This proves that it lied, no matter how many
    /// machines lie.
    BothHistories(PublicKey),
    Evidence(Box<Evidence>),
    /// A machine says that the ledger has forked, but the audit has found no proof.
    ReportsFork(PublicKey),
    /// The blocks do not contain the receipt for this block.
    LacksReceipt(Height),
    /// `2f + 1` machines have decided an invalid block.
    BrokenBlock(Height, BlockError),
    /// `f + 1` machines have signed a different history, or two blocks were decided at the same height.
    Fork,
    /// The ledger no longer has this block, which an earlier audit has verified.
    RolledBack(Height),
}

impl Finding {
    fn breaks_the_ledger(&self) -> bool {
        matches!(
            self,
            Self::BrokenBlock(..) | Self::Fork | Self::RolledBack(_) | Self::LacksReceipt(_)
        )
    }

    /// Returns whether signatures show that more than `f` machines have failed. `receipts` are those of the audit.
    #[must_use]
    pub fn is_permanent(&self, receipts: &[Receipt], file: &LedgerFile) -> bool {
        let is_strong =
            |it: &Receipt| it.signatures.len() >= file.strong_quorum() && it.stands_alone(file);
        match self {
            Self::BrokenBlock(..) | Self::Fork => true,
            Self::LacksReceipt(height) => {
                receipts.iter().filter(|it| it.height == *height).all(is_strong)
            }
            _ => false,
        }
    }

    /// Returns the machine that this finding blames, if any.
    #[must_use]
    pub fn blamed(&self) -> Option<&PublicKey> {
        match self {
            Self::FalseBlock(key, _) | Self::OtherHistory(key) | Self::BothHistories(key) => {
                Some(key)
            }
            Self::Evidence(evidence) => Some(&evidence.key),
            _ => None,
        }
    }
}

/// Audits the ledger of `file`.
///
/// # Errors
/// Fails with the reason if the result cannot be confirmed. However, if the available data already shows that the ledger
/// is broken, returns the report instead.
pub async fn run(
    machines: &impl Machines,
    file: &LedgerFile,
    plan: AuditPlan<'_>,
    mut progress: impl FnMut(Progress),
) -> Result<AuditReport, CallError> {
    let AuditPlan { earlier, starts_over, receipts, limits } = plan;
    let known =
        earlier.as_ref().map(|it| it.state().confirmed_file()).filter(|it| it.extends(file));
    let survey = LedgerSurvey::take(machines, known.unwrap_or(file)).await;
    let mut claims: Vec<_> = survey.claims().chain(receipts.iter().flat_map(Claim::of)).collect();
    claims.extend(earlier.iter().flat_map(Audit::confirmed));
    let audited = earlier.as_ref().map(|it| (it.state().tip().height, it.state().head()));
    let replaced = earlier.as_ref().and_then(|it| it.state().confirmed_file().last_replacement());
    let run = Run { machines, survey: &survey, claims, receipts, audited, replaced };
    // A receipt for an already audited block needs that block's root, so start over at block 0.
    let is_later = |it: &Receipt| audited.is_some_and(|(_, head)| it.head.size >= head.size);
    let continued = earlier.filter(|_| !starts_over && receipts.iter().all(is_later));
    let fresh = || Audit::new(file, limits);
    let (mut report, confirmations) =
        run.replay(continued.unwrap_or_else(fresh), TURN, &mut progress).await;
    if report.is_broken() {
        // The machines may follow a different branch of a fork than the earlier audit did, or than each other. Replay
        // the longest branch from block 0, to find out which machines signed both branches. A change of source may leave
        // that branch, so each source gets enough time to send the whole ledger.
        let blocks = u32::try_from(report.audit.state().tip().height.0).unwrap_or(u32::MAX);
        let mut broken = std::mem::take(&mut report.findings);
        report = run.replay(fresh(), TURN + BLOCK_TIME * blocks, &mut progress).await.0;
        broken.retain(|it| it.breaks_the_ledger() && !report.findings.contains(it));
        report.findings.extend(broken);
    }
    if !report.findings.contains(&Finding::Fork) && run.has_two_sides().await {
        report.findings.push(Finding::Fork);
    }
    if !report.is_broken() {
        let reporting = survey.statuses().filter(|(_, status)| status.has_seen_fork);
        report.findings.extend(reporting.map(|(it, _)| Finding::ReportsFork(it.member.key)));
        return run.check_complete(&report.audit, confirmations).map(|()| report);
    }
    // A machine that merely disagrees with the majority may be the only honest one.
    report.findings.retain(|it| !matches!(it, Finding::OtherHistory(_) | Finding::FalseBlock(..)));
    Ok(report)
}

struct Run<'a, M> {
    machines: &'a M,
    survey: &'a LedgerSurvey,
    claims: Vec<Claim>,
    receipts: &'a [Receipt],
    /// The last block and the tree of the earlier audit.
    audited: Option<(Height, TreeHead)>,
    /// The last replacement of a machine that the earlier audit has seen.
    replaced: Option<Hash>,
}

/// The current machines that have signed a tree for the audit's last block.
#[derive(Default)]
struct Confirmations {
    same: BTreeSet<PublicKey>,
    other: BTreeSet<PublicKey>,
}

impl<M: Machines> Run<'_, M> {
    /// The newest block that `f + 1` machines have.
    fn end(&self) -> Height {
        self.survey.vouched_by(|status| status.height).unwrap_or_default()
    }

    async fn blocks(&self, source: &SurveyedMachine, first: Height) -> Option<Vec<Decided>> {
        let ask = Ask::Blocks { replacement: self.survey.file.last_replacement(), first };
        let Ok(Reply::Blocks(blocks)) = self.machines.call(&source.member, ask).await else {
            return None;
        };
        Some(blocks)
    }

    /// Returns the report, and the number of machines that have confirmed it.
    async fn replay(
        &self,
        mut audit: Audit,
        turn: Duration,
        progress: &mut impl FnMut(Progress),
    ) -> (AuditReport, usize) {
        let from = audit.state().tip().height;
        progress(Progress::Begin(from));
        self.claims.iter().for_each(|claim| audit.compare(*claim));
        let mut findings = self.fetch(&mut audit, turn, progress).await;
        let confirmations = self.confirm(&mut audit).await;
        findings.extend(self.judge_machines(&audit, confirmations.other));
        findings.extend(self.judge_history(&audit));
        (AuditReport { audit, from, findings }, confirmations.same.len())
    }

    /// Fetches all blocks from the machines, and passes them to the audit. Returns the findings about those blocks.
    async fn fetch(
        &self,
        audit: &mut Audit,
        turn: Duration,
        progress: &mut impl FnMut(Progress),
    ) -> Vec<Finding> {
        // Start with the longest chain. If the ledger has forked, the longest branch contains the proof of the fork.
        let mut sources: Vec<_> = self.survey.statuses().collect();
        sources.sort_by_key(|(_, status)| Reverse(status.height));
        let mut sources: VecDeque<_> =
            sources.into_iter().map(|(it, status)| (it, status.height, Duration::ZERO)).collect();
        // The goal is fixed, so that a machine cannot keep the audit busy with the blocks that are decided meanwhile.
        let known = self.receipts.iter().map(|it| it.height).chain(self.audited.map(|it| it.0));
        let goal = known.fold(self.end(), Height::max);
        let mut offers = Offers::default();
        let mut findings = Vec::new();
        while let Some(at) = sources.iter().position(|(it, ..)| !offers.contains(&it.member.key)) {
            let (source, its_height, waited) = sources.remove(at).expect("it was just found");
            let first = audit.state().next_height();
            if its_height < first {
                continue;
            }
            let asked_at = self.machines.now();
            let reply = self.blocks(source, first).await;
            let waited = waited + self.machines.now().saturating_sub(asked_at);
            let Some(blocks) = reply else { continue };
            let Some(last) = blocks.last().map(|it| it.block.height) else { continue };
            let bytes: usize = blocks.iter().map(|decided| decided.block.bytes()).sum();
            if !blocks.iter().map(|it| it.block.height.0).eq(first.0..=last.0) {
                findings.push(Finding::FalseBlock(source.member.key, first));
                continue;
            }
            // Rotate the sources, so that a machine cannot slow down the audit with small or slow batches.
            let is_full = blocks.len() == BLOCKS_AT_ONCE_MAX || bytes >= BLOCKS_AT_ONCE_BYTES;
            match is_full && waited < turn {
                _ if last >= goal => {}
                true => sources.push_front((source, its_height, waited)),
                false => sources.push_back((source, its_height, Duration::ZERO)),
            }
            offers.insert(source.member.key, blocks);
            while let Some((key, decided)) = offers.next(audit.state(), &self.survey.file) {
                let height = decided.block.height;
                match audit.take(&decided) {
                    Ok(entries) => progress(Progress::Block { height, of: self.end(), entries }),
                    Err(error) => {
                        offers.remove(&key);
                        sources.retain(|(it, ..)| it.member.key != key);
                        findings.push(match error {
                            BlockError::Uncertified => Finding::FalseBlock(key, height),
                            error => Finding::BrokenBlock(height, error),
                        });
                    }
                }
            }
        }
        findings.dedup();
        findings
    }

    /// Asks the machines to sign the tree after the audit's last block.
    async fn confirm(&self, audit: &mut Audit) -> Confirmations {
        let file = &self.survey.file;
        let ours = audit.state().head();
        let ask = Ask::TreeHead {
            replacement: file.last_replacement(),
            height: audit.state().tip().height,
        };
        let mut found = Confirmations::default();
        let mut lagging: Vec<_> = self.survey.statuses().map(|(it, _)| &it.member).collect();
        for _ in 0..CONFIRMATION_ROUNDS {
            let calls = lagging.iter().map(|member| self.machines.call(member, ask.clone()));
            let replies = join_all(calls).await;
            for (member, reply) in std::mem::take(&mut lagging).into_iter().zip(replies) {
                let claim = match reply {
                    Ok(Reply::TreeHead(head, signature)) => {
                        Claim::new(file.id(), member.key, head, signature)
                    }
                    Ok(Reply::Later) => {
                        lagging.push(member);
                        None
                    }
                    _ => None,
                };
                let Some(claim) = claim else { continue };
                audit.compare(claim);
                let side = if claim.head == ours { &mut found.same } else { &mut found.other };
                side.insert(member.key);
            }
            let is_open = found.same.len() < file.strong_quorum()
                && found.same.len() + lagging.len() >= file.strong_quorum();
            let has_chance = self.end() >= self.audited.map_or(Height(0), |(height, _)| height);
            if !is_open || !has_chance {
                break;
            }
            self.machines.pause().await;
        }
        found
    }

    /// Returns the findings that follow from the claims and the evidence. `others` have signed a different tree for the
    /// audit's last block.
    fn judge_machines(&self, audit: &Audit, mut others: BTreeSet<PublicKey>) -> Vec<Finding> {
        let file = &self.survey.file;
        let is_member = |key: &PublicKey| file.seat_of(key).is_some();
        // Ignore evidence against a machine that has since been replaced.
        let evidence = self.survey.evidence.values().filter(|it| is_member(&it.key));
        let mut findings: Vec<_> =
            evidence.map(|it| Finding::Evidence(Box::new(it.clone()))).collect();
        // Two conflicting claims for the same tree size prove a lie without any blocks.
        let has_twin = |claim: &&Claim| {
            let slot = (claim.key, claim.head.size);
            self.claims.iter().any(|it| (it.key, it.head.size) == slot && it.head != claim.head)
        };
        let twins = self.claims.iter().filter(has_twin).map(|it| it.key);
        let liars: BTreeSet<_> = twins.chain(audit.liars()).collect();
        // A retired key may have misled an honest signer of a doubtful receipt (INV-22).
        let doubtful: Vec<_> =
            self.receipts.iter().filter(|it| !it.stands_alone(file)).flat_map(Claim::of).collect();
        others.extend(audit.contradicted().filter(|it| !doubtful.contains(it)).map(|it| it.key));
        others.retain(|key| !liars.contains(key));
        // The keys of replaced machines may have leaked, so they do not count towards a fork.
        let members = liars.iter().chain(&others).filter(|key| is_member(key)).count();
        findings.extend(liars.into_iter().map(Finding::BothHistories));
        findings.extend(others.into_iter().map(Finding::OtherHistory));
        findings.extend((members >= file.weak_quorum()).then_some(Finding::Fork));
        findings
    }

    /// Checks that the blocks contain the history of the earlier audit, and the receipts.
    fn judge_history(&self, audit: &Audit) -> Vec<Finding> {
        let ends_before = |height| {
            let shorter = self.survey.statuses().filter(|(_, status)| status.height < height);
            shorter.count() >= self.survey.file.strong_quorum()
        };
        // A larger tree than ours is missing only if we have seen the end of the ledger.
        let has_all = ends_before(audit.state().next_height());
        let lacks = |head: &TreeHead| {
            !audit.has_confirmed(head) && (has_all || head.size <= audit.state().head().size)
        };
        let files = self.survey.statuses().map(|(_, status)| &status.amendments);
        let outdated = files.filter(|it| !it.include(self.replaced)).count();
        let has_lost_replacement = outdated >= self.survey.file.strong_quorum();
        let lost = self
            .audited
            .filter(|(height, head)| has_lost_replacement || ends_before(*height) || lacks(head));
        let lacked = self.receipts.iter().filter(|receipt| lacks(&receipt.head));
        let findings = lacked.map(|receipt| Finding::LacksReceipt(receipt.height));
        findings.chain(lost.map(|(height, _)| Finding::RolledBack(height))).collect()
    }

    /// Fails unless the audit has reached every block that it knows of, and `2f + 1` machines have confirmed it.
    fn check_complete(&self, audit: &Audit, confirmations: usize) -> Result<(), CallError> {
        let file = &self.survey.file;
        let all = file.machines();
        let needed = file.strong_quorum();
        let answering = self.survey.statuses().count();
        let next = audit.state().next_height();
        let heads = self.receipts.iter().map(|receipt| receipt.head);
        let mut heads = heads.chain(self.audited.map(|(_, head)| head));
        let why = if answering < needed {
            let refusal = self.survey.machines.iter().find_map(|it| it.status.as_ref().err());
            let refusal = refusal.map(|why| format!(" ({why})")).unwrap_or_default();
            format!("{answering} of {all} machines responded{refusal}, and an audit needs {needed}")
        } else if next <= self.end() || !heads.all(|head| audit.has_confirmed(&head)) {
            format!("too few machines have sent block {next}")
        } else if confirmations < needed {
            let height = audit.state().tip().height;
            format!(
                "{confirmations} of {all} machines have confirmed block {height}, and an audit needs \
                 {needed}"
            )
        } else {
            return Ok(());
        };
        Err(CallError::Unavailable(format!("{why}; see `quorate ledger status`")))
    }

    /// Returns whether the ledger has forked at the last block of some machine: the current machines have decided both
    /// that block and a different one at the same height. In that case the machine is not simply lying, and it may hold
    /// the only copy of the original branch.
    async fn has_two_sides(&self) -> bool {
        let decided_at = async |source: &SurveyedMachine, height| {
            let blocks = self.blocks(source, height).await?;
            let first = blocks.into_iter().next().filter(|it| it.block.height == height)?;
            first.is_certified(&self.survey.file).then(|| *first.block.hash())
        };
        let heights: BTreeSet<_> = self.survey.statuses().map(|(_, it)| it.height).collect();
        for height in heights.into_iter().filter(|height| *height > Height(0)) {
            let sources = self.survey.statuses().map(|(source, _)| decided_at(source, height));
            if BTreeSet::from_iter(join_all(sources).await.into_iter().flatten()).len() > 1 {
                return true;
            }
        }
        false
    }
}
