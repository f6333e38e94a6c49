//! Tests several registry members together. Messages and disk writes take no time, unless a test holds them back.

mod single;
mod campaigns;
mod first_start;
mod followers;
mod leaders;
mod membership;
mod requests;
mod slow_disks;
mod waiting_for;

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::ids::ProcessId;
use quorate_protocol::rpc::registry::{AdminCommand, RegisterRequest, SettingChange};

use super::*;

/// A duration longer than any timeout.
const LONG: Millis = Millis(2_000);

#[derive(Default)]
struct World {
    now: Moment,
    registry_members: BTreeMap<u32, RegistryMember>,
    /// The record that each server has on disk.
    disks: BTreeMap<u32, Record>,
    /// The servers that are partitioned from the others.
    away: BTreeSet<u32>,
    /// The responses to calls, by server and call.
    answers: BTreeMap<(u32, CallId), RegistryResponse>,
    stopped: BTreeSet<u32>,
    /// The effects of servers that received a request, still to be performed.
    later: Vec<(u32, Effect)>,
    calls: u64,
}

fn address(member: u32) -> String {
    format!("s{member}:1")
}

/// Returns the record that `quorate init` gives to one of the servers 1 to `members`.
fn founder_record(member: u32, members: u32) -> Record {
    let accepted = record::Accepted { step: Step::default(), state: single::state(1..=members) };
    Record { accepted: Some(accepted), ..Record::empty(single::disk(member)) }
}

impl World {
    /// Creates the servers of a cluster that `quorate init` has just founded.
    fn new(registry_members: u32) -> Self {
        let mut world = Self::default();
        for member in 1..=registry_members {
            world.disks.insert(member, founder_record(member, registry_members));
            world.start(member, registry_members);
        }
        world
    }

    fn start(&mut self, member: u32, of: u32) {
        let start = Start {
            first_nodes: 1,
            record: self.disks[&member].clone(),
            address: address(member),
            servers: (1..=of).map(address).collect(),
            new: State::new(ClusterId(7), Settings::default()),
            is_trial: false,
            node_cluster: None,
            has_node: false,
            has_retired_data: false,
        };
        let rng = SeededRng::new(u64::from(member));
        self.registry_members.insert(member, RegistryMember::new(start, rng, self.now));
    }

    fn wait(&mut self, span: Millis) {
        let end = self.now + span;
        while self.now < end {
            self.now = self.now + Millis(10);
            for member in self.registry_members.keys().copied().collect::<Vec<_>>() {
                self.step(member, Event::Tick);
            }
        }
    }

    fn step(&mut self, member: u32, event: Event) {
        let Some(it) = self.registry_members.get_mut(&member) else { return };
        let mut effects = Vec::new();
        it.step(self.now, event, &mut effects);
        self.carry_out(member, effects);
        while let Some((member, effect)) = self.later.pop() {
            self.carry_out(member, vec![effect]);
        }
    }

    fn carry_out(&mut self, member: u32, effects: Vec<Effect>) {
        for effect in effects {
            match effect {
                Effect::Save(ticket, record) => {
                    self.disks.insert(member, *record);
                    self.step(member, Event::Saved(ticket));
                }
                Effect::Reply(call, answer) => {
                    self.answers.insert((member, call), *answer);
                }
                Effect::Ask(ask, to, address, question) => {
                    let said = self.ask(member, to, &address, *question);
                    self.step(member, Event::PeerResponse(ask, said));
                }
                Effect::Stop(_) => {
                    self.stopped.insert(member);
                }
                Effect::PeerReply(..) | Effect::Core(_) => {}
            }
        }
    }

