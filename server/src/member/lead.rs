//! The leader runs the core, and writes each new state to a majority. Before it sends a response that a node relies on,
//! it has a majority confirm that it is still the leader.

use std::collections::BTreeMap;

use quorate_protocol::ids::DiskId;
use quorate_protocol::invariant;
use quorate_protocol::rpc::registry::Refusal;
use quorate_protocol::seeded::SeededRng;
use quorate_protocol::time::{Millis, Moment};

use super::record::{Ballot, Step, is_majority};
use super::{AskId, Effect, Peer, PeerAddress, RegistryMember, Role};
use crate::core::Core;
use crate::core::effect::Effect as CoreEffect;
use crate::core::event::{CallId, Event as CoreEvent, Ticket};
use crate::core::state::RegistryMembers;
use crate::core::state::State;

/// With slow disks, a leader stays for this multiple of its allowance. Otherwise, campaigns could take up most of the time,
/// and a node that an election needs might never find a leader to register with.
const STAY_ALLOWANCES: u64 = 4;

/// The state of a leader, besides its record.
#[derive(Debug)]
pub(super) struct Leadership {
    pub(super) ballot: Ballot,
    since: Moment,
    /// The leader does not step aside before this time.
    stays_until: Moment,
    /// `None` until a majority has the recovered state under this ballot.
    pub(super) core: Option<Core>,
    /// The ticket of the state that is being written, or `None` once a majority has that state. Before the core exists,
    /// this is the recovered state, with ticket zero.
    writing: Option<Ticket>,
    /// The next state to write, after the current one.
    next: Option<(Ticket, Box<State>)>,
    /// The registry members in the last state that reached a majority.
    registry_members: RegistryMembers,
    /// The calls that the core has not answered yet. Each is stored with two values: the id of the last peer request
    /// sent before the call arrived, and the refusal to send if this server stops leading.
    pub(super) calls: BTreeMap<CallId, (AskId, Refusal)>,
    /// The effects that wait until a majority confirms that this server is the leader. Only responses to requests after
    /// the `AskId` count.
    unconfirmed: Vec<(AskId, Effect, Option<Refusal>)>,
}

impl Leadership {
    /// Returns the highest `AskId` that any waiting effect depends on. Once a majority has responded to later requests,
    /// all waiting effects can be released.
    pub(super) fn must_follow(&self) -> Option<AskId> {
        self.unconfirmed.iter().map(|(after, ..)| *after).max()
    }

    /// Whether no state is being written, so that the registry members may change.
    pub(super) fn is_idle(&self) -> bool {
        self.core.is_some() && self.writing.is_none() && self.next.is_none()
    }

    /// Returns the unanswered calls, each with its refusal.
    pub(super) fn unanswered(self) -> Vec<(CallId, Refusal)> {
        let waiting =
            self.unconfirmed.into_iter().filter_map(|(_, effect, refusal)| match effect {
                Effect::Reply(call, _) => Some((call, refusal?)),
                _ => None,
            });
        waiting.chain(self.calls.into_iter().map(|(call, (_, refusal))| (call, refusal))).collect()
    }
}

impl RegistryMember {
    /// Becomes the leader, and continues from the newest state, `state`.
    pub(super) fn take_lead(&mut self, ballot: Ballot, state: State) {
        self.role = Role::Leader(Box::new(Leadership {
            ballot,
            since: self.now,
            stays_until: self.now + self.delays.allowance(self.now).times(STAY_ALLOWANCES),
            core: None,
            writing: None,
            next: None,
            registry_members: state.registry_members.clone(),
            calls: BTreeMap::new(),
            unconfirmed: Vec::new(),
        }));
        self.write(Ticket::default(), Box::new(state));
    }

