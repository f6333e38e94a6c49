//! The invariant checkers, one property per file. Each checker keeps the first violation that it finds.
//!
//! * [`applied`]: all nodes apply the same entries with the same results, and no change is executed twice.
//! * [`history`]: a recovery keeps what it says, and its revisions are above all earlier ones.
//! * [`durable`]: every acknowledged change is on the disks of a write quorum.
//! * [`copies`]: every acknowledged change is on the disks of at least half of the machines.
//! * [`order`]: transactions are strictly serializable, and watches miss nothing.
//! * [`leases`]: no lease expires early, and a lock has at most one holder.
//! * [`ttls`]: a key's TTL ends neither early nor late.
//! * [`permissions`]: no user writes or sees anything after losing the permission to do so.
//! * [`promises`]: a node's promised epoch never decreases, even across restarts.
//! * [`floors`]: the server's floors never decrease, and never exceed what the node had on disk.
//! * [`epochs`]: at most one coordinator is active in an epoch, and only in a view that the server activated.
//! * [`spec`]: every durable step is one that the specification allows.
//! * [`observers`]: an observer applies only committed entries, never regresses, and reports its staleness correctly.

pub(crate) mod applied;
pub(crate) mod copies;
pub(crate) mod durable;
pub(crate) mod epochs;
pub(crate) mod floors;
pub(crate) mod history;
pub(crate) mod leases;
pub(crate) mod ttls;
pub(crate) mod observers;
pub(crate) mod order;
pub(crate) mod promises;
pub(crate) mod permissions;
pub(crate) mod spec;

use std::any::Any;

use quorate_coordinator::Core as Coordinator;
use quorate_coordinator::effect::Effect as CoordinatorEffect;
use quorate_coordinator::event::Event as CoordinatorEvent;
use quorate_node::core::Core;
use quorate_node::core::effect::Effect;
use quorate_node::core::event::Event;
use quorate_node::driver::Probe;
use quorate_protocol::command::Command;
use quorate_protocol::entry::Entry;
use quorate_protocol::ids::{LeaseId, NodeId};
use quorate_protocol::rpc::kv::{ChangeReply, KvResponse};
use quorate_protocol::time::Moment;
use quorate_server::core::state::State;
use quorate_server::member::record::Record;
use quorate_store::{ApplyResult, Store};

use crate::address::host_of;
use crate::figures::Figures;
use crate::plan::Plan;
use crate::trace::Trace;

/// A property that did not hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The name of the checker.
    pub checker: &'static str,
    /// A description of the violation.
    pub what: String,
}

impl Violation {
    pub(crate) fn of_panic(why: &dyn Any) -> Self {
        let text = why.downcast_ref::<String>().map(String::as_str);
        let text = text.or_else(|| why.downcast_ref::<&str>().copied());
        Self { checker: "assertions", what: text.unwrap_or("a panic").to_owned() }
    }
}

/// The first violation that a checker found.
#[derive(Debug, Default)]
pub(crate) struct FirstViolation(Option<String>);

impl FirstViolation {
    pub(crate) fn unless(&mut self, holds: bool, what: impl FnOnce() -> String) {
        if !holds && self.0.is_none() {
            self.0 = Some(what());
        }
    }
}

/// All checkers of one run.
#[derive(Debug, Default)]
pub(crate) struct Checks {
    pub(crate) now: Moment,
    pub(crate) trace: Trace,
    pub(crate) applied: applied::Applied,
    pub(crate) durable: durable::Durable,
    pub(crate) copies: copies::Copies,
    pub(crate) order: order::Order,
    pub(crate) leases: leases::Leases,
    pub(crate) ttls: ttls::Ttls,
    pub(crate) permissions: permissions::Permissions,
    pub(crate) promises: promises::Promises,
    pub(crate) floors: floors::Floors,
    pub(crate) epochs: epochs::Epochs,
    pub(crate) observers: observers::Observers,
    pub(crate) spec: spec::Spec,
    /// Whether a bit was flipped in the memory of a node. Only after such a fault is a node allowed to replace its
    /// state because it differs from that of the other nodes.
    pub(crate) may_differ: bool,
    pub(crate) fingerprints: FirstViolation,
    /// Checks that each client request ends by its deadline, or immediately if it is cancelled.
    pub(crate) deadlines: FirstViolation,
}

