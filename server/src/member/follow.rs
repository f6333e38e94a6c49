//! Followers and candidates: detecting the loss of the leader, and collecting promises.
//!
//! A registry member campaigns only if a majority, including itself, has lost the leader. A server that was partitioned
//! or removed therefore does not disturb the others. The registry member with the lowest disk id campaigns first.

use std::collections::BTreeSet;

use quorate_protocol::ids::DiskId;
use quorate_protocol::time::{Millis, Moment};

use super::message::{PeerRequest, PeerResponse, PeerStatus};
use super::record::{Accepted, Ballot, Record, Step, is_majority};
use super::{AskId, POLL_INTERVAL, POLL_INTERVAL_IDLE, Peer, PeerAddress, RegistryMember, Role};
use crate::core::state::RegistryMembers;

/// The delay between the campaigns of successive registry members.
const STAGGER: Millis = Millis(40);

/// After a leader has stepped aside, it waits for all other registry members to campaign first. This applies for the
/// given duration.
const ASIDE_FOR: Millis = Millis(15_000);

/// The initial timeout of an attempt to become the leader. The timeout doubles with each failure.
const CAMPAIGN_TIMEOUT_MIN: Millis = Millis(500);

/// The maximum amount by which a ballot number can exceed the highest known ballot number. Higher ballots are refused,
/// so that a faulty server cannot exhaust the numbers.
const BALLOTS_AHEAD_MAX: u64 = 1 << 32;

/// An attempt to become the leader.
#[derive(Debug)]
pub(super) struct Campaign {
    pub(super) ballot: Ballot,
    since: Moment,
    /// The registry members that have promised this ballot. This server adds itself once its own promise is durable,
    /// and asks the other members only after that.
    pub(super) promises: BTreeSet<DiskId>,
    /// The newest state among the promises. The state that `quorate init` has installed has step zero.
    pub(super) best: Box<Accepted>,
}

impl RegistryMember {
    /// Returns the ballot of the leader, if a leader is in contact and answers this server.
    pub(super) fn leader(&self) -> Option<Ballot> {
        if let Role::Leader(lead) = &self.role {
            return Some(lead.ballot);
        }
        let (ballot, at) = self.last_leader?;
        // The leader sends nothing while it waits for this server's write.
        let is_saving = !self.outbox.is_durable();
        let silence_max = if is_saving { self.silence_max() } else { self.suspect_after() };
        let peer = self
            .peers
            .iter()
            .find(|(place, _)| place.disk_id == ballot.member)
            .map(|(_, peer)| peer);
        let unreachable_after = self.settings().unreachable_after();
        let distance = peer.map_or(Millis(0), |it| it.usual_silence(self.settings()));
        // Nodes cannot vote at a leader that nobody can call.
        let unanswered_since = peer.and_then(|it| it.unanswered_since);
        let is_reachable = unanswered_since.is_none_or(|since| {
            self.now < since + unreachable_after + self.delays.allowance(self.now)
        });
        (is_reachable && self.now < at + silence_max.max(distance)).then_some(ballot)
    }

    /// Returns the address of the leader. If the leader is not in contact, the address may come from other registry
    /// members.
    pub(super) fn leader_address(&self) -> Option<String> {
        if let Some(ballot) = self.leader() {
            let known = || self.start.record.registry_members()?.get(&ballot.member);
            return self.moved.get(&ballot.member).or_else(known).cloned();
        }
        let seen = self.peers.values().filter_map(|peer| peer.seen.as_ref());
        let lately = seen.filter(|(at, _)| self.is_recent(*at));
        let leaders = lately.filter_map(|(_, seen)| seen.leader.as_ref());
        leaders.max_by_key(|(ballot, _)| *ballot)?.1.clone()
    }

    /// Starts a campaign, if a majority has lost the leader.
    pub(super) fn consider_campaign(&mut self) {
        if self.leader().is_some() {
            self.leaderless_since = None;
            return;
        }
        let since = *self.leaderless_since.get_or_insert(self.now);
        let Some(known) = &self.start.record.accepted else { return self.found_trial() };
        let registry_members = &known.state.registry_members;
        let me = self.disk_id();
        if self.is_removed || !registry_members.contains_key(&me) {
            return;
        }
        let hears_none = |place: &PeerAddress| {
            let seen = self.peers.get(place).and_then(|peer| peer.seen.as_ref());
            seen.is_some_and(|(at, seen)| {
                // Do not campaign if a peer's newer state shows that this server was removed. The campaign would fail,
                // and would delay the servers that can win.
                let knows_removal = seen.step > known.step && !seen.is_registry_member;
                *at >= since
                    && seen.leader.is_none()
                    && seen.disk_id == place.disk_id
                    && !knows_removal
            })
        };
        let quiet: Vec<_> = self.places(registry_members).into_iter().filter(hears_none).collect();
        let before = quiet.iter().filter(|place| place.disk_id < me).count();
        let lets_others = self.stepped_aside.is_some_and(|at| self.now < at + ASIDE_FOR);
        let place = if lets_others { before + registry_members.len() } else { before };
        let turn = since + Millis(STAGGER.0 * place as u64);
        let can_win = match self.start.record.is_empty() {
            true => quiet.len() + 1 == registry_members.len(),
            false => is_majority(quiet.len() + 1, registry_members),
        };
        if can_win && self.now >= turn {
            let best = Box::new(known.clone());
            self.start_campaign(best);
        }
    }

