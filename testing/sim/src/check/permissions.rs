//! Checks access control. A user who has lost a permission can no longer use it to write, or to see later writes. No
//! entry is denied while its author has the required permission.
//!
//! The checker derives the permissions from the administrator's commands in the log. It asks the store only for
//! the keys and the owner of a lease.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::access::{AccessChange, Grant, Name, Principal, Proof};
use quorate_protocol::command::{Answer, Command, Operation, Range, Txn};
use quorate_protocol::entry::Entry;
use quorate_protocol::ids::{Index, LeaseId, Revision};
use quorate_store::{ApplyResult, Store};

use super::FirstViolation;
use super::applied::Applied;
use super::history::apply;
use crate::figures::Figures;

/// A permission that a request needs.
#[derive(Clone, Debug)]
enum Need {
    Read(Range),
    Write(Range),
    /// The permission to write at least one key.
    Lease,
}

/// The permissions in effect from one entry onwards.
#[derive(Clone, Debug, Default)]
struct AccessModel {
    index: Index,
    revision: Revision,
    is_on: bool,
    /// The only valid login of each user.
    logins: BTreeMap<Name, Proof>,
    /// Pairs of a user and a role.
    held: BTreeSet<(Name, Name)>,
    /// A simulated role has one grant at most.
    grants: BTreeMap<Name, Grant>,
}

impl AccessModel {
    fn apply(&mut self, entry: &Entry, result: &ApplyResult) {
        if let (Command::Access(changes), ApplyResult::Answer(stored)) = (&entry.command, result)
            && let Answer::Txn(done) = &stored.answer
            && stored.entry_id == entry.id
        {
            self.index = entry.id.index;
            self.revision = done.revision;
            changes.iter().cloned().for_each(|change| self.change(change));
        }
    }

    fn change(&mut self, change: AccessChange) {
        match change {
            AccessChange::Switch { on } => self.is_on = on,
            AccessChange::AddUser { user, .. } | AccessChange::SetPassword { user, .. } => {
                self.logins.insert(user, Proof::Password(self.revision));
            }
            AccessChange::RemoveUser { user, .. } => {
                self.logins.remove(&user);
                self.held.retain(|(holder, _)| *holder != user);
            }
            AccessChange::SetRole { user, role, has: true } => drop(self.held.insert((user, role))),
            AccessChange::SetRole { user, role, .. } => drop(self.held.remove(&(user, role))),
            AccessChange::AddRole { .. } | AccessChange::SetQuota { .. } => {}
            AccessChange::Allow { role, grant } => drop(self.grants.insert(role, grant)),
            AccessChange::Disallow { role, .. } => drop(self.grants.remove(&role)),
            other => unreachable!("the administrator does not {other}"),
        }
    }

    fn allow(&self, who: &Principal, needs: &[Need]) -> bool {
        let user = match who {
            Principal::User(user) => user,
            Principal::Machine => return true,
            Principal::Observer if !needs.iter().any(|it| matches!(it, Need::Write(_))) => {
                return true;
            }
            _ => return !self.is_on,
        };
        let roles = self.held.iter().filter(|(holder, _)| *holder == user.name);
        let grants: Vec<_> = roles.filter_map(|(_, role)| self.grants.get(role)).collect();
        // No client uses a range that extends beyond the grant in which it starts, so checking the first key is enough.
        let is_met = |need: &Need| {
            grants.iter().any(|grant| match need {
                Need::Read(range) => grant.read && grant.keys.contains(range.first()),
                Need::Write(range) => grant.write && grant.keys.contains(range.first()),
                Need::Lease => grant.write,
            })
        };
        self.logins.get(&user.name) == Some(&user.proof)
            && (!self.is_on || needs.iter().all(is_met))
    }
}

/// The data that a client received.
#[derive(Debug)]
enum Shown {
    /// The state right after this entry.
    State(Index),
    /// The changes up to a revision. The index is the newest entry that any node had applied when they were delivered.
    Changes(Revision, Index),
}

#[derive(Debug, Default)]
pub(crate) struct Permissions {
    pub(super) wrong: FirstViolation,
    shown: Vec<(Principal, Vec<Need>, Shown)>,
}

impl Permissions {
    /// Records a read that was served directly after this entry.
    pub(crate) fn read(&mut self, who: Principal, txn: &Txn, applied: Index) {
        self.shown.push((who, needs_of(txn), Shown::State(applied)));
    }

