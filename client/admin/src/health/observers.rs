//! The health of observers. There is no central list of observers: each one reports to the node that it follows, and
//! that node remembers the report for a while.

use std::collections::BTreeMap;

use quorate_protocol::finding::{Finding, kinds};
use quorate_protocol::ids::NodeId;
use quorate_protocol::rpc::kv::{NodeStatus, ObserverReport, Role};
use quorate_protocol::rpc::recovery::Retired;
use quorate_protocol::time::Millis;
use serde::Serialize;
use serde_json::Value as Json;

use super::Health;
use crate::json::to_json;
use crate::{ClusterStatus, NodeReport};

/// An observer counts as silent after this long without a report. Observers report about once a second.
const SILENT_AFTER: Millis = Millis(5_000);

/// An observer whose state is older than this counts as behind, even if it reports no problem.
const AGE_MAX: Millis = Millis(5_000);

/// An observer, as described by its latest report.
#[derive(Clone, Debug)]
pub struct Observer {
    pub report: ObserverReport,
    pub state: ObserverState,
    /// The number of revisions by which the observer lags. `None` if no node responds.
    pub lag: Option<u64>,
}

/// Whether an observer is keeping up with the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ObserverState {
    Following,
    /// The observer is still catching up after its start, and reports no problem.
    CatchingUp,
    /// The observer sends reports, but its state is stale.
    Behind,
    /// The observer has stopped or is unreachable.
    Silent,
}

impl ObserverState {
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Following => "following",
            Self::CatchingUp => "catching up",
            Self::Behind => "behind",
            Self::Silent => "silent",
        }
    }

    /// Classifies an observer. `own` is the observer's own status, if we queried it directly.
    fn of(report: &ObserverReport, own: Option<&NodeStatus>) -> Self {
        let is_old = |age| own.map_or(age > AGE_MAX, |status| status.is_behind);
        match report.age {
            _ if report.heard_ago > SILENT_AFTER => Self::Silent,
            _ if report.problem.is_some() => Self::Behind,
            None => Self::CatchingUp,
            Some(age) if is_old(age) => Self::Behind,
            Some(_) => Self::Following,
        }
    }
}

#[derive(Serialize)]
struct ObserverJson<'a> {
    id: String,
    address: &'a str,
    state: &'static str,
    source: Option<u32>,
    revision: u64,
    lag: Option<u64>,
    age_ms: Option<u64>,
    last_heard_ms: u64,
    problem: Option<&'a str>,
    supported_version: u32,
}

impl Observer {
    /// Returns how stale the observer's state may be, or `None` if the observer does not know or is silent.
    #[must_use]
    pub fn age(&self) -> Option<Millis> {
        self.report.age.filter(|_| self.state != ObserverState::Silent)
    }

    /// Returns the observer's id and address.
    #[must_use]
    pub fn name(&self) -> String {
        format!("{} at {}", self.report.observer, self.report.address)
    }

    /// Returns why the observer is not following the cluster, or `None` if it is.
    #[must_use]
    pub fn trouble(&self) -> Option<String> {
        let ObserverReport { problem, heard_ago, .. } = &self.report;
        Some(match self.state {
            ObserverState::Following => return None,
            ObserverState::CatchingUp => {
                "the observer has not caught up since it started".to_owned()
            }
            ObserverState::Behind => problem
                .as_deref()
                .unwrap_or("the observer cannot keep up with the cluster")
                .to_owned(),
            ObserverState::Silent => {
                format!("the observer has not reported for {} s", heard_ago.0 / 1_000)
            }
        })
    }

    pub(super) fn json(&self) -> Json {
        let report = &self.report;
        to_json(ObserverJson {
            id: report.observer.to_string(),
            address: &report.address,
            state: self.state.name(),
            source: report.source.map(|node| node.0),
            revision: report.revision.0,
            lag: self.lag,
            age_ms: self.age().map(|age| age.0),
            last_heard_ms: report.heard_ago.0,
            problem: report.problem.as_deref(),
            supported_version: report.supported_version,
        })
    }
}

