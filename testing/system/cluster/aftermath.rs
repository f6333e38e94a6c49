//! The edges of a recovery: observers with later writes, an old site that returns, and unusual disks.

use std::process::Command;

use quorate_harness::{Fleet, has_finding, stdout, succeeds, wait_until};

use super::recover::{expect, has_stored_all, lose, start, words, write};

fn observer_of(fleet: &Fleet) -> Fleet {
    let mut observer = Fleet::new(1);
    let list = fleet.addresses.join(",");
    let args = ["observe", &list, "--listen", &observer.addresses[0]];
    observer.start_command(0, &mut observer.command(&args));
    observer
}

#[test]
fn the_only_copy_of_a_write_is_reported_and_deleted_only_by_name() {
    let mut fleet = Fleet::founded(3);
    let observer = observer_of(&fleet);
    let at = &observer.addresses[0];
    write(&fleet, "deleted");
    has_stored_all(&fleet, 0, "deleted");
    fleet.kill(0);
    write(&fleet, "late");
    wait_until("the observer has it", || {
        observer.run(&words("read late --level stale")).status.success()
    });
    lose(&mut fleet, &[1, 2]);
    start(&mut fleet, &[0, 1, 2]);
    wait_until("the survivor knows the observer", || stdout(&fleet.run(&["recover"])).contains(at));
    expect(&fleet, "recover --yes", 2, "an observer that was not named has writes");
    let keep = format!("recover --yes --from {}", fleet.addresses[0]);
    expect(&fleet, &keep, 0, &format!("LOST: the writes of {at} after 20"));

    wait_until("status warns", || has_finding(&fleet.status(), "retired_writes"));
    let status = stdout(&fleet.run(&["status"]));
    let source =
        status.split([' ', '`']).find(|it| it.starts_with(&format!("{at}/retired/"))).unwrap();
    let all = format!("recover --yes --delete-retired {} {at}", fleet.addresses.join(" "));
    expect(&fleet, &all, 7, &format!("Keep {source}"));
    expect(&fleet, &format!("backup lost.jsonl --from {source}"), 0, "2 keys");
    fleet.run_ok(&words("delete deleted"));
    expect(&fleet, "import lost.jsonl --missing-only --dry-run", 0, "would create late");
    expect(&fleet, "import lost.jsonl --missing-only", 3, "then add --yes");
    expect(&fleet, "import lost.jsonl --missing-only --yes", 0, "leaving out deleted");
    assert_eq!(fleet.run_ok(&words("list --count")), "1\n");
    expect(&fleet, "import lost.jsonl --missing-only --prefix deleted", 0, "imported 1 key");
    expect(&fleet, &format!("recover --yes --delete-retired {source}"), 0, "in 1 folder");
    wait_until("the warning ends", || !has_finding(&fleet.status(), "retired_writes"));
}

#[test]
fn each_of_many_recoveries_keeps_the_newest_data() {
    let fleet = Fleet::founded(1);
    for keys in 1..=6 {
        write(&fleet, &keys.to_string());
        let cluster = fleet.status()["cluster"].as_str().unwrap().to_owned();
        let said = expect(&fleet, &format!("recover --yes --force {cluster}"), 0, "recovered");
        assert!(!said.contains("has changed since the plan"), "{said}");
        assert_eq!(fleet.run_ok(&words("list --count")), format!("{keys}\n"));
    }
}

