//! Elections: the server surveys every registered node, chooses among the members that respond, and appoints the winner
//! before it notifies any other node.
//!
//! An election proceeds in rounds, each of which surveys the nodes. A round needs responses from `r(n)` members, to
//! take over their logs, and from enough nodes to hold the required copies of a write. The server then proposes a view
//! under a new epoch and appoints its coordinator. If that fails, the server appoints the next candidate under another
//! epoch. If too few nodes respond, the election waits and surveys again.
//!
//! An election normally ends with a new view. An election that was triggered by reports of a silent coordinator is
//! cancelled if that coordinator is back in contact and has not resigned.
//!
//! If there is no view, the same procedure finds a first coordinator, which has nothing to take over.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{Epoch, NodeId};
use quorate_protocol::invariant;
use quorate_protocol::rpc::appoint::{AppointRefused, Appointment, Survey};
use quorate_protocol::seeded::SeededRng;
use quorate_protocol::time::{Millis, Moment};
use quorate_protocol::view::{MEMBERS_MAX, Members, View};

use super::effect::Effect;
use super::event::{NotAppointed, Silence, SurveyId};
use super::state::{Ended, Kind};
use super::survey::Fitness;
use super::{Core, START_RETRY_INTERVAL, SURVEY_RETRY_INTERVAL};

/// An election counts as stuck after this multiple of `suspect_after`. The cause may then be this server's own network.
const STUCK_AFTER_SUSPECTS: u64 = 4;

/// The state of one election, until its winner has accepted.
#[derive(Debug)]
pub(super) struct Election {
    pub(super) cause: Cause,
    since: Moment,
    /// The vote of each reporter.
    pub(super) votes: BTreeMap<NodeId, NodeId>,
    /// Nodes that resigned or failed to activate a view. They are chosen only if there is no other candidate.
    pub(super) last_resort: BTreeSet<NodeId>,
    /// The current coordinator, after a failed membership change. If it responds, it is reappointed with the previous
    /// members. `None` once that is no longer possible.
    pub(super) to_restore: Option<NodeId>,
    /// Nodes whose appointment failed. They are skipped until all others were tried.
    pub(super) tried: BTreeSet<NodeId>,
    asked_at: Moment,
    /// The outcome for each node that was surveyed in this round. `None` until its response arrives.
    pub(super) answers: BTreeMap<NodeId, Option<Fitness>>,
    /// The response of each node that responded.
    surveys: BTreeMap<NodeId, Survey>,
    phase: Phase,
}

/// The reason for an election.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    /// `r(n)` members reported the coordinator.
    Reported,
    /// The coordinator resigned or restarted, which ends its epoch.
    Vacant,
    /// A proposal was not activated in time. It can still be activated until it is replaced.
    TimedOut,
    /// There is no view at all.
    Start,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// The round's responses are arriving.
    Surveying { until: Moment },
    /// Too few nodes responded, and the election is waiting before the next round.
    Resting { until: Moment },
    /// The winner has not answered its appointment yet.
    Appointing,
}

/// The decision on whether the current coordinator keeps its role. If it does, the election ends without a new
/// coordinator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Incumbent {
    Stays,
    /// The decision depends on the incumbent's response, which has not arrived yet.
    Awaited,
    /// The incumbent has no advantage over other candidates.
    Competes,
}

impl Election {
    pub(super) fn new(cause: Cause, since: Moment) -> Self {
        Self {
            cause,
            since,
            votes: BTreeMap::new(),
            last_resort: BTreeSet::new(),
            to_restore: None,
            tried: BTreeSet::new(),
            asked_at: since,
            answers: BTreeMap::new(),
            surveys: BTreeMap::new(),
            phase: Phase::Resting { until: since },
        }
    }

    /// Whether the election is waiting for the response to an appointment.
    pub(super) fn is_appointing(&self) -> bool {
        self.phase == Phase::Appointing
    }

    /// Returns a node's outcome in this round, or `None` while its survey is outstanding.
    fn fitness(&self, node: NodeId) -> Option<Fitness> {
        self.answers.get(&node).copied().flatten()
    }

    /// Returns the nodes whose outcome passes `test`.
    fn answered(&self, test: impl Fn(Fitness) -> bool) -> Members {
        let passes = |fitness: &Option<Fitness>| fitness.is_some_and(&test);
        self.answers.iter().filter(|(_, it)| passes(it)).map(|(node, _)| *node).collect()
    }

