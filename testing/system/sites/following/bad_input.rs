//! Tests wrong addresses, directories and certificates. Each must produce a clear error and leave the data intact.

use std::process::Command;

use quorate_harness::{Fleet, quorate};

use super::recovery::wait_for_value;
use super::secured::{Secured, assert_fails};
use crate::sites::observers::{Observer, signal};

/// A machine, and an observer that has the key `k`.
fn observed() -> (Fleet, Observer) {
    let fleet = Fleet::founded(1);
    fleet.run_ok(&["write", "k", "ours"]);
    let observer = Observer::of(&fleet, &[]);
    (fleet, observer)
}

/// Asserts that the observer logs the problem once, reports it, and keeps its data, even after a restart.
#[track_caller]
fn assert_complains(observer: &mut Observer, problem: &str, value: &str) {
    observer.wait_for_log(problem);
    assert_eq!(observer.run_ok(&["read", "k", "--level", "stale"]).trim_end(), value);
    observer.stop();
    observer.start();
    observer
        .wait_for_report(problem, |it| it.problem.as_ref().is_some_and(|it| it.contains(problem)));
    assert_eq!(observer.run_ok(&["read", "k", "--level", "stale"]).trim_end(), value);
    for command in [&["read", "k"][..], &["write", "k", "wrong"]] {
        let output = observer.run(&[command, &["--timeout", "200ms"]].concat());
        assert!(!output.status.success(), "{command:?}");
    }
}

#[test]
fn an_observer_follows_no_other_cluster() {
    let (mut fleet, mut observer) = observed();
    observer.stop();
    fleet.kill(0);
    let other = Fleet::founded(1);
    other.run_ok(&["write", "k", "theirs"]);
    observer.follows.clone_from(&other.addresses[0]);
    observer.start();
    assert_complains(&mut observer, "belongs to cluster", "ours");
    assert_eq!(other.run_ok(&["read", "k"]), "theirs\n");
}

#[test]
fn an_empty_cluster_at_the_old_address_costs_an_observer_nothing() {
    let (mut fleet, mut observer) = observed();
    // `init` would refuse while the observer calls.
    signal(observer.pid(), "STOP");
    fleet.kill(0);
    fleet.wipe(0);
    fleet.start(0, 1, &[]);
    fleet.run_ok(&["init"]);
    signal(observer.pid(), "CONT");
    assert_complains(&mut observer, "belongs to cluster", "ours");
    assert_eq!(fleet.run(&["read", "k"]).status.code(), Some(1));
}

#[test]
fn an_observer_does_not_go_back_with_disks_that_were_rolled_back() {
    let (mut fleet, mut observer) = observed();
    let data = fleet.dir().join("data-0");
    let copy = fleet.dir().join("copy");
    fleet.kill(0);
    assert!(Command::new("cp").arg("-a").args([&data, &copy]).status().unwrap().success());
    fleet.start(0, 1, &[]);
    for value in ["a", "b", "c", "later"] {
        fleet.run_ok(&["write", "k", value, "--timeout", "60s"]);
    }
    wait_for_value(&observer, "k", "later");

    fleet.kill(0);
    fleet.wipe(0);
    std::fs::rename(copy, data).unwrap();
    fleet.start(0, 1, &[]);
    assert_eq!(fleet.run_ok(&["read", "k", "--timeout", "60s"]), "ours\n");
    observer.wait_for_log("rolled back");
    // The cluster advances beyond the observer's revision, but in a different history.
    for _ in 0..8 {
        fleet.run_ok(&["write", "k", "fork"]);
    }
    assert_complains(&mut observer, "rolled back", "later");
    assert_eq!(fleet.run_ok(&["read", "k"]), "fork\n");
}

#[test]
fn an_observer_follows_no_other_observer() {
    let (fleet, first) = observed();
    let mut second = Observer::new(fleet.dir(), &first.address, &[]);
    second.start();
    second.wait_for_log("it may be an observer, so use the address of a machine");
    let output = second.run(&["read", "k", "--level", "stale", "--timeout", "200ms"]);
    assert_eq!(output.status.code(), Some(5), "it must not say that there is no such key");
}

#[test]
fn a_new_observer_exits_if_its_address_rejects_it() {
    let (fleet, first) = observed();
    let secured = Secured::start(&[]);
    let mut observers =
        [&first.address, secured.server()].map(|address| Observer::new(fleet.dir(), address, &[]));
    observers.iter_mut().for_each(Observer::start);
    for (observer, why) in observers.iter_mut().zip(["it may be an observer", "it requires TLS"]) {
        assert!(!observer.wait_ended().success());
        assert!(observer.log().contains(why), "{}", observer.log());
    }
}

#[test]
fn observers_and_nodes_do_not_take_each_others_directories() {
    let (mut fleet, mut observer) = observed();
    let mut other = Observer::new(fleet.dir(), &fleet.addresses[0], &[]);
    other.data.clone_from(&observer.data);
    assert_fails(&other.observe().output().unwrap(), "is in use by another process");
    observer.stop();
    fleet.kill(0);
    for directory in ["data-0", "data-0/node", "data-0/server"] {
        other.data = fleet.dir().join(directory);
        assert_fails(&other.observe().output().unwrap(), "an empty directory");
    }
    let mut node = quorate(fleet.dir(), &["node", "--server", &fleet.addresses[0]]);
    node.args(["--listen", &other.address, "--data"]).arg(&observer.data);
    assert_fails(&node.output().unwrap(), "an empty directory");

    fleet.start(0, 1, &[]);
    observer.start();
    assert_eq!(observer.run_ok(&["read", "k", "--timeout", "60s"]), "ours\n");
}

#[test]
fn an_observer_needs_the_certificate_of_one_and_a_machine_cannot_use_that() {
    let secured = Secured::start(&[]);
    let dir = secured.fleet.dir();
    let server = secured.server();
    for wrong in ["quorate-certs/machine", "quorate-certs/root"] {
        let observer = Observer::new(dir, server, &["--tls", wrong]);
        assert_fails(&observer.observe().output().unwrap(), "quorate certs issue --observer");
        assert!(!observer.data.exists());
    }
    let mut plain = Observer::new(dir, server, &[]);
    plain.start();
    plain.wait_for_log("it requires TLS");
    let serve = ["serve", "--cluster", server, "--tls", "quorate-certs/observer"];
    assert_fails(&quorate(dir, &serve).output().unwrap(), "contains no machine certificate");
    let open = ["observe", server, "--listen", "0.0.0.0"];
    assert_fails(&quorate(dir, &open).output().unwrap(), "--insecure");
}

#[test]
fn an_observer_with_a_damaged_checkpoint_says_that_it_has_no_data() {
    let (mut fleet, mut observer) = observed();
    observer.stop();
    fleet.kill(0);
    std::fs::write(observer.data.join("checkpoint"), "damaged").unwrap();
    observer.start();
    observer.wait_for_log("the observer has no data");
    let read = ["read", "k", "--via", &observer.address, "--level", "stale", "--timeout", "1s"];
    super::secured::assert_fails(&fleet.run(&read), "still catching up");
}
