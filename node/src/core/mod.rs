//! The pure core of a node: `(now, event) -> effects`.
//!
//! * [`event`], [`effect`]: the core's inputs and outputs.
//! * [`replica`]: promises, appends, applying entries, and which replies wait for which log write.
//! * [`recover`]: reconciles the log and the checkpoint at startup.
//! * [`failure_detector`]: failure detection and votes.
//! * `freshness`: tracks how stale the state may be.
//!
//! This file connects these modules, and handles registration, views, appointments and shutdown. The process's
//! coordinator is a separate core ([`quorate_coordinator`]). The driver passes calls between the two cores as if they
//! ran on different machines.

pub mod effect;
pub mod event;
pub mod replica;
pub mod recover;
pub mod failure_detector;
mod freshness;
#[cfg(test)]
mod tests;

use quorate_protocol::access::Serial;
use quorate_protocol::ids::{ClusterId, DiskId, NodeId, ProcessId};
use quorate_protocol::rpc::appoint::{Announcement, AppointRefused, Appointment, Survey};
use quorate_protocol::rpc::heartbeat::Beat;
use quorate_protocol::rpc::registry::{Identity, RegisterRequest, Registered, RegistryRequest};
use quorate_protocol::settings::Settings;
use quorate_protocol::time::{Millis, Moment};
use quorate_protocol::view::{Directory, Members, Registration, View};

use effect::Effect;
use event::{Arrival, Event};
use failure_detector::{FailureDetector, Standing};
use freshness::Freshness;
use replica::{Recovered, Replica};

/// A state is behind if it may be older than this multiple of `suspect_after`. A normal failover takes less time.
pub(crate) const BEHIND_AFTER_SUSPECTS: u64 = 2;

/// The shortest time between two requests for the server's settings.
pub const SETTINGS_INTERVAL_MIN: Millis = Millis(1_000);

/// After this long without an append, a node asks the server what it has missed.
pub const CHECK_IN_AFTER: Millis = Millis(2_000);

/// A drained node that is not restarted becomes ready again after this long.
const DRAINED_FOR: Millis = Millis(600_000);

/// The identity of a node, before and after its first registration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeIdentity {
    /// The address that other nodes use.
    pub address: String,
    /// The address that external clients use, if it differs from `address`.
    pub public_address: Option<String>,
    /// The id of the node's data directory.
    pub disk_id: DiskId,
    /// The serial of the machine's certificate.
    pub certificate: Option<Serial>,
    /// The cluster id and node id, once the node has registered.
    pub identity: Option<(ClusterId, NodeId)>,
}

/// The protocol state of one node.
#[derive(Clone, Debug, Default)]
pub struct Core {
    myself: NodeIdentity,
    settings: Settings,
    replica: Replica,
    detector: FailureDetector,
    freshness: Freshness,
    nodes: Directory,
    /// The entries of `nodes` that are known only from their heartbeats.
    unannounced: Members,
    /// The newest known active view. Epoch 0 means that no view is known.
    view: View,
    registered: bool,
    stopping: bool,
    drained_until: Moment,
    settings_asked_at: Moment,
    /// The time of the last append from a coordinator, or of the last check-in with the server, whichever is later.
    wanted_at: Moment,
}

impl Core {
    /// Creates a node from the contents of its data directory.
    #[must_use]
    pub fn new(myself: NodeIdentity, settings: Settings, found: Recovered) -> Self {
        Self { myself, settings, replica: Replica::new(found), ..Self::default() }
    }

    /// Sets the newest state machine version that this node reports as supported.
    pub(crate) fn support_version(&mut self, version: u32) {
        self.replica.supported_version = version;
    }

