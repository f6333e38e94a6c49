//! Fair sharing: keeps one user's expensive requests from starving the other users of a node.
//!
//! Each user has an account. Work is charged to the account after it is done, and the debt shrinks over time. A user in
//! debt has to wait, but only while other users are active, so a single user can use the whole node. The accounts are
//! not part of the state, and no command's result depends on them.
//!
//! Costs assume a free processor, but debt is paid off by the clock. On a starved machine, work would be paid off before
//! it ends. Expensive work is therefore [measured](Shares::worked_until), and costs more if it took longer.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use quorate_protocol::access::{AccessChange, Name, Principal};
use quorate_protocol::command::{Answer, Command, Range, Txn};
use quorate_protocol::metrics::{COSTLIEST_MAX, UserCost};
use quorate_protocol::rpc::kv::Level;
use quorate_protocol::rpc::kv::Refused;
use quorate_protocol::time::{Millis, Moment};

use crate::permissions::Action;
use crate::{Store, cost, sessions};

/// The amount of debt that is paid off per microsecond. This corresponds to about a fifth of a processor.
const COST_PER_MICROSECOND: u64 = 1 << 10;

/// The cost that a free processor works off in a microsecond.
const WORK_PER_MICROSECOND: u64 = 5 * COST_PER_MICROSECOND;

/// The cost from which work is measured. This corresponds to about half a millisecond.
const MEASURED_COST_MIN: u64 = 500 * WORK_PER_MICROSECOND;

/// The largest factor by which measuring raises a cost. A longer time is a pause of the process, and not the user's work.
const SLOWDOWN_MAX: u64 = 64;

/// A user does not have to wait if the debt will be paid off within this time.
const CREDIT: Millis = Millis(30);

/// The maximum debt, as the time needed to pay it off. Requests time out after about twice as long.
const DEBT_MAX: Millis = Millis(4_000);

/// A user counts as active for this long after a request.
const AT_WORK: Millis = Millis(2_000);

/// Accounts without debt are pruned only when there are more than twice this many accounts.
const ACCOUNTS_MIN: usize = 64;

/// The maximum number of users whose total work is tracked. At the limit, the half with the least work is dropped.
const TOTALS_MAX: usize = 1_024;

/// A user. `None` represents all unauthenticated clients.
type User = Option<Name>;

/// The accounts of all users at one node.
#[derive(Clone, Debug, Default)]
pub struct Shares {
    /// The time at which each user's debt will be paid off.
    paid_at: BTreeMap<User, Moment>,
    /// The number of accounts that remained after the last pruning.
    accounts_kept: usize,
    /// The most recently active user and the time of that activity. `last_other` is the last time that any other user
    /// was active.
    last: Option<(User, Moment)>,
    last_other: Option<Moment>,
    /// The cost of each user's expensive work that has not been measured, and the time at which the first began.
    unmeasured: BTreeMap<User, u64>,
    unmeasured_since: Option<Moment>,
}

impl Shares {
    /// Records that a user is active.
    pub fn note(&mut self, user: &User, now: Moment) {
        match &mut self.last {
            Some((last, at)) if last == user => *at = now,
            last => self.last_other = last.replace((user.clone(), now)).map(|(_, at)| at),
        }
    }

    /// Charges work that was done for a user.
    pub fn charge(&mut self, user: &User, cost: u64, now: Moment) {
        if cost >= MEASURED_COST_MIN {
            self.unmeasured_since.get_or_insert(now);
            *self.unmeasured.entry(user.clone()).or_default() += cost;
        }
        self.add_debt(user, cost, now);
    }

    /// Records that all work that was charged so far has ended. If it was slow, its users are charged the difference.
    pub fn worked_until(&mut self, now: Moment) {
        let Some(since) = self.unmeasured_since.take() else { return };
        let charged: u64 = self.unmeasured.values().sum();
        let measured = now.0.saturating_sub(since.0).saturating_mul(WORK_PER_MICROSECOND);
        let slowdown = (measured / charged).clamp(1, SLOWDOWN_MAX);
        for (user, cost) in std::mem::take(&mut self.unmeasured) {
            self.add_debt(&user, cost.saturating_mul(slowdown - 1), now);
        }
    }