    /// Becomes a candidate, under a ballot above all that this server has seen. `best` is the newest state that this
    /// server knows.
    pub(super) fn start_campaign(&mut self, best: Box<Accepted>) {
        let number = self.highest_ballot.max(self.start.record.promised).number.saturating_add(1);
        // Late responses to earlier requests must not count for this ballot.
        self.peers.values_mut().for_each(|peer| peer.asked = None);
        let ballot = Ballot { number, member: self.disk_id() };
        self.highest_ballot = ballot;
        self.last_leader = None;
        self.start.record.promised = ballot;
        self.save();
        let since = self.now;
        let promises = BTreeSet::new();
        self.role = Role::Candidate(Campaign { ballot, since, promises, best });
    }

    /// Records that another registry member has promised this server's ballot.
    pub(super) fn add_promise(&mut self, disk_id: DiskId, accepted: Option<Box<Accepted>>) {
        let Role::Candidate(campaign) = &mut self.role else { return };
        campaign.promises.insert(disk_id);
        if let Some(accepted) = accepted.filter(|it| it.step > campaign.best.step) {
            campaign.best = accepted;
        }
    }

    /// Handles a refusal from a registry member that has promised a newer ballot.
    pub(super) fn refused(&mut self, promised: Ballot) {
        if !self.is_plausible(promised) {
            return;
        }
        self.highest_ballot = self.highest_ballot.max(promised);
        let ballot = match &self.role {
            Role::Follower => return,
            Role::Candidate(campaign) => campaign.ballot,
            Role::Leader(lead) => lead.ballot,
        };
        if promised > ballot {
            self.become_follower();
        }
    }

    /// Returns the timeout of an attempt to become the leader. The timeout grows with each failure, so that slow disks
    /// do not cause endless attempts.
    pub(super) fn campaign_timeout(&self) -> Millis {
        let timeout = self.suspect_after().max(CAMPAIGN_TIMEOUT_MIN).0 << self.failures.min(4);
        Millis(timeout + self.delays.allowance(self.now).0)
    }

    /// Returns the timeout of a request that was just sent. It grows while the peer does not answer, because the peer may only be
    /// far away.
    #[must_use]
    pub fn ask_timeout(&self, ask: AskId) -> Millis {
        let peer = self.peers.values().find(|it| it.asked.is_some_and(|(asked, ..)| asked == ask));
        let waited = peer.and_then(|it| it.unanswered_since).map(|since| self.now.since(since));
        self.campaign_timeout()
            .max(waited.unwrap_or_default().min(self.settings().unreachable_after()))
    }

    /// Returns the timeout of a call to a node. The nodes are probably as far away as the other servers.
    #[must_use]
    pub fn node_timeout(&self) -> Millis {
        let distances = self.peers.values().map(|peer| peer.usual_silence(self.settings()));
        distances.fold(self.suspect_after(), Millis::max)
    }

    /// Whether this ballot can be genuine: see [`BALLOTS_AHEAD_MAX`].
    pub(super) fn is_plausible(&self, ballot: Ballot) -> bool {
        ballot.number <= self.highest_ballot.number.saturating_add(BALLOTS_AHEAD_MAX)
    }

    /// Becomes the leader, once enough registry members have promised.
    pub(super) fn count_promises(&mut self) {
        let Role::Candidate(campaign) = &mut self.role else { return };
        if self.outbox.is_durable() {
            campaign.promises.insert(self.start.record.disk_id);
        }
        let Accepted { step, state } = &*campaign.best;
        let promised = state
            .registry_members
            .keys()
            .filter(|disk_id| campaign.promises.contains(*disk_id))
            .count();
        // A first registry needs the promises of all its members, so that an interrupted `quorate init` can be repeated.
        let is_new = *step == Step::default();
        let all = promised == state.registry_members.len();
        let majority_suffices = !is_new && is_majority(promised, &state.registry_members);
        let enough = all || majority_suffices;
        if enough && state.registry_members.contains_key(&self.start.record.disk_id) {
            let ballot = campaign.ballot;
            let state = state.clone();
            self.take_lead(ballot, state);
        } else if enough || self.now >= campaign.since + self.campaign_timeout() {
            // The campaign has failed. If it had enough promises, the reason is that the newest state does not list
            // this server, which means that this server was removed.
            self.is_removed |= enough;
            self.failures += 1;
            self.become_follower();
        }
    }

