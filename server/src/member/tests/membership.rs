//! Tests how the leader adds, moves, replaces and removes registry members.

use quorate_protocol::rpc::registry::SERVERS_MAX;

use super::single::*;
use super::*;

/// Runs a command on a leader whose only running peer is server 2.
fn admin(it: &mut Single, command: AdminCommand) -> Result<(), String> {
    let call = it.call(RegistryRequest::Admin { command });
    it.serve(&[2]);
    it.answers[&call].error().map_or(Ok(()), |why| Err(why.to_string()))
}

#[test]
fn concurrent_removals_are_written_one_at_a_time() {
    let mut it = Single::leader(5, &[2, 3, 4, 5]);
    let calls = [5, 4, 3].map(|member| it.call(remove(member)));
    assert_eq!(it.members(), [1, 2, 3, 4]);
    it.serve(&[2, 3]);
    assert!(calls.iter().all(|call| it.is_done(*call)), "{:?}", it.answers);
    assert_eq!(it.members(), [1, 2]);
}

#[test]
#[should_panic(expected = "registry members change one at a time")]
fn a_state_that_changes_two_members_is_never_written() {
    let State { servers, registry_members, .. } = state([1, 2, 4]);
    Single::leader(3, &[2])
        .step(Event::Core(CoreEvent::RegistryMembers(servers, registry_members)));
}

#[test]
fn a_removal_is_refused_unless_a_majority_of_the_rest_responds() {
    let mut it = Single::leader(3, &[2]);
    let call = it.call(remove(2));
    let why = it.answers[&call].error().unwrap().to_string();
    assert!(why.contains("too few registry members would be reachable"), "{why}");
    it.serve(&[3]);
    let call = it.call(remove(2));
    it.serve(&[3]);
    assert!(it.is_done(call));
}

#[test]
fn an_addition_or_a_replacement_can_be_repeated_after_a_lost_reply() {
    let replace = AdminCommand::ReplaceServer { old: address(3), new: address(4) };
    for command in [AdminCommand::AddServer { address: address(4) }, replace] {
        let mut it = Single::leader(3, &[2]);
        it.request(PeerRequest::Join(disk(4), address(4)));
        assert_eq!(admin(&mut it, command.clone()), Ok(()));
        let state = it.disk.state().cloned();
        assert_eq!(admin(&mut it, command), Ok(()));
        assert_eq!(it.disk.state().cloned(), state);
    }
}

#[test]
fn only_a_registry_member_can_be_replaced() {
    let mut it = Single::leader(3, &[2]);
    let command = AdminCommand::ReplaceServer { old: address(9), new: address(4) };
    let why = admin(&mut it, command).unwrap_err();
    assert!(why.contains("s9:1 is not a registry member"), "{why}");
}

#[test]
fn a_member_moves_only_if_it_is_silent_at_its_old_address() {
    let mut it = Single::leader(3, &[2]);
    // A server that was started on a copy of a disk must not displace the original.
    for member in 1..=3 {
        it.request(PeerRequest::Join(disk(member), address(member + 10)));
        it.serve(&[2]);
    }
    let addresses = Vec::from_iter(it.disk.registry_members().unwrap().values().cloned());
    assert_eq!(addresses, [1, 2, 13].map(address));
}

#[test]
fn the_list_of_applicants_is_bounded() {
    let mut it = Single::leader(1, &[]);
    for member in 2..40 {
        it.request(PeerRequest::Join(disk(member), address(member)));
    }
    assert_eq!(it.status().applicants.len(), SERVERS_MAX);
}
