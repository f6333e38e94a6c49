//! Tests the status of a server that is not the leader, which an operator reads during an outage.

use super::single::*;
use super::*;

fn assert_waits_for(it: &mut Single, expected: &str) {
    let reason = it.status().waiting_for.expect("there is no leader");
    assert!(reason.starts_with(expected), "{reason}");
}

#[test]
fn an_empty_server_reports_why_there_is_no_registry() {
    let mut it = Single::empty(2, 3);
    assert_waits_for(&mut it, "`quorate init` if this is a new cluster, or `quorate recover`");
    it.request(PeerRequest::Poll(disk(1), true));
    assert_waits_for(&mut it, "the cluster that has called this machine");
    assert_waits_for(
        &mut Single::founder(1, 3),
        "all servers, because `quorate init` has not finished",
    );
    it.member.start.node_cluster = Some(ClusterId(7));
    assert_waits_for(&mut it, "the servers of this cluster");
}

#[test]
fn a_registry_member_reports_why_there_is_no_leader() {
    let mut it = Single::member(3, 3);
    assert_waits_for(&mut it, "a majority of the 3 servers; no response from s1:1, s2:1");
    it.serve(&[1, 2]);
    assert_waits_for(&mut it, "the servers to elect a leader");
    it.request(PeerRequest::Accept(KNOWN, None));
    assert_eq!(it.status().waiting_for, None);
}

#[test]
fn a_follower_reports_which_servers_respond_and_vote() {
    let mut it = Single::member(2, 4);
    it.wait(0);
    it.report(1, following(1));
    // Server 3 has a new disk, and server 4 is silent.
    it.report(3, empty(33));
    let servers = Vec::from_iter(it.status().servers.iter().map(|it| (it.heard, it.votes)));
    assert_eq!(servers, [(true, true), (true, true), (true, false), (false, false)]);
}
