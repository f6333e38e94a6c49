//! Fair queuing of the changes that are waiting to be ordered, with one queue per user.
//!
//! Once an entry is ordered, it must be applied, however long that takes, and all later entries wait for it. So this
//! queue is the only place that can prevent one user from stalling the others.
//!
//! The queue follows these rules:
//! * Users take turns, one change each.
//! * Each user has a limited amount of work that is ordered but not yet applied.
//! * The cost of a range operation is known only after it has run, so such a change counts as *costly*. While other
//!   users are active, a user can have at most one costly change ordered at a time, and none while in [debt](Shares).
//!   The user's other changes overtake the costly changes that are held back.
//! * A lease expiry counts as work of the lease's owner. It is ordered before the owner's changes, and is never
//!   refused.
//! * A cost estimate can be too low, because it ignores values that are ordered but not yet applied. So a change that
//!   reads is assumed to read all of its user's large unapplied values. While a user is in debt, each of their changes
//!   that reads counts as costly.

use std::collections::{BTreeMap, VecDeque};

use quorate_protocol::access::{Author, Name};
use quorate_protocol::command::{Command, Footprint};
use quorate_protocol::rpc::kv::Change;
use quorate_protocol::time::Moment;
use quorate_store::Shares;

use super::event::CallId;

/// The maximum number of changes that can wait to be ordered. Further changes are refused as busy.
pub const CHANGES_WAITING_MAX: usize = 1 << 16;
/// The maximum total size of the keys and values that can wait to be ordered. Further changes are refused as busy.
pub const CHANGES_WAITING_BYTES_MAX: usize = 256 << 20;

/// The maximum estimated cost, including the bytes of values, of one user's ordered but unapplied changes. This equals
/// four range operations, or 16,000 small writes.
const ORDERED_COST_MAX: u64 = 64 << 20;
/// The estimated cost at which a change counts as costly.
const COSTLY: u64 = 256 << 10;
/// The size in bytes at which a change counts as large.
const LARGE_BYTES: usize = 16 << 10;

/// A change that waits to be ordered.
#[derive(Clone, Debug)]
pub(super) struct QueuedChange {
    pub(super) call: CallId,
    pub(super) author: Author,
    pub(super) change: Change,
    pub(super) bytes: usize,
    pub(super) deadline: Moment,
}

/// The work that is ordered in a user's turn.
#[derive(Clone, Debug)]
pub(super) enum OrderedWork {
    Change(QueuedChange),
    /// The command that revokes one of the user's expired leases.
    Expiry(Command),
}

/// The cost that an ordered change counts against its user until it is applied.
#[derive(Clone, Debug)]
pub(super) struct Claim {
    user: Option<Name>,
    cost: u64,
    is_costly: bool,
    /// The size of the change if it is large, otherwise zero.
    large_bytes: u64,
    /// An extra cost that is reserved in case the change reads large values. The estimate misses values that were
    /// ordered but not yet applied.
    reserve: u64,
}

/// The changes of one user.
#[derive(Clone, Debug, Default)]
struct Lane {
    /// The commands that revoke expired leases, each with its estimated cost. The first queue holds the cheap commands,
    /// and the second the costly ones.
    expiries: [VecDeque<(Command, u64)>; 2],
    waiting: VecDeque<QueuedChange>,
    /// Costly changes that have passed their checks, each with its estimated cost.
    held_back: VecDeque<(QueuedChange, u64)>,
    /// The total cost of the user's claims, and the number of costly claims.
    ordered_cost: u64,
    ordered_costly: usize,
    ordered_large_bytes: u64,
}

/// The outcome of a user's turn.
enum TurnOutcome {
    Order(OrderedWork, u64),
    /// A change was refused or held back. The user may have more changes.
    Again,
    Pass,
}

/// The waiting changes of all users. Each user in `lanes` appears exactly once in `turns`. A user's lane is dropped
/// when it has no changes and no claims.
#[derive(Clone, Debug, Default)]
pub(super) struct Queue {
    lanes: BTreeMap<Option<Name>, Lane>,
    turns: VecDeque<Option<Name>>,
    /// The number and total size of the waiting changes.
    len: usize,
    bytes: usize,
    expiries: usize,
}

