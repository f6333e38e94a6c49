//! The client's part in administration, audits and the renewal of receipts.

use std::time::Duration;

use futures::future::join_all;

use super::{Error, Ledger, Options};
use crate::audit::{self, AuditPlan, AuditReport, Progress};
use crate::caller::{CallError, CallResult, Strength, Task};
use crate::format::{
    Action, Ask, Claim, Found, Member, Outcome, Permissions, Receipt, Reply, Seat, SignedMotion,
};
use crate::survey::{LedgerSurvey, Machines};

/// The pause before lagging machines are asked again.
const PAUSE: Duration = Duration::from_millis(100);

/// The machines of a ledger, with a timeout for each call.
struct Remote<'a> {
    ledger: &'a Ledger,
    timeout: Duration,
}

impl Machines for Remote<'_> {
    async fn call(&self, member: &Member, ask: Ask) -> Result<Reply, String> {
        self.ledger.shared.links.call(member, ask, self.timeout).await
    }

    fn now(&self) -> Duration {
        self.ledger.shared.started.elapsed()
    }

    async fn pause(&self) {
        tokio::time::sleep(PAUSE).await;
    }
}

/// The result of [`Ledger::renew`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Renewal {
    Renewed(Box<Receipt>),
    /// `f + 1` machines have a different history. The receipt is forged, or the ledger has been rewritten.
    Contradicted,
}

impl Ledger {
    /// Returns the keys that may sign requests, and the id of the last motion. Only a weak request reports how much of
    /// its quota each key has used, because the machines rarely agree on that during writes.
    pub async fn permissions(&self, options: Options) -> Result<Permissions, Error> {
        match self.run(Task::Permissions(options.strength), options.timeout).await? {
            CallResult::Found(Found::Permissions(permissions), _) => Ok(permissions),
            _ => Err(Error::mismatch()),
        }
    }

    /// Submits an approved motion. The client's identity must be an administrator.
    pub async fn administer(
        &self,
        motion: SignedMotion,
        timeout: Duration,
    ) -> Result<Receipt, Error> {
        let task = Task::Submit(vec![Action::Administer(motion)], Strength::Strong);
        let receipt = self.order(task, timeout).await?;
        match receipt.decode_outcomes().pop() {
            Some(Outcome::Failed(failure)) => {
                Err(Error::Failed { failure, receipt: receipt.into() })
            }
            _ => Ok(receipt),
        }
    }

    /// Surveys all machines. A survey makes a few calls to each machine, and `timeout` applies to each call.
    pub async fn survey(&self, timeout: Duration) -> LedgerSurvey {
        let survey = LedgerSurvey::take(&Remote { ledger: self, timeout }, &self.file()).await;
        self.session().adopt(&survey.file);
        survey
    }

    /// Runs [the audit](audit::run). `timeout` applies to each call.
    pub async fn audit(
        &self,
        plan: AuditPlan<'_>,
        timeout: Duration,
        progress: impl FnMut(Progress),
    ) -> Result<AuditReport, Error> {
        let report =
            audit::run(&Remote { ledger: self, timeout }, &self.file(), plan, progress).await;
        let report = report.map_err(Error::NotApplied)?;
        if !report.is_broken() {
            self.session().adopt(report.audit.state().confirmed_file());
        }
        Ok(report)
    }

    /// Adds the signatures of all other machines that answer within `timeout`. A request ends with the first `2f + 1`
    /// signatures, and the replacement of one of those machines would make its receipt doubtful.
    pub async fn complete(&self, receipt: &mut Receipt, timeout: Duration) {
        let Receipt { ref file, height, head, ref signatures, .. } = *receipt;
        let machines = Remote { ledger: self, timeout };
        let ask = Ask::TreeHead { replacement: file.last_replacement(), height };
        let sign = async |(seat, member): (Seat, &Member)| loop {
            match machines.call(member, ask.clone()).await.ok()? {
                Reply::Later => tokio::time::sleep(PAUSE / 10).await,
                Reply::TreeHead(_, signature) => {
                    return Claim::new(file.id(), member.key, head, signature)
                        .map(|_| (seat, signature));
                }
                _ => return None,
            }
        };
        let missing = file.members().filter(|(seat, _)| signatures.iter().all(|it| it.0 != *seat));
        let added = join_all(missing.map(|it| tokio::time::timeout(timeout, sign(it)))).await;
        receipt.signatures.extend(added.into_iter().flatten().flatten());
        receipt.signatures.sort_by_key(|(seat, _)| *seat);
    }

    /// Has `2f + 1` of the current machines sign a verified receipt again, so that it no longer depends on the keys of
    /// replaced machines.
    pub async fn renew(&self, receipt: &Receipt, timeout: Duration) -> Result<Renewal, Error> {
        let survey = self.survey(timeout).await;
        let file = &survey.file;
        let machines = Remote { ledger: self, timeout };
        let ask = async |seat: Seat, member: &Member| {
            let ask =
                Ask::TreeHead { replacement: file.last_replacement(), height: receipt.height };
            let reply = machines.call(member, ask).await;
            let Ok(Reply::TreeHead(head, signature)) = reply else { return None };
            Claim::new(file.id(), member.key, head, signature).map(|_| (head, (seat, signature)))
        };
        let replies = join_all(survey.statuses().map(|(it, _)| ask(it.seat, &it.member))).await;
        let (same, other): (Vec<_>, Vec<_>) =
            replies.into_iter().flatten().partition(|(head, _)| *head == receipt.head);
        if other.len() >= file.weak_quorum() {
            return Ok(Renewal::Contradicted);
        }
        if same.len() < file.strong_quorum() {
            return Err(Error::NotApplied(CallError::Unavailable(format!(
                "{} of {} machines have confirmed block {}, and a receipt needs {}; see `quorate \
                 ledger status`",
                same.len(),
                file.machines(),
                receipt.height,
                file.strong_quorum()
            ))));
        }
        let signatures = same.into_iter().map(|(_, signature)| signature).collect();
        Ok(Renewal::Renewed(Box::new(Receipt {
            file: file.clone(),
            signatures,
            ..receipt.clone()
        })))
    }
}
