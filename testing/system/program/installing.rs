//! Tests the features that containers need: waiting for DNS names, certificates from another authority, backups without
//! a shell, and safe scaling.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use quorate_harness::{Daemon, Fleet, free_address, stderr, stdout, succeeds, wait_until};
use rustix::process::Signal;

#[test]
fn a_machine_waits_for_its_name_and_still_stops_on_a_signal() {
    let mut fleet = Fleet::new(1);
    // A label this long cannot be looked up, so no query leaves this host.
    let name = format!("{}.invalid", "x".repeat(64));
    fleet.start_command(0, &mut fleet.command(&["serve", "--cluster", &name]));
    wait_until("it says why it waits", || fleet.log(0).contains(&format!("waiting until {name}")));
    fleet.signal(0, Signal::TERM);
    wait_until("it ends", || fleet.exit_status(0).is_some());
    assert!(fleet.exit_status(0).unwrap().success());
}

#[test]
fn a_machine_uses_a_certificate_of_another_authority() {
    let mut fleet = Fleet::new(1);
    let script = "mkdir tls && cd tls && new='openssl req -x509 -newkey rsa:2048 -nodes -days 1' &&
        $new -subj /CN=other -keyout ../ca-key.pem -out ca.pem &&
        $new -subj /CN=middle -CA ca.pem -CAkey ../ca-key.pem -keyout ../middle.key -out ../middle.pem &&
        mkdir ../leaked && cp ca.pem ../leaked && for dir in . ../leaked; do
        $new -subj /CN=db -CA ../middle.pem -CAkey ../middle.key -keyout $dir/key.pem -out $dir/cert.pem \
            -addext basicConstraints=CA:FALSE -addext subjectAltName=DNS:machine.quorate.internal \
            -addext extendedKeyUsage=serverAuth,clientAuth && cat ../middle.pem >>$dir/cert.pem; done";
    succeeds(Command::new("sh").args(["-c", script]).current_dir(fleet.dir()));
    // Imitate Kubernetes, which mounts a key as owned by root and readable by a group.
    let mode = if rustix::process::getuid().is_root() { 0o440 } else { 0o400 };
    fs::set_permissions(fleet.dir().join("tls/key.pem"), fs::Permissions::from_mode(mode)).unwrap();
    let http = free_address();
    let ready = ["ready", "--http", &http, "--tls", "tls"];
    assert_eq!(fleet.run(&ready).status.code(), Some(5));
    fleet.start(0, 1, &ready[1..]);
    wait_until("it is ready", || fleet.run(&ready).status.success());
    fleet.run_ok(&["write", "k", "v", "--tls", "tls"]);
    let by_serial = fleet.run(&["certs", "revoke", &"9a".repeat(16), "--tls", "tls"]);
    assert_eq!(by_serial.status.code(), Some(2), "it would have no effect");
    let read = ["read", "k", "--tls", "leaked"];
    fleet.run_ok(&read);
    fleet.run_ok(&["certs", "revoke", "leaked", "--tls", "tls"]);
    wait_until("it is refused", || stderr(&fleet.run(&read)).contains("revoked"));
}

#[test]
fn only_a_new_backup_displaces_an_old_one() {
    let mut fleet = Fleet::founded(1);
    let dir = fleet.dir().join("backups");
    fs::create_dir(&dir).unwrap();
    let others = [
        "notes",
        "quorate-20200101T000000Z.jsonl",
        "quorate-20200102T000000Z.jsonl",
        "quorate-Z.jsonl",
    ];
    for name in others {
        fs::write(dir.join(name), "").unwrap();
    }
    fleet.run_ok(&["backup", "backups", "--keep", "2"]);
    assert_eq!(others.map(|name| dir.join(name).exists()), [true, false, true, true]);
    for _ in 0..2 {
        fleet.run_ok(&["backup", "backups", "--keep", "1"]);
    }
    fleet.kill(0);
    let failed = fleet.run(&["backup", "backups", "--keep", "1"]);
    assert!(!failed.status.success(), "{}", stderr(&failed));
    assert_eq!(fs::read_dir(&dir).unwrap().count(), 3);
}

