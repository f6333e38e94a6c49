//! Groups the findings by their cause, so that `status` and the dashboard show one problem for one fault.

use quorate_protocol::finding::kinds::{
    CLUSTER_UNAVAILABLE, CLUSTER_UNKNOWN, DISK_STALLED, MACHINE_CUT_OFF, MACHINE_DOWN,
    MACHINE_UNCONFIRMED, MACHINE_UNREACHABLE, NO_CLUSTER, NO_SERVER, NO_SPARE, NODE_CATCHING_UP,
    NODE_ISOLATED, OBSERVER_BEHIND, OBSERVER_NOT_FOLLOWING, REGISTRY_LEADERLESS, SERVER_DOWN,
};
use quorate_protocol::finding::{Finding, Kind, Severity};
use serde::Serialize;

use super::{Health, ShardsHealth};

/// Each cause, with the findings that it explains. An earlier row takes precedence.
const CAUSES: &[(Kind, &[Kind])] = &[
    (
        CLUSTER_UNAVAILABLE,
        &[
            MACHINE_DOWN,
            NO_CLUSTER,
            NO_SERVER,
            NODE_CATCHING_UP,
            NODE_ISOLATED,
            OBSERVER_BEHIND,
            REGISTRY_LEADERLESS,
            SERVER_DOWN,
        ],
    ),
    (CLUSTER_UNKNOWN, &[MACHINE_DOWN, MACHINE_UNREACHABLE, NO_SERVER]),
    (OBSERVER_NOT_FOLLOWING, &[NODE_CATCHING_UP, NODE_ISOLATED, OBSERVER_BEHIND]),
    (MACHINE_DOWN, &[NO_SPARE]),
    (DISK_STALLED, &[NO_SPARE, NODE_CATCHING_UP, NODE_ISOLATED, SERVER_DOWN]),
    (MACHINE_CUT_OFF, &[NO_SPARE, NODE_CATCHING_UP, NODE_ISOLATED]),
    (MACHINE_UNREACHABLE, &[MACHINE_UNCONFIRMED]),
    (NODE_CATCHING_UP, &[NO_SPARE]),
    (SERVER_DOWN, &[NO_SPARE]),
];

/// A finding that needs attention, with the findings that follow from it.
#[derive(Debug, Serialize)]
pub struct Problem {
    pub cause: Finding,
    pub effects: Vec<Finding>,
}

impl Problem {
    /// Returns the highest severity of the cause and its effects.
    #[must_use]
    pub fn severity(&self) -> Severity {
        self.effects.iter().map(|it| it.severity).fold(self.cause.severity, Severity::max)
    }
}

impl Health {
    /// Returns the findings that are more than advice, grouped by cause, the most severe first.
    #[must_use]
    pub fn problems(&self, shards: Option<&ShardsHealth>) -> Vec<Problem> {
        let mut rest = self.findings(shards);
        rest.retain(|it| it.severity > Severity::Advice);
        let mut all = Vec::new();
        for (cause, effects) in CAUSES {
            let causes = Vec::from_iter(rest.extract_if(.., |it| it.is(cause)));
            for cause in causes {
                let effects = rest.extract_if(.., |it| effects.iter().any(|kind| it.is(kind)));
                all.push(Problem { cause, effects: effects.collect() });
            }
        }
        all.extend(rest.into_iter().map(|cause| Problem { cause, effects: Vec::new() }));
        all.sort_by_key(|it| std::cmp::Reverse(it.severity()));
        all
    }
}