    /// Records that a watch delivered changes up to revision `last`, when no node had applied beyond index `newest`.
    pub(crate) fn watched(&mut self, who: Principal, range: Range, last: Revision, newest: Index) {
        self.shown.push((who, vec![Need::Read(range)], Shown::Changes(last, newest)));
    }

    pub(super) fn end(&mut self, applied: &Applied, figures: &mut Figures) {
        let mut history = Vec::new();
        for cluster in &applied.histories {
            let mut rules = AccessModel::default();
            for (entry, result) in &cluster.inherited {
                rules.apply(entry, result);
            }
            rules.index = cluster.first.index;
            rules.revision = Revision(cluster.first.index.0);
            history.push(rules.clone());
            let mut store = cluster.state_after(0);
            for entry in &cluster.entries {
                let needs = needs_of_command(&entry.command, &store);
                apply(&mut store, entry.clone());
                let Some(result) = applied.result(entry.id) else { continue };
                self.check_entry(&rules, entry, &needs, result, figures);
                rules.apply(entry, result);
                if rules.index == entry.id.index {
                    figures.count("permissions changed");
                    history.push(rules.clone());
                }
            }
        }

        let at = |index: Index| history.partition_point(|rules| rules.index <= index) - 1;
        for (who, needs, shown) in &self.shown {
            let (first, last) = match *shown {
                Shown::State(applied) => (at(applied), at(applied)),
                // A user who regains a permission is allowed to see what was written in the meantime.
                Shown::Changes(revision, newest) => {
                    (history.partition_point(|rules| rules.revision < revision) - 1, at(newest))
                }
            };
            let candidates = &history[first..=last];
            self.wrong.unless(candidates.iter().any(|rules| rules.allow(who, needs)), || {
                format!("{who:?} was shown {shown:?}, without {needs:?} in {candidates:?}")
            });
            if who.name().is_some() {
                figures.count("permissions of a reader checked");
            }
        }
    }

    fn check_entry(
        &mut self,
        rules: &AccessModel,
        entry: &Entry,
        needs: &[Need],
        result: &ApplyResult,
        figures: &mut Figures,
    ) {
        let answer = match result {
            ApplyResult::Answer(stored) if stored.entry_id == entry.id => Some(&stored.answer),
            ApplyResult::Denied(_) => None,
            // A retry returns the result of the first attempt, even if the permissions have changed since.
            _ => return,
        };
        self.wrong.unless(rules.allow(&entry.author.who, needs) == answer.is_some(), || {
            format!("{entry:?} gave {result:?} under {rules:?}")
        });
        if answer.is_none() {
            figures.count("denied when applied");
        } else if entry.author.who.name().is_some() {
            figures.count("permissions of a writer checked");
        }
    }
}

/// A lease without an owner is protected by its keys: revoking it needs all of them, and attaching to it the first.
fn needs_of_command(command: &Command, before: &Store) -> Vec<Need> {
    let keys_of = |lease: LeaseId| {
        let ownerless = before.lease(lease).filter(|it| it.owner.is_none());
        ownerless
            .into_iter()
            .flat_map(|it| &it.keys)
            .map(|key| Need::Write(Range::Key(key.clone())))
    };
    match command {
        Command::Txn(txn) => {
            let attached = txn.footprints().filter_map(|it| keys_of(it.lease).next());
            attached.chain(needs_of(txn)).collect()
        }
        Command::Revoke { lease, .. } => keys_of(*lease).chain([Need::Lease]).collect(),
        _ => vec![Need::Lease],
    }
}

fn needs_of(txn: &Txn) -> Vec<Need> {
    let mut needs: Vec<_> = txn.compares.iter().map(|it| Need::Read(it.range.clone())).collect();
    for operation in txn.then.iter().chain(&txn.otherwise) {
        let (range, reads, writes) = match operation {
            Operation::Get(get) => (get.range.clone(), true, false),
            Operation::Put(put) => (Range::Key(put.key.clone()), put.previous, true),
            Operation::Delete(delete) => (delete.range.clone(), delete.previous, true),
            Operation::Publish(event) => (Range::Key(event.key.clone()), false, true),
            Operation::Add(add) => (Range::Key(add.key.clone()), true, true),
            // Only runs without users have these.
            Operation::Txn(_) | Operation::SetCursor(_) | Operation::RemoveCursor(_) => continue,
        };
        needs.extend(reads.then(|| Need::Read(range.clone())));
        needs.extend(writes.then_some(Need::Write(range)));
    }
    needs
}