    /// Delivers one request, which is answered before anything else happens.
    fn ask(
        &mut self,
        from: u32,
        to: DiskId,
        address: &str,
        question: PeerRequest,
    ) -> Result<PeerResponse, Silence> {
        let asked: u32 = address[1..address.len() - 2].parse().unwrap();
        if self.away.contains(&from) || self.away.contains(&asked) {
            return Err(Silence::Timeout);
        }
        let now = self.now;
        let member = self.registry_members.get_mut(&asked).ok_or(Silence::NoListener)?;
        let mut effects = Vec::new();
        member.step(now, Event::PeerRequest(CallId(0), to, question), &mut effects);
        let mut said = None;
        while let Some(effect) = effects.pop() {
            match effect {
                Effect::Save(ticket, record) => {
                    self.disks.insert(asked, *record);
                    member.step(now, Event::Saved(ticket), &mut effects);
                }
                Effect::PeerReply(_, it) => said = Some(*it),
                Effect::Stop(_) => drop(self.stopped.insert(asked)),
                other => self.later.push((asked, other)),
            }
        }
        said.ok_or(Silence::Timeout)
    }

    fn call(&mut self, member: u32, request: RegistryRequest) -> Option<RegistryResponse> {
        self.calls += 1;
        let call = CallId(self.calls);
        self.step(member, Event::Call(call, request));
        self.answers.get(&(member, call)).cloned()
    }

    fn leaders(&self) -> Vec<u32> {
        let leads = |(member, it): (&u32, &RegistryMember)| it.core().map(|_| *member);
        self.registry_members.iter().filter_map(leads).collect()
    }

    /// Returns the disk ids that the leader's state lists.
    fn named(&self) -> Vec<u128> {
        let [leader] = self.leaders()[..] else { panic!("{:?} lead", self.leaders()) };
        self.registry_members[&leader]
            .record()
            .registry_members()
            .unwrap()
            .keys()
            .map(|disk_id| disk_id.0)
            .collect()
    }
}

fn set(value: &str) -> RegistryRequest {
    let name = "heartbeat".to_owned();
    let value = value.to_owned();
    RegistryRequest::Set { change: SettingChange { name, value } }
}

#[test]
fn a_first_leader_needs_all_servers() {
    let mut world = World::new(3);
    world.away.insert(3);
    world.wait(LONG);
    assert!(world.leaders().is_empty());
    assert!(world.disks.values().all(Record::is_empty));
    world.away.clear();
    world.wait(LONG);
    assert_eq!(world.named(), [1, 2, 3]);
}

#[test]
fn empty_servers_found_nothing() {
    let mut world = World::default();
    for member in 1..=3 {
        world.disks.insert(member, Record::empty(single::disk(member)));
        world.start(member, 3);
    }
    world.wait(LONG);
    assert!(world.disks.values().all(|record| record.accepted.is_none()));
    assert!(!world.registry_members.values().any(RegistryMember::is_called));
}

#[test]
fn a_new_leader_knows_what_the_last_one_has_answered() {
    let mut world = World::new(3);
    world.wait(LONG);
    let [first] = world.leaders()[..] else { panic!("one leads") };
    assert!(matches!(world.call(first, set("70ms")), Some(RegistryResponse::Set(Ok(_)))));
    world.registry_members.remove(&first);
    world.wait(Millis(200));
    let [next] = world.leaders()[..] else { panic!("one leads") };
    assert_eq!(world.registry_members[&next].settings().heartbeat_ms, Millis(70));
    // Without a majority, no server leads.
    world.registry_members.remove(&next);
    world.wait(LONG);
    assert!(world.leaders().is_empty());
}

#[test]
fn an_isolated_leader_answers_nothing_that_a_node_relies_on() {
    let mut world = World::new(3);
    world.wait(LONG);
    let [first] = world.leaders()[..] else { panic!("one leads") };
    world.away.insert(first);
    // The leader does not know yet that it is isolated, but it answers nothing, not even a read.
    assert!(world.call(first, set("70ms")).is_none());
    assert!(world.call(first, RegistryRequest::Settings {}).is_none());
    world.wait(LONG);
    let leaders = world.leaders();
    assert!(leaders.len() == 1 && leaders != [first], "{leaders:?}");
    let is_refused = |answer: &RegistryResponse| answer.is_not_leading();
    assert!(world.answers.values().all(is_refused), "{:?}", world.answers);
    // The state that only the isolated leader wrote is discarded.
    world.away.clear();
    world.wait(LONG);
    assert!(
        world.registry_members.values().all(|member| member.settings().heartbeat_ms != Millis(70))
    );
}