#[test]
fn an_old_site_that_returns_is_reported_and_gets_no_client_with_both_lists() {
    let mut old = Fleet::founded(1);
    write(&old, "k");
    let backup = old.dir().join("all.jsonl").display().to_string();
    old.run_ok(&["backup", &backup]);
    old.kill(0);
    let [new, test] = [(); 2].map(|()| Fleet::founded(1));
    let at = old.addresses[0].clone();
    let recover = format!("recover --yes --timeout 1s --from {backup}");
    expect(&new, &format!("{recover} {} {at}", new.addresses[0]), 0, &format!("KEEP DOWN: {at}"));
    expect(&test, &recover, 0, "recovered");

    start(&mut old, &[0]);
    old.wait_whole(1);
    wait_until("it is reported", || has_finding(&new.status(), "predecessor_running"));
    assert!(!has_finding(&test.status(), "predecessor_running"));
    expect(&new, &format!("write both v --server {at},{}", new.addresses[0]), 0, "");
    expect(&new, "read both", 0, "v");
    // This recovery has not named the old machine, so it may be a test.
    let doubtful = format!("write both w --timeout 2s --server {},{at}", test.addresses[0]);
    expect(&test, &doubtful, 5, "was recovered from cluster");
    let both = format!("status --server {},{at}", test.addresses[0]);
    expect(&test, &both, 5, "lead to several clusters");
    expect(&old, "read both", 1, "");
}

#[test]
fn a_rival_at_the_address_of_a_member_is_not_called_down() {
    let mut fleet = Fleet::founded(3);
    lose(&mut fleet, &[2]);
    // `init` refuses a machine that a cluster has called, and a lone machine would stop when it is called.
    fleet.kill(0);
    fleet.kill(1);
    let mut rival = Fleet::new(2);
    rival.addresses[0].clone_from(&fleet.addresses[2]);
    start(&mut rival, &[0, 1]);
    rival.wait_whole(2);
    start(&mut fleet, &[0, 1]);
    wait_until("status says so", || {
        let status = stdout(&fleet.run(&["status"]));
        status.contains("rejects connections") && status.contains("belongs to cluster")
    });
}

#[test]
fn a_node_with_a_mount_of_its_own_is_founded_and_recovered() {
    struct Mount(std::path::PathBuf);
    impl Drop for Mount {
        fn drop(&mut self) {
            drop(Command::new("umount").arg("--lazy").arg(&self.0).status());
        }
    }
    let mut fleet = Fleet::new(1);
    let mount = Mount(fleet.data(0).join("node"));
    std::fs::create_dir_all(&mount.0).unwrap();
    succeeds(Command::new("mount").args(["-t", "tmpfs", "none"]).arg(&mount.0));
    fleet.start(0, 1, &[]);
    fleet.wait_whole(1);
    write(&fleet, "k");
    let cluster = fleet.status()["cluster"].as_str().unwrap().to_owned();
    expect(&fleet, &format!("recover --yes --force {cluster}"), 0, "has 1 key");
    expect(&fleet, "read k", 0, "v");
}

#[test]
fn prune_deletes_nothing_outside_the_prefix_of_a_backup() {
    let fleet = Fleet::founded(1);
    for key in ["app/a/k", "app/b/k"] {
        write(&fleet, key);
    }
    fleet.run_ok(&words("backup a.jsonl --prefix app/a/"));
    write(&fleet, "app/a/new");
    expect(&fleet, "import a.jsonl --prefix app/ --prune --yes", 3, "would delete app/b/k");
    expect(&fleet, "import a.jsonl --prefix app/a/ --prune --yes", 0, "changed 1 key");
    expect(&fleet, "read app/b/k", 0, "v");
}

#[test]
fn no_backup_is_rotated_away_after_a_rollback_that_the_revision_has_outgrown() {
    let mut fleet = Fleet::founded(1);
    std::fs::create_dir(fleet.dir().join("backups")).unwrap();
    fleet.kill(0);
    succeeds(Command::new("cp").args(["-a", "data-0", "copy"]).current_dir(fleet.dir()));
    start(&mut fleet, &[0]);
    write(&fleet, "lost");
    fleet.run_ok(&words("backup backups/quorate-20200101T000000Z.jsonl"));
    lose(&mut fleet, &[0]);
    std::fs::rename(fleet.dir().join("copy"), fleet.data(0)).unwrap();
    start(&mut fleet, &[0]);
    for key in ["one", "two"] {
        write(&fleet, key);
    }
    expect(&fleet, "backup backups --keep 1", 3, "rolled back");
    assert_eq!(std::fs::read_dir(fleet.dir().join("backups")).unwrap().count(), 1);
}
