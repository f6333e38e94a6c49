//! Checks the specification of the cluster with three nodes, and in one case four.
//!
//! Three reductions keep the search small:
//!
//! * States that differ only in the numbering of the nodes count as one.
//! * A node that has lost data registers in the same move. Until then it answers nobody, so it could as well have lost
//!   its data later.
//! * Marks without a loss and restarts without a loss are left out. They only make a node refuse more.

use std::hash::{Hash, Hasher};

use quorate_spec::cluster::{Action, Cluster, Disk, Entry, Registry, Rule, View};
use quorate_spec::{Reason, Set};

use crate::search::{Bounded, is_long, violation};

#[derive(Clone, Copy, Debug, PartialEq)]
struct Bounds {
    nodes: usize,
    /// The number of proposals. Each barrier is an entry too.
    views: usize,
    /// The number of entries after the barriers.
    writes: u64,
    losses: u32,
    /// The cluster size for the rule on copies. With 1, views can shrink to one node, as with `one_copy`.
    size: usize,
    /// Whether a recovery has founded the cluster. Its first view counts as a proposal.
    is_recovered: bool,
    without: Option<Rule>,
}

const VIEWS: Bounds = Bounds {
    nodes: 3,
    views: 3,
    writes: 1,
    losses: 0,
    size: 3,
    is_recovered: false,
    without: None,
};
const LOSS: Bounds = Bounds { writes: 0, losses: 1, ..VIEWS };
const RECOVERED: Bounds = Bounds { is_recovered: true, ..LOSS };
/// With three nodes, a view that leaves out a node needs only its coordinator for a takeover.
const LEARNER: Bounds = Bounds { nodes: 4, views: 2, ..VIEWS };

#[test]
fn the_invariants_hold() {
    let one_copy = Bounds { size: 1, ..VIEWS };
    let short = [VIEWS, one_copy, LEARNER, LOSS, RECOVERED];
    let long = [
        Bounds { views: 4, writes: 0, ..VIEWS },
        Bounds { writes: 2, ..VIEWS },
        Bounds { writes: 1, ..LOSS },
        Bounds { losses: 2, ..LOSS },
        Bounds { writes: 1, ..RECOVERED },
    ];
    for bounds in if is_long() { &long[..] } else { &short } {
        assert_eq!(violation(*bounds), None, "{bounds:?}");
    }
}

/// Uses only bounds within which `the_invariants_hold`.
#[test]
fn each_rule_is_needed() {
    let table = [
        (Rule::NewEpochForNextCandidate, VIEWS),
        (Rule::MinimumViewSize, VIEWS),
        (Rule::RefuseLowerEpochs, VIEWS),
        (Rule::KeepSnapshot, VIEWS),
        (Rule::LearnersNeverCount, LEARNER),
        (Rule::BarrierBeforeActivation, VIEWS),
        (Rule::ActivateOnlyProposed, VIEWS),
        (Rule::CommitOnlyAfterActivation, VIEWS),
        (Rule::DiskIdentity, LOSS),
        (Rule::Floors, LOSS),
        (Rule::PromiseAtRegistration, LOSS),
        (Rule::MarkedNodesRefuse, LOSS),
        (Rule::UnmarkOnlyOutsideView, LOSS),
        (Rule::UnmarkOnlyWithoutNewerEpoch, LOSS),
        (Rule::UnmarkWithPromise, LOSS),
    ];
    for (rule, bounds) in table {
        let found = violation(Bounds { without: Some(rule), ..bounds });
        assert!(found.is_some(), "the protocol is correct without {rule:?}");
    }
}

impl Bounded for Bounds {
    type State = Cluster;
    type Move = Vec<Action>;

    fn start(&self) -> Cluster {
        let mut cluster = Cluster::new(self.without);
        (0..self.nodes).for_each(|_| cluster.step(Action::Join).expect("a node may always join"));
        if self.is_recovered {
            cluster = Cluster::recovered(self.nodes, 1);
        }
        for node in 0..self.nodes {
            for action in [Action::Register { node }, Action::Resume { node }] {
                cluster.step(action).expect("a new node may start");
            }
        }
        cluster
    }

    fn moves(&self, cluster: &Cluster, moves: &mut Vec<Vec<Action>>) {
        let entries = entries(cluster);
        let mut offer = |actions: &[Action]| {
            if cluster.allows(actions[0]).is_ok() {
                moves.push(actions.to_vec());
            }
        };
        self.registry_moves(cluster, &mut offer);
        self.coordinator_moves(cluster, &entries, &mut offer);
        for node in 0..self.nodes {
            node_moves(cluster, node, &entries, &mut offer);
            if cluster.losses < self.losses {
                loss_moves(cluster, node, &entries, &mut offer);
            }
        }
    }

    fn play(cluster: &Cluster, actions: &Vec<Action>) -> Option<Cluster> {
        let mut next = cluster.clone();
        actions.iter().try_for_each(|action| next.step(*action)).ok()?;
        Some(next)
    }

    fn machines(cluster: &Cluster) -> usize {
        cluster.nodes.len()
    }

