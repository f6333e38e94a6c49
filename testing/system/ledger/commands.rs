//! The commands, as `docs/ledger.md` shows them.

use std::fs;

use quorate_client::command::Txn;
use quorate_client::{Error, Refused};
use quorate_harness::{
    TIMEOUT, assert_frozen_metrics, is_alive, pids, quorate, run_ok, run_script, stderr, stdout,
    wait_until,
};
use quorate_ledger::format::{Action, Outcome};

use crate::load::block_on;
use crate::parties::Parties;

/// Stops the ledger of `ledger up --detach`.
struct Local(tempfile::TempDir);

impl Drop for Local {
    fn drop(&mut self) {
        let _ = quorate(self.0.path(), &["down", "--data", ".quorate"]).output();
    }
}

#[test]
fn a_local_ledger_holds_against_a_liar_and_keeps_its_data() {
    let local = Local(tempfile::tempdir().unwrap());
    let dir = local.0.path();
    let run = |line: &str| quorate(dir, &line.split(' ').collect::<Vec<_>>()).output().unwrap();
    let ok = |line: &str| run_ok(dir, &line.split(' ').collect::<Vec<_>>());
    ok("ledger up --detach --lie 2=false-answers");
    ok("write releases/1.0 sha256:9f86d0 --receipt 1.0.receipt");
    assert_eq!(ok("read releases/1.0"), "sha256:9f86d0\n");
    let status = run("status");
    assert_eq!(status.status.code(), Some(7));
    assert!(
        stdout(&status).lines().any(|it| it.starts_with("n2") && it.contains("differs")),
        "{}",
        stdout(&status)
    );
    ok("up restart 3");
    assert_eq!(ok("add visits 2"), "2\n");
    let running = pids(dir);
    ok("down");
    assert!(!running.into_iter().any(is_alive));

    assert!(
        ok("ledger verify 1.0.receipt").contains(r#""releases/1.0" was set to "sha256:9f86d0""#)
    );
    assert!(stderr(&run("read visits")).contains("start it with `quorate ledger up`"));
    assert!(stderr(&run("up")).contains("has a ledger"));
    let script =
        run_script(dir, &["ledger", "up"], "read visits\nkill 1\nadd visits 1\nlock l -- true\n");
    assert_eq!(
        (stdout(&script).as_str(), script.status.code()),
        ("2\n3\n", Some(3)),
        "{}",
        stderr(&script)
    );
}

#[test]
fn the_ordinary_commands_speak_to_a_ledger() {
    let parties = Parties::start();
    parties.ok("write a/1 one");
    parties.ok("write a/2 two --level weak");
    parties.exits(6, "write a/1 again --if-absent", "a/1 is at revision 2");
    let txn = parties
        .command("txn")
        .args(["if a/1 = one", "write a/3 three", "delete a/2"])
        .output()
        .unwrap();
    assert!(txn.status.success(), "{}", stderr(&txn));
    assert_eq!(parties.ok("list a/"), "a/1\tone\na/3\tthree\n");
    assert_eq!(parties.ok("read a/2 --at 3"), "two\n");
    parties.exits(1, "read a/2", "no such key");
    assert_eq!(parties.ok("history a/2"), "3\t-\troot\twrite\ta/2\ttwo\n4\t-\troot\tdelete\ta/2\n");
    let watch = parties.command("watch --prefix a/ --after 4 --limit 1").spawn().unwrap();
    parties.ok("delete a/1");
    assert_eq!(stdout(&watch.wait_with_output().unwrap()), "5\t-\troot\tdelete\ta/1\n");
    for line in [
        "write k v --ttl 5s",
        "lock l -- true",
        "ttl a/3",
        "read a/3 --max-age 1s",
        "read a/3 --at 00:00",
    ] {
        parties.exits(3, line, "trusts no machine's clock");
    }
    parties.exits(2, "user list", "is for a cluster");
    parties.exits(2, "read a/3 --server 127.0.0.1:1", "leave one kind out");
    parties.exits(0, "bench --duration 200ms --warmup 0 --clients 2 --batch 5", "write");
    parties.ok("export keys.jsonl");
    parties.ok("delete --all");
    parties.ok("import keys.jsonl");
    assert_eq!(parties.ok("read a/3"), "three\n");

    wait_until("it is ready", || parties.http(1, "/readyz").ends_with("ok\n"));
    assert!(parties.http(1, "/metrics").contains("\nquorate_ledger_machines_heard 3\n"));
    assert_frozen_metrics(&parties.http(1, "/metrics"), "ledger");
}

#[test]
fn a_writer_has_only_its_prefixes_and_its_quota() {
    let parties = Parties::start();
    let key = parties.ok("ledger keygen alice.key");
    let key = key.trim();
    parties.exits(3, "write a/1 x --identity alice.key", "is not a writer");
    parties.ok(&format!("ledger allow {key} a/ --name alice --quota 64KiB"));
    parties.ok(&format!("ledger allow {key} b/"));
    parties.exits(0, "ledger writers", "below 'a/', 'b/'");
    parties.ok("write a/1 x --identity alice.key");
    parties.exits(0, "history a/1", "alice");
    parties.exits(3, "write c/1 x --identity alice.key", "may not change");
    parties.exits(3, "delete --all --identity alice.key", "may not change");
    parties.exits(
        3,
        &format!("ledger allow {key} c/ --identity alice.key"),
        "only the administrator",
    );
    fs::write(parties.dir().join("large"), [b'x'; 40 << 10]).unwrap();
    parties.ok("write b/1 @large --identity alice.key");
    parties.exits(3, "write b/2 @large --identity alice.key", "quota");
    parties.ok("ledger revoke alice a/");
    parties.exits(3, "write a/1 y --identity alice.key", "may not change");
    parties.ok("ledger revoke alice");
    parties.exits(3, "write b/1 y --identity alice.key", "is not a writer");

    let anonymous = |line| parties.command(line).env_remove("QUORATE_IDENTITY").output().unwrap();
    assert_eq!(stdout(&anonymous("read a/1")), "x\n");
    assert!(stderr(&anonymous("write a/1 y")).contains("--identity"));
    fs::write(parties.dir().join("large"), vec![b'x'; 2 << 20]).unwrap();
    parties.exits(3, "write b/2 @large", "at most 2 MiB");
}

#[test]
fn the_library_has_transactions_and_batches() {
    let parties = Parties::start();
    let ledger = parties.ledger();
    block_on(async {
        let client = ledger.client();
        let count = || {
            client.transaction(|t| async move {
                let before: u64 = t.get("n").await?.map_or(0, |it| it.to_string().parse().unwrap());
                t.put("n", (before + 1).to_string());
                Ok::<_, Error>(())
            })
        };
        tokio::try_join!(count(), count(), count()).unwrap();
        assert_eq!(client.read("n").await.unwrap().value, Some("3".into()));
        let batch = [Txn::put("a", "1"), Txn::put("", "empty key"), Txn::get("a")].map(Action::Txn);
        let outcomes = ledger.submit(batch.into(), TIMEOUT).await.unwrap().decode_outcomes();
        assert!(
            matches!(&outcomes[..], [Outcome::Txn(_), Outcome::Failed(_), Outcome::Txn(read)] if read.item().is_some())
        );
        assert!(matches!(
            client.lease(TIMEOUT).await,
            Err(Error::Refused(Refused::Invalid { .. }))
        ));
    });
}

#[test]
fn a_machine_is_only_who_has_its_key_and_its_votes() {
    let mut parties = Parties::start();
    parties.ok("write a 1");
    parties.kill(4);
    fs::write(parties.data(4).join("votes"), "").unwrap();
    let refused = parties.serving(4).output().unwrap();
    assert!(stderr(&refused).contains("might vote twice"), "{}", stderr(&refused));

    // Another key at the same address.
    fs::remove_dir_all(parties.data(4)).unwrap();
    parties.keygen(4);
    parties.serve(4, &[]);
    wait_until("the key is refused", || {
        stdout(&parties.run("status")).contains("its key is not the one")
    });
    parties.ok("write a 2");

    let file = parties.dir().join("ledger.json");
    fs::write(
        &file,
        fs::read_to_string(&file).unwrap().replace(&parties.address(1), "127.0.0.1:1"),
    )
    .unwrap();
    parties.exits(2, "read a", "has not signed it");
}

#[test]
fn a_trace_shows_the_votes_of_a_write() {
    let dir = tempfile::tempdir().unwrap();
    let up = run_script(dir.path(), &["ledger", "up", "--trace", "trace"], "write a 1\n");
    assert!(up.status.success(), "{}", stderr(&up));
    run_ok(dir.path(), &["trace", "merge", "trace", "--out", "merged.json"]);
    let merged = fs::read_to_string(dir.path().join("merged.json")).unwrap();
    for name in
        ["ledger.submit", "ledger.propose", "ledger.prevote", "ledger.precommit", "machine-4"]
    {
        assert!(merged.contains(name), "{name}");
    }
}
