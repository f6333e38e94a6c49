//! Tests when a campaign starts, and how it ends.

use super::single::*;
use super::*;
use crate::member::record::Accepted;

/// Returns server 1 as a candidate with ballot 2, which has asked its peers for their promises.
fn candidate(members: u32) -> Single {
    let mut it = Single::member(1, members);
    assert_eq!(it.time_to_campaign(leaderless), Some(0));
    assert_eq!(it.asked(2), Some(&PeerRequest::Promise(ballot(2, 1))));
    it
}

fn promised(step: Step, state: State) -> PeerResponse {
    PeerResponse::Promised(Some(Box::new(Accepted { step, state })))
}

#[test]
fn servers_campaign_one_after_the_other_by_disk_id() {
    let delays_ms = [1, 2, 3].map(|member| Single::member(member, 3).time_to_campaign(leaderless));
    assert_eq!(delays_ms, [Some(0), Some(40), Some(80)]);
}

#[test]
fn only_a_newer_state_without_the_server_prevents_its_campaign() {
    for (number, is_registry_member, campaigns) in
        [(6, false, false), (6, true, true), (4, false, true)]
    {
        let step = step(KNOWN.ballot, number);
        let status = |peer| PeerStatus { step, is_registry_member, ..leaderless(peer) };
        let delay_ms = Single::member(1, 3).time_to_campaign(status);
        assert_eq!(delay_ms.is_some(), campaigns, "step {number}, listed: {is_registry_member}");
    }
}

#[test]
fn the_first_leader_needs_the_promises_of_all_founders() {
    let mut it = Single::founder(1, 3);
    let founder = |peer| PeerStatus { step: Step::default(), ..leaderless(peer) };
    assert!(it.time_to_campaign(founder).is_some());
    it.respond(2, PeerResponse::Promised(None));
    assert!(it.is_candidate());
    it.respond(3, PeerResponse::Promised(None));
    assert_ne!(it.disk.step(), Step::default());
}

#[test]
fn a_new_leader_continues_from_the_newest_promised_state() {
    for numbers in [[7, 6], [6, 7], [4, 7]] {
        let mut it = candidate(5);
        for (peer, number) in [2, 3].into_iter().zip(numbers) {
            let mut state = state(1..=5);
            state.settings.heartbeat_ms = Millis(number * 10);
            it.respond(peer, promised(step(KNOWN.ballot, number), state));
        }
        assert_eq!(it.disk.step(), step(ballot(2, 1), 0));
        assert_eq!(it.member.settings().heartbeat_ms, Millis(70), "{numbers:?}");
    }
}

#[test]
fn only_a_refusal_for_a_newer_ballot_ends_a_campaign() {
    for (promised, continues) in [(ballot(1, 3), true), (ballot(2, 1), true), (ballot(2, 3), false)]
    {
        let mut it = candidate(3);
        it.respond(2, PeerResponse::Refused(promised));
        assert_eq!(it.is_candidate(), continues, "{promised:?}");
    }
}

#[test]
fn a_candidate_that_promises_a_newer_ballot_gives_up_and_refuses_the_waiting_calls() {
    let mut it = candidate(3);
    let call = it.call(set("70ms"));
    assert!(it.answers.is_empty());
    it.request(PeerRequest::Promise(ballot(3, 3)));
    assert!(it.answers[&call].is_not_leading());
    it.respond(2, PeerResponse::Promised(None));
    assert_eq!(it.disk.step(), KNOWN, "a late promise does not make it the leader");
}

#[test]
fn each_failed_campaign_doubles_the_timeout_of_the_next() {
    let mut it = Single::member(1, 3);
    for timeout_ms in [500, 1_000, 2_000, 4_000, 8_000, 8_000] {
        assert!(it.time_to_campaign(leaderless).is_some());
        it.wait(timeout_ms - 1);
        assert!(it.is_candidate(), "{timeout_ms}");
        it.wait(2);
        assert!(!it.is_candidate(), "{timeout_ms}");
    }
}

#[test]
fn a_random_delay_follows_a_failed_campaign() {
    let delay_ms = |seed| {
        let mut it = candidate(3);
        it.member.rng = SeededRng::new(seed);
        it.respond(2, PeerResponse::Refused(ballot(2, 2)));
        it.time_to_campaign(leaderless).expect("it tries again soon")
    };
    // The delays differ by more than the 40 ms between two turns, so that they can change the order of the candidates.
    let delays_ms: BTreeSet<u64> = (0..12).map(delay_ms).collect();
    assert!(delays_ms.last().unwrap() - delays_ms.first().unwrap() > 45, "{delays_ms:?}");
}

#[test]
fn a_candidate_that_learns_of_its_removal_campaigns_only_after_it_is_added_again() {
    let mut it = candidate(3);
    for peer in [2, 3] {
        it.respond(peer, promised(step(KNOWN.ballot, 6), state(2..=3)));
    }
    assert!(!it.is_candidate());
    assert_eq!(it.time_to_campaign(leaderless), None);
    it.request(accept(step(ballot(3, 2), 1), state(1..=3)));
    it.wait(500);
    assert!(it.time_to_campaign(leaderless).is_some());
}