#[test]
fn an_isolated_server_disturbs_nobody() {
    let mut world = World::new(3);
    world.wait(LONG);
    let leaders = world.leaders();
    let alone = (1..=3).find(|member| !leaders.contains(member)).unwrap();
    world.away.insert(alone);
    world.wait(LONG);
    world.away.clear();
    world.wait(LONG);
    assert_eq!(world.leaders(), leaders);
}

#[test]
fn an_emptied_server_has_no_vote_until_it_has_joined_again() {
    let mut world = World::new(3);
    world.wait(LONG);
    let [first] = world.leaders()[..] else { panic!("one leads") };
    let others: Vec<u32> = (1..=3).filter(|member| *member != first).collect();
    // One server's disk is emptied while the leader is partitioned. The newest state may now be only on the leader's
    // disk.
    world.away.insert(first);
    world.disks.insert(others[0], Record::empty(DiskId(9)));
    world.start(others[0], 3);
    world.wait(LONG);
    assert!(world.leaders().is_empty(), "one of three is no majority");
    // Once the leader is back, it first removes the old disk and then adds the new one.
    world.away.clear();
    world.wait(LONG);
    let named = world.named();
    assert!(named.len() == 3 && named.contains(&9), "{named:?}");
    assert!(!named.contains(&u128::from(others[0])), "{named:?}");
}

#[test]
fn another_server_takes_the_place_of_one_that_is_gone() {
    let mut world = World::new(3);
    world.wait(LONG);
    let [leader] = world.leaders()[..] else { panic!("one leads") };
    let gone = (1..=3).find(|member| *member != leader).unwrap();
    let replace = || RegistryRequest::Admin {
        command: AdminCommand::ReplaceServer { old: address(gone), new: address(4) },
    };
    let alive = world.call(leader, replace());
    assert!(
        matches!(alive, Some(RegistryResponse::Admin(Err(RegistryError::BadCommand { .. })))),
        "{alive:?}"
    );
    world.registry_members.remove(&gone);
    world.wait(LONG);
    // The new server has the same list as the others, without its own address.
    world.disks.insert(4, Record::empty(DiskId(4)));
    world.start(4, 3);
    world.wait(LONG);
    assert_eq!(world.named().len(), 3, "it has no place yet");
    let replaced = world.call(leader, replace());
    assert!(matches!(replaced, Some(RegistryResponse::Admin(Ok(())))), "{replaced:?}");
    world.wait(LONG);
    assert!(world.named().contains(&4), "{:?}", world.named());
    assert!(!world.named().contains(&u128::from(gone)));
}

#[test]
fn a_server_that_moved_is_found_by_the_list() {
    let mut world = World::new(3);
    world.wait(LONG);
    let [leader] = world.leaders()[..] else { panic!("one leads") };
    let moves = (1..=3).find(|member| *member != leader).unwrap();
    world.registry_members.remove(&moves);
    let record = world.disks[&moves].clone();
    world.disks.insert(5, record);
    for member in [leader, 6 - leader - moves, 5] {
        world.start(member, 5);
    }
    world.wait(LONG);
    let [leader] = world.leaders()[..] else { panic!("one leads") };
    let state = &world.registry_members[&leader].record().accepted.as_ref().unwrap().state;
    assert_eq!(state.registry_members[&DiskId(u128::from(moves))], address(5));
    assert!(state.servers.contains(&address(5)) && !state.servers.contains(&address(moves)));
}

