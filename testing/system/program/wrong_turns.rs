//! Common mistakes: nothing is lost, and the message says what to type instead.

use std::path::Path;

use quorate_harness::{
    Detached, Fleet, free_address, quorate, run_ok, run_script, runtime, stderr, stdout, wait_until,
};
use serde_json::{Value as Json, json};

fn cluster() -> Detached {
    Detached::start(&["--temporary", "--nodes", "1"])
}

/// Checks the exit code and standard error. `line` is split at spaces.
#[track_caller]
fn ends(dir: &Path, line: &str, code: i32, hint: &str) {
    let output = quorate(dir, &line.split(' ').collect::<Vec<_>>()).output().unwrap();
    let said = stderr(&output);
    assert_eq!(output.status.code(), Some(code), "{line}: {said}");
    assert!(said.contains(hint) && said.is_empty() == hint.is_empty(), "{line}: {said}");
}

#[test]
fn a_directory_or_a_wildcard_in_place_of_a_key_gets_a_hint() {
    let cluster = cluster();
    let dir = cluster.dir();
    run_ok(dir, &["write", "app/x", "1"]);
    let table = [
        ("read app", 1, "`list app/`"),
        ("read app/*", 1, "`list app/`"),
        ("delete app", 1, "`delete --prefix app/`"),
        ("history app/", 0, "`history --prefix app/`"),
        ("history app/x", 0, ""),
        ("list app/*", 0, "not a wildcard"),
        ("list nope", 0, ""),
        ("ls nope", 1, "no such key or directory: nope"),
        ("watch", 2, "--prefix"),
        ("write x hello world", 2, "quotes"),
    ];
    for (line, code, hint) in table {
        ends(dir, line, code, hint);
    }
    assert_eq!(stderr(&quorate(dir, &["read", "ap"]).output().unwrap()), "no such key: ap\n");
    run_ok(dir, &["write", "app", "1", "--ttl", "1h30m"]);
    assert_eq!(run_ok(dir, &["ls", "app"]), "app\napp/x\n");
    assert_eq!(run_ok(dir, &["ls", "app/"]), "app/x\n");
    assert!(run_ok(dir, &["ttl", "app"]).starts_with("1h"));
}

#[test]
fn the_port_of_a_gateway_in_place_of_the_server_is_named() {
    for tls in [&[][..], &["--tls", "quorate-certs/machine"]] {
        let mut fleet = Fleet::new(1);
        run_ok(fleet.dir(), &["certs", "init"]);
        run_ok(fleet.dir(), &["certs", "issue", "machine"]);
        let [etcd, http, mqtt] = [(); 3].map(|()| free_address());
        fleet.start(0, 1, &[&["--etcd", &etcd, "--http", &http, "--mqtt", &mqtt], tls].concat());
        for (address, port) in [(etcd, "etcd port"), (http, "HTTP port"), (mqtt, "MQTT port")] {
            let read = [&["read", "k", "--timeout", "1s", "--server", &address], tls].concat();
            wait_until(port, || stderr(&fleet.run(&read)).contains(port));
        }
    }
}

#[test]
fn a_healthy_cluster_that_advertises_unreachable_addresses_is_not_reported_as_down() {
    let mut fleet = Fleet::new(3);
    for machine in 0..3 {
        fleet.start(machine, 3, &["--advertise-clients", &free_address()]);
    }
    wait_until("status says that it serves", || {
        let status = fleet.status();
        status["serves"] == true
            && status["members"] == json!([1, 2, 3])
            && !quorate_harness::has_finding(&status, "no_spare")
    });
    let found = stdout(&fleet.run(&["doctor", "--timeout", "1s"]));
    for advice in ["machine remove", "machine replace", "quorate recover", "cluster is unavailable"]
    {
        assert!(!found.contains(advice), "{found}");
    }
}

#[test]
fn a_backup_overwrites_no_file_and_its_revisions_go_on() {
    let (old, new) = (cluster(), cluster());
    let dir = old.dir();
    run_ok(dir, &["run", "W,k,1", "W,k,2", "W,k,3"]);
    std::fs::write(dir.join("file"), "precious").unwrap();
    ends(dir, "backup file", 2, "--force");
    ends(dir, "export file", 2, "--force");
    ends(dir, "backup . --force", 2, "not a regular file");
    assert_eq!(std::fs::read_to_string(dir.join("file")).unwrap(), "precious");
    run_ok(dir, &["backup", "file", "--force"]);
    std::fs::write(dir.join("empty"), "").unwrap();
    run_ok(dir, &["export", "empty"]);

    let revision = |dir| {
        let read: Json = serde_json::from_str(&run_ok(dir, &["read", "k", "--json"])).unwrap();
        read["revision"].as_u64().unwrap()
    };
    let before = revision(dir);
    run_ok(new.dir(), &["recover", "--yes", "--from", dir.join("file").to_str().unwrap()]);
    run_ok(new.dir(), &["write", "k", "new"]);
    assert!(revision(new.dir()) > before + 1_000_000);
    ends(new.dir(), &format!("watch k --limit 1 --after {before}"), 3, "revision");

    // With --merge, the cluster keeps its history.
    run_ok(dir, &["delete", "k"]);
    run_ok(dir, &["import", "file", "--merge"]);
    assert_eq!(revision(dir), before + 2);
}