    /// Handles one event and appends the resulting effects.
    pub fn step(&mut self, now: Moment, event: Event, effects: &mut Vec<Effect>) {
        match event {
            Event::Registered(registered) => self.registered(now, *registered, effects),
            Event::Prepare(call, prepare) => self.replica.prepare(call, prepare, effects),
            Event::Append { call, append, frames, room } => {
                self.replica.append(call, &append, frames, room, effects);
                self.wanted_at = now;
                if self.replica.promised() == append.promise {
                    self.freshness.heard(now, &append);
                }
            }
            // This node's own coordinator notifies the replica directly.
            Event::Committed(_) if Some(self.replica.promised().coordinator) == self.node() => {}
            Event::Committed(entry_id) => self.replica.learn_committed(entry_id, effects),
            Event::Pull(call, pull) => self.replica.pull(call, pull, effects),
            Event::TransferFrom(call, order) => self.replica.transfer_from(call, order, effects),
            Event::Appoint(call, appointment) => {
                let answer = self.appoint(now, *appointment, effects);
                effects.push(Effect::ReplyToServer(call, answer));
            }
            Event::Announce(announcement) => {
                let Announcement { active, nodes, drained, .. } = *announcement;
                if drained.is_some() {
                    self.drained_until =
                        if drained == self.node() { now + DRAINED_FOR } else { now };
                }
                // Each announcement has a connection of its own, so an older one may arrive last.
                let is_old = active.as_ref().is_some_and(|view| view.epoch < self.view.epoch);
                if !is_old {
                    self.learn_nodes(now, nodes, effects);
                }
                if let Some(view) = active {
                    self.learn_view(now, view, effects);
                }
            }
            Event::Activated(view) => self.learn_view(now, view, effects),
            Event::Persisted(ticket) => self.replica.persisted(ticket, effects),
            Event::Applied(through) => self.replica.applied_through(through, effects),
            Event::Checkpointed(entry_id) => self.replica.checkpointed(entry_id, effects),
            Event::Damaged => self.replica.damaged(effects),
            Event::LogDropped(base) => self.replica.log_dropped(base),
            Event::Copied(outcome) => self.replica.copied(outcome, effects),
            Event::Heard(beat, arrival) => self.heard(now, *beat, arrival, effects),
            Event::RefusedBy(node) => {
                self.detector.refused(node);
                self.report(now, effects);
            }
            Event::Settings(settings) => self.learn_settings(*settings),
            Event::Stop => self.stopping = true,
            Event::Tick => {
                self.report(now, effects);
                self.forget_unannounced(now, effects);
            }
        }
        if self.replica.has_state() {
            self.freshness.applied(self.replica.applied());
        }
    }

    /// Returns how stale the state may be, or `None` if it has not been up to date since this process started. The time
    /// since the node heard from a majority also counts, because the node and its coordinator may be partitioned from
    /// the majority together.
    pub(crate) fn staleness(&self, now: Moment) -> Option<Millis> {
        let since_complete = now.since(self.freshness.complete_at?);
        let since_majority = self.detector.since_majority(now, self.node()?, &self.view.members)?;
        Some(since_complete.max(since_majority))
    }

    /// Whether this node would have much to load or apply before it could serve as coordinator.
    fn is_catching_up(&self, now: Moment) -> bool {
        let time = self.settings.suspect_after_ms.times(BEHIND_AFTER_SUSPECTS);
        !self.replica.has_state() || self.freshness.lags(now, time)
    }

    /// Returns when the state last had every entry that its coordinator had committed.
    pub(crate) fn complete_at(&self) -> Option<Moment> {
        self.freshness.complete_at
    }

    /// Returns whether this node has heard from no majority of the members for longer than `time`.
    pub(crate) fn lacks_majority(&self, now: Moment, time: Millis) -> bool {
        let me = self.node().filter(|_| self.view().is_some());
        me.and_then(|me| self.detector.since_majority(now, me, &self.view.members))
            .is_some_and(|ago| ago > time)
    }

    /// Whether an operator has announced that this node will be stopped.
    #[cfg(feature = "shell")]
    pub(crate) fn is_drained(&self, now: Moment) -> bool {
        now < self.drained_until
    }

    /// Returns a check-in request for the server if no append has arrived for a while. The response reveals whether
    /// this node was removed, whether its resignation as coordinator was lost, and whether a coordinator activated a
    /// view and died before any other node learned of that view.
    pub(crate) fn check_in(&mut self, now: Moment) -> Option<RegistryRequest> {
        let node = self.node().filter(|_| self.registered)?;
        if now < self.wanted_at + CHECK_IN_AFTER {
            return None;
        }
        self.wanted_at = now;
        Some(RegistryRequest::CheckIn { node })
    }

    /// Forgets silent nodes that the server never announced. They may be removed nodes whose last heartbeats arrived
    /// late.
    fn forget_unannounced(&mut self, now: Moment, effects: &mut Vec<Effect>) {
        let is_gone = |node| {
            !self.view.members.contains(node) && self.detector.suspects(now, node, &self.settings)
        };
        let gone = self.unannounced.filter(is_gone);
        if !gone.is_empty() {
            let mut nodes = self.nodes.clone();
            nodes.retain(|node, _| !gone.contains(*node));
            self.unannounced = self.unannounced.filter(|node| !gone.contains(node));
            self.set_nodes(now, nodes, effects);
        }
    }