    /// Becomes a follower. Waiting calls are refused, with the address of the leader if it is known.
    pub(super) fn become_follower(&mut self) {
        // Add a random delay, so that two candidates do not collide again.
        let rest = Millis(self.rng.next_u64() % (STAGGER.0 * 2));
        self.leaderless_since = Some(self.now + rest);
        if let Role::Leader(lead) = std::mem::replace(&mut self.role, Role::Follower) {
            for (call, refusal) in lead.unanswered() {
                self.refuse(call, refusal);
            }
        }
        for (call, request) in std::mem::take(&mut self.waiting_calls) {
            if let Some(refusal) = request.refusal() {
                self.refuse(call, refusal);
            }
        }
    }

    /// Stops leading, and gives the other registry members time to elect one of themselves.
    pub(super) fn step_aside(&mut self) {
        self.last_leader = None;
        self.stepped_aside = Some(self.now);
        self.become_follower();
        self.leaderless_since = Some(self.now + self.campaign_timeout().times(4));
    }

    /// Returns the next request for a peer, and when to ask again. The request is normally a poll. It is a join request
    /// if the peer is the leader, and the leader's state omits this server or has an outdated address for it.
    pub(super) fn poll(&self, place: &PeerAddress, peer: &Peer) -> (PeerRequest, Millis) {
        let known_at = self
            .start
            .record
            .registry_members()
            .and_then(|registry_members| registry_members.get(&self.disk_id()));
        let has_moved = known_at.is_some_and(|at| *at != self.start.address);
        let must_be_told = |seen: &PeerStatus| {
            let leads =
                seen.leader.as_ref().is_some_and(|(leader, _)| leader.member == seen.disk_id);
            let must_join = has_moved || !seen.is_registry_member;
            leads && must_join
        };
        if peer.seen.as_ref().is_some_and(|(_, seen)| must_be_told(seen)) && !peer.asked_to_join {
            let disk_id = self.disk_id();
            let address = self.start.address.clone();
            return (PeerRequest::Join(disk_id, address), POLL_INTERVAL);
        }
        let again = match self.leader() {
            Some(leader) if leader.member != place.disk_id => POLL_INTERVAL_IDLE,
            _ => POLL_INTERVAL,
        };
        let knows_cluster = match &self.start.record.accepted {
            Some(_) => !self.start.record.is_empty(),
            None => self.start.node_cluster.is_some(),
        };
        (PeerRequest::Poll(self.disk_id(), knows_cluster), again)
    }

    /// Whether a majority of `registry_members` is reachable. This server, `new`, and the servers that recently responded to the
    /// leader count as reachable.
    pub(super) fn is_majority_there(
        &self,
        registry_members: &RegistryMembers,
        new: Option<DiskId>,
    ) -> bool {
        self.has_majority(registry_members, |it| Some(it) == new || self.confirmed_lately(it))
    }

    /// Whether this server and those that satisfy `counts` form a majority of `registry_members`.
    pub(super) fn has_majority(
        &self,
        registry_members: &RegistryMembers,
        counts: impl Fn(DiskId) -> bool,
    ) -> bool {
        is_majority(
            registry_members.keys().filter(|it| **it == self.disk_id() || counts(**it)).count(),
            registry_members,
        )
    }

    /// Agrees to a promise or a state under `ballot`, unless a newer ballot was promised. The response waits until the
    /// agreement is durable.
    pub(super) fn agree_to(
        &mut self,
        ballot: Ballot,
        agree: impl FnOnce(&mut Record) -> bool,
        answer: PeerResponse,
    ) -> PeerResponse {
        let is_plausible = self.is_plausible(ballot);
        let record = &mut self.start.record;
        let before = (record.promised, record.step());
        if !is_plausible || !agree(record) {
            return PeerResponse::Refused(record.promised);
        }
        let after = (record.promised, record.step());
        if before != after {
            self.save();
        }
        if before.1 != after.1 {
            // The leader's state lists this server, and has the current addresses of the others.
            self.is_removed = false;
            let me = self.disk_id();
            self.moved.retain(|disk_id, _| *disk_id == me);
        }
        self.failures = 0;
        self.last_leader = Some((ballot, self.now));
        self.highest_ballot = self.highest_ballot.max(ballot);
        if !matches!(self.role, Role::Follower) {
            self.become_follower();
        }
        answer
    }
}
