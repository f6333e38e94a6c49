//! A registry member: the replication protocol that makes several servers act as one.
//!
//! The registry is a [`Core`] with a state of a few kilobytes. Each server is a *registry member*. One of them is the
//! *leader*: it runs the core, and writes each new state as a whole to a majority of the registry members, one step
//! after the other. The others store the state, and answer the calls that any server may answer.
//!
//! ```text
//!   follower ──a majority has no leader──▶ candidate ──promises of a majority──▶ leader
//!       ▲                                      │                                    │
//!       └────────────── a newer ballot, or no majority that answers ────────────────┘
//! ```
//!
//! This is Paxos on a single value that is replaced repeatedly:
//!
//! The protocol has these rules:
//! * A registry member joins a *ballot* with a durable promise, and refuses older ballots from then on.
//! * A candidate chooses a ballot higher than any that it has seen, and asks for promises. Each promise includes the
//!   responder's state. The candidate takes the *newest* of those states, and needs promises from a majority of the
//!   registry members listed in it. It then writes that state under its own ballot before it acts.
//! * Registry members change one at a time. A state with new members must reach a majority of those new members. The
//!   leader writes such a state only while that majority is responding.
//! * Before the leader sends a response that a node relies on, a majority must confirm that it is still the leader.
//!   Only confirmations that were requested after the call arrived count.
//!
//! The modules: [`record`] is the durable state of a registry member, [`message`] defines the messages between them,
//! `delays` extends the timeouts while disks are slow, `follow` implements followers and candidates, `joining` empty servers and membership changes, `lead` the leader,
//! and `status` the calls that any server answers.
//!
//! Like the core, this module is pure: the caller supplies time and randomness.

pub mod message;
pub mod record;
mod delays;
mod follow;
mod joining;
mod lead;
mod status;

use std::collections::BTreeMap;

use quorate_protocol::ids::{ClusterId, DiskId};
use quorate_protocol::rpc::registry::{Refusal, RegistryError, RegistryRequest, RegistryResponse};
use quorate_protocol::seeded::SeededRng;
use quorate_protocol::settings::Settings;
use quorate_protocol::time::{Millis, Moment, Timestamp};

use self::delays::Delays;
use self::follow::Campaign;
use self::joining::MembershipChange;
use self::lead::Leadership;
use self::message::{PeerRequest, PeerResponse, PeerStatus};
use self::record::{Ballot, Record, Step};
use crate::core::Core;
use crate::core::effect::{Effect as CoreEffect, StopReason};
use crate::core::event::{CallId, Event as CoreEvent, Silence, Ticket};
use crate::core::outbox::Outbox;
use crate::core::state::RegistryMembers;
use crate::core::state::State;

/// The interval at which a registry member polls the leader or, without a leader, the other registry members.
const POLL_INTERVAL: Millis = Millis(25);

/// The interval at which the followers of a leader poll one another.
const POLL_INTERVAL_IDLE: Millis = Millis(500);

/// The delay before an unreachable registry member is asked again.
const RETRY_INTERVAL: Millis = Millis(10);

/// Identifies one request to another registry member. Increases with each request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct AskId(pub u64);

/// The inputs of a registry member.
#[derive(Clone, Debug)]
pub enum Event {
    /// A call from a node, a client or an operator. Exactly one `Reply` with the same id follows, unless the server
    /// stops first.
    Call(CallId, RegistryRequest),
    /// A request from another registry member, for the server with this disk id. Zero means any disk. Exactly one
    /// `PeerReply` with the same id follows.
    PeerRequest(CallId, DiskId, PeerRequest),
    /// Another registry member responded, or failed to respond. Sent once for each `Ask`.
    PeerResponse(AskId, Result<PeerResponse, Silence>),
    /// A server of this other cluster has dialed our address, and was refused.
    CalledBy(ClusterId),
    /// The machine's archive has been checked. Unless it is empty, the text says what the machine waits for.
    Obstacle(Option<String>),
    /// The record with this ticket, and every one before it, is on disk.
    Saved(Ticket),
    /// A node responded to a call from the core.
    Core(CoreEvent),
    /// Time has passed. The shell sends a tick every few milliseconds, unless the registry member is
    /// [idle](RegistryMember::rests_until).
    Tick,
}