impl Health {
    /// Returns whether only observers responded. In that case they are listed in `found.nodes`, and nothing is known
    /// about the machines.
    pub fn is_of_observers(&self) -> bool {
        has_only_observers(&self.found)
    }

    /// If no responding observer is following the cluster, returns the reason. Otherwise returns `None`.
    pub(super) fn observers_outage(&self) -> Option<String> {
        let troubles: Option<Vec<_>> = self.observers.iter().map(Observer::trouble).collect();
        troubles?.into_iter().next()
    }

    pub(super) fn observer_findings(&self) -> impl Iterator<Item = Finding> {
        // If only observers responded, their states are reported as an outage instead.
        let each = self.observers.iter().filter(|_| !self.is_of_observers()).filter_map(|it| {
            let kind = match it.state {
                ObserverState::Silent => kinds::OBSERVER_SILENT,
                // No observer can follow a cluster that is unavailable.
                ObserverState::Behind if self.outage().is_none() => kinds::OBSERVER_BEHIND,
                _ => return None,
            };
            let (name, state) = (it.name(), it.state.name());
            Some(kind.found(format!("the observer {name} is {state}: {}", it.trouble()?)))
        });
        each.chain(self.outdated_observers()).chain(self.retired_by_observers())
    }

    /// An observer that was asked directly reports its retired data itself.
    fn retired_by_observers(&self) -> impl Iterator<Item = Finding> {
        self.observers.iter().filter(|_| !self.is_of_observers()).flat_map(|observer| {
            observer.report.retired.iter().map(|(name, is_contained)| {
                let lacking = (!is_contained).then_some("may have writes that this cluster lacks");
                Retired::finding(&observer.report.address, name, lacking)
                    .at(format_args!("the observer {}", observer.name()))
            })
        })
    }

    /// Reports each observer that could not follow the cluster after `upgrade finish`.
    pub fn outdated_observers(&self) -> impl Iterator<Item = Finding> {
        let version = self.newest_supported_version().unwrap_or(0);
        let older = self.observers.iter().filter(move |it| it.report.supported_version < version);
        older.map(move |it| {
            kinds::OBSERVER_OUTDATED.found(format!(
                "the observer {} does not support state machine version {version}, and cannot follow \
                 a cluster that uses it",
                it.name()
            ))
        })
    }
}

/// Returns all observers that any process reports, sorted by id. Also removes the directly queried observers from the
/// list of nodes in `found`, unless only observers responded.
pub(super) fn separate(found: &mut ClusterStatus) -> Vec<Observer> {
    let answers = found.nodes.iter().filter_map(|it| Some((&it.address, it.status.as_ref().ok()?)));
    let nodes = answers.clone().filter(|(_, status)| status.role != Role::Observer);
    let newest = nodes.map(|(_, status)| status.revision.0).max();
    let mut all: BTreeMap<NodeId, Observer> = BTreeMap::new();
    for (address, status) in answers {
        let own = Some(status).filter(|status| status.role == Role::Observer);
        for mut report in status.observers.iter().cloned() {
            match own {
                // The observer may not know the address at which others reach it.
                Some(_) => report.address.clone_from(address),
                None => report.source = report.source.or(status.node),
            }
            let known = all.get(&report.observer);
            if own.is_some() || known.is_none_or(|it| report.heard_ago < it.report.heard_ago) {
                let lag = newest.map(|newest| newest.saturating_sub(report.revision.0));
                let state = ObserverState::of(&report, own);
                all.insert(report.observer, Observer { report, state, lag });
            }
        }
    }
    if !has_only_observers(found) {
        found.nodes.retain(|report| !is_observer(report));
        if found.server.is_ok() {
            found.silent.retain(|at, _| !all.values().any(|it| it.report.address == *at));
        }
    }
    all.into_values().collect()
}

pub(super) fn has_only_observers(found: &ClusterStatus) -> bool {
    let mut answers = found.nodes.iter().filter(|report| report.status.is_ok()).peekable();
    found.server.is_err() && answers.peek().is_some() && answers.all(is_observer)
}

fn is_observer(report: &NodeReport) -> bool {
    report.node.is_some_and(NodeId::is_observer)
}