    fn hash_globals(cluster: &Cluster, hasher: &mut impl Hasher) {
        let Cluster { registry, views, losses, has_overwritten, has_shared_epoch, .. } = cluster;
        Registry { marked: Set::EMPTY, clears: Set::EMPTY, ..*registry }.hash(hasher);
        (losses, has_overwritten, has_shared_epoch).hash(hasher);
        for View { copies, base, tail, committed, was_activated, .. } in views {
            (copies, base, tail, committed, was_activated).hash(hasher);
        }
    }

    fn hash_machine(cluster: &Cluster, node: usize, hasher: &mut impl Hasher) {
        let Registry { marked, clears, .. } = cluster.registry;
        (&cluster.nodes[node], marked.contains(node), clears.contains(node)).hash(hasher);
        for (epoch, View { coordinator, members, before, .. }) in cluster.views.iter().enumerate() {
            (*coordinator == Some(node), members.contains(node), before.contains(node))
                .hash(hasher);
            cluster.responses.get(&(epoch, node)).hash(hasher);
        }
    }

    fn check(cluster: &Cluster) -> Result<(), Reason> {
        cluster.check()
    }

    fn is_at_bounds(&self, cluster: &Cluster) -> bool {
        cluster.views.iter().filter(|view| view.committed.is_some()).count() == self.views
            && writes(cluster) == self.writes
            && cluster.losses == self.losses
    }
}

impl Bounds {
    fn registry_moves(&self, cluster: &Cluster, offer: &mut impl FnMut(&[Action])) {
        let proposals = cluster.views.iter().filter(|view| view.copies > 0).count();
        if proposals == self.views {
            return;
        }
        for coordinator in 0..self.nodes {
            for members in Set::subsets(self.nodes) {
                offer(&[Action::Propose { coordinator, members, size: self.size }]);
            }
        }
        // A proposal that follows an active view is simply replaced by the next one.
        let is_first = cluster.registry.proposed.is_some() && cluster.registry.active.is_none();
        if is_first {
            offer(&[Action::Withdraw]);
        }
    }

    fn coordinator_moves(
        &self,
        cluster: &Cluster,
        entries: &[Entry],
        offer: &mut impl FnMut(&[Action]),
    ) {
        for (epoch, view) in cluster.views.iter().enumerate() {
            entries.iter().for_each(|&base| offer(&[Action::Open { epoch, base }]));
            offer(&[Action::Activate { epoch }]);
            if let Some(tail) = view.tail.filter(|_| writes(cluster) < self.writes) {
                offer(&[Action::Order { last: Entry { epoch, index: tail.index + 1 } }]);
            }
        }
    }
}

fn node_moves(
    cluster: &Cluster,
    node: usize,
    entries: &[Entry],
    offer: &mut impl FnMut(&[Action]),
) {
    let disk = cluster.nodes[node].disk;
    for epoch in (1..cluster.views.len()).filter(|epoch| *epoch != disk.promised) {
        offer(&[Action::Promise { node, epoch }]);
    }
    for &entry in entries {
        offer(&[Action::Append { node, last: entry }]);
        if !cluster.contains(disk.log, entry) {
            offer(&[Action::Copy { node, snapshot: entry }]);
        }
    }
    if disk.is_marked {
        (1..cluster.views.len()).for_each(|epoch| offer(&[Action::Unmark { node, epoch }]));
    }
    offer(&[Action::Register { node }, Action::Resume { node }]);
}

fn loss_moves(
    cluster: &Cluster,
    node: usize,
    entries: &[Entry],
    offer: &mut impl FnMut(&[Action]),
) {
    let restart = Action::Restart { node };
    let register = Action::Register { node };
    let resume = Action::Resume { node };
    offer(&[Action::Wipe { node }]);
    let disk = cluster.nodes[node].disk;
    let is_acknowledged = |it: &Entry| cluster.contains(disk.log, *it) && cluster.is_committed(*it);
    let floor = entries.iter().copied().filter(is_acknowledged).max().unwrap_or_default();
    let has_floor = cluster.registry.active.is_some();
    for &log in entries.iter().filter(|log| log.epoch <= disk.promised) {
        let found = Disk { promised: log.epoch, log, is_marked: true };
        offer(&[restart, Action::LoseData { node, found }, register, resume]);
        if has_floor {
            let report = Action::ReportFloor { node, floor };
            let lose = Action::LoseData { node, found: Disk { is_marked: false, ..found } };
            offer(&[report, restart, lose, register, resume]);
            // The process crashes before it has persisted its mark, and registers again later.
            offer(&[report, restart, lose, register, restart]);
        }
    }
}

/// All entries that exist, and the empty log.
fn entries(cluster: &Cluster) -> Vec<Entry> {
    let opened = cluster.views.iter().filter_map(|view| Some((view.base, view.tail?)));
    let entries = opened.flat_map(|(base, tail)| {
        (base.index + 1..=tail.index).map(move |index| Entry { epoch: tail.epoch, index })
    });
    entries.chain([Entry::ZERO]).collect()
}

fn writes(cluster: &Cluster) -> u64 {
    cluster.views.iter().filter_map(|view| Some(view.tail?.index - view.base.index - 1)).sum()
}