impl Checks {
    pub(crate) fn new(plan: &Plan, trace: Trace) -> Self {
        let applied = applied::Applied::new(plan.cluster, Store::with_limits(plan.session_limits));
        let mut checks = Self { trace, applied, ..Self::default() };
        checks.leases.is_enabled = plan.has_steady_clocks();
        checks.observers.checks_ages = plan.has_steady_clocks();
        checks.copies.is_enabled = !plan.settings.one_copy;
        checks
    }

    /// The first violation, if there is one.
    pub(crate) fn violation(&self) -> Option<Violation> {
        let found: [(&'static str, &FirstViolation); 14] = [
            ("observers", &self.observers.wrong),
            ("applied", &self.applied.wrong),
            ("durable", &self.durable.wrong),
            ("copies", &self.copies.wrong),
            ("order", &self.order.wrong),
            ("leases", &self.leases.wrong),
            ("ttls", &self.ttls.wrong),
            ("permissions", &self.permissions.wrong),
            ("promises", &self.promises.wrong),
            ("floors", &self.floors.wrong),
            ("epochs", &self.epochs.wrong),
            ("fingerprints", &self.fingerprints),
            ("deadlines", &self.deadlines),
            ("spec", &self.spec.wrong),
        ];
        found
            .into_iter()
            .find_map(|(checker, wrong)| Some(Violation { checker, what: wrong.0.clone()? }))
    }

    /// Starts from the `record` and the `first` state that `quorate init` has installed.
    pub(crate) fn founded(&mut self, record: &Record, first: Store) {
        let state = record.state().expect("a founder has a registry");
        self.applied = applied::Applied::new(state.cluster, first);
        self.spec.founded(state);
        self.start_cluster(state);
    }

    /// Checks a recovery. The checkers of machines then start anew from the founders' `record`, and those of clients continue.
    /// `lock_holder` is the lease of the lock in the `first` state.
    pub(crate) fn recovered(
        &mut self,
        recovered: history::Recovered<'_>,
        record: &Record,
        first: &Store,
        lock_holder: Option<LeaseId>,
    ) {
        if self.violation().is_some() {
            return;
        }
        self.applied.recovered(recovered);
        self.leases.recovered(first, lock_holder);
        let state = record.state().expect("a founder has a registry");
        self.spec.recovered(record.step(), state);
        self.start_cluster(state);
    }

    fn start_cluster(&mut self, state: &State) {
        self.durable = durable::Durable::default();
        self.floors = floors::Floors::default();
        self.epochs = epochs::Epochs::default();
        self.copies = copies::Copies::default();
        self.copies.is_enabled = !state.settings.one_copy;
        for (node, known) in state.directory.iter() {
            self.durable.saved(*node, known.floor);
            self.copies.hosts.extend(host_of(&known.address).map(|host| (*node, host)));
        }
        self.persisted(state);
    }

    /// Checks a state that a majority of the registry members has on disk.
    pub(crate) fn persisted(&mut self, state: &State) {
        self.epochs.persisted(state);
        self.copies.persisted(state);
        self.floors.persisted(state, &self.durable);
    }

    /// Runs the checks that need the complete run.
    pub(crate) fn end(&mut self, figures: &mut Figures) {
        self.applied.end(figures);
        self.order.end(&self.applied.histories);
        *figures.events.entry("refused by a quota").or_default() += self.order.over_quota;
        *figures.events.entry("TTL expired").or_default() += self.ttls.expired;
        figures.add(&self.observers.seen);
        *figures.events.entry("action of the specification").or_default() += self.spec.actions();
        self.permissions.end(&self.applied, figures);
    }
}

/// Feeds the checkers and the trace while a node's driver handles an input.
pub(crate) struct NodeProbe<'a> {
    checks: &'a mut Checks,
    node: NodeId,
    /// Whether the node had a store state before this input. A node that has already discarded its state can be told to
    /// discard it again.
    has_state: bool,
}

