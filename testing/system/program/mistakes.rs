//! Tests that everyday mistakes either change no data unexpectedly, or can be undone.

use quorate_harness::{Fleet, Process, run_script, stderr, succeeds, wait_until};
use serde_json::{Value as Json, json};

#[test]
fn values_are_stored_as_typed_in_transactions_and_scripts() {
    let fleet = Fleet::founded(1);
    for value in [r#"{"host":"db"}"#, r"C:\app\new", "it's"] {
        fleet.run_ok(&["txn", &format!("write in-txn {value}")]);
        let run = ["run", "-", "--server", &fleet.addresses[0]];
        assert!(
            run_script(fleet.dir(), &run, format!("write in-script {value}\n")).status.success()
        );
        assert_eq!(fleet.run_ok(&["list"]), format!("in-script\t{value}\nin-txn\t{value}\n"));
    }
    let run = ["run", "-", "--server", &fleet.addresses[0]];
    let output = run_script(fleet.dir(), &run, "write text \"one\ndelete in-txn\nthree\"\n");
    assert!(stderr(&output).contains("the script stops here"), "{output:?}");
    assert_eq!(fleet.run_ok(&["list", "--count"]), "2\n");
}

#[test]
fn a_line_break_in_an_argument_starts_no_statement() {
    let fleet = Fleet::founded(1);
    fleet.run_ok(&["write", "kept", "v"]);
    for line in ["write k v\ndelete kept", "write k v # note\ndelete kept"] {
        assert!(stderr(&fleet.run(&["txn", line])).contains("line break"), "{line}");
    }
    fleet.run_ok(&["txn", "write k 'v\ndelete kept'\n"]);
    assert_eq!(fleet.run_ok(&["read", "k"]), "v\ndelete kept\n");
    assert_eq!(fleet.run_ok(&["read", "kept"]), "v\n");
}

#[test]
fn register_leaves_a_permanent_key_alone() {
    let fleet = Fleet::founded(1);
    fleet.run_ok(&["write", "web", "settings"]);
    let refused = fleet.run(&["register", "web", "here", "--", "true"]);
    assert!(stderr(&refused).contains("permanent key"), "{refused:?}");
    assert_eq!(fleet.run_ok(&["read", "web"]), "settings\n");
}

#[test]
fn a_value_that_asks_for_help_is_no_successful_write() {
    let fleet = Fleet::new(1);
    for value in ["-h", "-V", "--version"] {
        assert_eq!(fleet.run(&["write", "k", value]).status.code(), Some(2), "{value}");
    }
    assert!(fleet.run_ok(&["write", "--help"]).contains("Usage"));
}

#[test]
fn an_inner_command_says_that_it_may_use_another_cluster() {
    let fleet = Fleet::founded(1);
    let inner = ["--", quorate_harness::program(), "read", "k", "--timeout", "1ms"];
    let outer = [&["register", "k", "v", "--server", &fleet.addresses[0]][..], &inner].concat();
    let said = stderr(&quorate_harness::quorate(fleet.dir(), &outer).output().unwrap());
    assert!(said.contains("does not inherit --server"), "{said}");
    assert!(!stderr(&fleet.run(&outer)).contains("inherit"), "the environment is inherited");
}

#[test]
fn an_import_ignores_no_field() {
    let fleet = Fleet::founded(1);
    let lines = [json!({ "key": "a", "value": "" }), json!({ "key": "b", "value": "", "ttl": 5 })];
    std::fs::write(fleet.dir().join("keys"), format!("{}\n{}\n", lines[0], lines[1])).unwrap();
    let refused = fleet.run(&["import", "keys"]);
    assert!(stderr(&refused).contains("line 2 of keys has the field \"ttl\""), "{refused:?}");
    assert_eq!(fleet.run_ok(&["list", "--count"]), "0\n");
}

#[test]
fn an_import_identifies_a_refused_key_before_it_writes_anything() {
    let fleet = Fleet::founded(1);
    // The refused key is in the second batch.
    let keys = (0..600).map(|number| format!("key{number}")).chain(["long".repeat(2_500)]);
    let lines: String =
        keys.map(|key| format!("{}\n", json!({ "key": key, "value": "" }))).collect();
    std::fs::write(fleet.dir().join("keys"), lines).unwrap();
    let said = stderr(&fleet.run(&["import", "keys"]));
    assert!(said.contains("key number 601 of keys") && said.contains("key_bytes_max"), "{said}");
    assert_eq!(fleet.run_ok(&["list", "--count"]), "0\n");
    fleet.run_ok(&["import", "keys", "--prefix", "key"]);
}

