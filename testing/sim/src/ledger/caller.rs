//! A simulated ledger client and its workload.

use quorate_ledger::caller::{Call, LedgerSession, Strength, Task};
use quorate_ledger::format::{
    Action, AdminAction, Hash, Motion, Receipt, SecretKey, SignedMotion, WatchQuery,
    WriterPermissions,
};
use quorate_protocol::command::{
    Compare, Get, Operation, Range, Relation, Target, Txn, WatchPosition,
};
use quorate_protocol::ids::Revision;
use quorate_protocol::seeded::SeededRng;
use quorate_protocol::time::{Millis, Moment};

use super::plan::{Plan, Scenario};
use crate::rng::RngExt;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    /// First authorizes the writers. Then changes their permissions, and replaces machines.
    Administrator,
    Writer,
    /// A read-only client without a signing key.
    Reader,
}

#[derive(Debug)]
pub(super) struct Caller {
    pub(super) role: Role,
    pub(super) session: LedgerSession,
    pub(super) side: u8,
    pub(super) pending: Option<Pending>,
    /// The time of the client's next scheduled wake-up.
    pub(super) wake_at: Option<Moment>,
    /// The newest revision in the responses that the client has received.
    pub(super) seen: Revision,
    pub(super) watched: WatchPosition,
    /// The number of calls that the client has left to make, or `None` while faults are still being injected.
    pub(super) calls_left: Option<u32>,
    pub(super) last_receipt: Option<Receipt>,
    /// The number of writers that an administrator has authorized.
    pub(super) allowed: usize,
    /// The last motion, if an administrator has just asked for it.
    pub(super) last_motion: Option<Hash>,
}

#[derive(Debug)]
pub(super) struct Pending {
    pub(super) id: u128,
    pub(super) call: Call,
    pub(super) task: Task,
    /// Two revisions, recorded when the call started: that of the newest strong response to any client, and that of the
    /// newest response to this client.
    pub(super) floors: (Revision, Revision),
    /// The time at which the call is abandoned, unless the faults are over.
    pub(super) deadline: Moment,
}

impl Caller {
    pub(super) fn new(plan: &Plan, role: Role, key: Option<&SecretKey>) -> Self {
        Self {
            role,
            session: LedgerSession::new(plan.file.clone(), key.cloned()),
            side: 0,
            pending: None,
            wake_at: None,
            seen: Revision(0),
            watched: WatchPosition { revision: Revision(1), changes: 0 },
            calls_left: None,
            last_receipt: None,
            allowed: 0,
            last_motion: None,
        }
    }

    pub(super) fn next_task(&mut self, rng: &mut SeededRng, plan: &Plan) -> Task {
        let strength = if rng.percent(75) { Strength::Strong } else { Strength::Weak };
        let key = format!("k{}", rng.below(3));
        let put = Txn::put(key.as_str(), format!("{:x}", rng.next_u64()));
        let submit = |txn| Task::Submit(vec![Action::Txn(txn)], strength);
        let all = || Range::prefix(&"k".into());
        match (self.role, rng.below(100)) {
            (Role::Administrator, _) if let Some(after) = self.last_motion.take() => {
                let strength = if self.has_duties(plan) { Strength::Strong } else { strength };
                Task::Submit(vec![Action::Administer(self.next_motion(rng, plan, after))], strength)
            }
            (Role::Administrator, chance) if chance < 30 || self.has_duties(plan) => {
                Task::Permissions(Strength::Strong)
            }
            (Role::Writer, _) if plan.scenario == Scenario::Fork => {
                Task::Submit(vec![Action::Txn(put)], Strength::Strong)
            }
            (Role::Writer, ..2) => submit(Txn::put("forbidden", "value")),
            (Role::Writer, ..40) => submit(put),
            (Role::Writer, 40..50) => submit(Txn::delete(key.as_str())),
            (Role::Writer, 50..58) => {
                let range = Range::Key(key.into());
                let target = Target::Modified(self.seen);
                submit(Txn {
                    compares: vec![Compare { range, relation: Relation::Equal, target }],
                    ..put
                })
            }
            (_, ..82) => Task::Read(Txn::get(key.as_str()), strength),
            (_, 82..90) => Task::Read(Txn::of([Operation::Get(Get::of(all()))]), strength),
            _ => Task::Watch(WatchQuery {
                range: all(),
                after: self.watched,
                with_previous: false,
                with_events: false,
                wait: Millis(300),
            }),
        }
    }

    /// Whether an administrator has not yet authorized all writers, or must replace machines before their keys leak.
    pub(super) fn has_duties(&self, plan: &Plan) -> bool {
        let must_replace = plan.scenario == Scenario::Leak && self.next_replacement(plan).is_some();
        self.allowed < plan.writers.len() || must_replace
    }

    fn next_replacement(&self, plan: &Plan) -> Option<AdminAction> {
        let file = self.session.file();
        let (seat, member) = plan.replacements.get(file.number() as usize - 1)?.clone();
        Some(AdminAction::Replace { seat, member })
    }

    fn next_motion(&self, rng: &mut SeededRng, plan: &Plan, after: Hash) -> SignedMotion {
        let file = self.session.file();
        let at = rng.below(plan.writers.len() as u64) as usize;
        let has_duties = self.has_duties(plan);
        let action = match (rng.below(100), self.next_replacement(plan)) {
            _ if self.allowed < plan.writers.len() => allow(plan, self.allowed, u64::MAX),
            (chance, Some(replacement)) if chance < 50 || has_duties => replacement,
            _ if plan.scenario == Scenario::Fork => AdminAction::Cancel,
            (..80, _) => allow(plan, at, rng.one_of(&[4_000, u64::MAX, u64::MAX])),
            (80..90, _) => AdminAction::Revoke(plan.writers[at].public()),
            _ => AdminAction::Cancel,
        };
        // Some motions lack an approval.
        let lacking = usize::from(!has_duties && rng.percent(10));
        let approvals = usize::from(file.administrators().threshold) - lacking;
        let unsigned = SignedMotion::new(Motion { file: file.digest(), after, action });
        let approvers = plan.administrators.iter().take(approvals);
        approvers.fold(unsigned, |motion, key| motion.approved_by(file.id(), key))
    }
}

fn allow(plan: &Plan, at: usize, quota_bytes: u64) -> AdminAction {
    let name = format!("writer{at}").parse().expect("a name");
    AdminAction::Allow(
        plan.writers[at].public(),
        WriterPermissions { name, prefixes: vec!["k".into()], quota_bytes },
    )
}
