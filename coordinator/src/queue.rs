//! The changes that wait to be ordered: one queue for each user, and whose turn it is.
//!
//! An entry that is ordered must be applied, however long that takes, and all later ones wait for it. So this is the only
//! place where one user can be kept from stalling the others:
//!
//! * Users take turns, one change each.
//! * Each user has a limited amount of work ordered and not yet applied.
//! * The cost of a range is known only after it ran. While others are at work, a user has one such *costly* change ordered
//!   at a time, and none while in [debt](Shares). The user's other changes pass those that are held back.
//! * The expiry of a lease counts as its owner's work. It comes before the owner's changes, and is never refused.
//! * An estimate can be too low, because it does not see values that are ordered and not yet applied. So a change that
//!   reads is assumed to read all such large values of its user. And while a user is in debt, every change of theirs that
//!   reads counts as costly.

use std::collections::{BTreeMap, VecDeque};

use quorate_protocol::access::{Author, Name};
use quorate_protocol::command::{Command, Footprint};
use quorate_protocol::rpc::kv::Change;
use quorate_protocol::time::Moment;
use quorate_store::Shares;

use super::event::CallId;

/// How many changes may wait to be ordered. More are refused as busy.
pub const CHANGES_WAITING_MAX: usize = 1 << 16;
/// How many bytes of keys and values may wait to be ordered. More are refused as busy.
pub const CHANGES_WAITING_BYTES_MAX: usize = 256 << 20;

/// How much estimated cost, with the bytes of their values, one user's changes may have while they are ordered and not
/// applied. That is four ranges, or 16,000 small writes.
const ORDERED_COST_MAX: u64 = 64 << 20;
/// A change is costly from this estimate on.
const COSTLY: u64 = 256 << 10;
/// A change is large from this many bytes on.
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

/// What is ordered in a user's turn.
#[derive(Clone, Debug)]
pub(super) enum OrderedWork {
    Change(QueuedChange),
    /// The command that ends one of the user's leases.
    Expiry(Command),
}

/// What an ordered change counts against its user, until it is applied.
#[derive(Clone, Debug)]
pub(super) struct Claim {
    user: Option<Name>,
    cost: u64,
    is_costly: bool,
    /// Its bytes, if it is large.
    large_bytes: u64,
    /// What it may cost on top, by reading large values that were not yet in the state when it was estimated.
    reserve: u64,
}

/// The changes of one user.
#[derive(Clone, Debug, Default)]
struct Lane {
    /// The commands that end leases, each with its estimate: the cheap ones, and the costly ones.
    expiries: [VecDeque<(Command, u64)>; 2],
    waiting: VecDeque<QueuedChange>,
    /// Costly ones that have passed their checks, each with its estimate.
    held_back: VecDeque<(QueuedChange, u64)>,
    /// The sum of the user's claims, and how many of them are costly.
    ordered_cost: u64,
    ordered_costly: usize,
    ordered_large_bytes: u64,
}

/// What a user's turn comes to.
enum TurnOutcome {
    Order(OrderedWork, u64),
    /// A change was refused or held back. There may be more.
    Again,
    Pass,
}

/// Invariant: `turns` has each user of `lanes` once. A lane is dropped when it has neither changes nor claims.
#[derive(Clone, Debug, Default)]
pub(super) struct Queue {
    lanes: BTreeMap<Option<Name>, Lane>,
    turns: VecDeque<Option<Name>>,
    /// The number and the size of the changes.
    len: usize,
    bytes: usize,
    expiries: usize,
}

impl Queue {
    /// Adds a change. `false` if there is no room.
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

    /// The next change to order. `admit` checks a change when its turn comes: it returns the estimated cost, or refuses
    /// the change and returns `None`.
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

    /// A change was applied at this cost, or will not be applied here.
    pub(super) fn settle(&mut self, claim: &Claim, cost: u64, shares: &mut Shares, now: Moment) {
        let lane = self.lanes.get_mut(&claim.user).expect("a lane stays while it has claims");
        lane.ordered_cost -= claim.cost + claim.reserve;
        lane.ordered_large_bytes -= claim.large_bytes;
        lane.ordered_costly -= usize::from(claim.is_costly);
        // Keys may have grown since the estimate.
        if claim.is_costly || cost >= claim.cost + COSTLY {
            shares.charge(&claim.user, cost, now);
        }
    }

    /// Forgets all claims: their changes are no longer ours.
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

    /// Counts a command that is ordered, with the bytes of its keys and values.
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

/// How many conditions and operations of a command look at what keys hold.
fn reads(command: &Command) -> u64 {
    let Some(txn) = command.txn() else { return 0 };
    let keeps_value = |it: &Footprint<'_>| it.grows && it.value.is_none();
    let operations = txn.footprints().filter(|it| it.reads || keeps_value(it)).count();
    (txn.all_compares().len() + operations) as u64
}