#[test]
fn a_failed_dry_run_does_not_advise_skipping_keys() {
    let fleet = Fleet::founded(1);
    for name in ["ada", "root"] {
        succeeds(fleet.command(&["user", "add", name]).env("QUORATE_NEW_PASSWORD", "secret"));
    }
    std::fs::write(fleet.dir().join("keys"), r#"{"key":"denied","value":""}"#).unwrap();
    let mut import = fleet.command(&["import", "keys", "--merge", "--dry-run", "--user", "ada"]);
    let said = stderr(&import.env("QUORATE_PASSWORD", "secret").output().unwrap());
    assert!(said.contains("nothing was changed") && !said.contains("--skip"), "{said}");
}

#[test]
fn a_password_can_be_replaced_in_a_full_store() {
    let fleet = Fleet::founded(1);
    let user = |command, name, password| {
        let mut command = fleet.command(&["user", command, name]);
        command.env("QUORATE_NEW_PASSWORD", password);
        command
    };
    succeeds(&mut user("add", "ada", "leaked"));
    assert!(
        stderr(&user("passwd", "bob", "any").output().unwrap()).contains("user bob does not exist")
    );
    fleet.run_ok(&["settings", "set", "state_bytes_max", "2MiB"]);
    std::fs::write(fleet.dir().join("value"), vec![b'v'; 512 << 10]).unwrap();
    let mut keys = 0..;
    wait_until("it is full", || {
        let key = keys.next().unwrap().to_string();
        stderr(&fleet.run(&["write", &key, "@value"])).contains("state_bytes_max")
    });
    let logs_in = |password| {
        let mut list = fleet.command(&["list", "--count", "--user", "ada"]);
        list.env("QUORATE_PASSWORD", password).output().unwrap().status.success()
    };
    for (command, old, new) in [("passwd", "leaked", "second"), ("add", "second", "third")] {
        succeeds(&mut user(command, "ada", new));
        assert_eq!([old, new].map(logs_in), [false, true], "{command}");
    }
}

#[test]
fn a_service_is_listed_only_while_its_check_passes() {
    let fleet = Fleet::founded(1);
    let check = fleet.dir().join("check");
    let log = fleet.dir().join("register");
    let set_check = |script| std::fs::write(&check, script).unwrap();
    let is_listed = || fleet.run(&["read", "web"]).status.success();
    set_check("exit 1");
    let mut register = fleet.command(&["register", "web", "here", "--check", ". ./check"]);
    register.args(["--check-interval", "1s", "--ttl", "1h", "--", "sleep", "600"]);
    let _service = Process::spawn_logged(&mut register, &log);
    wait_until("the check has run", || {
        std::fs::read_to_string(&log).unwrap().contains("will not be written")
    });
    assert!(!is_listed());
    for fault in ["exit 1", "sleep 600"] {
        set_check("exit 0");
        wait_until("it is listed", is_listed);
        set_check(fault);
        wait_until("it is no longer listed", || !is_listed());
    }
}

#[test]
fn undo_puts_a_prefix_back_and_leaves_temporary_keys_alone() {
    let fleet = Fleet::founded(1);
    let code = |args: &[&str]| fleet.run(args).status.code().unwrap();
    assert_eq!(code(&["undo", "a/1", "--yes"]), 1);
    fleet.run_ok(&["txn", "write a/1 old", "write a/2 old", "write a/3 old", "write b old"]);
    let good: Json = serde_json::from_str(&fleet.run_ok(&["read", "b", "--json"])).unwrap();
    let good = good["revision"].to_string();
    fleet.run_ok(&["txn", "write a/1 new", "delete a/2", "write a/4 new", "write b new"]);
    fleet.run_ok(&["write", "a/3", "new", "--ttl", "1h"]);
    fleet.run_ok(&["write", "a/service", "here", "--ttl", "1h"]);
    let before = fleet.run_ok(&["list"]);

    let last = fleet.run(&["undo", "--prefix", "a/", "--yes"]);
    assert!(last.status.code() == Some(3) && stderr(&last).contains("skipping a/service"));
    assert_eq!(fleet.run_ok(&["undo", "a/3", "--dry-run"]), "- a/3\tnew\n+ a/3\told\n");
    assert_eq!(code(&["undo", "a/3"]), 2, "nobody can be asked");
    assert_eq!(code(&["undo", "--prefix", "a/", "--to", "1h ago", "--yes"]), 3, "it was empty");
    assert_eq!(fleet.run_ok(&["list"]), before);

    fleet.run_ok(&["undo", "--prefix", "a/", "--to", &good, "--yes"]);
    assert_eq!(fleet.run_ok(&["list"]), "a/1\told\na/2\told\na/3\told\na/service\there\nb\tnew\n");
    assert_eq!(fleet.run_ok(&["ttl", "a/3"]), "does not expire\n");

    fleet.run_ok(&["delete", "a/service"]);
    assert_eq!(fleet.run_ok(&["undo", "--prefix", "a/", "--yes"]), "+ a/service\there\n");

    fleet.run_ok(&["write", "brief", "v", "--ttl", "1s"]);
    wait_until("it has expired", || code(&["read", "brief"]) == 1);
    assert_eq!(code(&["undo", "brief", "--yes"]), 3);
}

#[test]
fn undo_says_that_it_takes_back_only_the_end_of_an_import() {
    let fleet = Fleet::founded(1);
    fleet.run_ok(&["write", "other", "v"]);
    let line = |n| format!("{{\"key\":\"a/{n}\",\"value\":\"v\"}}\n");
    std::fs::write(fleet.dir().join("lines"), (0..510).map(line).collect::<String>()).unwrap();
    fleet.run_ok(&["import", "lines", "--merge"]);
    let said = stderr(&fleet.run(&["undo", "--prefix", "a/", "--dry-run"]));
    assert!(said.contains("to revert them all, add --to 2\n"), "{said}");
    for _ in 0..2 {
        fleet.run_ok(&["txn", "add a/x 1", "add a/y 1"]);
    }
    let said = stderr(&fleet.run(&["undo", "--prefix", "a/", "--dry-run"]));
    assert!(!said.contains("warning"), "small transactions are no series: {said}");
}

#[test]
fn a_second_recovery_from_one_file_repeats_no_revision() {
    let source = Fleet::founded(1);
    source.run_ok(&["write", "k", "old"]);
    source.run_ok(&["backup", "file"]);
    let file = source.dir().join("file");
    let revisions = [(); 2].map(|()| {
        let fleet = Fleet::founded(1);
        fleet.run_ok(&["recover", "--yes", "--from", file.to_str().unwrap()]);
        fleet.run_ok(&["write", "k", "new"]);
        let read: Json = serde_json::from_str(&fleet.run_ok(&["read", "k", "--json"])).unwrap();
        read["revision"].as_u64().unwrap()
    });
    assert!(revisions[0] + 1_000 < revisions[1], "{revisions:?}");
}

#[test]
fn a_quota_limits_one_prefix_and_survives_a_recovery() {
    let fleet = Fleet::founded(1);
    fleet.run_ok(&["quota", "set", "a/", "1KiB"]);
    fleet.run_ok(&["write", "a/1", &"v".repeat(700)]);
    let refused = fleet.run(&["write", "a/2", "v"]);
    assert_eq!(refused.status.code(), Some(3));
    assert!(stderr(&refused).contains("'a/' would exceed their quota of 1KiB"), "{refused:?}");
    fleet.run_ok(&["write", "b/1", &"v".repeat(2_000)]);
    let usage = json!({ "prefix": "a/", "bytes": 903, "bytes_max": 1024, "keys": 1 });
    assert_eq!(fleet.status()["quotas"], json!([usage]));
    assert!(fleet.run_ok(&["status"]).contains("88%"));

    fleet.run_ok(&["backup", "file"]);
    let restored = Fleet::founded(1);
    restored.run_ok(&["recover", "--yes", "--from", fleet.dir().join("file").to_str().unwrap()]);
    let listed = restored.run_ok(&["quota", "list", "--json"]);
    assert_eq!(serde_json::from_str::<Json>(&listed).unwrap(), usage);
    restored.run_ok(&["quota", "remove", "a/"]);
    restored.run_ok(&["write", "a/2", "v"]);
}

#[test]
fn a_user_deletes_a_large_prefix_in_batches() {
    let fleet = Fleet::founded(1);
    let line = |number| format!("{}\n", json!({ "key": format!("a/{number}"), "value": "" }));
    std::fs::write(fleet.dir().join("keys"), (0..20_001).map(line).collect::<String>()).unwrap();
    fleet.run_ok(&["import", "keys", "--timeout", "60s"]);
    fleet.run_ok(&["write", "a0", "stays"]);
    let run = |line: &str| {
        let mut command = fleet.command(&line.split(' ').collect::<Vec<_>>());
        command.envs([
            ("QUORATE_NEW_PASSWORD", "p"),
            ("QUORATE_PASSWORD", "p"),
            ("QUORATE_TIMEOUT", "60s"),
        ]);
        command
    };
    for line in ["user add ann", "role allow app a", "user grant ann app", "user add root"] {
        succeeds(&mut run(line));
    }
    let refused = run("delete --prefix a/ --user ann").output().unwrap();
    assert!(stderr(&refused).contains("--batches"), "{refused:?}");
    assert_eq!(succeeds(&mut run("delete --prefix a/ --user ann --batches")), "20001\n");
    assert_eq!(succeeds(&mut run("list a --keys --user ann")), "a0\n");
}

#[test]
fn the_setting_for_the_newest_history_survives_a_restart() {
    let mut fleet = Fleet::founded(1);
    assert_eq!(fleet.run_ok(&["settings", "get", "history_bytes_min"]), "16MiB\n");
    fleet.run_ok(&["settings", "set", "history_bytes_min", "1MiB"]);
    fleet.kill(0);
    fleet.start(0, 1, &[]);
    fleet.wait_whole(1);
    assert_eq!(fleet.run_ok(&["settings", "get", "history_bytes_min"]), "1MiB\n");
}

#[test]
fn a_part_of_a_backup_is_imported_beside_newer_keys() {
    let fleet = Fleet::founded(1);
    fleet.run_ok(&["txn", "write a/1 old", "write a/2 old", "write b old", "write c old --ttl 1h"]);
    fleet.run_ok(&["backup", "file"]);
    let text = std::fs::read_to_string(fleet.dir().join("file")).unwrap();
    assert!(text.starts_with(r#"{"quorate_backup":2"#), "{text}");
    fleet.run_ok(&["txn", "write a/1 new", "delete a/2", "delete b"]);
    let import = |args: &[&str]| fleet.run(&[&["import", "file"], args].concat());
    let values = || fleet.run_ok(&["list", "--to", "c"]);

    assert_eq!(import(&["--prefix", "a/"]).status.code(), Some(3));
    let said = stderr(&import(&["--merge", "--dry-run"]));
    assert!(
        said.contains("would overwrite a/1\n") && said.contains("would write 4 keys"),
        "{said}"
    );
    assert_eq!(values(), "a/1\tnew\n");
    assert!(import(&["--prefix", "a/", "--missing-only"]).status.success());
    assert_eq!(values(), "a/1\tnew\na/2\told\n");
    assert!(import(&["--from", "b", "--to", "c"]).status.success());
    assert_eq!(values(), "a/1\tnew\na/2\told\nb\told\n");
    assert_eq!(fleet.run_ok(&["history", "a/1"]).lines().count(), 2, "the history stays");

    // `add` keeps the lease of a key.
    fleet.run_ok(&["add", "n", "5", "--ttl", "1h"]);
    fleet.run_ok(&["backup", "counter"]);
    fleet.run_ok(&["add", "n", "100"]);
    fleet.run_ok(&["import", "counter", "--prefix", "n", "--merge"]);
    assert_eq!(fleet.run_ok(&["read", "n"]), "5\n");

    let new = Fleet::founded(1);
    new.run_ok(&["recover", "--yes", "--from", fleet.dir().join("file").to_str().unwrap()]);
    let ttl: Json = serde_json::from_str(&new.run_ok(&["ttl", "c", "--json"])).unwrap();
    assert!(ttl["ttl_ms"].as_u64().is_some_and(|ms| ms > 3_000_000), "{ttl}");
}
