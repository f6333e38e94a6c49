//! Finds the times in which a coordinator did not respond. A request that waits then must blame that node, and not the
//! healthy one at which it happens to wait.

use std::ops::Range;

use crate::read::{EventRef, Process, Trace};

/// A time in which a cluster had no working coordinator.
pub(super) struct Silence<'a> {
    cluster: &'a Option<String>,
    /// The name of the coordinator.
    label: String,
    times: Range<i64>,
    successor: Option<&'a str>,
}

/// The silences of a trace. They do not overlap within a cluster.
pub(super) struct Silences<'a>(Vec<Silence<'a>>);

impl<'a> Silences<'a> {
    pub(super) fn of(trace: &'a Trace) -> Self {
        let mut all: Vec<Silence<'a>> = Vec::new();
        for report in trace.events().filter(|it| it.kind() == "the_coordinator_is_silent") {
            let cluster = &report.process().cluster;
            if !all.iter().any(|it| it.cluster == cluster && it.times.contains(&report.at_ns())) {
                all.extend(Silence::around(trace, report));
            }
        }
        Self(all)
    }

    /// Returns the parts of `times` in which a cluster of `process` had no coordinator, each with a description.
    pub(super) fn within(&self, process: &Process, times: Range<i64>) -> Vec<(String, i64)> {
        let ours = |it: &&Silence<'_>| process.cluster.is_none() || process.cluster == *it.cluster;
        let parts = self.0.iter().filter(ours).map(|it| {
            let ns = times.end.min(it.times.end) - times.start.max(it.times.start);
            let until = it.successor.map(|label| format!(" until {label} took over"));
            (
                format!(
                    "waiting for the unresponsive coordinator {}{}",
                    it.label,
                    until.unwrap_or_default()
                ),
                ns,
            )
        });
        parts.filter(|(_, ns)| *ns > 0).collect()
    }
}

impl<'a> Silence<'a> {
    /// Returns the time around a report in which no other node heard from the coordinator, and none had taken over.
    fn around(trace: &'a Trace, report: EventRef<'a>) -> Option<Self> {
        let node = report.field("node")?;
        let cluster = &report.process().cluster;
        let is_silent = |it: &Process| it.cluster == *cluster && it.node.as_ref() == Some(&node);
        let silent = Vec::from_iter(trace.processes.iter().filter(|it| is_silent(it)));
        let ours = || trace.events().filter(|it| it.process().cluster == *cluster);
        let is_heard = |it: &EventRef<'_>| {
            let from = trace.events[it.index() as usize].from_host;
            let is_other_node = it.process().node.is_some() && !is_silent(it.process());
            is_other_node && silent.iter().any(|process| from == Some(process.symbol))
        };
        let at = report.at_ns();
        let heard = Vec::from_iter(ours().filter(is_heard).map(|it| it.at_ns()));
        let start = heard.iter().copied().filter(|it| *it <= at).max().unwrap_or(0);
        let serving = ours()
            .filter(|it| it.kind() == "serving" && it.at_ns() > at)
            .min_by_key(EventRef::at_ns);
        let back = heard.iter().copied().filter(|it| *it > at).min().unwrap_or(i64::MAX);
        let serving = serving.filter(|it| it.at_ns() <= back);
        Some(Self {
            cluster,
            label: silent.first().map_or_else(|| node.clone(), |it| it.label.clone()),
            times: start..serving.map_or(back, |it| it.at_ns()),
            successor: serving.map(|it| it.process().label.as_str()),
        })
    }
}
