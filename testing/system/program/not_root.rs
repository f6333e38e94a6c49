//! Tests of what a user with few permissions can see and do.

use quorate_harness::attacks::machine::{Machine, PASSWORD};
use quorate_harness::attacks::web::{basic, call, get, json};
use quorate_harness::{stderr, stdout, succeeds};

#[tokio::test]
async fn a_listing_has_the_readable_keys_and_says_that_it_is_partial() {
    let machine = Machine::with_passwords().await;
    machine.run_ok("root", &["role", "allow", "app", "home/{user}/"]);
    machine.run_ok("root", &["role", "allow", "app", "locks/app/"]);
    for key in ["a", "app/1", "app/2", "home/alice/x", "home/bob/x", "secret/x"] {
        machine.run_ok("root", &["write", key, "v"]);
    }
    for (line, printed) in [
        ("list --keys", "app/1\napp/2\nhome/alice/x\n"),
        ("list --keys --reverse --limit 2", "home/alice/x\napp/2\n"),
        ("list --count", "3\n"),
        ("ls", "app/\nhome/\n"),
        ("ls home", "home/alice/\n"),
        ("lock --list", ""),
    ] {
        let args: Vec<_> = line.split(' ').collect();
        let output = machine.command(Some("alice"), &args).output().unwrap();
        assert_eq!(stdout(&output), printed, "{line}: {output:?}");
        assert!(output.status.success() && stderr(&output).contains("partial"), "{line}");
    }
    for strict in [&["list", "secret/"][..], &["txn", "list home/"], &["backup", "-"]] {
        machine.refuses("alice", strict, "permission denied");
    }

    let alice = basic("alice", PASSWORD);
    let mut page = json(&get(&machine.http, "/v1/kv?limit=1", &alice), 200);
    assert_eq!(page["partial"], true);
    let mut keys = vec![page["items"][0]["key"].clone()];
    while let Some(next) = page["next"].as_str() {
        page = json(&get(&machine.http, &format!("/v1/kv?limit=1&page={next}"), &alice), 200);
        keys.extend(page["items"].as_array().unwrap().iter().map(|it| it["key"].clone()));
    }
    assert_eq!(keys, ["app/1", "app/2", "home/alice/x"]);
    assert_eq!(json(&get(&machine.http, "/v1/kv?prefix=app/", &alice), 200)["partial"], false);
    assert_eq!(json(&get(&machine.http, "/api/cluster", &alice), 200)["user"], "alice");
}

#[tokio::test]
async fn a_user_sees_their_permissions_and_changes_only_their_own_password() {
    let machine = Machine::with_passwords().await;
    machine.run_ok("root", &["quota", "set", "app/", "1MiB"]);
    machine.run_ok("root", &["quota", "set", "other/", "1MiB"]);
    assert_eq!(
        machine.run_ok("alice", &["whoami"]),
        "user alice\nroles: app\nmay read and write the prefix app/\nquota of app/: 0% of 1MiB used\n"
    );
    machine.refuses("alice", &["user", "passwd", "bob"], "permission denied");
    let mut change = machine.command(Some("alice"), &["user", "passwd", "alice"]);
    succeeds(change.env("QUORATE_NEW_PASSWORD", "another"));
    machine.refuses("alice", &["whoami"], "wrong user or password");
    let found = get(&machine.http, "/v1/whoami", &basic("alice", "another"));
    assert_eq!(json(&found, 200)["grants"][0]["prefix"], "app/");
}

#[tokio::test]
async fn an_email_address_is_a_name_for_every_kind_of_login() {
    let machine = Machine::with_certificates().await;
    let name = "ann.lee@example.com";
    machine.run_ok("root", &["user", "add", name]);
    machine.certs(&["issue", "--client", name]);
    assert!(machine.run_ok(name, &["whoami"]).starts_with(&format!("user {name}\n")));
    // A password that a certificate has set would outlive that certificate.
    machine.refuses(name, &["user", "passwd", name], "permission denied");
    let token = json(&call(&machine.http, "POST /v1/token", &basic(name, PASSWORD), ""), 200);
    let bearer = format!("Authorization: Bearer {}\r\n", token["token"].as_str().unwrap());
    assert_eq!(json(&get(&machine.http, "/v1/whoami", &bearer), 200)["user"], name);
    machine.refuses("root", &["role", "allow", "mail", "mail/{user}."], "another separator");
}

#[tokio::test]
async fn the_list_of_roles_can_be_typed_back() {
    let machine = Machine::with_passwords().await;
    for grant in [&["it's {user}/", "--read"][..], &["", "--write"], &["--", "-x/"]] {
        let mut allow = machine.command(Some("root"), &["role", "allow", "app"]);
        succeeds(allow.args(grant));
    }
    let listed = machine.run_ok("root", &["role", "list"]);
    machine.run_ok("root", &["role", "remove", "app"]);
    let mut shell = std::process::Command::new("sh");
    shell
        .arg("-ec")
        .arg(format!("quorate() {{ {} \"$@\"; }}\n{listed}", quorate_harness::program()));
    shell.env("QUORATE_SERVER", &machine.server).env("QUORATE_USER", "root");
    succeeds(shell.env("QUORATE_PASSWORD", PASSWORD));
    assert_eq!(machine.run_ok("root", &["role", "list"]), listed);
}

#[tokio::test]
async fn register_reports_a_login_that_has_ended() {
    let machine = Machine::with_passwords().await;
    let script = "QUORATE_NEW_PASSWORD=another \"$0\" user passwd alice --user alice && sleep 4";
    let register = ["register", "app/service", "v", "--ttl", "1s"];
    let mut command = machine.command(Some("alice"), &register);
    let program = command.get_program().to_owned();
    let output = command.args(["--", "sh", "-c", script]).arg(program).output().unwrap();
    assert!(stderr(&output).contains("cannot write app/service"), "{output:?}");
}
