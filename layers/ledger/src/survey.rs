//! Collects the status that each machine reports, and detects lying machines.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use quorate_protocol::command::{Get, Operation, Range, Txn};
use quorate_protocol::ids::Revision;

use crate::caller::LedgerSession;
use crate::format::{
    Ask, Claim, Evidence, Found, Height, LedgerFile, Member, PublicKey, Query, Reply, Seat, Status,
};

/// The number of keys that the survey reads from every machine in order to compare the answers.
const PROBED_KEYS: u32 = 8;

/// The connection of a survey or an audit to the machines. The simulator implements it without sockets.
pub trait Machines {
    /// Calls a machine. If there is no reply, returns the reason as the error.
    fn call(&self, member: &Member, ask: Ask) -> impl Future<Output = Result<Reply, String>>;

    /// Returns the time since some fixed moment.
    fn now(&self) -> Duration;

    /// Gives lagging machines a moment to catch up.
    fn pause(&self) -> impl Future<Output = ()>;
}

#[derive(Clone, Debug)]
pub struct LedgerSurvey {
    pub file: LedgerFile,
    pub machines: Vec<SurveyedMachine>,
    /// Verified evidence of lies, at most one piece per key. A key can belong to a machine that has since been
    /// replaced.
    pub evidence: BTreeMap<PublicKey, Evidence>,
    /// Whether `f + 1` machines have returned the same result for a weak read.
    pub answers_weak_reads: bool,
}

/// The survey's result for one machine.
#[derive(Clone, Debug)]
pub struct SurveyedMachine {
    pub seat: Seat,
    pub member: Member,
    /// The machine's status, or the reason why there is none.
    pub status: Result<Status, NoStatus>,
    /// A description of an inconsistency in this machine's responses, or `None` if the survey found none. A response is
    /// inconsistent if it contradicts `f + 1` other machines, or another response of the same machine.
    pub differs: Option<&'static str>,
}

/// The reason why a survey lacks the status of a machine.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NoStatus {
    #[error("{0}")]
    Unreachable(String),
    #[error("it responds, but does not return its status")]
    OtherReply,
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

    /// Returns the reported tree heads that have valid signatures. Leaves out the machines that still trust a retired key,
    /// because that key may have misled an honest machine (INV-22).
    pub fn claims(&self) -> impl Iterator<Item = Claim> {
        let claim = |(it, status): (&SurveyedMachine, &Status)| {
            Claim::new(self.file.id(), it.member.key, status.head, status.signature)
        };
        let replacement = self.file.last_replacement();
        self.statuses().filter(move |(_, it)| it.amendments.include(replacement)).filter_map(claim)
    }

    fn compare_heads(&mut self) {
        let claims: Vec<_> = self.claims().collect();
        let is_vouched_for = |claim: &&Claim| {
            claims.iter().filter(|it| it.head == claim.head).count() >= self.file.weak_quorum()
        };
        let vouched: Vec<_> = claims.iter().filter(is_vouched_for).map(|it| it.head).collect();
        let replacement = self.file.last_replacement();
        let is_current = |status: &Status| status.amendments.include(replacement);
        for machine in
            self.machines.iter_mut().filter(|it| it.status.as_ref().is_ok_and(is_current))
        {
            machine.differs = match claims.iter().find(|claim| claim.key == machine.member.key) {
                None => Some("its signature is invalid"),
                Some(Claim { head, .. }) => {
                    let is_other = vouched.iter().any(|it| it.size == head.size && it != head);
                    is_other.then_some("it signs a different history")
                }
            };
        }
    }

    /// Surveys the machines of `file`, or of the newest file that they lead to.
    pub async fn take(machines: &impl Machines, file: &LedgerFile) -> Self {
        let mut session = LedgerSession::new(file.clone(), None);
        let mut survey = Self::collect(machines, &mut session).await;
        while survey.file != *session.file() {
            survey = Self::collect(machines, &mut session).await;
        }
        survey.compare_heads();
        survey.probe(machines).await;
        survey
    }

    async fn collect(links: &impl Machines, session: &mut LedgerSession) -> Self {
        let file = session.file().clone();
        let ask = async |(seat, member): (Seat, &Member)| {
            let status = match links.call(member, Ask::Status).await {
                Ok(Reply::Status(status)) => Ok(*status),
                Ok(_) => Err(NoStatus::OtherReply),
                Err(why) => Err(NoStatus::Unreachable(why)),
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
            // A seat identifies a machine only within one ledger file, so stop once the session has moved to a newer
            // file.
            if *session.file() == file {
                session.hear_of_file(*seat, &status.amendments);
            }
        }
        Self { file, machines, evidence, answers_weak_reads: false }
    }

    /// Asks all machines for the same keys at the same revision.
    async fn probe(&mut self, links: &impl Machines) {
        let Some((_, at)) = self.vouched() else { return };
        let get =
            Get { limit: Some(PROBED_KEYS), bytes_max: Some(64 << 10), ..Get::of(Range::all()) };
        let query = Query::WeakRead(Txn::of([Operation::Get(get)]), Some(at));
        let ask = Ask::Query { file: self.file.digest(), query };
        let probe = async |machine: &SurveyedMachine| {
            machine.status.as_ref().ok()?;
            match links.call(&machine.member, ask.clone()).await {
                Ok(Reply::Found { found, .. }) => Some(found),
                _ => None,
            }
        };
        let answers: Vec<Option<Found>> = join_all(self.machines.iter().map(probe)).await;
        let count = |found: &Found| answers.iter().flatten().filter(|it| *it == found).count();
        let Some(agreed) = answers.iter().flatten().find(|it| count(it) >= self.file.weak_quorum())
        else {
            return;
        };
        self.answers_weak_reads = true;
        for (machine, answer) in self.machines.iter_mut().zip(&answers) {
            // A machine whose history no longer reaches back to `at` answers at its newest revision.
            let is_newer = matches!(answer, Some(Found::Read(revision, _)) if *revision > at);
            if answer.as_ref().is_some_and(|it| it != agreed) && !is_newer {
                machine.differs.get_or_insert("it returns a different result for a read");
            }
        }
    }
}