/// The outputs of a registry member.
#[derive(Clone, Debug)]
pub enum Effect {
    /// Make this record durable, then send `Saved` with the ticket. Each record is complete. If the write fails, the
    /// process must exit.
    Save(Ticket, Box<Record>),
    /// Respond to a call.
    Reply(CallId, Box<RegistryResponse>),
    /// Respond to another registry member.
    PeerReply(CallId, Box<PeerResponse>),
    /// Send a request to the registry member with this disk id at this address. Disk id zero means any disk. Then send
    /// `PeerResponse`, after [`RegistryMember::ask_timeout`] at the latest.
    Ask(AskId, DiskId, String, Box<PeerRequest>),
    /// Perform a survey, an appointment or an announcement for the core.
    Core(CoreEffect),
    /// Stop the server and report the reason. No further effects follow.
    Stop(StopReason),
}

/// The address and disk id of a registry member. Disk id zero means any disk.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct PeerAddress {
    disk_id: DiskId,
    address: String,
}

/// This server's knowledge of another registry member (a *peer*).
#[derive(Debug, Default)]
struct Peer {
    /// The outstanding request, when it was sent, and the step of the state that it carried.
    asked: Option<(AskId, Moment, Option<Step>)>,
    /// When the peer last responded. `None` if the peer is known to be down.
    last_answer: Option<Moment>,
    /// When the first request was sent since the peer last responded.
    unanswered_since: Option<Moment>,
    /// The time that the last response took.
    round_trip: Millis,
    /// When to send the next request, unless one is needed earlier.
    next: Moment,
    /// No request is sent before this time, even if one is needed.
    rests_until: Moment,
    /// The peer's last response to `Poll`, and when that poll was sent.
    seen: Option<(Moment, PeerStatus)>,
    /// Whether the last request was a `Join`. If so, the next request is a `Poll`.
    asked_to_join: bool,
    /// The last request with which the peer confirmed this server's leadership, and the time at which that request was
    /// sent.
    confirmed: (AskId, Moment),
    /// The step of the newest state that the peer is known to hold.
    step: Step,
}

impl Peer {
    /// Returns the longest silence that the peer's distance explains. Servers send one request per round trip.
    fn usual_silence(&self, settings: &Settings) -> Millis {
        Millis(self.round_trip.0 * 5 / 2).min(settings.unreachable_after())
    }
}

#[derive(Debug)]
enum Role {
    Follower,
    Candidate(Campaign),
    Leader(Box<Leadership>),
}

/// The initial data of a registry member.
#[derive(Clone, Debug)]
pub struct Start {
    /// The server's durable record.
    pub record: Record,
    /// The address at which the server listens.
    pub address: String,
    /// The `--cluster` list: the addresses at which to look for the other servers.
    pub servers: Vec<String>,
    /// Whether this server founds a registry by itself if it is empty.
    pub is_trial: bool,
    /// The initial state of a trial's registry.
    pub new: State,
    /// The number of nodes for which a trial waits before it accepts requests.
    pub first_nodes: usize,
    /// The cluster of the node on the same machine. If set, a trial founds no registry.
    pub node_cluster: Option<ClusterId>,
    /// Whether a node runs on the same machine, at the next port.
    pub has_node: bool,
    /// Whether the machine has retired data. If so, a trial founds no registry.
    pub has_retired_data: bool,
}