    /// Writes a state as the next step: to the local disk now, and to the other registry members with the next request
    /// to each.
    fn write(&mut self, ticket: Ticket, state: Box<State>) {
        let Role::Leader(lead) = &mut self.role else { return };
        let record = &mut self.start.record;
        let changed = state
            .registry_members
            .keys()
            .filter(|disk_id| !lead.registry_members.contains_key(disk_id))
            .count()
            + lead
                .registry_members
                .keys()
                .filter(|disk_id| !state.registry_members.contains_key(disk_id))
                .count();
        invariant!(changed <= 1, "registry members change one at a time");
        invariant!(
            state.registry_members.contains_key(&record.disk_id),
            "a leader is a registry member"
        );
        let number = if lead.core.is_none() { 0 } else { record.step().number + 1 };
        let step = Step { ballot: lead.ballot, number };
        invariant!(record.promised == lead.ballot, "a leader has promised no other ballot");
        invariant!(step > record.step(), "a step is written only once");
        record.accept(step, Some(state));
        lead.writing = Some(ticket);
        // The new state includes the one in `next`. Writing that one later would undo newer changes.
        lead.next = None;
        self.save();
    }

    /// Completes the writes and effects that a majority has stored or confirmed. Steps down if no majority responds, or
    /// if another registry member may reach more nodes.
    pub(super) fn continue_leading(&mut self) {
        while self.is_written() {
            self.finish_write();
        }
        if matches!(&self.role, Role::Leader(lead) if lead.is_idle()) {
            for (call, request) in std::mem::take(&mut self.waiting_calls) {
                self.call(call, request);
            }
        }
        self.release_confirmed();
        self.note_moves();
        let Role::Leader(lead) = &self.role else { return };
        let is_new = self.now < lead.since + self.campaign_timeout();
        let responds = |disk_id| self.confirmed_within(disk_id, self.silence_max());
        let may_lead = is_new || self.has_majority(&lead.registry_members, responds);
        let may_step_aside = lead.registry_members.len() > 1 && self.now >= lead.stays_until;
        if !may_lead {
            self.last_leader = None;
            self.become_follower();
        } else if may_step_aside && self.core().is_some_and(Core::reaches_too_few_nodes) {
            self.step_aside();
        }
    }

    /// Writes the new addresses of registry members that moved.
    fn note_moves(&mut self) {
        let Role::Leader(lead) = &self.role else { return };
        let Some(state) = self.start.record.state() else { return };
        let is_news = |(disk_id, at): &(&DiskId, &String)| {
            self.moved.get(disk_id).is_some_and(|now| now != *at)
        };
        if !lead.is_idle() || !state.registry_members.iter().any(|member| is_news(&member)) {
            return;
        }
        let mut servers = state.servers.clone();
        let mut registry_members = state.registry_members.clone();
        for (disk_id, address) in &mut registry_members {
            if let Some(now) = self.moved.get(disk_id) {
                servers.remove(address);
                servers.insert(now.clone());
                address.clone_from(now);
            }
        }
        // If two registry members swapped addresses, the loop above has removed an address that is still in use. Add
        // all current addresses again.
        servers.extend(registry_members.values().cloned());
        self.core_step(CoreEvent::RegistryMembers(servers, registry_members));
    }

    /// Whether the state that is being written has reached a majority of the registry members that it lists.
    fn is_written(&self) -> bool {
        let Role::Leader(lead) = &self.role else { return false };
        let record = &self.start.record;
        let Some((_, registry_members)) = lead.writing.zip(record.registry_members()) else {
            return false;
        };
        // A leader saves only the states that it writes itself. So if all saves are durable, the current state is on
        // the local disk.
        let own = self.outbox.is_durable();
        let has = |place: &PeerAddress| {
            self.peers.get(place).is_some_and(|peer| peer.step == record.step())
        };
        let others = self.places(registry_members).iter().filter(|place| has(place)).count();
        is_majority(others + usize::from(own), registry_members)
    }