impl Queue {
    /// Adds a change. Returns `false` if the queue is full.
    pub(super) fn push(&mut self, waiting: QueuedChange) -> bool {
        if self.len >= CHANGES_WAITING_MAX || self.bytes + waiting.bytes > CHANGES_WAITING_BYTES_MAX
        {
            return false;
        }
        self.len += 1;
        self.bytes += waiting.bytes;
        self.lane(waiting.author.who.account()).waiting.push_back(waiting);
        true
    }

    /// Adds the expiry of a lease, with its estimated cost.
    pub(super) fn push_expiry(&mut self, owner: Name, revoke: Command, estimate: u64) {
        self.expiries += 1;
        let lane = self.lane(Some(owner));
        lane.expiries[usize::from(estimate >= COSTLY)].push_back((revoke, estimate));
    }

    /// Forgets the expiries that are not ordered yet.
    pub(super) fn forget_expiries(&mut self) {
        self.expiries = 0;
        for lane in self.lanes.values_mut() {
            lane.expiries = Default::default();
        }
    }

    fn lane(&mut self, user: Option<Name>) -> &mut Lane {
        self.lanes.entry(user).or_insert_with_key(|user| {
            self.turns.push_back(user.clone());
            Lane::default()
        })
    }

    /// Returns the next change to order. `admit` checks each change when its turn comes: it returns the estimated cost,
    /// or refuses the change and returns `None`.
    pub(super) fn pop(
        &mut self,
        shares: &mut Shares,
        now: Moment,
        mut admit: impl FnMut(&QueuedChange) -> Option<u64>,
    ) -> Option<(OrderedWork, Claim)> {
        let mut passed = 0;
        while passed < self.turns.len() {
            let user = self.turns.pop_front()?;
            let lane = self.lanes.get_mut(&user).expect("each turn has a lane");
            if lane.is_unused() {
                self.lanes.remove(&user);
                continue;
            }
            self.turns.push_back(user.clone());
            let is_its_turn = lane.ordered_costly == 0 || !shares.others_work(&user, now);
            let is_in_debt = shares.must_wait(&user, now);
            let per_read = if is_in_debt { COSTLY } else { 0 };
            let turn = lane.take_turn(is_its_turn && !is_in_debt, |waiting| {
                let unknown = reads(&waiting.change.command) * per_read;
                let estimate = admit(waiting).map(|known| known.max(unknown));
                if estimate.is_none() {
                    self.len -= 1;
                    self.bytes -= waiting.bytes;
                }
                estimate
            });
            match turn {
                TurnOutcome::Pass => passed += 1,
                TurnOutcome::Again => passed = 0,
                TurnOutcome::Order(work, estimate) => {
                    let (command, bytes) = match &work {
                        OrderedWork::Change(waiting) => {
                            self.len -= 1;
                            self.bytes -= waiting.bytes;
                            (&waiting.change.command, waiting.bytes)
                        }
                        OrderedWork::Expiry(revoke) => {
                            self.expiries -= 1;
                            (revoke, 0)
                        }
                    };
                    shares.note(&user, now);
                    let others_work = shares.others_work(&user, now);
                    let claim = lane.claim(user, (command, bytes), estimate, others_work);
                    return Some((work, claim));
                }
            }
        }
        None
    }

    /// Releases the claim of a change that was applied. If the change was costly, or its actual `cost` was far above
    /// the estimate, also charges that cost to the user.
    pub(super) fn settle(&mut self, claim: &Claim, cost: u64, shares: &mut Shares, now: Moment) {
        let lane = self.lanes.get_mut(&claim.user).expect("a lane stays while it has claims");
        lane.ordered_cost -= claim.cost + claim.reserve;
        lane.ordered_large_bytes -= claim.large_bytes;
        lane.ordered_costly -= usize::from(claim.is_costly);
        // The data under the keys may have grown since the estimate.
        if claim.is_costly || cost >= claim.cost + COSTLY {
            shares.charge(&claim.user, cost, now);
        }
    }