    /// Returns the nodes whose survey is still outstanding.
    fn unanswered(&self) -> Members {
        self.answers.iter().filter(|(_, it)| it.is_none()).map(|(node, _)| *node).collect()
    }

    /// The nodes that may coordinate and were not tried yet.
    fn candidates(&self) -> Members {
        self.answered(|it| it == Fitness::Fit).filter(|node| !self.tried.contains(&node))
    }

    /// The last log entry of a node that answered.
    fn position(&self, node: NodeId) -> EntryId {
        self.surveys.get(&node).map(|survey| survey.position).unwrap_or_default()
    }

    /// Returns the candidate with the most votes. Among equals, prefers one that has caught up and then, if there are no
    /// votes, the most up-to-date log. Ties are broken at random. Nodes in `last_resort` rank below all others.
    fn choose(&self, candidates: &Members, rng: &mut SeededRng) -> Option<NodeId> {
        let rank = |node: NodeId| {
            let votes = self.votes.values().filter(|vote| **vote == node).count();
            let held = self.votes.is_empty().then(|| self.position(node));
            let has_caught_up = self.surveys.get(&node).is_some_and(|it| !it.is_catching_up);
            (!self.last_resort.contains(&node), votes, has_caught_up, held)
        };
        let best = candidates.iter().map(rank).max()?;
        let tied: Vec<_> = candidates.iter().filter(|node| rank(*node) == best).collect();
        rng.pick(&tied).copied()
    }
}

impl Core {
    /// Starts an election. A running election is replaced, but its votes are kept.
    pub(super) fn elect(&mut self, mut election: Election) {
        if let Some(running) = self.election.take().filter(|it| it.cause != Cause::Start) {
            let mut votes = running.votes;
            votes.append(&mut election.votes);
            election.votes = votes;
            election.last_resort.extend(running.last_resort);
        }
        self.reports = None;
        self.election = Some(election);
        self.survey();
    }

    /// Whether an election is stuck because calls to nodes time out. Another server may reach those nodes.
    #[must_use]
    pub fn reaches_too_few_nodes(&self) -> bool {
        let Some(election) = &self.election else { return false };
        let stuck_after = self.state.settings.suspect_after_ms.times(STUCK_AFTER_SUSPECTS);
        let timed_out = election.answered(|it| it == Fitness::Silent(Silence::Timeout));
        let silent = timed_out.union(&election.unanswered());
        let has_failed = matches!(election.phase, Phase::Resting { .. });
        has_failed && !silent.is_empty() && self.now >= election.since + stuck_after
    }

    /// Looks for a first coordinator, preferring any node other than `failed`.
    pub(super) fn find_first_coordinator(&mut self, failed: Option<NodeId>) {
        if self.state.directory.is_empty() {
            self.election = None;
            return;
        }
        let mut election = Election::new(Cause::Start, self.now);
        election.tried.extend(failed);
        self.elect(election);
    }

    /// Called when a node registers. If an election is waiting between rounds, it surveys again now.
    pub(super) fn retry_survey(&mut self) {
        if self.election.as_ref().is_some_and(|it| matches!(it.phase, Phase::Resting { .. })) {
            self.survey();
        }
    }

    /// Surveys every registered node.
    fn survey(&mut self) {
        let Some(mut election) = self.election.take() else { return };
        let nodes: Vec<NodeId> = self.state.directory.keys().copied().collect();
        self.last_survey = SurveyId(self.last_survey.0 + 1);
        let places = self.addresses(nodes.iter().copied());
        // A survey reveals no decision, so it does not wait for the disk.
        self.immediate.push(Effect::Survey(self.last_survey, places));
        election.asked_at = self.now;
        election.answers = nodes.into_iter().map(|node| (node, None)).collect();
        election.surveys.clear();
        let until = self.now + self.state.settings.suspect_after_ms;
        election.phase = Phase::Surveying { until };
        self.election = Some(election);
    }

    /// Handles a node's response to a survey, or its absence. Counts the response only if it belongs to the current
    /// round.
    pub(super) fn surveyed(&mut self, id: SurveyId, node: NodeId, result: Result<Survey, Silence>) {
        if !self.state.directory.contains_key(&node) {
            return;
        }
        let survey = result.clone().unwrap_or_default();
        let Some(fitness) = self.judge(node, result) else { return };
        let Some(election) = &mut self.election else { return };
        let surveying = matches!(election.phase, Phase::Surveying { .. });
        if surveying && self.last_survey == id && election.answers.contains_key(&node) {
            election.answers.insert(node, Some(fitness));
            election.surveys.insert(node, survey);
            self.conclude(false);
        }
    }