/// A registry member: one server's part in the replicated registry.
#[derive(Debug)]
pub struct RegistryMember {
    start: Start,
    rng: SeededRng,
    now: Moment,
    /// The wall-clock time, for the core's record of events.
    time: Timestamp,
    role: Role,
    /// The servers of an existing registry that has contacted this server. Set only if this server is empty and its own
    /// list contains no other server.
    found_servers: Vec<String>,
    /// What the machine waits for, if its archive may have the data of a cluster.
    obstacle: Option<String>,
    /// Whether a process of an existing cluster has called this server while it was empty.
    is_called: bool,
    /// The current addresses of registry members that have moved since the state was written.
    moved: RegistryMembers,
    /// The highest ballot seen so far.
    highest_ballot: Ballot,
    /// The last leader that was in contact, and when.
    last_leader: Option<(Ballot, Moment)>,
    /// The time since which no leader has been in contact.
    leaderless_since: Option<Moment>,
    /// When this server last stepped aside to let another server lead.
    stepped_aside: Option<Moment>,
    /// Consecutive failed attempts to lead.
    failures: u32,
    /// Whether this server has learned from a newer state that it was removed from the registry.
    is_removed: bool,
    peers: BTreeMap<PeerAddress, Peer>,
    /// The addresses of servers that asked to join the registry but are not allowed to, and when each last asked.
    applicants: BTreeMap<String, Moment>,
    last_ask: AskId,
    /// The calls that wait until it is clear whether this server is the leader.
    waiting_calls: Vec<(CallId, RegistryRequest)>,
    outbox: Outbox<Effect>,
    delays: Delays,
    /// Effects that need not wait for the disk.
    immediate: Vec<Effect>,
    stopped: bool,
}

impl RegistryMember {
    /// Creates a registry member that starts at `now`.
    #[must_use]
    pub fn new(start: Start, rng: SeededRng, now: Moment) -> Self {
        Self {
            highest_ballot: start.record.promised,
            moved: RegistryMembers::from([(start.record.disk_id, start.address.clone())]),
            start,
            rng,
            now,
            time: Timestamp::default(),
            role: Role::Follower,
            found_servers: Vec::new(),
            obstacle: None,
            is_called: false,
            last_leader: None,
            leaderless_since: None,
            stepped_aside: None,
            failures: 0,
            is_removed: false,
            peers: BTreeMap::new(),
            applicants: BTreeMap::new(),
            last_ask: AskId::default(),
            waiting_calls: Vec::new(),
            outbox: Outbox::default(),
            delays: Delays::default(),
            immediate: Vec::new(),
            stopped: false,
        }
    }

    /// Returns the server's record. The newest changes may not be durable yet.
    #[must_use]
    pub fn record(&self) -> &Record {
        &self.start.record
    }

    /// Sets the wall-clock time of the next events.
    pub fn set_time(&mut self, time: Timestamp) {
        self.time = time;
    }

    /// Returns the core, if this server is the leader.
    #[must_use]
    pub fn core(&self) -> Option<&Core> {
        match &self.role {
            Role::Leader(lead) => lead.core.as_ref(),
            _ => None,
        }
    }

    /// Handles one event and appends the resulting effects. After a `Stop`, all events are ignored.
    pub fn step(&mut self, now: Moment, event: Event, effects: &mut Vec<Effect>) {
        if self.stopped {
            return;
        }
        self.now = self.now.max(now);
        match event {
            Event::Call(call, request) => self.call(call, request),
            Event::PeerRequest(call, to, question) => {
                let answer = Box::new(self.answer_peer(to, question));
                self.outbox.enqueue(Effect::PeerReply(call, answer));
            }
            Event::PeerResponse(ask, answer) => self.peer_answered(ask, answer),
            Event::CalledBy(cluster) => self.check_second_cluster(cluster),
            Event::Obstacle(what) => self.obstacle = what,
            Event::Saved(ticket) => {
                if let (Some(ballot), Role::Follower) = (self.leader(), &self.role) {
                    self.last_leader = Some((ballot, self.now));
                }
                self.outbox.persisted(ticket);
                self.delays.saved(self.now, self.outbox.is_durable());
            }
            Event::Core(event) => self.core_step(event),
            Event::Tick => self.core_step(CoreEvent::Tick),
        }
        self.advance();
        self.ask_peers();
        effects.append(&mut self.immediate);
        self.outbox.release(effects);
        if let Some(end) = effects.iter().position(|effect| matches!(effect, Effect::Stop(_))) {
            effects.truncate(end + 1);
            self.stopped = true;
        }
    }

