//! Tests the rules that keep an empty server from founding a second cluster.

use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::NodeId;
use quorate_protocol::rpc::registry::Identity;

use super::single::*;
use super::*;

/// Returns the cluster that the server reports to its peers.
fn reported_cluster(it: &mut Single) -> Option<ClusterId> {
    match it.request(PeerRequest::Poll(disk(9), false)) {
        Some(PeerResponse::PeerStatus(status)) => status.cluster,
        other => panic!("{other:?}"),
    }
}

/// Returns the status of a member of a running registry that does not list the server under test.
fn unlisted_by(peer: u32) -> PeerStatus {
    PeerStatus { is_registry_member: false, ..following(peer) }
}

#[test]
fn only_a_trial_that_hides_no_data_founds_itself() {
    type Change = fn(&mut Single);
    let table: [(Change, bool); 5] = [
        (|_| (), true),
        (|it| it.member.start.is_trial = false, false),
        (|it| it.member.start.has_retired_data = true, false),
        (|it| it.member.start.node_cluster = Some(ClusterId(8)), false),
        (|it| it.step(Event::Obstacle(Some("the archive".to_owned()))), false),
    ];
    for (number, (change, founds)) in table.into_iter().enumerate() {
        let mut it = Single::empty(1, 0);
        it.member.start.is_trial = true;
        change(&mut it);
        it.wait(1_000);
        assert_eq!(it.leads(), founds, "case {number}");
    }
}

#[test]
fn an_empty_server_notes_the_calls_of_an_existing_cluster_but_not_those_of_an_unfinished_init() {
    let register = |position| {
        let identity = Some(Identity { position, ..Identity::default() });
        let registering = RegisterRequest { identity, ..RegisterRequest::default() };
        Event::Call(CallId(1), RegistryRequest::Register { registering })
    };
    let from_peer = |request| Event::PeerRequest(CallId(1), disk(9), request);
    let table = [
        (from_peer(PeerRequest::Poll(disk(2), false)), false),
        (from_peer(PeerRequest::Poll(disk(2), true)), true),
        (from_peer(accept(KNOWN, state(1..=3))), true),
        (register(EntryId::new(1, 1)), false),
        (register(EntryId::new(2, 2)), true),
        (Event::Call(CallId(1), RegistryRequest::CheckIn { node: NodeId(1) }), true),
        (Event::Call(CallId(1), RegistryRequest::Status {}), false),
    ];
    for (event, is_called) in table {
        let mut it = Single::empty(1, 3);
        it.step(event.clone());
        assert_eq!(it.member.is_called(), is_called, "{event:?}");
    }
    for (mut it, knows_cluster) in [(Single::founder(1, 3), false), (Single::member(1, 3), true)] {
        it.wait(0);
        assert_eq!(it.asked(2), Some(&PeerRequest::Poll(disk(1), knows_cluster)));
    }
}

#[test]
fn only_an_empty_server_contacts_the_members_of_a_state_for_another_disk() {
    for (mut it, contacts) in [(Single::empty(1, 1), true), (Single::leader(1, &[]), false)] {
        it.step(Event::PeerRequest(CallId(0), disk(9), accept(KNOWN, state(1..=3))));
        assert_eq!(it.peer_answers, [PeerResponse::OtherDisk]);
        assert_eq!(it.asked(2).is_some(), contacts);
    }
}

#[test]
fn an_empty_server_remembers_the_cluster_that_its_node_will_join() {
    let cases = [
        (true, unlisted_by(1), true),
        (false, unlisted_by(1), false),
        (true, PeerStatus { leader: None, ..unlisted_by(1) }, false),
    ];
    for (has_node, status, remembers) in cases {
        let mut it = Single::empty(2, 3);
        it.member.start.has_node = has_node;
        it.wait(0);
        it.report(1, status.clone());
        assert_eq!(reported_cluster(&mut it), remembers.then_some(ClusterId(7)), "{status:?}");
    }
}

#[test]
fn an_empty_server_forwards_calls_only_while_its_peers_name_one_cluster() {
    let mut it = Single::empty(2, 3);
    it.member.start.has_node = true;
    it.wait(0);
    assert_eq!(it.member.leader_to_ask(), None);
    it.report(1, unlisted_by(1));
    assert_eq!(it.member.leader_to_ask(), Some((ClusterId(7), address(1))));
    it.report(3, PeerStatus { cluster: Some(ClusterId(8)), ..leaderless(3) });
    assert_eq!(it.member.leader_to_ask(), None);
}

#[test]
fn only_a_single_server_registry_stops_when_another_cluster_calls() {
    for (members, listed, stops) in
        [(1, 0, true), (1, 1, true), (3, 1, false), (1, 3, false), (3, 3, false)]
    {
        let mut it = Single::member(1, members);
        it.member.start.servers = (1..=listed).map(address).collect();
        it.step(Event::CalledBy(ClusterId(8)));
        let has_stopped = matches!(it.stop, Some(StopReason::SecondCluster(ClusterId(8))));
        assert_eq!(has_stopped, stops, "{members} members, {listed} listed");
    }
}
