//! Tests how a leader writes states, and when it stops leading.

use super::single::*;
use super::*;

/// Registers a node that never responds. Returns the time in milliseconds until the leader steps aside, or `None` if
/// it still leads after 15 s.
fn time_to_step_aside(it: &mut Single, peers: &[u32]) -> Option<u64> {
    it.register_node();
    for waited_ms in (0..15_000).step_by(200) {
        it.serve(peers);
        if !it.leads() {
            return Some(waited_ms);
        }
        it.wait(200);
    }
    None
}

#[test]
fn a_new_leader_acts_only_when_a_majority_has_the_recovered_state() {
    let mut it = Single::member(1, 3);
    it.time_to_campaign(leaderless);
    it.respond(2, PeerResponse::Promised(None));
    assert_eq!(it.asked(2), Some(&accept(step(ballot(2, 1), 0), state(1..=3))));
    let calls = [it.call(set("70ms")), it.call(remove(3))];
    assert!(!it.leads() && it.answers.is_empty());
    it.serve(&[2]);
    assert!(calls.iter().all(|call| it.is_done(*call)), "{:?}", it.answers);
}

#[test]
fn changes_that_arrive_during_a_write_share_the_next_one() {
    let mut it = Single::leader(3, &[2]);
    let command = AdminCommand::RemoveMachine { server: None, nodes: Default::default() };
    let first = it.call(set("70ms"));
    let later = [it.call(RegistryRequest::Admin { command }), it.call(set("80ms"))];
    assert_eq!((it.disk.step().number, it.answers.len()), (1, 0));
    it.respond(2, PeerResponse::Done);
    assert!(it.is_done(first));
    assert_eq!((it.disk.step().number, it.answers.len()), (2, 1));
    it.respond(2, PeerResponse::Done);
    assert!(later.iter().all(|call| it.is_done(*call)), "{:?}", it.answers);
    assert_eq!(it.disk.step().number, 2);
}

#[test]
fn a_replaced_leader_refuses_every_unanswered_call() {
    let mut it = Single::leader(3, &[2]);
    // The read waits for a confirmation, and the change waits for its write.
    let calls = [it.call(RegistryRequest::Settings {}), it.call(set("70ms"))];
    it.respond(2, PeerResponse::Refused(ballot(3, 3)));
    assert!(!it.leads());
    assert!(calls.iter().all(|call| it.answers[call].is_not_leading()));
}

#[test]
fn the_only_registry_member_never_steps_aside() {
    assert_eq!(time_to_step_aside(&mut Single::leader(1, &[]), &[]), None);
}

#[test]
fn a_leader_with_a_slow_disk_stays_longer_before_it_steps_aside() {
    let fast_ms = time_to_step_aside(&mut Single::leader(3, &[2]), &[2]).unwrap();
    let mut it = Single::member(1, 3);
    it.stall_disk();
    it.serve(&[2]);
    it.wait(1_000);
    it.resume_disk();
    it.serve(&[2]);
    let slow_ms = time_to_step_aside(&mut it, &[2]).unwrap();
    assert!(fast_ms < 5_000 && slow_ms > 10_000, "{fast_ms} ms and {slow_ms} ms");
}

#[test]
fn a_leader_expects_an_election_soon_after_a_member_falls_silent_but_not_for_ever() {
    let mut it = Single::leader(3, &[2, 3]);
    let mut expects_after = |responding: &[u32], ticks: u32| {
        for _ in 0..ticks {
            it.wait(50);
            it.serve(responding);
        }
        it.member.has_just_lost_contact()
    };
    assert!(!expects_after(&[2, 3], 20));
    assert!(expects_after(&[2], 6));
    assert!(!expects_after(&[2], 20));
}