/// Replaces a cluster of one machine with an empty cluster at the same address.
fn replace_cluster(fleet: &mut Fleet) {
    fleet.kill(0);
    fleet.wipe(0);
    fleet.start(0, 1, &[]);
    fleet.run_ok(&["init"]);
}

#[test]
fn a_new_cluster_displaces_no_backup_until_it_is_restored() {
    let mut fleet = Fleet::founded(1);
    let dir = fleet.dir().join("backups");
    fs::create_dir(&dir).unwrap();
    let old = "backups/quorate-20200101T000000Z.jsonl";
    fleet.run_ok(&["write", "k", "v"]);
    fleet.run_ok(&["backup", old]);
    replace_cluster(&mut fleet);
    assert!(stderr(&fleet.run(&["backup", "backups", "--keep", "1"])).contains("another cluster"));
    assert!(fleet.dir().join(old).exists() && fs::read_dir(&dir).unwrap().count() == 1);
    fleet.run_ok(&["recover", "--yes", "--from", old]);
    fleet.run_ok(&["backup", "backups", "--keep", "1"]);
    assert!(!fleet.dir().join(old).exists());
}

#[test]
fn a_watch_ends_when_another_cluster_replaces_its_own() {
    let mut fleet = Fleet::founded(1);
    let mut watches = [&[][..], &["--cursor", "c"]].map(|options| {
        let args = [&["watch", "k"], options].concat();
        let log = fleet.dir().join(args.join("-"));
        let output = fs::File::options().create(true).append(true).open(&log).unwrap();
        Daemon::started(fleet.command(&args).stdout(output), log)
    });
    wait_until("both watches run", || {
        fleet.run_ok(&["write", "k", "started"]);
        watches.iter().all(|watch| watch.log().contains("started"))
    });
    replace_cluster(&mut fleet);
    for watch in &mut watches {
        watch.wait_for_log("restart this client");
        assert!(!watch.wait_ended().success());
    }
}

/// Starts a cluster of one founding machine, and two more machines that join without becoming registry members.
fn grown_without_registry_members() -> Fleet {
    let mut fleet = Fleet::new(3);
    fleet.start(0, 1, &[]);
    fleet.wait_whole(1);
    fleet.run_ok(&["write", "k", "v"]);
    for machine in [1, 2] {
        fleet.start(machine, 1, &[]);
    }
    wait_until("all are members", || {
        fleet.status()["members"].as_array().is_some_and(|it| it.len() == 3)
    });
    fleet
}

#[test]
fn the_address_of_a_machine_outside_the_registry_is_enough() {
    let fleet = grown_without_registry_members();
    let run = |args: &[&str]| fleet.run(&[args, &["--server", &fleet.addresses[2]]].concat());
    assert_eq!(stdout(&run(&["read", "k"])), "v\n");
    assert!(stdout(&run(&["status", "--json"])).contains(r#""serves":true"#));
    let added = run(&["machine", "add", &fleet.addresses[1], &fleet.addresses[2]]);
    assert!(added.status.success(), "{}", stderr(&added));
}

#[test]
fn machines_outside_the_registry_found_no_second_cluster_over_their_data() {
    let mut fleet = grown_without_registry_members();
    fleet.kill(0);
    fleet.wipe(0);
    fleet.start(0, 3, &[]);
    // The write must fail. If the machines wrongly founded a new cluster, it would succeed well within this timeout.
    assert!(!fleet.run(&["write", "other", "v", "--timeout", "3s"]).status.success());
    assert!((0..3).all(|machine| !fleet.has_ended(machine)), "{}", fleet.log(1));
    for machine in [1, 2] {
        fleet.kill(machine);
    }
    for machine in [1, 2] {
        fleet.start(machine, 3, &[]);
    }
    wait_until("all nodes answer", || fleet.run(&["recover", "--yes"]).status.success());
    assert_eq!(fleet.run_ok(&["read", "k", "--timeout", "30s"]), "v\n");
}