    fn registered(&mut self, now: Moment, registered: Registered, effects: &mut Vec<Effect>) {
        let Registered { cluster, node, settings, nodes, active, newest, lost_data } = registered;
        if self.myself.identity != Some((cluster, node)) {
            self.myself.identity = Some((cluster, node));
            effects.push(Effect::Identify(cluster, node));
        }
        self.registered = true;
        self.wanted_at = now;
        self.learn_settings(settings);
        self.replica.registered(newest, lost_data, effects);
        self.learn_nodes(now, nodes, effects);
        if let Some(view) = active {
            self.learn_view(now, view, effects);
        }
    }

    /// Returns the registration request for the server.
    #[must_use]
    pub fn registration(&self, process: ProcessId) -> RegisterRequest {
        RegisterRequest {
            address: self.myself.address.clone(),
            public_address: self.myself.public_address.clone(),
            disk_id: self.myself.disk_id,
            process,
            identity: self.myself.identity.map(|(cluster, node)| Identity {
                node,
                cluster,
                promised: self.replica.promised(),
                position: self.replica.position(),
                lost_data: self.replica.lost_data(),
            }),
            proof: 0,
            certificate: self.myself.certificate,
        }
    }

    /// Returns this node's identity.
    #[must_use]
    pub fn myself(&self) -> &NodeIdentity {
        &self.myself
    }

    /// Returns the information that the server requests before it appoints a coordinator.
    pub(crate) fn survey(&self, now: Moment) -> Survey {
        Survey {
            node: self.node().filter(|_| self.registered),
            disk_id: self.myself.disk_id,
            promised: self.replica.promised(),
            position: self.replica.position(),
            lost_data: self.replica.lost_data(),
            leaving: self.stopping,
            is_catching_up: self.is_catching_up(now),
        }
    }

    /// Accepts an appointment, or returns the reason for refusing it.
    fn appoint(
        &mut self,
        now: Moment,
        appointment: Appointment,
        effects: &mut Vec<Effect>,
    ) -> Result<(), AppointRefused> {
        let view = &appointment.view;
        let promised = self.replica.promised();
        let ours = self.myself.identity.is_some_and(|(cluster, node)| {
            cluster == appointment.cluster && node == view.coordinator
        });
        if !ours || !self.registered {
            return Err(AppointRefused::WrongNode);
        }
        if self.stopping {
            return Err(AppointRefused::Stopping);
        }
        // A coordinator that has restarted must not resume an epoch that it may have coordinated before.
        let continued = self.replica.may_have_coordinated(view.epoch);
        if continued || !promised.admits(&view.promise()) {
            return Err(AppointRefused::Promised { promised });
        }
        if !self.replica.has_state() {
            // There may be no other node to copy from, but the old checkpoint is still on disk.
            if self.replica.has_copy_failed() {
                effects.push(Effect::Reopen);
            }
            return Err(AppointRefused::Copying);
        }
        if self.replica.lost_data() {
            return Err(AppointRefused::LostData);
        }
        self.learn_settings(appointment.settings.clone());
        self.learn_nodes(now, appointment.nodes.clone(), effects);
        effects.push(Effect::Appointed(Box::new(appointment)));
        Ok(())
    }

    fn learn_settings(&mut self, settings: Settings) {
        if settings.version >= self.settings.version {
            self.settings = settings;
        }
    }

    /// Adopts the server's directory.
    fn learn_nodes(&mut self, now: Moment, nodes: Directory, effects: &mut Vec<Effect>) {
        self.unannounced = Members::default();
        self.set_nodes(now, nodes, effects);
    }

    fn set_nodes(&mut self, now: Moment, nodes: Directory, effects: &mut Vec<Effect>) {
        self.detector.learn_nodes(now, self.node(), &nodes);
        if nodes != self.nodes {
            self.nodes = nodes;
            effects.push(Effect::Peers(self.nodes.clone()));
        }
    }

    /// Follows a newer active view.
    fn learn_view(&mut self, now: Moment, view: View, effects: &mut Vec<Effect>) {
        if view.epoch > self.view.epoch {
            self.detector.view_changed(now, &self.view.members, &view.members);
            self.view = view;
        }
        let Some(me) = self.node() else { return };
        if self.registered && self.view.epoch.0 > 0 && !self.view.members.contains(me) {
            self.replica.unmark(self.view.promise(), effects);
        }
    }