#[test]
fn only_a_confirmed_leader_reports_a_lost_state() {
    let mut world = World::new(3);
    world.wait(LONG);
    let [first] = world.leaders()[..] else { panic!("one leads") };
    let register_new = |node| RegistryRequest::Register {
        registering: RegisterRequest {
            address: "n:1".to_owned(),
            disk_id: DiskId(1),
            process: ProcessId(1),
            identity: Some(quorate_protocol::rpc::registry::Identity {
                node: quorate_protocol::ids::NodeId(node),
                cluster: ClusterId(7),
                ..Default::default()
            }),
            ..RegisterRequest::default()
        },
    };
    // An unconfirmed leader must not stop when it sees an unknown node id, because a newer leader may have issued that
    // id.
    world.away.insert(first);
    assert!(world.call(first, register_new(40)).is_none());
    world.wait(LONG);
    assert!(world.stopped.is_empty(), "{:?}", world.stopped);
    // If a confirmed leader never issued the id, its state was lost.
    let [next] = world.leaders()[..] else { panic!("one leads") };
    world.call(next, register_new(40));
    world.wait(Millis(100));
    assert!(world.stopped.contains(&next));
}

#[test]
fn a_promise_that_comes_late_counts_for_no_later_ballot() {
    let mut world = World::new(3);
    world.wait(LONG);
    let mut member = world.registry_members.remove(&2).unwrap();
    let now = world.now;
    // Asks both other servers for their promises, and returns the two requests.
    let campaign = |member: &mut RegistryMember| {
        let best = member.record().accepted.clone().unwrap();
        member.start_campaign(Box::new(best));
        let mut effects = Vec::new();
        member.step(now, Event::Tick, &mut effects);
        let [Effect::Save(ticket, _)] = effects[..] else { panic!("{effects:?}") };
        member.step(now, Event::Saved(ticket), &mut effects);
        let ask = |effect| match effect {
            Effect::Ask(ask, ..) => Some(ask),
            _ => None,
        };
        effects.into_iter().filter_map(ask).collect::<Vec<_>>()
    };
    let answer = |member: &mut RegistryMember, ask, said| {
        member.step(now, Event::PeerResponse(ask, Ok(said)), &mut Vec::new());
    };
    let late = campaign(&mut member);
    let promised = Ballot { number: 5, member: DiskId(3) };
    answer(&mut member, late[1], PeerResponse::Refused(promised));
    let asked = campaign(&mut member);
    assert_eq!(member.record().promised.number, 6);
    // The state in a late promise may be outdated.
    answer(&mut member, late[0], PeerResponse::Promised(None));
    assert!(matches!(member.role, Role::Candidate(_)), "the candidate keeps asking");
    answer(&mut member, asked[0], PeerResponse::Promised(None));
    assert!(matches!(member.role, Role::Leader(_)));
}

#[test]
fn implausible_ballots_are_refused() {
    let mut world = World::new(3);
    let ballot = Ballot { number: u64::MAX, member: DiskId(2) };
    let said = world.ask(2, DiskId(1), &address(1), PeerRequest::Promise(ballot));
    assert!(matches!(said, Ok(PeerResponse::Refused(..))), "{said:?}");
    assert!(world.registry_members[&1].record().promised < ballot);
}

impl World {
    fn admin(&mut self, command: AdminCommand) -> Result<(), RegistryError> {
        let [leader] = self.leaders()[..] else { panic!("{:?} lead", self.leaders()) };
        match self.call(leader, RegistryRequest::Admin { command }) {
            Some(RegistryResponse::Admin(answer)) => answer,
            other => panic!("{other:?}"),
        }
    }

