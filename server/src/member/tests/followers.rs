//! Tests what a follower accepts, and what it asks its peers.

use super::single::*;
use super::*;

/// Returns server 2 of three, which has just heard from its leader, server 1.
fn follower() -> Single {
    let mut it = Single::member(2, 3);
    heartbeat(&mut it);
    it
}

fn heartbeat(it: &mut Single) {
    assert_eq!(it.request(PeerRequest::Accept(KNOWN, None)), Some(PeerResponse::Done));
}

/// Returns the leader's address from the refusal of a call.
fn named_leader(it: &mut Single) -> Option<String> {
    let call = it.call(set("70ms"));
    let refusal = it.answers[&call].error().cloned();
    assert_eq!(refusal, it.member.follows());
    let Some(RegistryError::NotLeading { leader }) = refusal else { panic!("{refusal:?}") };
    leader
}

#[test]
fn a_promise_fences_older_ballots() {
    let mut it = follower();
    let before = it.disk.accepted.clone();
    let promised = it.request(PeerRequest::Promise(ballot(3, 3)));
    assert_eq!(promised, Some(PeerResponse::Promised(before.clone().map(Box::new))));
    let refused = Some(PeerResponse::Refused(ballot(3, 3)));
    assert_eq!(it.request(PeerRequest::Promise(ballot(2, 1))), refused);
    assert_eq!(it.request(accept(step(ballot(2, 1), 0), state(1..=4))), refused);
    assert_eq!(it.request(PeerRequest::Accept(KNOWN, None)), refused);
    assert_eq!((it.disk.promised, it.disk.accepted), (ballot(3, 3), before));
}

#[test]
fn a_delayed_state_does_not_replace_a_newer_one() {
    let mut it = follower();
    it.request(accept(step(KNOWN.ballot, 7), state(1..=5)));
    it.request(accept(step(KNOWN.ballot, 6), state(1..=4)));
    assert_eq!(it.members(), [1, 2, 3, 4, 5]);
}

#[test]
fn a_promise_or_a_state_is_durable_before_it_is_answered() {
    let newer = step(KNOWN.ballot, 6);
    for request in [PeerRequest::Promise(ballot(2, 3)), accept(newer, state(1..=4))] {
        let mut it = follower();
        it.stall_disk();
        // A heartbeat changes nothing, so it needs no write.
        heartbeat(&mut it);
        assert_eq!(it.request(request), None);
        it.resume_disk();
        assert_eq!(it.peer_answers.len(), 1);
        assert_eq!(it.disk, *it.member.record());
    }
}

#[test]
fn a_refusal_names_the_leader() {
    let mut it = Single::member(2, 3);
    assert_eq!(named_leader(&mut it), None);
    // A peer may know the leader before this server hears from it.
    it.report(3, following(3));
    assert_eq!(named_leader(&mut it), Some(address(1)));
    it.wait(1_100);
    assert_eq!(named_leader(&mut it), None, "the peer's response is outdated");
    heartbeat(&mut it);
    assert_eq!(named_leader(&mut it), Some(address(1)));
}

#[test]
fn a_discovered_address_is_used_until_a_newer_state_arrives() {
    let mut it = Single::member(2, 3);
    it.member.start.servers.push(address(4));
    heartbeat(&mut it);
    it.report(4, following(1));
    heartbeat(&mut it);
    assert_eq!(named_leader(&mut it), Some(address(4)));
    let mut newer = state(1..=3);
    newer.registry_members.insert(disk(1), address(5));
    it.request(accept(step(KNOWN.ballot, 6), newer));
    assert_eq!(named_leader(&mut it), Some(address(5)));
}

#[test]
fn a_follower_polls_its_leader_often_and_the_others_rarely() {
    let mut it = follower();
    let mut polls = BTreeMap::from([(1, 0), (3, 0)]);
    for _ in 0..40 {
        for (peer, count) in &mut polls {
            if let Some(request) = it.asked(*peer) {
                assert_eq!(*request, PeerRequest::Poll(disk(2), true));
                *count += 1;
                it.report(*peer, following(*peer));
            }
        }
        it.wait(25);
        heartbeat(&mut it);
    }
    assert_eq!(polls, BTreeMap::from([(1, 40), (3, 2)]));
}

#[test]
fn a_server_asks_only_the_leader_to_join() {
    let mut it = Single::empty(4, 3);
    it.wait(0);
    for peer in 1..=3 {
        it.report(peer, PeerStatus { is_registry_member: false, ..following(peer) });
    }
    it.wait(25);
    assert_eq!(it.asked(1), Some(&PeerRequest::Join(disk(4), address(4))));
    assert!(matches!(it.asked(2), Some(PeerRequest::Poll(..))));
    // The leader may have changed, so a poll follows each request to join.
    it.respond(1, PeerResponse::Done);
    it.wait(25);
    assert!(matches!(it.asked(1), Some(PeerRequest::Poll(..))));
}