    /// Handles another node's heartbeat.
    fn heard(&mut self, now: Moment, beat: Beat, arrival: Arrival, effects: &mut Vec<Effect>) {
        if Some(beat.node) == self.node() {
            return;
        }
        if let Some(known) = self.nodes.get_mut(&beat.node) {
            if known.disk_id != beat.disk_id && !known.is_expected() {
                // Ignore the heartbeat. It has a known node id but comes from a different disk, so the sender is not
                // the same node (INV-9).
                return;
            }
            if known.address != beat.address || known.disk_id != beat.disk_id {
                known.disk_id = beat.disk_id;
                known.address.clone_from(&beat.address);
                effects.push(Effect::Peers(self.nodes.clone()));
            }
        } else {
            // The sender registered after this node did, and the server's announcement of it has not arrived yet.
            let mut nodes = self.nodes.clone();
            let address = beat.address.clone();
            let disk_id = beat.disk_id;
            nodes.insert(beat.node, Registration { address, disk_id, ..Registration::default() });
            self.unannounced = self.unannounced.with(beat.node);
            self.set_nodes(now, nodes, effects);
        }
        if self.detector.heard(now, &beat, arrival, &self.settings) {
            effects.push(Effect::Leaving { node: beat.node, leaving: beat.leaving });
        }
        if beat.settings > self.settings.version
            && now >= self.settings_asked_at + SETTINGS_INTERVAL_MIN
        {
            self.settings_asked_at = now;
            effects.push(Effect::AskServer(RegistryRequest::Settings {}));
        }
        if beat.view.epoch.0 > 0 {
            self.learn_view(now, beat.view, effects);
        }
    }

    fn report(&mut self, now: Moment, effects: &mut Vec<Effect>) {
        let Some(me) = self.node() else { return };
        if !self.registered || self.stopping {
            return;
        }
        let own = Standing {
            position: self.replica.position(),
            is_catching_up: self.is_catching_up(now),
        };
        self.detector.report(now, me, own, &self.view, &self.settings, effects);
    }

    /// Whether another member is alive and not stopping, so that it could take over.
    pub(crate) fn can_hand_over(&self, now: Moment) -> bool {
        let others = self.view.members.iter().filter(|node| Some(*node) != self.node());
        others.into_iter().any(|node| self.detector.is_available(now, node, &self.settings))
    }

    /// The lowest `state_bytes_max` among the other members.
    pub(crate) fn least_state_bytes_max(&self) -> u64 {
        self.detector.least_state_bytes_max(&self.view.members)
    }

    /// This node's id, once it has registered.
    #[must_use]
    pub fn node(&self) -> Option<NodeId> {
        self.myself.identity.map(|(_, node)| node)
    }

    /// Whether the node has registered since it started.
    #[must_use]
    pub fn is_registered(&self) -> bool {
        self.registered
    }

    /// The newest active view known, if any.
    #[must_use]
    pub fn view(&self) -> Option<&View> {
        (self.view.epoch.0 > 0).then_some(&self.view)
    }

    /// Every registered node, as far as this one knows.
    #[must_use]
    pub fn nodes(&self) -> &Directory {
        &self.nodes
    }

    /// Returns the protocol's view of the log and the state.
    #[must_use]
    pub fn replica(&self) -> &Replica {
        &self.replica
    }

    pub(crate) fn detector(&self) -> &FailureDetector {
        &self.detector
    }

    /// Returns the newest settings that this node knows.
    pub(crate) fn settings(&self) -> &Settings {
        &self.settings
    }

    /// This node's next heartbeat; `None` before it has registered.
    pub(crate) fn beat(
        &self,
        now: Moment,
        lost_server: bool,
        state_bytes_max: u64,
    ) -> Option<Beat> {
        let node = self.node().filter(|_| self.registered)?;
        Some(Beat {
            node,
            disk_id: self.myself.disk_id,
            address: self.myself.address.clone(),
            promised: self.replica.promised(),
            view: self.view.clone(),
            position: self.replica.position(),
            leaving: self.stopping,
            settings: self.settings.version,
            state_bytes_max,
            lost_server,
            is_catching_up: self.is_catching_up(now),
        })
    }
}