    /// If this server is idle, returns the time until which it needs no `Tick`. A server is idle if it follows a
    /// leader, or if it is the leader and has nothing to do. Any event can end the idle period. An idle follower polls
    /// its leader less often, so the shell must resume ticking when a connection from another registry member breaks.
    #[must_use]
    pub fn rests_until(&self) -> Option<Moment> {
        let until = match &self.role {
            Role::Candidate(_) => return None,
            Role::Follower => self.last_leader?.1 + Millis(self.suspect_after().0 / 2),
            Role::Leader(lead) => {
                let registry_members =
                    self.peers.iter().filter(|(at, _)| at.disk_id != DiskId::default());
                let is_whole =
                    registry_members.clone().all(|(at, _)| self.confirmed_lately(at.disk_id));
                if !is_whole || !lead.is_idle() || !self.core()?.is_at_rest() {
                    return None;
                }
                let latest = self.now + Millis(self.suspect_after().0 / 2);
                registry_members.map(|(_, peer)| peer.next).fold(latest, Moment::min)
            }
        };
        (until > self.now).then_some(until)
    }

    /// Continues the work of the current role, and of the next one if the role changes.
    fn advance(&mut self) {
        loop {
            let before = std::mem::discriminant(&self.role);
            match &self.role {
                Role::Follower => self.consider_campaign(),
                Role::Candidate(_) => self.count_promises(),
                Role::Leader(_) => self.continue_leading(),
            }
            if std::mem::discriminant(&self.role) == before {
                return;
            }
        }
    }

    fn disk_id(&self) -> DiskId {
        self.start.record.disk_id
    }

    /// Returns the newest settings that this server knows.
    #[must_use]
    pub fn settings(&self) -> &Settings {
        &self.start.record.state().unwrap_or(&self.start.new).settings
    }

    fn suspect_after(&self) -> Millis {
        self.settings().suspect_after_ms
    }

    /// Returns how long another server may be silent before it counts as lost. Its responses wait for its disk.
    fn silence_max(&self) -> Millis {
        Millis(self.suspect_after().0 + self.delays.allowance(self.now).0)
    }

    /// Whether a server that was last heard from at time `at` still counts as in contact.
    fn is_recent(&self, at: Moment) -> bool {
        self.now < at + POLL_INTERVAL_IDLE + self.suspect_after()
    }

    /// Makes the record durable.
    fn save(&mut self) {
        self.delays.saving(self.now);
        let ticket = self.outbox.issue();
        let record = Box::new(self.start.record.clone());
        self.immediate.push(Effect::Save(ticket, record));
    }

    fn call(&mut self, call: CallId, request: RegistryRequest) {
        self.note_request(&request);
        // If this is the only registry member, it may not have become the leader yet.
        self.advance();
        let Some(refusal) = request.refusal() else {
            // Any server may answer this.
            let answer = Box::new(self.answer_as_known(request));
            return self.immediate.push(Effect::Reply(call, answer));
        };
        if let (RegistryRequest::Admin { command }, Role::Leader(lead)) = (&request, &self.role)
            && joining::changes_registry_members(command)
        {
            if !lead.is_idle() {
                return self.waiting_calls.push((call, request));
            }
            match self.check_change(command) {
                Ok(MembershipChange::Possible) => {}
                Ok(MembershipChange::RemovesLeader) => self.step_aside(),
                Err(why) => {
                    let answer = Box::new(refusal(RegistryError::BadCommand { why }));
                    return self.immediate.push(Effect::Reply(call, answer));
                }
            }
        }
        match &mut self.role {
            Role::Leader(lead) if lead.core.is_some() => {
                lead.calls.insert(call, (self.last_ask, refusal));
                self.core_step(CoreEvent::Call(call, request));
            }
            Role::Follower => self.refuse(call, refusal),
            _ => self.waiting_calls.push((call, request)),
        }
    }

    fn refuse(&mut self, call: CallId, refusal: Refusal) {
        let answer = Box::new(refusal(self.not_leading()));
        self.immediate.push(Effect::Reply(call, answer));
    }

    fn not_leading(&self) -> RegistryError {
        RegistryError::NotLeading { leader: self.leader_address() }
    }

    /// Returns the refusal for every call that needs the leader, if this server is a follower.
    pub fn follows(&self) -> Option<RegistryError> {
        matches!(self.role, Role::Follower).then(|| self.not_leading())
    }

