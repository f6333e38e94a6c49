//! Tests when a registry member sends requests, and what it concludes from a failed one.

use super::single::*;
use super::*;

#[test]
fn a_leader_sends_five_heartbeats_within_the_timeout_of_its_followers() {
    let mut it = Single::leader(3, &[2, 3]);
    it.wait(99);
    assert_eq!(it.asked(2), None);
    it.wait(1);
    assert_eq!(it.asked(2), Some(&PeerRequest::Accept(it.disk.step(), None)));
}

#[test]
fn a_read_is_confirmed_at_once_by_a_request_that_follows_it() {
    let mut it = Single::leader(3, &[2]);
    it.wait(100);
    let call = it.call(RegistryRequest::Settings {});
    // This heartbeat was sent before the call arrived. Another server may have become the leader since.
    it.respond(2, PeerResponse::Done);
    assert!(it.answers.is_empty());
    it.respond(2, PeerResponse::Done);
    assert!(it.is_done(call));
    assert_eq!(it.asked(2), None);
}

#[test]
fn a_peer_that_failed_to_respond_gets_the_whole_state_after_a_pause() {
    for (response, pause_ms) in [(None, 10), (Some(PeerResponse::OtherDisk), 500)] {
        let mut it = Single::leader(3, &[2, 3]);
        it.wait(100);
        it.serve(&[2]);
        match response {
            Some(response) => it.respond(3, response),
            None => it.fail(3, Silence::Timeout),
        }
        it.wait(pause_ms - 1);
        assert_eq!(it.asked(3), None);
        it.serve(&[2]);
        it.wait(1);
        assert_eq!(it.asked(3), Some(&accept(it.disk.step(), state(1..=3))));
    }
}

#[test]
fn only_a_refused_connection_to_the_leader_shows_its_loss_at_once() {
    let cases = [
        (1, Silence::NoListener, true),
        (1, Silence::Timeout, false),
        (3, Silence::NoListener, false),
    ];
    for (peer, silence, is_lost) in cases {
        let mut it = Single::member(2, 3);
        it.request(PeerRequest::Accept(KNOWN, None));
        it.fail(peer, silence);
        assert_eq!(it.status().is_leaderless(), is_lost, "{peer}: {silence:?}");
    }
}

#[test]
fn a_peer_is_shown_as_responding_until_it_refuses_a_connection_or_stays_silent() {
    for (silence, is_heard) in [(Silence::Timeout, true), (Silence::NoListener, false)] {
        let mut it = Single::empty(2, 3);
        it.wait(0);
        it.report(1, empty(1));
        it.wait(990);
        it.fail(1, silence);
        assert_eq!(it.status().servers[0].heard, is_heard);
        it.wait(20);
        assert!(!it.status().servers[0].heard);
    }
}

#[test]
fn a_follower_that_loses_its_leader_polls_the_others_once_without_delay() {
    let mut it = Single::member(2, 3);
    it.request(PeerRequest::Accept(KNOWN, None));
    it.report(3, following(3));
    it.wait(5);
    assert_eq!(it.asked(3), None);
    it.fail(1, Silence::NoListener);
    it.report(3, following(3));
    assert_eq!(it.asked(3), None);
}

#[test]
fn a_candidate_asks_each_peer_once_and_only_after_its_own_promise_is_durable() {
    let mut it = Single::member(1, 5);
    it.stall_disk();
    it.serve(&[2, 3]);
    assert!(it.is_candidate());
    assert_eq!(it.asked(2), None);
    it.resume_disk();
    assert_eq!(it.asked(2), Some(&PeerRequest::Promise(ballot(2, 1))));
    it.respond(2, PeerResponse::Promised(None));
    it.wait(100);
    assert_eq!(it.asked(2), None);
}

#[test]
fn a_server_contacts_a_leader_that_it_knows_only_from_a_peer_but_never_itself() {
    let mut it = Single::member(2, 3);
    it.wait(0);
    it.report(3, PeerStatus { leader: Some((ballot(2, 4), Some(address(4)))), ..leaderless(3) });
    assert!(it.asked(4).is_some());
    assert_eq!(it.asked(2), None);
}

#[test]
fn a_follower_waits_longer_for_its_leader_while_its_own_disk_is_slow() {
    let mut it = Single::member(2, 3);
    it.stall_disk();
    it.request(accept(step(KNOWN.ballot, 6), state(1..=3)));
    it.wait(15_400);
    assert!(!it.status().is_leaderless());
    it.wait(200);
    assert!(it.status().is_leaderless(), "a hung disk does not hide the loss forever");
}

#[test]
fn a_follower_rests_for_half_of_its_timeout() {
    let mut it = Single::member(2, 3);
    it.request(PeerRequest::Accept(KNOWN, None));
    assert_eq!(it.member.rests_until(), Some(it.now + Millis(250)));
    it.wait(250);
    assert_eq!(it.member.rests_until(), None);
}

#[test]
fn a_leader_rests_until_its_next_heartbeat_if_nothing_is_in_progress() {
    let alone = Single::leader(1, &[]);
    assert_eq!(alone.member.rests_until(), Some(alone.now + Millis(250)));
    let mut it = Single::member(1, 3);
    // A configured address without a registry member does not keep the leader busy.
    it.member.start.servers.push(address(4));
    it.serve(&[2]);
    assert_eq!(it.member.rests_until(), None, "server 3 is silent");
    it.serve(&[2, 3]);
    assert_eq!(it.member.rests_until(), Some(it.now + Millis(100)));
    it.call(set("70ms"));
    assert_eq!(it.member.rests_until(), None, "a state is being written");
    it.serve(&[2, 3]);
    assert!(it.member.rests_until().is_some());
    it.register_node();
    it.serve(&[2, 3]);
    assert_eq!(it.member.rests_until(), None, "an election is running");
}

#[test]
fn a_call_to_a_new_leader_waits_until_it_has_recovered_the_state() {
    let mut it = Single::member(1, 3);
    it.time_to_campaign(leaderless);
    it.respond(2, PeerResponse::Promised(None));
    assert_eq!(it.member.follows(), None);
    let call = it.call(RegistryRequest::Settings {});
    it.serve(&[2]);
    assert!(it.is_done(call));
}
