//! Runs a single registry member. The test acts as its peers and its disk, and so chooses the order of all events.

use super::*;
use crate::member::record::Accepted;
use quorate_protocol::rpc::registry::ServerStatus;

/// The step of the state with which every registry member starts. Server 1 wrote it.
pub(super) const KNOWN: Step = step(ballot(1, 1), 5);

pub(super) const fn disk(member: u32) -> DiskId {
    DiskId(member as u128)
}

pub(super) const fn ballot(number: u64, member: u32) -> Ballot {
    Ballot { number, member: disk(member) }
}

pub(super) const fn step(ballot: Ballot, number: u64) -> Step {
    Step { ballot, number }
}

/// Returns a state that lists these registry members.
pub(super) fn state(members: impl IntoIterator<Item = u32>) -> State {
    let mut state = State::new(ClusterId(7), Settings::default());
    let registry_members =
        members.into_iter().map(|member| (disk(member), address(member))).collect();
    state.found(registry_members);
    state
}

pub(super) fn accept(step: Step, state: State) -> PeerRequest {
    PeerRequest::Accept(step, Some(Box::new(state)))
}

/// Returns the status of a registry member that has no leader.
pub(super) fn leaderless(peer: u32) -> PeerStatus {
    PeerStatus {
        disk_id: disk(peer),
        cluster: Some(ClusterId(7)),
        leader: None,
        is_registry_member: true,
        step: KNOWN,
    }
}

/// Returns the status of a registry member whose leader is server 1.
pub(super) fn following(peer: u32) -> PeerStatus {
    PeerStatus { leader: Some((KNOWN.ballot, Some(address(1)))), ..leaderless(peer) }
}

/// Returns the status of a server that has no registry.
pub(super) fn empty(peer: u32) -> PeerStatus {
    PeerStatus {
        cluster: None,
        is_registry_member: false,
        step: Step::default(),
        ..leaderless(peer)
    }
}

pub(super) fn remove(member: u32) -> RegistryRequest {
    let server = Some(address(member));
    let command = AdminCommand::RemoveMachine { server, nodes: Default::default() };
    RegistryRequest::Admin { command }
}

pub(super) struct Single {
    pub(super) member: RegistryMember,
    pub(super) now: Moment,
    /// The open request to each peer.
    asks: BTreeMap<u32, (AskId, PeerRequest)>,
    /// The durable record.
    pub(super) disk: Record,
    /// The unfinished writes, while the disk is stalled.
    stalled: Option<Vec<(Ticket, Box<Record>)>>,
    pub(super) answers: BTreeMap<CallId, RegistryResponse>,
    /// The responses to peers, oldest first.
    pub(super) peer_answers: Vec<PeerResponse>,
    pub(super) stop: Option<StopReason>,
    calls: u64,
}

impl Single {
    /// Creates the server `member` with an empty disk. Its list has the servers 1 to `listed`.
    pub(super) fn empty(member: u32, listed: u32) -> Self {
        Self::new(member, listed, Record::empty(disk(member)))
    }

    /// Creates the server `member` as `quorate init` has left it, on the servers 1 to `members`.
    pub(super) fn founder(member: u32, members: u32) -> Self {
        Self::new(member, members, founder_record(member, members))
    }

    /// Creates the server `member` as one of the registry members 1 to `members`.
    pub(super) fn member(member: u32, members: u32) -> Self {
        let accepted = Some(Accepted { step: KNOWN, state: state(1..=members) });
        Self::new(
            member,
            members,
            Record { disk_id: disk(member), promised: KNOWN.ballot, accepted },
        )
    }

    /// Creates server 1 as the leader of `members` servers, of which only `peers` have responded.
    pub(super) fn leader(members: u32, peers: &[u32]) -> Self {
        let mut it = Self::member(1, members);
        it.serve(peers);
        assert!(it.leads());
        it
    }

    fn new(member: u32, listed: u32, record: Record) -> Self {
        let start = Start {
            first_nodes: 1,
            record: record.clone(),
            address: address(member),
            servers: (1..=listed).map(address).collect(),
            new: State::new(ClusterId(7), Settings::default()),
            is_trial: false,
            node_cluster: None,
            has_node: false,
            has_retired_data: false,
        };
        let now = Moment::default();
        Self {
            member: RegistryMember::new(start, SeededRng::new(0), now),
            now,
            asks: BTreeMap::new(),
            disk: record,
            stalled: None,
            answers: BTreeMap::new(),
            peer_answers: Vec::new(),
            stop: None,
            calls: 0,
        }
    }

    pub(super) fn step(&mut self, event: Event) {
        let mut effects = Vec::new();
        self.member.step(self.now, event, &mut effects);
        let mut saves = Vec::new();
        for effect in effects {
            assert!(self.stop.is_none(), "{effect:?} follows the stop");
            match effect {
                Effect::Save(ticket, record) => saves.push((ticket, record)),
                Effect::Reply(call, answer) => {
                    assert!(self.answers.insert(call, *answer).is_none(), "a second reply");
                }
                Effect::PeerReply(_, answer) => self.peer_answers.push(*answer),
                Effect::Ask(ask, _, at, question) => {
                    let peer = at[1..at.len() - 2].parse().unwrap();
                    self.asks.insert(peer, (ask, *question));
                }
                Effect::Stop(why) => self.stop = Some(why),
                Effect::Core(_) => {}
            }
        }
        match &mut self.stalled {
            Some(stalled) => stalled.extend(saves),
            None => self.finish_writes(saves),
        }
    }