    fn votes(&mut self) -> Vec<bool> {
        match self.call(self.leaders()[0], RegistryRequest::Status {}) {
            Some(RegistryResponse::Status(status)) => {
                status.servers.iter().map(|it| it.votes).collect()
            }
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn the_registry_grows_from_one_to_five_and_back_also_without_the_leader() {
    let mut world = World::new(1);
    world.wait(LONG);
    for member in 2..=5 {
        let add = AdminCommand::AddServer { address: address(member) };
        assert!(world.admin(add.clone()).is_err(), "it does not run yet");
        world.disks.insert(member, Record::empty(DiskId(u128::from(member))));
        world.start(member, 1);
        world.wait(LONG);
        assert_eq!(world.admin(add), Ok(()));
        world.wait(LONG);
    }
    assert_eq!(world.named(), [1, 2, 3, 4, 5]);
    for left in (0..5).rev() {
        let server = Some(address(world.leaders()[0]));
        let remove = AdminCommand::RemoveMachine { server, nodes: Default::default() };
        let first = world.admin(remove.clone());
        if left == 0 {
            assert!(first.unwrap_err().to_string().contains("the last registry member"));
            return;
        }
        assert!(matches!(first, Err(RegistryError::NotLeading { .. })), "it steps aside");
        world.wait(LONG);
        assert_eq!(world.admin(remove), Ok(()), "{left} are left");
        world.wait(LONG);
        assert_eq!(world.named().len(), left);
    }
}

#[test]
fn an_emptied_server_is_not_shown_as_voting_before_it_does() {
    let mut world = World::new(3);
    world.wait(LONG);
    assert_eq!((world.leaders(), world.votes()), (vec![1], vec![true; 3]));
    world.disks.insert(3, Record::empty(DiskId(33)));
    world.start(3, 3);
    world.wait(Millis(200));
    assert_eq!((world.named(), world.votes()), (vec![1, 2, 3], vec![true, true, false]));
    world.wait(LONG);
    assert_eq!((world.named(), world.votes()), (vec![1, 2, 33], vec![true; 3]));
}

#[test]
fn an_emptied_server_that_is_alone_in_its_list_joins_the_registry_that_calls_it() {
    let mut world = World::new(3);
    world.wait(LONG);
    world.registry_members.remove(&1);
    world.wait(LONG);
    world.disks.insert(1, Record::empty(DiskId(11)));
    world.start(1, 1);
    world.wait(LONG);
    assert_eq!(world.leaders().len(), 1);
    assert_eq!(world.named(), [2, 3, 11]);
}

#[test]
fn a_follower_that_moved_tells_the_leader() {
    let mut world = World::new(3);
    world.wait(LONG);
    world.registry_members.remove(&3);
    world.disks.insert(4, world.disks[&3].clone());
    world.start(4, 2);
    world.wait(LONG);
    assert_eq!(world.leaders(), [1]);
    assert_eq!(world.disks[&1].registry_members().unwrap()[&DiskId(3)], address(4));
    assert_eq!(world.votes(), [true; 3]);
}

#[test]
fn a_leader_that_reaches_no_nodes_lets_each_of_the_others_try() {
    let mut world = World::new(5);
    world.wait(LONG);
    let registering = RegisterRequest {
        address: "n:1".to_owned(),
        disk_id: DiskId(1),
        process: ProcessId(1),
        ..RegisterRequest::default()
    };
    world.call(1, RegistryRequest::Register { registering });
    let mut have_led = BTreeSet::new();
    for _ in 0..15 {
        world.wait(Millis(1_000));
        have_led.extend(world.leaders());
    }
    assert_eq!(have_led.len(), 5);
}

#[test]
fn a_follower_stops_resting_before_it_would_miss_its_leader() {
    let mut world = World::new(3);
    assert_eq!(world.registry_members[&1].rests_until(), None, "it has no leader");
    world.wait(Millis(1_000));
    let [leader] = world.leaders()[..] else { panic!("one leads") };
    let follower = leader % 3 + 1;
    assert!(world.registry_members[&follower].rests_until() > Some(world.now + Millis(100)));
    world.away.insert(leader);
    world.wait(Millis(260));
    assert!(world.registry_members[&follower].leader().is_some());
    assert_eq!(world.registry_members[&follower].rests_until(), None);
}