    fn add_debt(&mut self, user: &User, cost: u64, now: Moment) {
        if self.paid_at.len() > 2 * self.accounts_kept.max(ACCOUNTS_MIN) {
            self.paid_at.retain(|_, paid_at| *paid_at > now);
            self.accounts_kept = self.paid_at.len();
        }
        let paid_at = self.paid_at.entry(user.clone()).or_default();
        let after = Moment(now.max(*paid_at).0.saturating_add(cost / COST_PER_MICROSECOND));
        *paid_at = after.min(now + DEBT_MAX);
    }

    /// Returns whether any other user is active.
    #[must_use]
    pub fn others_work(&self, user: &User, now: Moment) -> bool {
        let other_at = match &self.last {
            Some((last, at)) if last != user => Some(*at),
            _ => self.last_other,
        };
        other_at.is_some_and(|at| now < at + AT_WORK)
    }

    /// Returns whether a user is in debt while other users are active.
    #[must_use]
    pub fn must_wait(&self, user: &User, now: Moment) -> bool {
        let is_in_debt = || self.paid_at.get(user).is_some_and(|paid_at| *paid_at > now + CREDIT);
        self.others_work(user, now) && is_in_debt()
    }

    /// Runs a read and charges it to `who`, if `who` has the permission and need not wait.
    ///
    /// # Errors
    /// Fails if the read is denied or must wait, or if the state is damaged.
    pub fn read(
        &mut self,
        store: &Store,
        who: &Principal,
        (txn, level): (&Txn, Level),
        now: Moment,
    ) -> Result<Answer, Refused> {
        store.authorize(who, Action::Txn(txn))?;
        // A read without keys only asks for the revision.
        self.admit(store, if txn.count() == 0 { &Principal::Machine } else { who }, now)?;
        let before = store.cost();
        let answer = if level == Level::Stale { store.read_stale(txn) } else { store.read(txn) };
        let cost = store.cost() - before + sending_cost(&answer);
        self.bill(store, who, cost, now);
        if store.is_damaged() { Err(Refused::Damaged) } else { Ok(answer) }
    }

    /// Checks whether an already authorized request from `who` is allowed to run now. Machines are exempt from fair
    /// sharing, because they only check logins and health. They never wait for users, and never make users wait.
    ///
    /// # Errors
    /// Fails with `Busy` if the request must wait.
    pub fn admit(&mut self, store: &Store, who: &Principal, now: Moment) -> Result<(), Refused> {
        let must_wait = *who != Principal::Machine && {
            let user = who.account();
            self.note(&user, now);
            self.must_wait(&user, now)
        };
        if must_wait || store.is_busy() { Err(Refused::Busy) } else { Ok(()) }
    }

    /// Charges for a response that was assembled outside the store. `items` is the number of leases or keys in it, and
    /// `bytes` is their size.
    pub fn charge_list(
        &mut self,
        store: &Store,
        who: &Principal,
        (items, bytes): (usize, usize),
        now: Moment,
    ) {
        let cost = items as u64 * cost::STEP + bytes as u64 * cost::SENT_BYTE;
        store.cost.set(store.cost() + cost);
        self.bill(store, who, cost, now);
    }

    fn bill(&mut self, store: &Store, who: &Principal, cost: u64, now: Moment) {
        if *who != Principal::Machine {
            self.charge(&who.account(), cost, now);
        }
        store.count_work(who.name(), cost);
    }
}

/// The cost of sending an answer.
pub(crate) fn sending_cost(answer: &Answer) -> u64 {
    sessions::answer_bytes(answer) as u64 * cost::SENT_BYTE
}

impl Store {
    /// Adds to a user's total, which only the metrics show.
    pub(crate) fn count_work(&self, user: Option<&Name>, cost: u64) {
        let Some(user) = user else { return };
        let mut work = self.work.borrow_mut();
        if work.len() >= TOTALS_MAX && !work.contains_key(user) {
            let mut totals: Vec<u64> = work.values().copied().collect();
            let (_, median, _) = totals.select_nth_unstable(TOTALS_MAX / 2);
            work.retain(|_, total| total > median);
        }
        *work.entry(user.clone()).or_default() += cost;
    }