#[test]
fn failed_commands_are_reported_and_the_shell_forgives() {
    let cluster = cluster();
    let dir = cluster.dir();
    run_ok(dir, &["run", "W,k,1", "W,k,2"]);
    let exec = "cat; [ $QUORATE_REVISION = 3 ] || exit 9";
    let args = ["watch", "k", "--after", "1", "--limit", "2", "--exec", exec];
    let output = quorate(dir, &args).output().unwrap();
    assert_eq!((output.status.code(), stdout(&output).as_str()), (Some(9), "12"));

    let output = run_script(dir, &["run", "-", "--json"], "lock job -- false\n");
    let said: Json = serde_json::from_str(stderr(&output).lines().last().unwrap()).unwrap();
    assert_eq!((&said["error"], &said["code"]), (&json!("command"), &json!(1)), "{said}");

    let said = stdout(&run_script(dir, &["shell"], "quorate read k\ndoctor\n"));
    assert!(said.starts_with("2\n") && said.contains("ok  the cluster is available"), "{said}");
}

#[test]
fn contexts_users_and_roles_are_listed_truthfully() {
    let cluster = cluster();
    let dir = cluster.dir();
    let address = runtime(dir).unwrap()["nodes"][0]["server"].as_str().unwrap().to_owned();
    run_ok(dir, &["context", "add", "c", "--server", &address]);
    run_ok(dir, &["context", "use", "c"]);
    assert!(!run_ok(dir, &["context", "list"]).contains('*'));
    ends(dir, "context list", 0, "--context c");
    ends(dir, &format!("write k v --context c --server {address}"), 0, "");
    ends(dir, "read k --context c --server 127.0.0.1:1", 2, "use only one of the two options");

    run_ok(dir, &["role", "allow", "r", "a/", "--read"]);
    let mut add = quorate(dir, &["user", "add", "ada"]);
    assert!(add.env("QUORATE_NEW_PASSWORD", "secret").output().unwrap().status.success());
    run_ok(dir, &["user", "grant", "ada", "r"]);
    let listed = |what| -> Vec<Json> {
        let lines = run_ok(dir, &[what, "list", "--json"]);
        lines.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    };
    assert_eq!(listed("user"), [json!({ "user": "ada", "login": "password", "roles": ["r"] })]);
    let grant = json!({ "prefix": "a/", "read": true, "write": false });
    assert!(listed("role").contains(&json!({ "role": "r", "grants": [grant] })));
}

#[test]
fn a_permission_that_replaces_another_says_what_the_role_has_lost() {
    let cluster = cluster();
    let table = [
        ("role allow app a/ --read", ""),
        ("role allow app a/", ""),
        ("role allow app b/ --read", ""),
        ("role allow app a/ --read", "role app can no longer write the keys with the prefix 'a/'"),
        ("role allow app a/ --read", ""),
        ("role allow app a/ --write", "role app can no longer read"),
    ];
    for (line, warning) in table {
        ends(cluster.dir(), line, 0, warning);
    }
}

#[test]
fn a_command_waits_for_a_listener_as_long_as_its_timeout_says() {
    let mut fleet = quorate_harness::Fleet::new(1);
    let commands = [&["write", "k", "v"][..], &["run", "read k"], &["settings"], &["upgrade"]];
    let patient =
        commands.map(|words| fleet.command(words).env("QUORATE_TIMEOUT", "60s").spawn().unwrap());
    // A command without `QUORATE_TIMEOUT` gives up after the default timeout. Run two such commands, to be sure that
    // the commands started above have waited longer than that default.
    for _ in 0..2 {
        assert_eq!(fleet.run(&["write", "k", "v"]).status.code(), Some(5));
    }
    fleet.start(0, 1, &[]);
    for command in patient {
        let output = command.wait_with_output().unwrap();
        assert!(!stderr(&output).contains("nothing is listening"), "{output:?}");
    }
    assert_eq!(fleet.run_ok(&["read", "k"]).trim(), "v");
}