    fn finish_write(&mut self) {
        let now = self.now;
        let seed = self.rng.next_u64();
        let Role::Leader(lead) = &mut self.role else { return };
        let Some(accepted) = &self.start.record.accepted else { return };
        let Some(ticket) = lead.writing.take() else { return };
        lead.registry_members = accepted.state.registry_members.clone();
        if lead.core.is_some() {
            self.core_step(CoreEvent::Persisted(ticket));
        } else {
            lead.core = Some(
                Core::new(accepted.state.clone(), SeededRng::new(seed), now)
                    .waiting_for_nodes(self.start.first_nodes),
            );
            self.failures = 0;
            self.core_step(CoreEvent::Tick);
        }
        if let Role::Leader(lead) = &mut self.role
            && lead.writing.is_none()
            && let Some((ticket, state)) = lead.next.take()
        {
            self.write(ticket, state);
        }
    }

    /// Passes an event to the core, if this server is the leader.
    pub(super) fn core_step(&mut self, event: CoreEvent) {
        let Role::Leader(lead) = &mut self.role else { return };
        let Some(core) = &mut lead.core else { return };
        let mut effects = Vec::new();
        core.set_time(self.time);
        core.step(self.now, event, &mut effects);
        let last_ask = self.last_ask;
        for effect in effects {
            let Role::Leader(lead) = &mut self.role else { return };
            match effect {
                CoreEffect::Persist(ticket, state) if lead.writing.is_none() => {
                    self.write(ticket, state);
                }
                CoreEffect::Persist(ticket, state) => lead.next = Some((ticket, state)),
                CoreEffect::Reply(call, answer) => {
                    let Some((after, refusal)) = lead.calls.remove(&call) else { continue };
                    lead.unconfirmed.push((after, Effect::Reply(call, answer), Some(refusal)));
                }
                // Stop only after a majority confirms that this server is still the leader. Otherwise, a newer leader
                // may have issued the unknown epoch or node id.
                CoreEffect::Stop(why) => lead.unconfirmed.push((last_ask, Effect::Stop(why), None)),
                other => self.immediate.push(Effect::Core(other)),
            }
        }
    }

    /// Releases the effects for which a majority has confirmed that this server is the leader.
    fn release_confirmed(&mut self) {
        let Role::Leader(lead) = &self.role else { return };
        let mut newest: Vec<AskId> = self
            .places(&lead.registry_members)
            .iter()
            .map(|place| self.peers.get(place).map(|peer| peer.confirmed.0).unwrap_or_default())
            .collect();
        newest.sort_unstable_by(|a, b| b.cmp(a));
        // This many other registry members, plus this one, form a majority.
        let needed = lead.registry_members.len() / 2;
        let confirmed = if needed == 0 { AskId(u64::MAX) } else { newest[needed - 1] };
        let Role::Leader(lead) = &mut self.role else { return };
        let released = lead.unconfirmed.extract_if(.., |(after, ..)| confirmed > *after);
        self.immediate.extend(released.map(|(_, effect, _)| effect));
    }

    /// Whether this server leads, and the response of another has just become overdue. The coordinator may be on that
    /// machine, so an election may follow.
    #[must_use]
    pub fn has_just_lost_contact(&self) -> bool {
        let suspect_after = self.suspect_after();
        let is_overdue = |peer: &Peer| {
            peer.unanswered_since.is_some_and(|since| {
                let due = since + peer.round_trip + Millis(suspect_after.0 / 5);
                due < self.now && self.now < due + suspect_after
            })
        };
        matches!(self.role, Role::Leader(_)) && self.peers.values().any(is_overdue)
    }

    /// Whether a registry member has confirmed this server's leadership in response to a recent request.
    pub(super) fn confirmed_lately(&self, disk_id: DiskId) -> bool {
        self.confirmed_within(disk_id, self.suspect_after())
    }

    fn confirmed_within(&self, disk_id: DiskId, limit: Millis) -> bool {
        let is_recent = |peer: &Peer| {
            let (ask, asked) = peer.confirmed;
            ask > AskId::default()
                && self.now < asked + limit.max(peer.usual_silence(self.settings()))
        };
        self.peers.iter().any(|(place, peer)| place.disk_id == disk_id && is_recent(peer))
    }
}