    /// Drops all claims, because this coordinator is no longer responsible for their changes.
    pub(super) fn forget_claims(&mut self) {
        for lane in self.lanes.values_mut() {
            lane.ordered_cost = 0;
            lane.ordered_costly = 0;
            lane.ordered_large_bytes = 0;
        }
    }

    /// Removes the changes that `is_over` selects, and returns their calls.
    pub(super) fn remove(&mut self, is_over: impl Fn(&QueuedChange) -> bool) -> Vec<CallId> {
        let mut calls = Vec::new();
        let mut stays = |waiting: &QueuedChange| {
            let is_over = is_over(waiting);
            if is_over {
                calls.push(waiting.call);
                self.bytes -= waiting.bytes;
            }
            !is_over
        };
        for lane in self.lanes.values_mut() {
            lane.held_back.retain(|(waiting, _)| stays(waiting));
            lane.waiting.retain(&mut stays);
        }
        self.len -= calls.len();
        calls
    }

    /// The number of changes and expiries.
    pub(super) fn len(&self) -> usize {
        self.len + self.expiries
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }
}

impl Lane {
    fn is_unused(&self) -> bool {
        let has_changes = !self.waiting.is_empty() || !self.held_back.is_empty();
        !has_changes && self.expiries.iter().all(VecDeque::is_empty) && self.ordered_cost == 0
    }

    /// Charges an ordered command to this lane, including the bytes of its keys and values.
    fn claim(
        &mut self,
        user: Option<Name>,
        (command, bytes): (&Command, usize),
        estimate: u64,
        others_work: bool,
    ) -> Claim {
        let large_bytes = if bytes >= LARGE_BYTES { bytes as u64 } else { 0 };
        self.ordered_large_bytes += large_bytes;
        let reserve = match self.ordered_large_bytes {
            large if large > 0 && others_work => large * reads(command),
            _ => 0,
        };
        let cost = 1 + estimate + bytes as u64;
        let is_costly = estimate >= COSTLY;
        self.ordered_cost += cost + reserve;
        self.ordered_costly += usize::from(is_costly);
        Claim { user, cost, is_costly, large_bytes, reserve }
    }

    fn take_turn(
        &mut self,
        may_be_costly: bool,
        admit: impl FnOnce(&QueuedChange) -> Option<u64>,
    ) -> TurnOutcome {
        if self.ordered_cost >= ORDERED_COST_MAX {
            return TurnOutcome::Pass;
        }
        let [cheap, costly] = &mut self.expiries;
        let expiry = cheap.pop_front().or_else(|| costly.pop_front_if(|_| may_be_costly));
        if let Some((revoke, estimate)) = expiry {
            return TurnOutcome::Order(OrderedWork::Expiry(revoke), estimate);
        }
        if let Some((waiting, estimate)) = self.held_back.pop_front_if(|_| may_be_costly) {
            return TurnOutcome::Order(OrderedWork::Change(waiting), estimate);
        }
        let Some(waiting) = self.waiting.pop_front() else { return TurnOutcome::Pass };
        match admit(&waiting) {
            None => TurnOutcome::Again,
            Some(estimate) if estimate >= COSTLY && !may_be_costly => {
                self.held_back.push_back((waiting, estimate));
                TurnOutcome::Again
            }
            Some(estimate) => TurnOutcome::Order(OrderedWork::Change(waiting), estimate),
        }
    }
}

/// Returns the number of conditions and operations in a command that read stored values.
fn reads(command: &Command) -> u64 {
    let Some(txn) = command.txn() else { return 0 };
    let keeps_value = |it: &Footprint<'_>| it.grows && it.value.is_none();
    let operations = txn.footprints().filter(|it| it.reads || keeps_value(it)).count();
    (txn.all_compares().len() + operations) as u64
}

#[cfg(test)]
pub(crate) mod tests;