    fn finish_writes(&mut self, saves: Vec<(Ticket, Box<Record>)>) {
        for (ticket, record) in saves {
            self.disk = *record;
            self.step(Event::Saved(ticket));
        }
    }

    pub(super) fn stall_disk(&mut self) {
        self.stalled = Some(Vec::new());
    }

    pub(super) fn resume_disk(&mut self) {
        let saves = self.stalled.take().unwrap();
        self.finish_writes(saves);
    }

    /// Advances the time, and then sends one tick.
    pub(super) fn wait(&mut self, span_ms: u64) {
        self.now = self.now + Millis(span_ms);
        self.step(Event::Tick);
    }

    pub(super) fn call(&mut self, request: RegistryRequest) -> CallId {
        self.calls += 1;
        let call = CallId(self.calls);
        self.step(Event::Call(call, request));
        call
    }

    /// Registers a node that never responds, which starts an election.
    pub(super) fn register_node(&mut self) {
        let registering = RegisterRequest {
            address: "n:1".to_owned(),
            disk_id: DiskId(1),
            process: ProcessId(1),
            ..RegisterRequest::default()
        };
        self.call(RegistryRequest::Register { registering });
    }

    /// Whether the call was answered without an error.
    pub(super) fn is_done(&self, call: CallId) -> bool {
        self.answers.get(&call).is_some_and(|answer| answer.error().is_none())
    }

    pub(super) fn status(&mut self) -> ServerStatus {
        let call = self.call(RegistryRequest::Status {});
        let RegistryResponse::Status(status) = &self.answers[&call] else { panic!("no status") };
        ServerStatus::clone(status)
    }

    /// Delivers a request from a peer. Returns the response, unless it waits for the disk.
    pub(super) fn request(&mut self, request: PeerRequest) -> Option<PeerResponse> {
        self.step(Event::PeerRequest(CallId(0), self.disk.disk_id, request));
        self.peer_answers.pop()
    }

    /// Returns the open request to `peer`.
    pub(super) fn asked(&self, peer: u32) -> Option<&PeerRequest> {
        self.asks.get(&peer).map(|(_, request)| request)
    }

    pub(super) fn respond(&mut self, peer: u32, response: PeerResponse) {
        let (ask, _) = self.asks.remove(&peer).expect("the peer was asked");
        self.step(Event::PeerResponse(ask, Ok(response)));
    }

    pub(super) fn report(&mut self, peer: u32, status: PeerStatus) {
        self.respond(peer, PeerResponse::PeerStatus(status));
    }

    pub(super) fn fail(&mut self, peer: u32, silence: Silence) {
        let (ask, _) = self.asks.remove(&peer).expect("the peer was asked");
        self.step(Event::PeerResponse(ask, Err(silence)));
    }

    /// Lets `peers` agree to everything, until no request to them is open. No time passes.
    pub(super) fn serve(&mut self, peers: &[u32]) {
        self.wait(0);
        for _ in 0..100 {
            let Some(&peer) = peers.iter().find(|peer| self.asks.contains_key(peer)) else {
                return;
            };
            let response = match self.asks[&peer].1 {
                PeerRequest::Poll(..) => PeerResponse::PeerStatus(leaderless(peer)),
                PeerRequest::Promise(_) => PeerResponse::Promised(None),
                PeerRequest::Accept(..) | PeerRequest::Join(..) => PeerResponse::Done,
            };
            self.respond(peer, response);
        }
        panic!("the requests do not end");
    }

    /// Answers every poll with `status`, and lets other requests time out. Returns the time in milliseconds until the
    /// server starts a campaign, or `None` if it starts none within 300 ms.
    pub(super) fn time_to_campaign(&mut self, status: impl Fn(u32) -> PeerStatus) -> Option<u64> {
        self.wait(0);
        for waited_ms in (0..300).step_by(5) {
            for peer in Vec::from_iter(self.asks.keys().copied()) {
                match self.asks[&peer].1 {
                    _ if self.is_candidate() => {}
                    PeerRequest::Poll(..) => self.report(peer, status(peer)),
                    _ => self.fail(peer, Silence::Timeout),
                }
            }
            if self.is_candidate() {
                return Some(waited_ms);
            }
            self.wait(5);
        }
        None
    }

    pub(super) fn is_candidate(&self) -> bool {
        matches!(self.member.role, Role::Candidate(_))
    }

    pub(super) fn leads(&self) -> bool {
        self.member.core().is_some()
    }

    /// Returns the registry members in the durable state.
    pub(super) fn members(&self) -> Vec<u128> {
        self.disk.registry_members().unwrap().keys().map(|disk_id| disk_id.0).collect()
    }
}