    /// Ends a round, or a wait between rounds, that has timed out.
    pub(super) fn tick_election(&mut self) {
        let Some(election) = &self.election else { return };
        match election.phase {
            Phase::Surveying { until } if self.now >= until => self.conclude(true),
            Phase::Resting { until } if self.now >= until => {
                let may_stay = self.incumbent_may_stay(election);
                let asked_at = election.asked_at;
                let incumbent = self.state.active.as_ref().map(|view| view.coordinator);
                let heard = incumbent.and_then(|node| self.last_contact.get(&node));
                if may_stay && heard.is_some_and(|heard| *heard > asked_at) {
                    // The coordinator is back, and nothing was announced. Members will report it again if necessary.
                    self.election = None;
                } else {
                    self.survey();
                }
            }
            _ => {}
        }
    }

    /// Acts on the responses so far, if there are enough. `closed` means that no more will arrive.
    fn conclude(&mut self, closed: bool) {
        let Some(election) = &mut self.election else { return };
        let mut awaited = if closed { Members::default() } else { election.unanswered() };
        let Some(active) = self.state.active.clone() else {
            if awaited.is_empty() {
                if election.candidates().is_empty() {
                    election.tried.clear();
                }
                self.appoint_first();
            }
            return;
        };
        if election.cause == Cause::Reported {
            // The coordinator was reported as silent, so do not wait for its response.
            awaited = awaited.without(active.coordinator);
        }
        let awaits_member = awaited.iter().any(|node| active.members.contains(node));
        let has_candidate = election.candidates().iter().any(|node| active.members.contains(node));
        if !awaits_member && !has_candidate {
            // All candidates were tried. Those that still answer may be tried again.
            election.tried.clear();
        }
        match self.incumbent_after_failed_change(&active, closed) {
            Incumbent::Stays => return self.restore_members(&active),
            Incumbent::Awaited => return,
            Incumbent::Competes => self.give_up_restoring(),
        }
        match self.incumbent_of_two(&active, closed) {
            Incumbent::Stays => {
                self.election = None;
                return;
            }
            Incumbent::Awaited => return,
            Incumbent::Competes => {}
        }
        if awaits_member {
            return;
        }
        let nomination = if self.waits_for_restarts(&active) { None } else { self.nominate() };
        match nomination {
            Some(nomination) => self.appoint_elected(nomination),
            // Wait for non-members only if they are needed. A node that is permanently gone must not slow down every
            // election.
            None if !awaited.is_empty() => {}
            None => self.ask_again(SURVEY_RETRY_INTERVAL),
        }
    }

    /// Whether to wait briefly for more members. After a restart of the whole cluster, members register one by one, and
    /// waiting keeps the late ones in the view.
    fn waits_for_restarts(&self, active: &View) -> bool {
        self.election.as_ref().is_some_and(|election| {
            let present = election.answered(Fitness::counts);
            election.cause == Cause::Vacant
                && self.state.ended == Some(Ended::Restarted)
                && self.now < election.since + self.state.settings.voting_window_ms
                && !active.members.iter().all(|node| present.contains(node))
        })
    }

    /// After a failed membership change, the incumbent stays with the old members, provided that it responds.
    fn incumbent_after_failed_change(&self, active: &View, closed: bool) -> Incumbent {
        let Some(election) = &self.election else { return Incumbent::Competes };
        let Some(incumbent) = election.to_restore else { return Incumbent::Competes };
        match election.fitness(incumbent) {
            Some(Fitness::Fit) if self.state.copies().allows(&active.members) => Incumbent::Stays,
            None if !closed => Incumbent::Awaited,
            _ => Incumbent::Competes,
        }
    }

    /// Ends the election, and proposes the old members under the incumbent again.
    fn restore_members(&mut self, active: &View) {
        let Some(incumbent) = self.election.take().and_then(|it| it.to_restore) else { return };
        self.propose(active.members.clone(), incumbent, Kind::Restored);
        self.appoint();
    }

    fn give_up_restoring(&mut self) {
        if let Some(election) = &mut self.election {
            election.to_restore = None;
        }
    }

