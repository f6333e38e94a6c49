//! Tests of single requests that the scripts cannot express: size limits, and fields that the scripts do not print.

use quorate_protocol::view::{MEMBERS_MAX, NODES_MAX};

use super::*;
use crate::core::ADDRESS_BYTES_MAX;

fn run(runner: &mut Runner, script: &str) -> String {
    goldenscript::generate(runner, &format!("{script}\n---\n")).unwrap()
}

/// Returns a cluster with the single member n1, and with learners at `addresses`.
fn with_learners(addresses: impl Iterator<Item = String>) -> Runner {
    let mut runner = Runner::new();
    run(&mut runner, "cluster 1");
    for (disk_id, address) in (1_000..).map(DiskId).zip(addresses) {
        runner.durable.add_node(Registration { address, disk_id, ..Registration::default() });
    }
    runner.restart();
    runner
}

fn hosts(count: usize) -> impl Iterator<Item = String> {
    (0..count).map(|host| format!("host{host}:1"))
}

/// Returns "n1 n2 …".
fn first_nodes(count: usize) -> String {
    (1..=count).map(|node| format!("n{node}")).collect::<Vec<_>>().join(" ")
}

#[test]
fn a_change_may_have_the_maximum_number_of_members_but_no_more() {
    let mut runner = with_learners(hosts(MEMBERS_MAX));
    let output = run(&mut runner, &format!("propose e1 n1 {}", first_nodes(MEMBERS_MAX + 1)));
    assert!(output.contains("members are too many"), "{output}");
    let output = run(&mut runner, &format!("propose e1 n1 {}", first_nodes(MEMBERS_MAX)));
    assert!(output.contains("proposed e2/n1"), "{output}");
}

#[test]
fn a_first_view_has_room_for_its_coordinator_whatever_its_id() {
    let mut runner = with_learners(hosts(MEMBERS_MAX));
    let last = MEMBERS_MAX + 1;
    runner.durable.active = None;
    runner.restart();
    let answers = format!("answer {}", first_nodes(last));
    for epoch in 2..=last {
        run(&mut runner, &format!("{answers}\nrefuse e{epoch} promised=e1/n1"));
    }
    run(&mut runner, &answers);
    let view = runner.durable.proposed.unwrap().view;
    assert_eq!(view.coordinator.to_string(), format!("n{last}"));
    assert_eq!(view.members.len(), MEMBERS_MAX);
}

#[test]
fn a_full_directory_refuses_a_new_node() {
    let mut runner = with_learners(hosts(NODES_MAX - 2));
    run(&mut runner, "register y");
    assert_eq!(runner.durable.directory.len(), NODES_MAX);
    let output = run(&mut runner, "register z");
    assert!(output.contains("registered nodes has been reached"), "{output}");
}

#[test]
fn a_full_directory_drops_a_replaced_node_that_is_no_member_and_does_not_count() {
    // n1 is a member, n2 counts towards the cluster size, and n3 does neither. All three were replaced.
    let addresses = ["b:1", "c:1", "a:1", "b:1", "c:1"].map(str::to_owned);
    let mut runner = with_learners(addresses.into_iter().chain(hosts(NODES_MAX - 6)));
    runner.durable.directory.get_mut(&NodeId(1)).unwrap().counted = false;
    runner.durable.directory.get_mut(&NodeId(2)).unwrap().counted = true;
    run(&mut runner, "restart\nregister y");
    assert_eq!(runner.durable.directory.len(), NODES_MAX);
    assert!(!runner.durable.directory.contains_key(&NodeId(3)));
    let output = run(&mut runner, "register z");
    assert!(output.contains("registered nodes has been reached"), "{output}");
}

#[test]
fn a_node_needs_a_disk_id_and_an_address_of_bounded_length() {
    let is_accepted = |address_bytes: usize, disk_id| {
        let address = format!("{}:1", "h".repeat(address_bytes - 2));
        let registering = RegisterRequest { address, disk_id, ..RegisterRequest::default() };
        Runner::new().core.register(registering).is_ok()
    };
    assert!(is_accepted(ADDRESS_BYTES_MAX, DiskId(1)));
    assert!(!is_accepted(ADDRESS_BYTES_MAX + 1, DiskId(1)));
    assert!(!is_accepted(ADDRESS_BYTES_MAX, DiskId(0)));
}

#[test]
fn a_node_registers_its_public_address() {
    let public_address = Some("example.com:1".to_owned());
    let registering = RegisterRequest {
        address: "a:1".to_owned(),
        public_address: public_address.clone(),
        disk_id: DiskId(1),
        ..RegisterRequest::default()
    };
    let registered = Runner::new().core.register(registering).unwrap();
    assert_eq!(registered.nodes[&registered.node].public_address, public_address);
}

#[test]
fn the_status_identifies_the_cluster_and_gives_its_size() {
    let mut runner = Runner::new();
    run(&mut runner, "cluster 3\nregister d");
    let status = runner.core.status();
    assert_eq!(status.cluster, CLUSTER);
    assert_eq!(status.nodes.len(), 4);
    assert_eq!(status.size, 3);
    assert_eq!(status.copies, 2);
    assert!(status.leads);
}
