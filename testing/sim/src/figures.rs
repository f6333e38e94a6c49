//! Statistics of a run or a batch.

use std::collections::BTreeMap;
use std::fmt;

/// Statistics of one run, or the sum of several.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Figures {
    /// The number of runs.
    pub seeds: u64,
    /// Steps of the scheduler.
    pub steps: u64,
    /// Operations checked for strict serializability.
    pub operations: u64,
    /// Acknowledged changes.
    pub acknowledged: u64,
    /// Answered reads.
    pub reads: u64,
    /// Operations that clients gave up.
    pub given_up: u64,
    /// MQTT messages that reached a device.
    pub delivered: u64,
    /// Entries in the log at the end.
    pub entries: u64,
    /// Activated views.
    pub views: u64,
    /// Other events, by name.
    pub events: BTreeMap<&'static str, u64>,
    /// Faults, by name.
    pub faults: BTreeMap<&'static str, u64>,
}

impl Figures {
    /// Adds the figures of another run.
    pub fn add(&mut self, other: &Self) {
        self.seeds += other.seeds;
        self.steps += other.steps;
        self.operations += other.operations;
        self.acknowledged += other.acknowledged;
        self.reads += other.reads;
        self.given_up += other.given_up;
        self.delivered += other.delivered;
        self.entries += other.entries;
        self.views += other.views;
        for (name, count) in &other.events {
            *self.events.entry(name).or_default() += count;
        }
        for (name, count) in &other.faults {
            *self.faults.entry(name).or_default() += count;
        }
    }

    pub(crate) fn count(&mut self, event: &'static str) {
        *self.events.entry(event).or_default() += 1;
    }

    pub(crate) fn fault(&mut self, fault: &'static str) {
        *self.faults.entry(fault).or_default() += 1;
    }
}

impl fmt::Display for Figures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { seeds, steps, operations, acknowledged, reads, given_up, .. } = self;
        write!(f, "{seeds} seeds, {steps} steps, ")?;
        if self.delivered > 0 {
            write!(f, "{acknowledged} messages acknowledged, {} delivered, ", self.delivered)?;
            writeln!(f, "{} entries", self.entries)?;
        } else {
            writeln!(
                f,
                "{operations} operations checked \
                 ({acknowledged} changes acknowledged, {reads} reads, {given_up} given up), \
                 {} entries, {} views",
                self.entries, self.views
            )?;
        }
        let list = |counts: &BTreeMap<&'static str, u64>| {
            let counts = counts.iter().map(|(name, count)| format!("{name} {count}"));
            counts.collect::<Vec<_>>().join(", ")
        };
        writeln!(f, "faults: {}", list(&self.faults))?;
        write!(f, "seen:   {}", list(&self.events))
    }
}