    /// Decides whether the coordinator of a two-member view keeps its role. With two members, one report is enough to
    /// start an election, so the two could keep deposing each other. The coordinator therefore stays while the server
    /// is in contact with it, unless it answers no survey for as long as makes a node unreachable.
    fn incumbent_of_two(&mut self, active: &View, closed: bool) -> Incumbent {
        let Some(election) = &self.election else { return Incumbent::Competes };
        if !self.incumbent_may_stay(election) || active.members.len() != 2 {
            return Incumbent::Competes;
        }
        let is_alive = match election.fitness(active.coordinator) {
            None if !closed => return Incumbent::Awaited,
            // A timeout does not prove that the coordinator is down, so check whether it was in contact recently.
            None | Some(Fitness::Silent(Silence::Timeout)) => {
                let asked_at = election.asked_at;
                let limit = self.state.settings.unreachable_after();
                let recent = self.unanswered.filter(|(_, last)| asked_at < *last + limit);
                let first = recent.map_or(asked_at, |(first, _)| first);
                self.unanswered = Some((first, asked_at));
                self.is_in_contact(active.coordinator) && self.now < first + limit
            }
            Some(fitness) => {
                self.unanswered = None;
                fitness.counts()
            }
        };
        if is_alive { Incumbent::Stays } else { Incumbent::Competes }
    }

    /// Returns whether the coordinator is allowed to keep its role if it is back in contact. This requires that the
    /// election was triggered by reports, and that the coordinator has not resigned or restarted.
    fn incumbent_may_stay(&self, election: &Election) -> bool {
        election.cause == Cause::Reported && self.state.ended.is_none()
    }

    /// Whether a node was in contact recently. A live coordinator reports every `update_interval`.
    pub(super) fn is_in_contact(&self, node: NodeId) -> bool {
        let settings = &self.state.settings;
        let span = settings.update_interval_ms.0 + settings.suspect_after_ms.0;
        self.had_contact_within(node, Millis(span))
    }

    /// Whether the node was in contact within the last `span`.
    pub(super) fn had_contact_within(&self, node: NodeId, span: Millis) -> bool {
        self.last_contact.get(&node).is_some_and(|last| self.now.since(*last) <= span)
    }

    /// Ends a round without a result, and starts the next round after `pause`. If a node responded that it has not
    /// registered, its registration may be about to complete. In that case the delay starts shorter, and grows with the
    /// election's age.
    fn ask_again(&mut self, pause: Millis) {
        let Some(election) = &mut self.election else { return };
        let is_early = !election.answered(|it| it == Fitness::Unready).is_empty();
        let pause = if is_early { self.now.since(election.since).min(pause) } else { pause };
        election.phase = Phase::Resting { until: self.now + pause };
    }

    /// Returns the best candidate that has not been tried yet, and the members of its view. Returns `None` if there are
    /// not enough responses.
    fn nominate(&mut self) -> Option<(NodeId, Members)> {
        let election = self.election.as_mut()?;
        let state = &self.state;
        let old = state.members();
        let present = election.answered(Fitness::counts).filter(|node| old.contains(node));
        if present.len() < old.takeover_quorum() {
            return None;
        }
        let is_removed = |node| state.directory.is_removed(node);
        election.last_resort.extend(old.filter(is_removed).iter());
        let candidates = election.candidates().filter(|node| old.contains(node));
        let winner = election.choose(&candidates, &mut self.rng)?;
        // Include the other nodes however far they lag. The new coordinator brings them up to date.
        let others = election.answered(|it| it == Fitness::Fit);
        let stays = |node| state.directory.get(&node).is_some_and(|known| !known.removed);
        let others = others.filter(|node| !old.contains(node) && stays(node));
        let live: Members = present.iter().chain(others.iter()).take(MEMBERS_MAX).collect();
        // Removed members stay only if there would otherwise be too few members.
        let staying = live.filter(|node| !is_removed(node) || node == winner);
        Some((winner, state.fill(&staying).or_else(|| state.fill(&live))?))
    }

    /// Proposes the view of a winner under a new epoch, and appoints it.
    fn appoint_elected(&mut self, (winner, members): (NodeId, Members)) {
        let Some(election) = &mut self.election else { return };
        election.phase = Phase::Appointing;
        let incumbent = self.state.active.as_ref().and_then(|it| election.fitness(it.coordinator));
        self.state.journal.note_election(&election.votes, incumbent.is_some_and(Fitness::counts));
        invariant!(self.state.members().contains(winner), "INV-S4: {winner} is not a member");
        self.propose(members, winner, Kind::Elected);
        self.appoint();
    }

