//! Tests the rules that keep an empty server from founding a second cluster.

use super::single::*;
use super::*;

/// Returns the cluster that the server reports to its peers.
fn reported_cluster(it: &mut Single) -> Option<ClusterId> {
    match it.request(PeerRequest::Poll(disk(9), Vec::new())) {
        Some(PeerResponse::PeerStatus(status)) => status.cluster,
        other => panic!("{other:?}"),
    }
}

/// Returns the status of a member of a running registry that does not list the server under test.
fn unlisted_by(peer: u32) -> PeerStatus {
    PeerStatus { is_registry_member: false, ..following(peer) }
}

#[test]
fn no_registry_is_founded_if_a_server_belongs_to_a_cluster() {
    assert_eq!(Single::empty(1, 3).time_to_campaign(empty), Some(0));
    let status = |peer| PeerStatus { cluster: (peer == 3).then_some(ClusterId(8)), ..empty(peer) };
    assert_eq!(Single::empty(1, 3).time_to_campaign(status), None);
}

#[test]
fn no_registry_is_founded_on_an_outdated_response() {
    let mut it = Single::empty(1, 3);
    it.wait(0);
    it.report(2, empty(2));
    it.fail(3, Silence::NoListener);
    it.wait(600);
    it.report(3, empty(3));
    assert!(!it.is_candidate());
    it.report(2, empty(2));
    assert!(it.is_candidate());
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
        // The registry is being founded with this server. If that fails, the server must be free to try again.
        (true, following(1), false),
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
    for (members, listed, stops) in [(1, 1, true), (3, 1, false), (1, 3, false), (3, 3, false)] {
        let mut it = Single::member(1, members);
        it.member.start.servers = (1..=listed).map(address).collect();
        it.step(Event::CalledBy(ClusterId(8)));
        let has_stopped = matches!(it.stop, Some(StopReason::SecondCluster(ClusterId(8))));
        assert_eq!(has_stopped, stops, "{members} members, {listed} listed");
    }
}

#[test]
fn a_different_list_stops_no_server_once_a_registry_exists() {
    let mut joining = Single::empty(2, 3);
    joining.wait(0);
    joining.report(1, unlisted_by(1));
    for mut it in [Single::member(2, 3), joining] {
        it.request(PeerRequest::Poll(disk(4), vec![address(2), address(4)]));
        assert!(it.stop.is_none());
    }
}
