//! A simulated ledger client and its workload.

use quorate_ledger::caller::{Call, LedgerSession, Strength, Task};
use quorate_ledger::format::{Action, Receipt, Rights, Seat, SecretKey, WatchQuery};
use quorate_protocol::command::{
    Compare, Get, Operation, Range, Relation, Target, Txn, WatchPosition,
};
use quorate_protocol::ids::Revision;
use quorate_protocol::seeded::SeededRng;
use quorate_protocol::time::{Millis, Moment};

use super::plan::{Plan, member};
use crate::rng::RngExt;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    /// First authorizes the writers. Then writes, changes their permissions, and replaces a machine.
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
    pub(super) has_allowed: bool,
    has_replaced: bool,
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
            has_allowed: false,
            has_replaced: false,
        }
    }

    pub(super) fn next_task(&mut self, rng: &mut SeededRng, plan: &Plan) -> Task {
        let strength = if rng.percent(75) { Strength::Strong } else { Strength::Weak };
        let key = format!("k{}", rng.below(3));
        let put = Txn::put(key.as_str(), format!("{:x}", rng.next_u64()));
        let submit = |txn| Task::Submit(vec![Action::Txn(txn)], strength);
        let all = || Range::prefix(&"k".into());
        match (self.role, rng.below(100)) {
            _ if plan.forks => Task::Submit(vec![Action::Txn(put)], Strength::Strong),
            (Role::Administrator, _) if !self.has_allowed => Task::Submit(
                (0..plan.writers.len()).map(|at| allow(plan, at, u64::MAX)).collect(),
                Strength::Strong,
            ),
            (Role::Administrator, ..25) if plan.replaces && !self.has_replaced => {
                self.has_replaced = true;
                let seat = Seat(rng.between(1, plan.file.machines() as u64) as u8);
                let (spare, _) = plan.machines.last().expect("there is a spare");
                let replacement = plan.file.replacement(seat, member(spare), &plan.administrator);
                Task::Submit(vec![Action::Replace(replacement)], strength)
            }
            (Role::Administrator, 25..35) => {
                let at = rng.below(plan.writers.len() as u64) as usize;
                let mut actions = vec![allow(plan, at, rng.one_of(&[4_000, u64::MAX, u64::MAX]))];
                actions.extend(rng.percent(20).then(|| Action::Revoke(plan.writers[at].public())));
                Task::Submit(actions, strength)
            }
            (Role::Writer, ..2) => submit(Txn::put("forbidden", "value")),
            (Role::Writer | Role::Administrator, ..40) => submit(put),
            (Role::Writer | Role::Administrator, 40..50) => submit(Txn::delete(key.as_str())),
            (Role::Writer | Role::Administrator, 50..58) => {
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
}

fn allow(plan: &Plan, at: usize, quota_bytes: u64) -> Action {
    let name = format!("writer{at}").parse().expect("a name");
    Action::Allow(
        plan.writers[at].public(),
        Rights { name, prefixes: vec!["k".into()], quota_bytes },
    )
}