    /// Appoints the first coordinator of a new cluster: the lowest node that has responded. The others become members.
    fn appoint_first(&mut self) {
        let Some(election) = &mut self.election else { return };
        let fit = election.answered(|it| it == Fitness::Fit);
        let fit = fit.filter(|node| self.state.directory.contains_key(&node));
        let first = fit.iter().find(|node| !election.tried.contains(node));
        let followers: Members = fit.iter().take(MEMBERS_MAX - 1).collect();
        let members = first.and_then(|first| self.state.fill(&followers.with(first)));
        let Some((first, members)) = first.zip(members).filter(|_| fit.len() >= self.first_nodes)
        else {
            election.tried.clear();
            return self.ask_again(START_RETRY_INTERVAL);
        };
        election.phase = Phase::Appointing;
        self.propose(members, first, Kind::First);
        self.appoint();
    }

    /// Proposes a view under a new epoch and starts its activation deadline.
    pub(super) fn propose(&mut self, members: Members, coordinator: NodeId, kind: Kind) -> View {
        let view = self.change().propose(coordinator, members, kind);
        self.restart_deadline();
        view
    }

    /// Sends the proposed coordinator its appointment.
    pub(super) fn appoint(&mut self) {
        let Some(proposed) = &self.state.proposed else { return };
        let node = proposed.view.coordinator;
        let appointment = Appointment {
            cluster: self.state.cluster,
            view: proposed.view.clone(),
            active: self.state.members(),
            nodes: self.state.directory.clone(),
            settings: self.state.settings.clone(),
        };
        let address = self.state.directory[&node].address.clone();
        self.deferred.push(Effect::Appoint(node, address, Box::new(appointment)));
    }

    /// Handles an appointed node's response, or its absence.
    pub(super) fn appointed(&mut self, epoch: Epoch, result: Result<(), NotAppointed>) {
        let Some(proposed) = &self.state.proposed else { return };
        let node = proposed.view.coordinator;
        if proposed.view.epoch != epoch {
            return;
        }
        match result {
            Ok(()) => {
                self.last_contact.insert(node, self.now);
                self.appointment_accepted();
                // Notify the other nodes only now, because the winner must be notified first.
                self.announce();
            }
            // Ignore the error, because a later call from the node has already shown that it accepted.
            Err(_) if self.activation.as_ref().is_some_and(|it| it.accepted) => {}
            Err(why) => self.not_appointed(node, why),
        }
    }

    /// The proposed coordinator has accepted, which ends the election.
    pub(super) fn appointment_accepted(&mut self) {
        if let Some(activation) = &mut self.activation {
            activation.accepted = true;
        }
        if self.election.as_ref().is_some_and(Election::is_appointing) {
            self.election = None;
        }
    }

    fn not_appointed(&mut self, node: NodeId, why: NotAppointed) {
        if let NotAppointed::Refused(AppointRefused::Promised { promised }) = why
            && self.check_epoch(promised.epoch).is_err()
        {
            return;
        }
        let timed_out = matches!(why, NotAppointed::Unreachable(Silence::Timeout));
        let fitness = match why {
            NotAppointed::Unreachable(silence) => Some(Fitness::Silent(silence)),
            NotAppointed::Refused(AppointRefused::LostData) => {
                if self.state.active.is_some() {
                    self.mark(node);
                }
                Some(Fitness::LostData)
            }
            NotAppointed::Refused(AppointRefused::Stopping) => Some(Fitness::Leaving),
            NotAppointed::Refused(_) => None,
        };
        let Some(election) = self.election.as_mut().filter(|it| it.is_appointing()) else {
            return self.fail_proposal();
        };
        election.tried.insert(node);
        // A first coordinator that did not answer may only be slow. The next survey shows whether it is gone.
        let may_be_slow = election.cause == Cause::Start && timed_out;
        if fitness.is_some() && !may_be_slow {
            election.answers.insert(node, fitness);
        }
        if election.cause == Cause::Start {
            self.failures = self.failures.saturating_add(1);
            self.withdraw();
            return self.appoint_first();
        }
        match self.nominate() {
            Some(next) => self.appoint_elected(next),
            None => self.ask_again(SURVEY_RETRY_INTERVAL),
        }
    }
}
