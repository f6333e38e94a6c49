//! Tests that users survive disaster recovery, that changes are logged, and that files are private.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use quorate_harness::attacks::machine::{Machine, PASSWORD};
use quorate_harness::attacks::web;
use quorate_harness::{stderr, succeeds, until};

use crate::block_on;

#[test]
fn a_recovery_keeps_users_and_revoked_certificates() {
    block_on(async {
        let mut machine = Machine::with_certificates().await;
        machine.run_ok("root", &["write", "secret", "v"]);
        machine.run_ok("first", &["certs", "revoke", "quorate-certs/root"]);
        until("the node has it on disk", async || {
            std::fs::metadata(machine.data().join("node/revoked")).map_err(|why| why.to_string())
        })
        .await;

        machine.kill();
        std::fs::remove_dir_all(machine.data().join("server")).unwrap();
        machine.start(&machine.server.clone(), &[]).await;
        until("the cluster is recovered", async || {
            let output = machine.command(Some("first"), &["recover", "--yes"]).output().unwrap();
            if output.status.success() { Ok(()) } else { Err(stderr(&output)) }
        })
        .await;
        machine.ready().await;

        machine.run_ok("alice", &["write", "app/k", "v"]);
        machine.refuses("alice", &["read", "secret"], "may not read");
        machine.refuses("root", &["read", "secret"], "revoked");
        assert_eq!(machine.run_ok("first", &["read", "secret"]), "v\n");
    });
}

#[test]
fn a_backup_brings_users_roles_and_settings_to_another_cluster() {
    block_on(async {
        let old = Machine::with_passwords().await;
        old.run_ok("root", &["txn", "write secret v", "write app/k v"]);
        old.run_ok("root", &["settings", "set", "key_bytes_max", "9876B"]);
        old.run_ok("root", &["backup", "all"]);

        let new = Machine::plain().await;
        succeeds(new.command(None, &["recover", "--yes", "--from"]).arg(old.path("all")));
        let anonymous = new.command(None, &["read", "app/k"]).output().unwrap();
        assert!(stderr(&anonymous).contains("requires a login"), "{}", stderr(&anonymous));
        // The passwords must still work, although they were hashed with the old cluster's salt.
        assert_eq!(new.run_ok("alice", &["read", "app/k"]), "v\n");
        web::token(&new.etcd, "alice", PASSWORD);
        new.refuses("alice", &["read", "secret"], "may not read");
        assert_eq!(new.run_ok("root", &["user", "list"]), old.run_ok("root", &["user", "list"]));
        assert!(new.run_ok("root", &["settings"]).contains("9876"));
    });
}

#[test]
fn changes_of_users_roles_and_settings_are_in_the_audit_log() {
    block_on(async {
        let machine = Machine::with_certificates().await;
        machine.run_ok("root", &["settings", "set", "key_bytes_max", "9876B"]);
        machine.run_ok("root", &["user", "remove", "bob"]);
        machine.run_ok("root", &["auth", "disable"]);
        for what in [
            "enable access control",
            "add user alice",
            "allow role app to read and write",
            "grant the role app to alice",
            "set key_bytes_max to",
            "remove user bob",
            "disable access control",
        ] {
            let words = ["quorate::audit", "user root", what];
            let is_it = |line: &str| words.iter().all(|word| line.contains(word));
            until(what, async || {
                machine.log().lines().any(is_it).then_some(()).ok_or_else(String::new)
            })
            .await;
        }
    });
}

/// Checks that only the owner can access `path` and everything below it. Returns the number of files.
fn private_files(path: &Path) -> usize {
    let metadata = path.metadata().unwrap();
    let mode = metadata.permissions().mode() & 0o777;
    assert_eq!(mode, if metadata.is_dir() { 0o700 } else { 0o600 }, "{}: {mode:o}", path.display());
    match std::fs::read_dir(path) {
        Ok(entries) => entries.map(|entry| private_files(&entry.unwrap().path())).sum(),
        Err(_) => 1,
    }
}

#[test]
fn only_their_owner_may_read_data_and_traces() {
    block_on(async {
        let [mut machine] = Machine::with_tls(["first"]);
        machine.start_alone(&["--trace", "traces"]).await;
        machine.run_ok("root", &["write", "k", "v"]);
        machine.kill();
        assert!(private_files(&machine.data()) >= 3);
        let traces = std::fs::read_dir(machine.path("traces")).into_iter().flatten();
        let count: usize = traces.map(|entry| private_files(&entry.unwrap().path())).sum();
        assert!(count > 0);
    });
}
