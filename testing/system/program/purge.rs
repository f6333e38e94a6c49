//! Tests of `quorate purge`.

use std::process::Command;

use quorate_harness::{Fleet, Process, stderr, stdout, wait_until};

const SECRET: &str = "correct-horse-battery";

/// Returns the files that contain the secret.
fn grep(fleet: &Fleet) -> String {
    stdout(&Command::new("grep").args(["-rl", SECRET]).arg(fleet.dir()).output().unwrap())
}

#[test]
fn after_a_purge_no_disk_has_the_secret() {
    let mut fleet = Fleet::founded(3);
    fleet.run_ok(&["write", "kept", "v"]);
    // The first purge puts the secret into every checkpoint. The transaction leaves it in a stored result too.
    fleet.run_ok(&["write", "password", SECRET]);
    fleet.run_ok(&["purge", "--yes"]);
    fleet.run_ok(&["txn", "read password", "write copy x", &format!("publish event {SECRET}")]);
    fleet.run_ok(&["delete", "password"]);
    assert_eq!(grep(&fleet).matches("checkpoint").count(), 3, "{}", grep(&fleet));

    fleet.kill(2);
    let partial = fleet.run(&["purge", "--yes"]);
    assert!(
        partial.status.code() == Some(7) && stderr(&partial).contains("may remain on n"),
        "{partial:?}"
    );
    fleet.start(2, 3, &[]);
    wait_until("the node that was down has rewritten its files", || grep(&fleet).is_empty());

    fleet.wait_whole(3);
    fleet.run_ok(&["write", "password", SECRET]);
    fleet.run_ok(&["write", "password", "new"]);
    fleet.run_ok(&["purge", "--yes"]);
    assert_eq!(grep(&fleet), "");
    (0..3).for_each(|machine| fleet.kill(machine));
    (0..3).for_each(|machine| fleet.start(machine, 3, &[]));
    fleet.wait_whole(3);
    assert_eq!(fleet.run_ok(&["list"]), "copy\tx\nkept\tv\npassword\tnew\n");
}

#[test]
fn a_purge_waits_for_the_readers_of_cursors() {
    let fleet = Fleet::founded(1);
    let watch = ["watch", "job", "--events", "--cursor", "reader"];
    fleet.run_ok(&[&watch[..], &["--limit", "0"]].concat());
    fleet.run_ok(&["publish", "job", "unread"]);
    let refused = fleet.run(&["purge", "--yes", "--wait", "1s"]);
    assert!(stderr(&refused).contains("the cursor reader still needs the history"), "{refused:?}");

    let log = fleet.dir().join("watch");
    let file = std::fs::File::options().create(true).append(true).open(&log).unwrap();
    let _reader = Process::spawn_logged(fleet.command(&watch).stdout(file), &log);
    fleet.run_ok(&["write", "other", "v"]);
    fleet.run_ok(&["purge", "--yes"]);
    let printed = std::fs::read_to_string(log).unwrap();
    assert!(printed.contains("unread") && !printed.contains("lost"), "{printed}");
}
