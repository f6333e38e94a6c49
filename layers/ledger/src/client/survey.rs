//! Collects the status that each machine reports, and detects lying machines.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use quorate_protocol::command::{Get, Operation, Range, Txn};
use quorate_protocol::ids::Revision;

use super::Ledger;
use crate::audit::Claim;
use crate::format::{
    Ask, Evidence, Found, Height, LedgerFile, Member, PublicKey, Query, Reply, Seat, Status,
};

/// The number of keys that the survey reads from every machine in order to compare the answers.
const PROBED_KEYS: u32 = 8;

#[derive(Clone, Debug)]
pub struct LedgerSurvey {
    pub file: LedgerFile,
    pub machines: Vec<SurveyedMachine>,
    /// Verified evidence of lies, at most one piece per key. A key can belong to a machine that has since been
    /// replaced.
    pub evidence: BTreeMap<PublicKey, Evidence>,
}

/// The survey's result for one machine.
#[derive(Clone, Debug)]
pub struct SurveyedMachine {
    pub seat: Seat,
    pub member: Member,
    /// The machine's status, or the reason why there is none.
    pub status: Result<Status, String>,
    /// A description of an inconsistency in this machine's responses, or `None` if the survey found none. A response is
    /// inconsistent if it contradicts `f + 1` other machines, or another response of the same machine.
    pub differs: Option<&'static str>,
}

impl LedgerSurvey {
    pub fn statuses(&self) -> impl Iterator<Item = (&SurveyedMachine, &Status)> {
        self.machines.iter().filter_map(|it| Some((it, it.status.as_ref().ok()?)))
    }

    /// Returns the highest value that `f + 1` machines have reached. At least one of those machines is honest.
    pub fn vouched_by<T: Ord>(&self, figure: impl Fn(&Status) -> T) -> Option<T> {
        let mut all: Vec<_> = self.statuses().map(|(_, status)| figure(status)).collect();
        all.sort_unstable();
        all.into_iter().rev().nth(self.file.liars_max())
    }

    /// Returns the highest block height and revision that `f + 1` machines have reached.
    #[must_use]
    pub fn vouched(&self) -> Option<(Height, Revision)> {
        self.vouched_by(|it| it.height).zip(self.vouched_by(|it| it.revision))
    }

    /// Returns the reported tree heads that have valid signatures.
    pub fn claims(&self) -> impl Iterator<Item = Claim> {
        let claim = |(it, status): (&SurveyedMachine, &Status)| {
            Claim::new(self.file.id(), it.member.key, status.head, status.signature)
        };
        self.statuses().filter_map(claim)
    }

    fn compare_heads(&mut self) {
        let claims: Vec<_> = self.claims().collect();
        let is_vouched_for = |claim: &&Claim| {
            claims.iter().filter(|it| it.head == claim.head).count() >= self.file.weak_quorum()
        };
        let vouched: Vec<_> = claims.iter().filter(is_vouched_for).map(|it| it.head).collect();
        for machine in self.machines.iter_mut().filter(|it| it.status.is_ok()) {
            machine.differs = match claims.iter().find(|claim| claim.key == machine.member.key) {
                None => Some("its signature is invalid"),
                Some(Claim { head, .. }) => {
                    let is_other = vouched.iter().any(|it| it.size == head.size && it != head);
                    is_other.then_some("it signs a different history")
                }
            };
        }
    }
}

impl Ledger {
    /// Surveys all machines. A survey makes a few calls to each machine, and `timeout` applies to each call.
    pub async fn survey(&self, timeout: Duration) -> LedgerSurvey {
        let mut survey = self.statuses(timeout).await;
        while survey.file != self.file() {
            survey = self.statuses(timeout).await;
        }
        survey.compare_heads();
        self.probe(&mut survey, timeout).await;
        survey
    }

    async fn statuses(&self, timeout: Duration) -> LedgerSurvey {
        let file = self.file();
        let ask = async |(seat, member): (Seat, &Member)| {
            let status = match self.shared.links.call(member, Ask::Status, timeout).await {
                Ok(Reply::Status(status)) => Ok(*status),
                Ok(_) => Err("it responds, but does not return its status".to_owned()),
                Err(why) => Err(why),
            };
            SurveyedMachine { seat, member: member.clone(), status, differs: None }
        };
        let machines = join_all(file.members().map(ask)).await;
        let mut evidence = BTreeMap::new();
        for SurveyedMachine { seat, status, .. } in &machines {
            let Ok(status) = status else { continue };
            let holds =
                |it: &&Evidence| file.seat_ever_of(&it.key).is_some() && it.holds(file.id());
            evidence.extend(status.evidence.iter().filter(holds).map(|it| (it.key, it.clone())));
            let mut session = self.session();
            // A seat identifies a machine only within one ledger file, so stop once the session has moved to a newer
            // file.
            if *session.file() == file {
                session.hear_of_file(*seat, status.file.clone());
            }
        }
        LedgerSurvey { file, machines, evidence }
    }

    /// Asks all machines for the same keys at the same revision.
    async fn probe(&self, survey: &mut LedgerSurvey, timeout: Duration) {
        let Some((_, at)) = survey.vouched() else { return };
        let get =
            Get { limit: Some(PROBED_KEYS), bytes_max: Some(64 << 10), ..Get::of(Range::all()) };
        let query = Query::WeakRead(Txn::of([Operation::Get(get)]), Some(at));
        let ask = Ask::Query { file: survey.file.number(), query };
        let probe = async |machine: &SurveyedMachine| {
            machine.status.as_ref().ok()?;
            match self.shared.links.call(&machine.member, ask.clone(), timeout).await {
                Ok(Reply::Found { found, .. }) => Some(found),
                _ => None,
            }
        };
        let answers: Vec<Option<Found>> = join_all(survey.machines.iter().map(probe)).await;
        let count = |found: &Found| answers.iter().flatten().filter(|it| *it == found).count();
        let Some(agreed) =
            answers.iter().flatten().find(|it| count(it) >= survey.file.weak_quorum())
        else {
            return;
        };
        for (machine, answer) in survey.machines.iter_mut().zip(&answers) {
            // A machine whose history no longer reaches back to `at` answers at its newest revision.
            let is_newer = matches!(answer, Some(Found::Read(revision, _)) if *revision > at);
            if answer.as_ref().is_some_and(|it| it != agreed) && !is_newer {
                machine.differs.get_or_insert("it returns a different result for a read");
            }
        }
    }
}
