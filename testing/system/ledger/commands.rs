//! The commands, as `docs/guides/ledger.md` shows them.

use std::fs;
use std::net::TcpListener;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::Output;

use quorate_harness::{
    Process, TIMEOUT, assert_frozen_metrics, executable, is_alive, pids, quorate, read_log, run_ok,
    runtime, stderr, stdout, wait_until,
};
use rustix::process::Signal;

use super::parties::Parties;

#[track_caller]
fn assert_refused(output: &Output, code: i32, words: &str) {
    let why = stderr(output);
    assert!(output.status.code() == Some(code) && why.contains(words), "{}: {why}", output.status);
}

fn run_in(dir: &Path, line: &str) -> Output {
    quorate(dir, &line.split(' ').collect::<Vec<_>>()).output().unwrap()
}

/// Stops the ledger that `ledger up --detach` started, when this value is dropped.
struct Local(tempfile::TempDir);

impl Drop for Local {
    fn drop(&mut self) {
        let _ = quorate(self.0.path(), &["ledger", "down", "--data", ".quorate"]).output();
    }
}

#[test]
fn a_local_ledger_holds_against_a_liar_and_keeps_its_data() {
    let local = Local(tempfile::tempdir().unwrap());
    let dir = local.0.path();
    let run = |line: &str| run_in(dir, &format!("ledger {line}"));
    let ok = |line: &str| run_ok(dir, &format!("ledger {line}").split(' ').collect::<Vec<_>>());
    ok("up --detach --lie 2=false-answers");
    ok("write releases/1.0 sha256:9f86d0 --receipt 1.0.receipt");
    assert_eq!(ok("read releases/1.0"), "sha256:9f86d0\n");
    let status = run("status");
    assert_eq!(status.status.code(), Some(7));
    assert!(
        stdout(&status).lines().any(|it| it.starts_with("n2") && it.contains("differs")),
        "{}",
        stdout(&status)
    );
    assert_refused(&run("up"), 2, "`quorate ledger down`");
    ok("restart 3");
    for line in ["write visits 9", "status", "up kill 1", "up restart"] {
        assert_refused(&run_in(dir, line), 2, "contains a ledger");
    }
    assert_eq!(ok("add visits 2"), "2\n");
    let running = pids(dir);
    let address = runtime(dir).unwrap()["nodes"][0]["address"].as_str().unwrap().to_owned();
    ok("down");
    assert!(!running.into_iter().any(is_alive));

    assert!(ok("verify 1.0.receipt").contains(r#""releases/1.0" was set to "sha256:9f86d0""#));
    assert!(stderr(&run("read visits")).contains("start it with `quorate ledger up`"));
    assert_refused(&run_in(dir, "up"), 2, "contains a ledger");

    let taken = TcpListener::bind(address).unwrap();
    let log = dir.join("up.log");
    let mut up = Process::spawn_logged(&mut quorate(dir, &["ledger", "up"]), &log);
    wait_until("it runs", || read_log(&log).contains("until you press Ctrl-C"));
    let said = read_log(&log);
    assert!(said.contains("stop the program that uses it") && !said.contains("--listen"), "{said}");
    assert_eq!(ok("read visits"), "2\n");
    drop(taken);
    ok("restart");
    ok("kill 3");
    assert_eq!(ok("add visits 1"), "3\n");
    ok("down");
    assert!(up.wait_ended().success());
}

#[test]
fn an_ordinary_command_refuses_if_the_environment_names_a_ledger() {
    let dir = tempfile::tempdir().unwrap();
    for line in ["write a 1", "read a --server 127.0.0.1:1", "user list", "shell"] {
        let mut command = quorate(dir.path(), &line.split(' ').collect::<Vec<_>>());
        let output = command.env("QUORATE_LEDGER", "ledger.json").output().unwrap();
        assert_refused(&output, 2, "QUORATE_LEDGER is set");
    }
    assert_refused(&run_in(dir.path(), "read a --ledger ledger.json"), 2, "--ledger");
}

#[test]
fn the_program_is_found_on_the_path_or_the_error_says_how_to_install_it() {
    let program = executable("quorate");
    let built = program.parent().unwrap();
    let alone = tempfile::tempdir_in(built).unwrap();
    fs::hard_link(&program, alone.path().join("quorate")).unwrap();
    let help = |path: &Path| {
        let mut command = std::process::Command::new(alone.path().join("quorate"));
        command.args(["ledger", "--help"]).env_clear().env("PATH", path).output().unwrap()
    };
    assert!(stdout(&help(built)).contains("keygen"));
    assert_refused(&help(alone.path()), 2, "cargo install");
}

#[test]
fn the_commands_on_keys_work_as_at_a_cluster() {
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
    assert_eq!(
        parties.ok("history a/2"),
        "3\t-\twriter\twrite\ta/2\ttwo\n4\t-\twriter\tdelete\ta/2\n"
    );
    let watch = parties.command("watch --prefix a/ --after 4 --limit 1").spawn().unwrap();
    parties.ok("delete a/1");
    assert_eq!(stdout(&watch.wait_with_output().unwrap()), "5\t-\twriter\tdelete\ta/1\n");
    let expiring = parties.command("txn").arg("write k v --ttl 5s").output().unwrap();
    assert_refused(&expiring, 3, "trusts no machine's clock");
    parties.exits(2, "read a/3 --server 127.0.0.1:1", "--server");
    parties.ok("export keys.jsonl");
    parties.exits(3, "import keys.jsonl", "--merge");
    parties.ok("delete --all");
    parties.ok("import keys.jsonl");
    assert_eq!(parties.ok("read a/3"), "three\n");

    wait_until("it is ready", || parties.http(1, "/readyz").ends_with("ok\n"));
    wait_until("it hears all others", || {
        parties.http(1, "/metrics").contains("\nquorate_ledger_machines_heard 3\n")
    });
    assert_frozen_metrics(&parties.http(1, "/metrics"), "ledger");
}

#[test]
fn a_writer_has_only_its_prefixes_and_its_quota() {
    let parties = Parties::start();
    let key = parties.ok("keygen alice.key");
    let key = key.trim();
    parties.exits(3, "write a/1 x --identity alice.key", "is not a writer");
    parties.ok(&format!("allow {key} a/ --name alice --quota 100KiB"));
    parties.ok(&format!("allow {key} b/"));
    parties.exits(0, "writers", "keys under 'a/', 'b/'");
    parties.ok("write a/1 x --identity alice.key");
    parties.exits(0, "history a/1", "alice");
    parties.exits(3, "write c/1 x --identity alice.key", "may not change");
    parties.exits(3, "delete --all --identity alice.key", "may not change");
    parties.exits(3, &format!("allow {key} c/ --identity alice.key"), "requires an administrator");
    fs::write(parties.dir().join("large"), [b'x'; 40 << 10]).unwrap();
    parties.ok("write b/1 @large --identity alice.key");
    parties.exits(3, "write b/2 @large --identity alice.key", "quota");
    parties.ok("revoke alice a/");
    parties.exits(3, "write a/1 y --identity alice.key", "may not change");
    parties.ok("revoke alice");
    parties.exits(3, "write b/1 y --identity alice.key", "is not a writer");

    let anonymous = |line| parties.command(line).env_remove("QUORATE_IDENTITY").output().unwrap();
    assert_eq!(stdout(&anonymous("read a/1")), "x\n");
    assert!(stderr(&anonymous("write a/1 y")).contains("--identity"));
    fs::write(parties.dir().join("large"), vec![b'x'; 2 << 20]).unwrap();
    parties.exits(3, "write b/2 @large", "at most 2 MiB");
}

#[test]
fn a_machine_is_only_who_has_its_key_and_its_votes() {
    let mut parties = Parties::start();
    parties.ok("write a 1");
    parties.kill(4);
    fs::write(parties.data(4).join("votes"), "").unwrap();
    let refused = parties.serving(4).output().unwrap();
    assert!(stderr(&refused).contains("might vote twice"), "{}", stderr(&refused));

    // Restart machine 4 at the same address, but with a different key.
    fs::remove_dir_all(parties.data(4)).unwrap();
    parties.keygen(4);
    parties.serve(4, &[]);
    wait_until("the key is refused", || {
        stdout(&parties.run("status")).contains("key does not match")
    });
    parties.ok("write a 2");

    let file = parties.dir().join("ledger.json");
    fs::write(
        &file,
        fs::read_to_string(&file).unwrap().replace(&parties.address(1), "127.0.0.1:1"),
    )
    .unwrap();
    parties.exits(5, "read a --timeout 1s", "0 of 4 machines responded");
}

#[test]
fn a_machine_tells_systemd_when_it_is_ready_and_when_it_stops() {
    let mut parties = Parties::start();
    parties.kill(4);
    let path = parties.dir().join("notify");
    let systemd = UnixDatagram::bind(&path).unwrap();
    systemd.set_read_timeout(Some(TIMEOUT)).unwrap();
    let receive = || {
        let mut line = [0; 64];
        let length = systemd.recv(&mut line).unwrap();
        String::from_utf8_lossy(&line[..length]).into_owned()
    };
    let log = parties.dir().join("notifying.log");
    let mut machine = Process::spawn_logged(parties.serving(4).env("NOTIFY_SOCKET", &path), &log);
    assert_eq!(receive(), "READY=1");
    machine.signal(Signal::TERM);
    assert_eq!(receive(), "STOPPING=1");
    assert!(machine.wait_ended().success(), "{}", read_log(&log));
}

#[test]
fn a_trace_shows_the_votes_of_a_write() {
    let local = Local(tempfile::tempdir().unwrap());
    let dir = &local.0;
    for line in ["up --detach --trace trace", "write a 1 --trace trace", "down"] {
        let output = run_in(dir.path(), &format!("ledger {line}"));
        assert!(output.status.success(), "{line}: {}", stderr(&output));
    }
    run_ok(dir.path(), &["trace", "merge", "trace", "--out", "merged.json"]);
    let merged = fs::read_to_string(dir.path().join("merged.json")).unwrap();
    for name in
        ["ledger.submit", "ledger.propose", "ledger.prevote", "ledger.precommit", "machine-4"]
    {
        assert!(merged.contains(name), "{name}");
    }
}