    /// Responds to a request from another registry member.
    fn answer_peer(&mut self, to: DiskId, question: PeerRequest) -> PeerResponse {
        let is_open = matches!(question, PeerRequest::Poll(..) | PeerRequest::Join(..));
        if !is_open && to != self.disk_id() {
            if let PeerRequest::Accept(_, Some(state)) = &question {
                self.learn_servers(state);
            }
            return PeerResponse::OtherDisk;
        }
        match question {
            PeerRequest::Poll(from, knows_cluster) => {
                self.note_caller(knows_cluster);
                let state = self.start.record.state();
                PeerResponse::PeerStatus(PeerStatus {
                    disk_id: self.disk_id(),
                    cluster: state.map(|state| state.cluster).or(self.start.node_cluster),
                    leader: self.leader().map(|leader| (leader, self.leader_address())),
                    is_registry_member: state
                        .is_some_and(|state| state.registry_members.contains_key(&from)),
                    step: self.start.record.step(),
                })
            }
            PeerRequest::Promise(ballot) => {
                let accepted = self.start.record.accepted.clone().map(Box::new);
                let answer = PeerResponse::Promised(accepted);
                self.agree_to(ballot, |record| record.promise(ballot), answer)
            }
            PeerRequest::Accept(step, state) => {
                self.agree_to(step.ballot, |record| record.accept(step, state), PeerResponse::Done)
            }
            PeerRequest::Join(disk_id, address) => {
                self.admit(disk_id, address);
                PeerResponse::Done
            }
        }
    }

    /// Handles another registry member's response, or its absence.
    fn peer_answered(&mut self, ask: AskId, answer: Result<PeerResponse, Silence>) {
        let is_asked = |peer: &Peer| peer.asked.is_some_and(|(asked, ..)| asked == ask);
        let Some((place, peer)) = self.peers.iter_mut().find(|(_, peer)| is_asked(peer)) else {
            return;
        };
        let Some((_, at, step)) = peer.asked.take() else { return };
        if answer.is_ok() {
            peer.last_answer = Some(self.now);
            peer.unanswered_since = None;
            peer.round_trip = self.now.since(at);
            self.delays.note(at, self.now);
        }
        match answer {
            Ok(PeerResponse::Done) if let Some(step) = step => {
                peer.confirmed = (ask, at);
                peer.step = step;
            }
            Ok(PeerResponse::Done) => {}
            Ok(PeerResponse::PeerStatus(seen)) => {
                // The peer may respond at a different address than the one in the state.
                let known = self
                    .start
                    .record
                    .registry_members()
                    .and_then(|registry_members| registry_members.get(&seen.disk_id));
                if known.is_some_and(|known| *known != place.address) {
                    self.moved.insert(seen.disk_id, place.address.clone());
                }
                peer.seen = Some((at, seen.clone()));
                self.note_registry(&seen);
            }
            Ok(PeerResponse::Promised(accepted)) => {
                let disk_id = place.disk_id;
                self.add_promise(disk_id, accepted);
            }
            Ok(PeerResponse::Refused(promised)) => self.refused(promised),
            Ok(PeerResponse::OtherDisk) => {
                peer.rests_until = self.now + POLL_INTERVAL_IDLE;
                peer.step = Step::default();
            }
            Err(silence) => {
                peer.rests_until = self.now + RETRY_INTERVAL;
                // The peer may come back with an older state.
                peer.step = Step::default();
                if silence == Silence::NoListener {
                    peer.last_answer = None;
                }
                let leads =
                    self.last_leader.is_some_and(|(ballot, _)| ballot.member == place.disk_id);
                if leads && silence == Silence::NoListener {
                    self.last_leader = None;
                }
            }
        }
    }

