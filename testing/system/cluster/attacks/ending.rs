//! Tests that access ends as soon as the operator's command has succeeded, even for clients that are already connected.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, Output, Stdio};

use quorate_admin::Access;
use quorate_client::Revision;
use quorate_client::router::command::{Range, Txn};
use quorate_client::router::{ChangeOptions, Changes, Denial, ReadOptions};
use quorate_harness::attacks::machine::{Machine, PASSWORD, denial};
use quorate_harness::attacks::web::{self, Connection};
use quorate_harness::{SHORT_TIMEOUT, stderr, succeeds, until};
use quorate_protocol::access::AccessChange;
use serde_json::json;
use tokio::time::timeout;

use crate::block_on;

/// Waits until a command has ended by itself.
async fn output_of(mut child: Child) -> Output {
    until("it ends", async || child.try_wait().unwrap().ok_or_else(|| "it runs".to_owned())).await;
    child.wait_with_output().unwrap()
}

#[test]
fn a_new_password_ends_every_login_with_the_old_one() {
    block_on(async {
        let machine = Machine::with_passwords().await;
        let spawn = |args: &[&str]| {
            let mut command = machine.command(Some("alice"), args);
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
            command.spawn().unwrap()
        };
        machine.run_ok("root", &["write", "app/k", "before"]);
        let watch = spawn(&["watch", "app/k"]);
        machine.has_watchers(1).await;

        let mut shell = spawn(&["shell"]);
        let mut typed = shell.stdin.take().unwrap();
        writeln!(typed, "read app/k").unwrap();
        let mut line = String::new();
        BufReader::new(shell.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
        assert!(line.contains("before"), "{line}");

        let token = web::token(&machine.etcd, "alice", PASSWORD);
        let range = |token: &str| web::etcd(&machine.etcd, "kv/range", token, &web::key("app/k")).0;
        assert_eq!(range(&token), 200);
        let mut etcd_watch = Connection::open(&machine.etcd);
        etcd_watch.send_etcd("watch", &token, &json!({ "create_request": web::key("app/k") }));
        etcd_watch.line_with(&["created"]);

        let mut dashboard = Connection::open(&machine.http);
        let mut browse = |password| {
            dashboard.send("GET /v1/kv?prefix=app/", &web::basic("alice", password), "");
            dashboard.response().0
        };
        assert_eq!(browse(PASSWORD), 200);

        let mut change = machine.command(Some("root"), &["user", "add", "alice"]);
        succeeds(change.env("QUORATE_NEW_PASSWORD", "second"));
        machine.run_ok("root", &["write", "app/k", "later"]);

        assert_eq!([PASSWORD, "second"].map(browse), [401, 200]);
        assert_eq!(range(&token), 401);
        assert_eq!(range(&web::token(&machine.etcd, "alice", "second")), 200);
        let last = etcd_watch.line_with(&["events", "canceled", "error"]);
        assert!(last.contains("invalid auth token"), "{last}");
        writeln!(typed, "read app/k").unwrap();
        drop(typed);
        for child in [watch, shell] {
            let output = output_of(child).await;
            assert_eq!(output.status.code(), Some(3), "{}", stderr(&output));
            assert!(!String::from_utf8_lossy(&output.stdout).contains("later"));
        }
    });
}

#[test]
fn a_removed_user_gets_nothing_more_even_if_the_name_returns() {
    block_on(async {
        let machine = Machine::with_certificates().await;
        let alice = machine.client("alice").await;
        let written = alice.write("app/k", "before").await.unwrap();
        let mut changes = Changes::new(alice.router(), Range::Key("app/k".into()), written);
        let waiting = tokio::task::spawn_local(async move { changes.next().await });
        machine.has_watchers(1).await;

        machine.run_ok("root", &["user", "remove", "alice"]);
        machine.run_ok("root", &["write", "app/k", "later"]);
        let ended = Denial::LoginEnded { user: "alice".parse().unwrap() };
        assert_eq!(denial(timeout(SHORT_TIMEOUT, waiting).await.unwrap().unwrap()), ended);

        machine.run_ok("root", &["user", "add", "alice", "--certificate"]);
        machine.run_ok("root", &["user", "grant", "alice", "app"]);
        assert_eq!(denial(alice.read("app/k").await), ended);
        std::fs::remove_dir_all(machine.certificate("alice")).unwrap();
        machine.certs(&["issue", "--client", "alice"]);
        assert_eq!(machine.run_ok("alice", &["read", "app/k"]), "later\n");
    });
}

#[test]
fn a_revoked_certificate_stays_out_and_the_users_next_one_gets_in() {
    block_on(async {
        let machine = Machine::with_certificates().await;
        let write = ["write", "app/k", "v"];
        for user in ["alice", "root"] {
            let leaked = format!("leaked-{user}");
            let directory = format!("quorate-certs/{leaked}");
            std::fs::rename(machine.certificate(user), machine.path(&directory)).unwrap();
            machine.certs(&["issue", "--client", user]);
            let open = machine.client(&leaked).await;
            open.write("app/k", "v").await.unwrap();

            machine.run_ok("root", &["certs", "revoke", &directory]);
            // Root's certificates are revoked through a list that reaches the nodes a moment later.
            let soon = ReadOptions::default().timeout(SHORT_TIMEOUT / 40);
            until("the open connection ends", async || {
                open.router()
                    .query(Txn::get("app/k"), soon)
                    .await
                    .err()
                    .ok_or_else(|| "it reads".to_owned())
            })
            .await;
            machine.refuses(&leaked, &write, "revoked");
            let mut watch =
                Changes::new(open.router(), Range::Key("app/never".into()), Revision(1));
            denial(timeout(SHORT_TIMEOUT, watch.next()).await.expect("the watch hangs"));
            machine.run_ok(user, &write);
        }
        machine.refuses("leaked-root", &["settings", "set", "key_bytes_max", "999B"], "revoked");

        machine.run_ok("root", &["certs", "revoke", "--all-of", "bob"]);
        machine.refuses("bob", &write, "revoked");
        machine.certs(&["renew", "quorate-certs/bob"]);
        machine.refuses("bob", &write, "revoked");

        // Revoking the only machine's certificate is rejected, because it could not be undone.
        machine.refuses(
            "root",
            &["certs", "revoke", "quorate-certs/first"],
            "use this certificate",
        );
    });
}

#[test]
fn the_certificate_of_a_replaced_or_removed_machine_is_revoked() {
    block_on(async {
        let mut machines = Machine::with_tls(["first", "removed", "replaced", "new"]);
        let cluster = Machine::found(&mut machines[..3]).await;
        let [first, removed, replaced, new] = &mut machines;
        first.run_ok("replaced", &["user", "add", "early", "--certificate"]);

        replaced.kill();
        new.start(&cluster, &[]).await;
        let replace = ["machine", "replace", &replaced.server, &new.server, "--timeout", "20s"];
        first.run_ok("root", &replace);
        first.run_ok("root", &["machine", "remove", &removed.server, "--timeout", "20s"]);
        for (gone, machine) in [("replaced", &*first), ("removed", &*first), ("replaced", &*new)] {
            until("the certificate is refused", async || {
                let said = stderr(&machine.command(Some(gone), &["read", "k"]).output().unwrap());
                if said.contains("revoked") { Ok(()) } else { Err(said) }
            })
            .await;
            machine.refuses(gone, &["user", "add", "late", "--certificate"], "revoked");
        }
        first.run_ok("new", &["write", "k", "v"]);
    });
}

#[test]
fn a_change_of_permissions_holds_on_every_machine_once_it_is_acknowledged() {
    block_on(async {
        let mut machines = Machine::with_tls(["first", "second", "third"]);
        Machine::found(&mut machines).await;
        let root = machines[0].client("root").await;
        let token = web::token(&machines[0].etcd, "alice", PASSWORD);
        for has in [false, true].repeat(10) {
            let user = "alice".parse().unwrap();
            let role = "app".parse().unwrap();
            let change = vec![AccessChange::SetRole { user, role, has }];
            Access::new(root.router()).change(change, ChangeOptions::default()).await.unwrap();
            for (machine, path) in machines.iter().cycle().zip(["kv/range", "kv/put"].repeat(3)) {
                let (code, text) = web::etcd(&machine.etcd, path, &token, &web::key("app/k"));
                assert_eq!(code, if has { 200 } else { 403 }, "{path}: {text}");
            }
        }
    });
}