impl<'a> NodeProbe<'a> {
    pub(crate) fn new(checks: &'a mut Checks, core: &Core) -> Self {
        let node = core.node().unwrap_or_default();
        let has_state = core.replica().has_state();
        Self { checks, node, has_state }
    }

    fn log(&mut self, what: impl FnOnce() -> String) {
        let now = self.checks.now;
        let node = self.node;
        self.checks.trace.log(|| format!("{now} {node} {}", what()));
    }
}

impl Probe for NodeProbe<'_> {
    fn node(&mut self, event: &Event) {
        if !matches!(event, Event::Tick) {
            self.log(|| format!("<- {event:?}"));
        }
        if let Event::Registered(registered) = event {
            self.node = registered.node;
        }
        self.checks.spec.node_event(self.node, event);
    }

    fn node_effect(&mut self, effect: &Effect) {
        self.log(|| format!("-> {effect:?}"));
        self.checks.spec.node_effect(self.node, effect);
        if matches!(effect, Effect::DiscardState) && self.has_state {
            self.state_replaced();
        }
    }

    fn coordinator(&mut self, _: &Coordinator, event: &CoordinatorEvent) {
        if !matches!(event, CoordinatorEvent::Tick | CoordinatorEvent::Drained) {
            self.log(|| format!("coordinator <- {event:?}"));
        }
    }

    fn coordinator_effect(&mut self, _: &Coordinator, effect: &CoordinatorEffect) {
        self.log(|| format!("coordinator -> {effect:?}"));
        let node = self.node;
        match effect {
            CoordinatorEffect::Serving { epoch, .. } => self.checks.epochs.serves(*epoch, node),
            CoordinatorEffect::Reply {
                reply: KvResponse::Change(ChangeReply::Applied { entry_id, .. }),
                ..
            } => {
                let views = self.checks.epochs.active_since(entry_id.epoch);
                self.checks.durable.acknowledged(views, *entry_id);
            }
            CoordinatorEffect::DiscardState => self.state_replaced(),
            _ => {}
        }
    }

    fn applies(&mut self, store: &Store, entry: &Entry) {
        let is_first = self.checks.applied.begins(store.applied(), entry);
        if is_first {
            // Answers, reads and watches all come from applied entries.
            self.checks.copies.shown(entry.id, &self.checks.durable);
            self.checks.spec.applies(entry.id);
            if self.checks.leases.is_enabled {
                self.checks.ttls.applies(store, entry, self.checks.now);
            }
        }
        if let Command::Revoke { lease, granted_at: Some(_), key: None } = entry.command
            && is_first
        {
            self.checks.leases.ended(lease, self.checks.now);
        }
    }

    fn applied(&mut self, store: &Store, result: &ApplyResult) {
        // A store that has detected its own corruption responds to no client and is replaced, so it is not checked.
        if !store.is_damaged() {
            self.checks.applied.ends(store, result);
        }
    }
}

/// Feeds the checkers while an observer's driver handles an input.
pub(crate) struct ObserverProbe<'a>(pub(crate) &'a mut Checks);

impl Probe for ObserverProbe<'_> {
    fn applies(&mut self, store: &Store, entry: &Entry) {
        let is_first = self.0.applied.begins(store.applied(), entry);
        self.0.observers.applies(entry.id, is_first);
    }

    fn applied(&mut self, store: &Store, result: &ApplyResult) {
        if !store.is_damaged() {
            self.0.applied.ends(store, result);
        }
    }
}

impl NodeProbe<'_> {
    fn state_replaced(&mut self) {
        let may_differ = self.checks.may_differ;
        let node = self.node;
        self.checks
            .fingerprints
            .unless(may_differ, || format!("{node} replaces its state, which was not damaged"));
    }
}