    /// Sends the next request to each other registry member that has no outstanding request.
    fn ask_peers(&mut self) {
        let places = self.peers_to_ask();
        self.peers.retain(|place, _| places.contains(place));
        for place in places {
            let mut peer = self.peers.remove(&place).unwrap_or_default();
            if peer.asked.is_none()
                && self.now >= peer.rests_until
                && let Some((question, again)) = self.question(&place, &peer)
            {
                self.last_ask = AskId(self.last_ask.0 + 1);
                let step = match &question {
                    PeerRequest::Accept(step, _) => Some(*step),
                    _ => None,
                };
                peer.asked_to_join = matches!(question, PeerRequest::Join(..));
                peer.asked = Some((self.last_ask, self.now, step));
                peer.unanswered_since.get_or_insert(self.now);
                peer.next = self.now + again;
                // Any disk may respond to these two requests.
                let is_open = matches!(question, PeerRequest::Poll(..) | PeerRequest::Join(..));
                let to = if is_open { DiskId::default() } else { place.disk_id };
                let address = place.address.clone();
                let ask = self.last_ask;
                let question = Box::new(question);
                self.immediate.push(Effect::Ask(ask, to, address, question));
            }
            self.peers.insert(place, peer);
        }
    }

    /// Returns the peers to contact: first the other registry members in the newest known state, then any other
    /// configured addresses. The configured addresses are needed to join a registry, and to find registry members that
    /// have moved.
    fn peers_to_ask(&self) -> Vec<PeerAddress> {
        let best = match &self.role {
            Role::Candidate(campaign) => Some(&campaign.best.state.registry_members),
            _ => self.start.record.registry_members(),
        };
        let mut places =
            best.map(|registry_members| self.places(registry_members)).unwrap_or_default();
        // The leader may be a registry member that this state does not list yet.
        let leader = self.leader_address();
        for address in self.start.servers.iter().chain(&self.found_servers).chain(&leader) {
            let is_new = !places.iter().any(|place| place.address == *address);
            if is_new && *address != self.start.address {
                places.push(PeerAddress { disk_id: DiskId::default(), address: address.clone() });
            }
        }
        places
    }

    /// Returns the disk ids and current addresses of `registry_members`, excluding this server.
    fn places(&self, registry_members: &RegistryMembers) -> Vec<PeerAddress> {
        let others = registry_members.iter().filter(|(disk_id, _)| **disk_id != self.disk_id());
        let place = |(disk_id, address)| {
            let address = self.moved.get(disk_id).unwrap_or(address).clone();
            PeerAddress { disk_id: *disk_id, address }
        };
        others.map(place).collect()
    }

    /// Returns the request to send to a registry member now, if any, and when to ask again.
    fn question(&self, place: &PeerAddress, peer: &Peer) -> Option<(PeerRequest, Millis)> {
        let is_time = self.now >= peer.next;
        if place.disk_id == DiskId::default() {
            // No disk is known at this address yet.
            return is_time.then(|| self.poll(place, peer));
        }
        match &self.role {
            Role::Leader(lead) => {
                let record = &self.start.record;
                let lacks_state = peer.step != record.step();
                // An effect is waiting for a newer confirmation than this peer's last one.
                let must_confirm = lead.must_follow().is_some_and(|ask| ask >= peer.confirmed.0);
                if !(is_time || lacks_state || must_confirm) {
                    return None;
                }
                let state = record.state().filter(|_| lacks_state).cloned().map(Box::new);
                Some((
                    PeerRequest::Accept(record.step(), state),
                    Millis(self.suspect_after().0 / 5),
                ))
            }
            Role::Candidate(campaign) => {
                let asks = self.outbox.is_durable() && !campaign.promises.contains(&place.disk_id);
                asks.then_some((PeerRequest::Promise(campaign.ballot), POLL_INTERVAL))
            }
            Role::Follower => {
                (is_time || self.was_polled_before_loss(peer)).then(|| self.poll(place, peer))
            }
        }
    }

    /// Returns whether `peer` has not been polled since this server lost the leader. In that case, its last response
    /// cannot show whether it has lost the leader too.
    fn was_polled_before_loss(&self, peer: &Peer) -> bool {
        let Some(lost_at) = self.leaderless_since.filter(|since| *since <= self.now) else {
            return false;
        };
        peer.seen.as_ref().is_none_or(|(asked_at, _)| *asked_at < lost_at)
    }
}

#[cfg(test)]
mod tests;