    /// Returns the work of all users since this state was loaded.
    #[must_use]
    pub fn work(&self) -> u64 {
        self.work.borrow().values().fold(0, |sum, work| sum.saturating_add(*work))
    }

    /// Returns the users who have caused the most work since this state was loaded, in descending order.
    #[must_use]
    pub fn costliest(&self) -> Vec<UserCost> {
        let mut totals: Vec<_> = self.work.borrow().clone().into_iter().collect();
        totals.sort_by_key(|(_, work)| Reverse(*work));
        let costliest = totals.into_iter().take(COSTLIEST_MAX).map(|(user, work)| {
            let bytes = (self.sessions.bytes_of(&user) + self.leases.bytes_of(&user)) as u64;
            UserCost { user, work, bytes }
        });
        costliest.collect()
    }

    /// Estimates the cost of applying a command, excluding the hashing of its values. The estimate looks up each single
    /// key that the command reads, and guesses for ranges that it would have to scan.
    #[must_use]
    pub fn estimate(&self, command: &Command) -> u64 {
        let of_stored = |range: &Range| match range {
            Range::Key(key) => {
                self.records.get(key).map_or(0, |record| record.value().len() as u64)
            }
            Range::Span(..) => cost::UNKNOWN,
        };
        match (command, command.txn()) {
            (_, Some(txn)) => {
                let compared = txn.all_compares().into_iter().map(|it| of_stored(&it.range));
                let touched = txn.footprints().map(|it| {
                    let keeps_value = it.grows && it.value.is_none();
                    let is_blind = matches!(*it.range, Range::Key(_)) && !it.reads && !keeps_value;
                    match it {
                        _ if it.at.is_some() => cost::UNKNOWN,
                        _ if is_blind => 0,
                        _ => of_stored(&it.range),
                    }
                });
                txn.count() as u64 * cost::STEP + compared.chain(touched).sum::<u64>()
            }
            (Command::Revoke { lease, .. }, _) => {
                let keys = self.leases.get(*lease).map_or(0, |lease| lease.keys.len());
                (keys as u64 + 1) * cost::STEP
            }
            (Command::Access(changes), _)
                if matches!(changes[..], [AccessChange::SetPassword { .. }]) =>
            {
                cost::UNKNOWN
            }
            (Command::Access(changes), _) => changes.len() as u64 * cost::STEP,
            _ => cost::STEP,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_user_in_debt_waits_only_while_others_work() {
        let [ann, bob] = ["ann", "bob"].map(|name| name.parse().ok());
        let mut shares = Shares::default();
        let at = |ms| Moment(0) + Millis(ms);
        shares.note(&ann, at(0));
        shares.charge(&ann, 3_000_000 * COST_PER_MICROSECOND, at(0));
        assert!(!shares.must_wait(&ann, at(1)), "she is alone");
        shares.note(&bob, at(2));
        shares.note(&ann, at(3));
        assert!(shares.must_wait(&ann, at(4)) && !shares.must_wait(&bob, at(4)));
        assert!(!shares.must_wait(&ann, at(2_500)), "bob has left");
        shares.note(&bob, at(2_600));
        assert!(shares.must_wait(&ann, at(2_900)));
        assert!(!shares.must_wait(&ann, at(3_000)), "the debt is paid");
    }

    #[test]
    fn work_on_a_starved_processor_costs_as_much_more_as_it_takes_longer() {
        let [ann, bob] = ["ann", "bob"].map(|name| name.parse().ok());
        let at = |ms| Moment(0) + Millis(ms);
        // A free processor does this work in 4 ms, and the user may continue at once.
        for (took_ms, must_wait) in [(4, false), (40, true)] {
            let mut shares = Shares::default();
            shares.note(&bob, at(0));
            shares.charge(&ann, 4_000 * WORK_PER_MICROSECOND, at(0));
            shares.worked_until(at(took_ms));
            assert_eq!(shares.must_wait(&ann, at(2 * took_ms)), must_wait);
            assert!(!shares.must_wait(&ann, at(7 * took_ms)));
        }
    }
}
