//! The cluster of the site simulation: a store with a tiny history, and the requests that are on their way to it.

use std::collections::BTreeSet;

use quorate_protocol::command::{Answer, Command, Operation, Txn};
use quorate_protocol::entry::Entry;
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::Revision;
use quorate_protocol::record::{Key, Value};
use quorate_protocol::seeded::SeededRng;
use quorate_protocol::time::{Millis, Moment};
use quorate_store::Store;

use crate::figures::Figures;
use crate::rng::RngExt;
use crate::trace::Trace;

pub(super) struct Cluster {
    pub(super) store: Store,
    entries: Vec<Command>,
    delayed: Vec<(Moment, Txn)>,
    /// The number of revisions that the history keeps.
    history: u64,
    /// The chance that a request meets a fault, in percent.
    fault_percent: u64,
    /// The lines that some database has committed, even if it has lost them since.
    pub(super) stored: BTreeSet<Value>,
    pub(super) now: Moment,
    pub(super) is_calm: bool,
    pub(super) rng: SeededRng,
    pub(super) figures: Figures,
    pub(super) trace: Trace,
}

impl Cluster {
    pub(super) fn new(seed: u64, is_traced: bool) -> Self {
        let mut rng = SeededRng::new(seed);
        Self {
            store: Store::new(),
            entries: Vec::new(),
            delayed: Vec::new(),
            history: rng.one_of(&[4, 10, 50]),
            fault_percent: rng.one_of(&[0, 5, 30]),
            stored: BTreeSet::new(),
            now: Moment(0),
            is_calm: false,
            rng,
            figures: Figures::default(),
            trace: Trace::new(is_traced),
        }
    }

    pub(super) fn log(&mut self, line: impl FnOnce() -> String) {
        let now = self.now;
        self.trace.log(|| format!("{now} {}", line()));
    }

    pub(super) fn count(&mut self, event: &'static str) {
        *self.figures.events.entry(event).or_default() += 1;
    }

    pub(super) fn has_fault(&mut self) -> bool {
        !self.is_calm && self.rng.percent(self.fault_percent)
    }

    /// Lets time pass. Delayed requests arrive, other clients write, and the history is cut.
    pub(super) fn advance(&mut self, time: Millis, calm_at: Moment) {
        self.now = self.now + time;
        self.is_calm = self.now >= calm_at;
        self.figures.steps += 1;
        let now = self.now;
        for (_, txn) in self.delayed.extract_if(.., |(at, _)| *at <= now).collect::<Vec<_>>() {
            self.apply(txn);
        }
        if self.has_fault() {
            for _ in 0..self.rng.below(8) {
                self.execute(Command::Txn(Txn::publish("other", "")));
            }
        }
        let revision = Revision(self.store.revision().0.saturating_sub(self.history));
        if revision > self.store.oldest() {
            self.execute(Command::Shrink { revision });
        }
    }

    /// Returns whether the transaction's conditions held.
    pub(super) fn apply(&mut self, txn: Txn) -> bool {
        self.log(|| format!("apply {txn:?}"));
        let compares = Txn { compares: txn.compares.clone(), ..Txn::default() };
        let holds = matches!(self.store.read(&compares), Answer::Txn(it) if it.succeeded);
        self.execute(Command::Txn(txn));
        holds
    }

    /// Like [`apply`](Self::apply), but the request may be lost or delayed, or its response may be lost.
    pub(super) fn request(&mut self, txn: Txn) -> Option<bool> {
        if !self.has_fault() {
            return Some(self.apply(txn));
        }
        match self.rng.below(3) {
            0 => drop(self.apply(txn)),
            1 => self.delayed.push((self.now + Millis(self.rng.below(8_000)), txn)),
            _ => {}
        }
        None
    }

    pub(super) fn read(&self, key: &Key) -> Option<Value> {
        let Answer::Txn(result) = self.store.read(&Txn::get(key.clone())) else { return None };
        result.item().map(|item| item.value.clone())
    }

    /// Goes back to an earlier state, or to an empty one.
    pub(super) fn lose_data(&mut self) {
        let mut entries = std::mem::take(&mut self.entries);
        entries.truncate(self.rng.below(entries.len() as u64 + 1) as usize);
        self.store = Store::new();
        entries.into_iter().for_each(|command| self.execute(command));
    }

    /// Writes an earlier value of a key again, as a restore does.
    pub(super) fn restore(&mut self, key: &Key) {
        let operations = self.entries.iter().filter_map(Command::txn).flat_map(|txn| &txn.then);
        let is_write = |it: &&Operation| matches!(it, Operation::Put(put) if put.key == *key);
        let writes: Vec<_> = operations.filter(is_write).cloned().collect();
        if let Some(write) = self.rng.pick(&writes).cloned() {
            self.apply(Txn::of([write]));
        }
    }

    fn execute(&mut self, command: Command) {
        self.entries.push(command.clone());
        self.store.apply(Entry::of(EntryId::new(1, self.entries.len() as u64), command));
        self.figures.entries += 1;
    }
}
