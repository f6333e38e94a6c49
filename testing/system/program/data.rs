//! The commands on keys, as a user types them, against real processes.

use std::os::unix::fs::PermissionsExt;
use std::process::Stdio;

use quorate_harness::{Detached, quorate, run_ok, run_script, stderr, stdout, wait_until};
use serde_json::Value as Json;

/// Runs a command, and returns its exit code, standard output and standard error.
fn run(cluster: &Detached, args: &[&str]) -> (i32, String, String) {
    let output = quorate(cluster.dir(), args).output().unwrap();
    (output.status.code().unwrap(), stdout(&output), stderr(&output))
}

#[track_caller]
fn json(cluster: &Detached, args: &[&str]) -> Vec<Json> {
    let text = run_ok(cluster.dir(), &[args, &["--json"]].concat());
    text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// The lines of `history` or `watch`, without their revisions, times and users.
fn changes(text: &str) -> Vec<&str> {
    text.lines().map(|line| line.splitn(4, '\t').last().unwrap()).collect()
}

#[test]
fn conditions_lists_history_transactions_and_the_shell() {
    let cluster = Detached::start(&["--temporary", "--nodes", "3"]);
    let dir = cluster.dir();
    run_ok(dir, &["write", "lamp", "on", "--if-absent"]);
    let revision = json(&cluster, &["read", "lamp"])[0]["revision"].as_u64().unwrap();
    let (code, _, said) = run(&cluster, &["write", "lamp", "off", "--if-absent"]);
    assert_eq!(
        (code, said),
        (6, format!("the condition was not met: lamp was last written at revision {revision}\n"))
    );
    assert_eq!(run(&cluster, &["write", "lamp", "off", "--if-value", "off"]).0, 6);
    assert_eq!(run(&cluster, &["delete", "none", "--if-revision", "7"]).0, 6);
    run_ok(dir, &["write", "lamp", "off", "--if-revision", &revision.to_string()]);
    assert_eq!(run_ok(dir, &["read", "lamp", "--at", &revision.to_string()]), "on\n");

    for key in ["a/1", "a/2", "a/3", "b"] {
        run_ok(dir, &["write", key, "x y"]);
    }
    assert_eq!(run_ok(dir, &["list", "a/", "--limit", "2"]), "a/1\tx y\na/2\tx y\n");
    assert_eq!(run_ok(dir, &["list", "--from", "a/3", "--keys", "--reverse"]), "lamp\nb\na/3\n");
    assert_eq!(run_ok(dir, &["list", "--count"]), "5\n");
    // The lines of a transaction run in order, including `add` lines.
    assert_eq!(run_ok(dir, &["txn", "add n 1", "read n"]), "n\t1\n");
    assert_eq!(run_ok(dir, &["txn", "read n", "add n 1", "read n"]), "n\t1\nn\t2\n");
    run_ok(dir, &["delete", "n"]);
    assert_eq!(json(&cluster, &["list", "b"])[0]["value"], "x y");
    let (code, _, said) = run(&cluster, &["delete", "a/"]);
    assert!(code == 1 && said.contains("--prefix a/"), "{said}");
    // `list -v` reports the revision from which to start a watch.
    let (_, _, said) = run(&cluster, &["list", "a/", "-v"]);
    let revision = said.split("revision ").nth(1).unwrap().lines().next().unwrap();
    assert_eq!(run_ok(dir, &["delete", "--prefix", "a/"]), "3\n");
    let watch = ["watch", "--prefix", "a/", "--after", revision, "--limit", "1"];
    let deleted: Vec<_> =
        run_ok(dir, &watch).lines().map(|it| it.rsplit_once('\t').unwrap().1.to_owned()).collect();
    assert_eq!(deleted, ["a/1", "a/2", "a/3"], "one revision is never divided");
    run_ok(dir, &["delete", "lamp"]);
    let history = run_ok(dir, &["history", "lamp"]);
    assert_eq!(changes(&history), ["write\tlamp\ton", "write\tlamp\toff", "delete\tlamp"]);

    let lines = ["if lamp absent", "if b = 'x y'", "write lamp on", "read b", "else", "read lamp"];
    let txn = [&["txn"][..], &lines].concat();
    assert_eq!(run_ok(dir, &txn), "b\tx y\n");
    assert_eq!(run_ok(dir, &txn), "lamp\ton\n", "the conditions do not hold any more");
    let (code, _, said) = run(&cluster, &["txn", "if lamp = off", "write b 1"]);
    assert!(code == 6 && said.contains("condition"), "{said}");
    assert_eq!(json(&cluster, &txn)[0]["held"], false);

    assert_eq!(run_ok(dir, &["add", "visits"]), "1\n");
    assert_eq!(run_ok(dir, &["add", "visits", "-5"]), "-4\n");
    assert_eq!(run(&cluster, &["add", "lamp"]).0, 3);

    let lines = "set greeting 'hello, quorum'\nread greeting --json\nadd visits 4\nread none\n\
                 write greeting x --if-absent\nraed greeting\n";
    let output = run_script(dir, &["shell"], lines);
    let said = stdout(&output);
    assert!(said.starts_with("(written)\n{") && said.contains("\"hello, quorum\""), "{said}");
    assert!(said.ends_with("\n0\n(no such key)\n"), "{said}");
    assert_eq!(output.status.code(), Some(6), "the code of the first failure");
    let errors = stderr(&output);
    assert!(
        errors.contains("line 5: the condition was not met") && errors.contains("'read'"),
        "{errors}"
    );
}

#[test]
fn one_transaction_moves_money_only_if_there_is_enough() {
    let cluster = Detached::start(&["--temporary", "--nodes", "1"]);
    let dir = cluster.dir();
    run_ok(dir, &["write", "a", "25"]);
    let pay = ["txn", "if a >= 9", "add a -9", "add b 9"];
    // Run two transactions concurrently. Both updates must take effect.
    let both = [0, 1].map(|_| quorate(dir, &pay).stderr(Stdio::null()).spawn().unwrap());
    for mut one in both {
        assert!(one.wait().unwrap().success());
    }
    assert_eq!(run(&cluster, &pay).0, 6);
    let (code, _, said) = run(&cluster, &["txn", "add a -300", "if a >= 0"]);
    assert!(code == 2 && said.contains("conditions come first"), "{said}");
    assert_eq!(run_ok(dir, &["list"]), "a\t7\nb\t18\n");
    let other = ["txn", "if a > 10", "write a 0", "else", "add a 1", "read b"];
    assert_eq!(run_ok(dir, &other), "b\t18\n");
    assert_eq!(run_ok(dir, &["read", "a"]), "8\n");
    run_ok(dir, &["write", "c", "x"]);
    let (code, _, said) = run(&cluster, &["txn", "add c"]);
    assert!(code == 3 && said.contains("the value of c is not an integer"), "{said}");
    // Only the branch that is taken requires numeric values and sums that do not overflow.
    let largest = format!("write c {}", i64::MAX);
    run_ok(dir, &["txn", "if c = x", &largest, "else", "add c"]);
    assert_eq!(run(&cluster, &["txn", "if c < 10", "add c"]).0, 6);
    assert_eq!(run(&cluster, &["txn", "if c > 10", "add c"]).0, 3);
}

#[test]
fn all_keys_are_deleted_only_on_request_and_a_wrong_password_is_refused() {
    let cluster = Detached::start(&["--temporary", "--nodes", "3"]);
    let dir = cluster.dir();
    run_ok(dir, &["txn", "write a 1", "write b 2"]);
    assert_eq!(run(&cluster, &["txn", "delete --prefix ''"]).0, 2);
    assert_eq!(run_ok(dir, &["delete", "--all"]), "2\n");

    // Without TLS, a root user that has only a certificate would lock everybody out.
    let (code, _, said) = run(&cluster, &["user", "add", "root", "--certificate"]);
    assert!(code == 2 && said.contains("does not use TLS"), "{said}");
    let login = |args: &[&str], password: &str| {
        let mut command = quorate(dir, args);
        command.env("QUORATE_PASSWORD", password).env("QUORATE_NEW_PASSWORD", "right");
        let output = command.output().unwrap();
        (output.status.code(), stderr(&output))
    };
    // The login password is never used as the password of a new user.
    let added = login(&["user", "add", "root"], "wrong");
    assert_eq!(added.0, Some(0), "{}", added.1);
    assert!(added.1.contains("must now log in"), "{}", added.1);
    let refused = (Some(3), "quorate: refused: wrong user or password\n".to_owned());
    for args in [&["read", "a"][..], &["write", "a", "1"], &["doctor"], &["user", "list"]] {
        assert_eq!(login(&[args, &["--user", "root"]].concat(), "wrong"), refused, "{args:?}");
    }
    let (code, said) = login(&["read", "a"], "");
    assert!(code == Some(3) && said.contains("--user NAME"), "{said}");
    assert_eq!(login(&["read", "a", "--user", "root"], "right").0, Some(1));
    // These commands need no login. Poll, because they query nodes that might lag.
    wait_until("status shows it", || {
        run(&cluster, &["status", "-v"]).1.contains("access  control is on")
    });
    assert_eq!(run_ok(dir, &["auth", "status"]), "on\n");
    assert_eq!(run(&cluster, &["auth", "disable"]).0, 3);
    assert_eq!(login(&["auth", "disable", "--user", "root"], "right").0, Some(0));
    assert_eq!(run_ok(dir, &["auth", "status"]), "off\n");
    run_ok(dir, &["write", "a", "1"]);
}

#[test]
fn keys_expire_and_watches_see_every_change() {
    let cluster = Detached::start(&["--temporary", "--nodes", "1"]);
    let dir = cluster.dir();
    run_ok(dir, &["write", "kept", "1", "--ttl", "20s"]);
    let left = json(&cluster, &["ttl", "kept"])[0]["ttl_ms"].as_u64().unwrap();
    assert!(left <= 20_000, "{left}");
    run_ok(dir, &["keep", "kept"]);
    assert_eq!(run_ok(dir, &["ttl", "kept"]), "does not expire\n");
    assert_eq!(run(&cluster, &["keep", "none"]).0, 1);
    run_ok(dir, &["write", "short", "1", "--ttl", "2s"]);

    let mut watch = quorate(dir, &["watch", "--prefix", "", "--after", "1", "--limit", "6"]);
    let watch = watch.stdout(Stdio::piped()).spawn().unwrap();
    wait_until("it has expired", || run(&cluster, &["read", "short"]).0 == 1);
    run_ok(dir, &["write", "more", "than\nthat"]);
    run_ok(dir, &["write", "more", "again"]);
    let output = watch.wait_with_output().unwrap();
    let said = stdout(&output);
    let expected = [
        "write\tkept\t1",
        "write\tkept\t1",
        "write\tshort\t1",
        "delete\tshort",
        r"write	more	than\nthat",
        "write\tmore\tagain",
    ];
    assert_eq!(changes(&said), expected);

    let exec = "echo $QUORATE_CHANGE $QUORATE_KEY $(cat)";
    let args = ["watch", "more", "--after", "1", "--limit", "2", "--exec", exec];
    assert_eq!(run_ok(dir, &args), "write more than that\nwrite more again\n");

    let (code, _, said) = run(&cluster, &["watch", "more", "--after", "100000"]);
    assert!(code == 3 && said.contains("the newest revision is "), "{said}");
}

#[test]
fn history_shows_the_last_change_even_if_it_was_dropped() {
    let cluster = Detached::start(&["--temporary", "--nodes", "1"]);
    let dir = cluster.dir();
    run_ok(dir, &["write", "lamp", "on"]);
    run_ok(dir, &["write", "lamp", "off"]);
    let whole = run_ok(dir, &["history", "lamp"]);
    assert_eq!(changes(&whole), ["write\tlamp\ton", "write\tlamp\toff"]);
    let revision = json(&cluster, &["read", "lamp"])[0]["revision"].as_u64().unwrap();
    run_ok(dir, &["settings", "set", "history_bytes_min", "0B"]);
    run_ok(dir, &["settings", "set", "history_keep", "0ms"]);
    let gone = format!(
        "that part of the history was compacted, and the oldest available revision is {revision};"
    );
    wait_until("it was dropped", || run(&cluster, &["history", "lamp"]).2.starts_with(&gone));
    assert_eq!(run_ok(dir, &["history", "lamp"]), whole.split_once('\n').unwrap().1);
    for args in [["read", "lamp", "--at", "1h ago"], ["undo", "lamp", "--to", "1h ago"]] {
        let (code, _, said) = run(&cluster, &args);
        assert!(code == 3 && said.contains("the history does not reach back to 2"), "{said}");
        assert!(said.contains("it starts at about 2") && !said.contains("revision"), "{said}");
    }
}

#[test]
fn a_lock_has_one_holder_and_a_lost_lock_writes_nothing() {
    let cluster = Detached::start(&["--temporary", "--nodes", "3"]);
    let dir = cluster.dir();
    let program = quorate_harness::program();
    // Both increment the same counter, slowly. Without the lock, one increment would be lost.
    let next = format!(
        "n=$({program} read n || echo 0); sleep 0.2; {program} write n $((n + 1)); echo $QUORATE_TOKEN"
    );
    let both = [0, 1].map(|_| {
        let mut lock = quorate(dir, &["lock", "counter", "--", "sh", "-c", &next]);
        lock.stdout(Stdio::piped()).spawn().unwrap()
    });
    let tokens = both.map(|lock| stdout(&lock.wait_with_output().unwrap()).trim().to_owned());
    assert_ne!(tokens[0], tokens[1]);
    assert_eq!(run_ok(dir, &["read", "n"]), "2\n");

    // A holder that is paused for longer than its lease can no longer write. The script saves the exit code of its
    // write in the file `code`. It creates that file with a rename, so that the test never reads it half-written.
    let slow = format!(
        "touch held; while [ -e held ]; do sleep 0.1; done; \
         {program} write n lost; echo $? > part; mv part code"
    );
    let args = ["lock", "counter", "--ttl", "8s", "--", "sh", "-c", &slow];
    let mut lock = quorate(dir, &args).spawn().unwrap();
    wait_until("it is held", || dir.join("held").exists());
    assert!(run_ok(dir, &["lock", "--list"]).starts_with("counter\theld by "));
    let pid = rustix::process::Pid::from_child(&lock);
    rustix::process::kill_process(pid, rustix::process::Signal::STOP).unwrap();
    assert_eq!(run_ok(dir, &["lock", "counter", "--", "echo", "mine"]), "mine\n");
    std::fs::remove_file(dir.join("held")).unwrap();
    wait_until("the first has tried", || dir.join("code").exists());
    assert_eq!(std::fs::read_to_string(dir.join("code")).unwrap(), "6\n");
    assert_eq!(run_ok(dir, &["read", "n"]), "2\n");
    rustix::process::kill_process(pid, rustix::process::Signal::CONT).unwrap();
    lock.wait().unwrap();

    let seen = format!("{program} list locks/chief/");
    let elect = ["elect", "chief", "--value", "me", "--", "sh", "-c", &seen];
    assert!(run_ok(dir, &elect).trim_end().ends_with("\tme"));
    assert_eq!(run(&cluster, &["lock", "a", "--", "sh", "-c", "exit 7"]).0, 7);

    // `--wait 0` does not wait. A missing program results in exit code 127, as in a shell.
    let inner = [program, "lock", "a", "--wait", "0", "--", "echo", "never"];
    assert_eq!(run(&cluster, &[&["lock", "a", "--"][..], &inner].concat()).0, 6);
    assert_eq!(run(&cluster, &["lock", "a", "--wait", "0", "--", "no-such-program"]).0, 127);

    // `lock` catches signals. After `lock` has finished, a signal must still terminate the script.
    std::fs::write(dir.join("script"), "lock a -- true\nwrite begun 1\nsleep 60000\n").unwrap();
    let mut script = quorate(dir, &["run", "script"]).spawn().unwrap();
    wait_until("the script sleeps", || run(&cluster, &["read", "begun"]).0 == 0);
    let pid = rustix::process::Pid::from_child(&script);
    rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
    assert_eq!(script.wait().unwrap().code(), Some(128 + 15));

    // Two nested locks, one with a long name that is not ASCII.
    let name = "ü b/".repeat(40);
    run_ok(dir, &["lock", "a", "--", program, "lock", &name, "--", program, "write", "n", "3"]);
    assert_eq!(run_ok(dir, &["read", "n"]), "3\n");
    let mut write = quorate(dir, &["lock", "a", "--", program, "write", "n", "3"]);
    let output = write.env("QUORATE_HOLDING", "").output().unwrap();
    assert!(output.status.success(), "an empty variable is no lock: {}", stderr(&output));
    // Without the lock, neither branch runs.
    let neither = ["txn", "--holding", "locks/a/0@1", "-"];
    let lines = "if n absent\nwrite n 4\nelse\nwrite n 5\n";
    assert_eq!(run_script(dir, &neither, lines).status.code(), Some(6));
    assert_eq!(run_ok(dir, &["read", "n"]), "3\n");
}

#[test]
fn a_leader_that_is_killed_takes_its_command_along() {
    let cluster = Detached::start(&["--temporary", "--nodes", "1"]);
    let dir = cluster.dir();
    let command = "echo $$ > part; mv part pid; exec sleep 600";
    // Use a long TTL. On a busy machine a short lease could expire, which would also stop the command.
    let args = ["elect", "eu/chief", "--ttl", "1h", "--value", "me", "--", "sh", "-c", command];
    let mut leader = quorate(dir, &args).spawn().unwrap();
    wait_until("the command runs", || dir.join("pid").exists());
    let listed = json(&cluster, &["elect", "--list"]);
    assert_eq!((&listed[0]["election"], &listed[0]["by"]), (&"eu/chief".into(), &"me".into()));
    assert_eq!(json(&cluster, &["elect", "eu/chief", "--list"]), listed);
    assert_eq!(run_ok(dir, &["elect", "--list", "eu"]), "", "another election");
    leader.kill().unwrap();
    leader.wait().unwrap();
    let pid = std::fs::read_to_string(dir.join("pid")).unwrap();
    let pid = pid.trim().parse().unwrap();
    wait_until("the command has ended", || !quorate_harness::is_alive(pid));
}

/// Linux itself kills only the command, so this tests the guard process, on which other systems rely.
#[test]
fn a_holder_that_is_killed_takes_the_children_of_its_command_along() {
    let cluster = Detached::start(&["--temporary", "--nodes", "1"]);
    let dir = cluster.dir();
    let command = "sleep 120 & echo $! > part; mv part pid; wait";
    let mut holder =
        quorate(dir, &["lock", "x", "--ttl", "1h", "--", "sh", "-c", command]).spawn().unwrap();
    wait_until("the command runs", || dir.join("pid").exists());
    holder.kill().unwrap();
    holder.wait().unwrap();
    let pid = std::fs::read_to_string(dir.join("pid")).unwrap();
    let pid = pid.trim().parse().unwrap();
    wait_until("the child has ended", || !quorate_harness::is_alive(pid));
}

#[test]
fn a_registered_key_exists_while_its_command_runs() {
    let cluster = Detached::start(&["--temporary", "--nodes", "1"]);
    let dir = cluster.dir();
    let command = "sleep 4; touch old; exec sleep 60";
    let args = ["register", "web", "host-a:80", "--ttl", "3s", "--", "sh", "-c", command];
    let mut service = quorate(dir, &args).spawn().unwrap();
    wait_until("it is older than its lease", || dir.join("old").exists());
    assert_eq!(run_ok(dir, &["read", "web"]), "host-a:80\n");

    // A lost lease does not stop the command.
    let pid = rustix::process::Pid::from_child(&service);
    rustix::process::kill_process(pid, rustix::process::Signal::STOP).unwrap();
    wait_until("the lease is lost", || run(&cluster, &["read", "web"]).0 == 1);
    rustix::process::kill_process(pid, rustix::process::Signal::CONT).unwrap();
    wait_until("the key is written again", || run(&cluster, &["read", "web"]).0 == 0);
    rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
    assert_eq!(service.wait().unwrap().code(), Some(128 + 15));
    assert_eq!(run(&cluster, &["read", "web"]).0, 1);

    // Watchers see no renewals.
    let said = run_ok(dir, &["watch", "web", "--after", "1", "--limit", "4"]);
    let written = "write\tweb\thost-a:80";
    assert_eq!(changes(&said), [written, "delete\tweb", written, "delete\tweb"]);

    assert_eq!(run(&cluster, &["register", "web", "x", "--", "sh", "-c", "exit 7"]).0, 7);
}

#[test]
fn a_backup_is_verified_and_restored() {
    let cluster = Detached::start(&["--temporary", "--nodes", "1"]);
    let dir = cluster.dir();
    let line = |n| format!("{{\"key\":\"k{n:03}\",\"value\":\"v{n}\"}}\n");
    std::fs::write(dir.join("lines"), (0..700).map(line).collect::<String>()).unwrap();
    run_ok(dir, &["import", "lines"]);
    std::fs::write(dir.join("bytes"), b"\xff\x00\n").unwrap();
    run_ok(dir, &["write", "bytes", "@bytes"]);
    run_ok(dir, &["write", "bytes", "@bytes", "--if-value", "@bytes"]);
    run_ok(dir, &["write", "gone", "soon", "--ttl", "1m"]);
    run_ok(dir, &["backup", "all"]);
    let mode = dir.join("all").metadata().unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600, "it has all values");
    assert!(run_ok(dir, &["verify", "all"]).starts_with("complete: 702 keys"));

    let other = Detached::start(&["--temporary", "--nodes", "1"]);
    let file = dir.join("all").display().to_string();
    let (code, _, said) = run(&other, &["recover", "--yes", "--from", &file]);
    assert!(code == 0 && said.contains("has 702 keys"), "{said}");
    assert_eq!(run_ok(other.dir(), &["list"]), run_ok(dir, &["list"]));
    let (code, _, said) = run(&other, &["import", &file]);
    assert!(code == 3 && said.contains("--merge"), "{said}");
    run_ok(other.dir(), &["import", &file, "--merge"]);

    let mut bytes = std::fs::read(dir.join("all")).unwrap();
    std::fs::write(dir.join("twice"), bytes.repeat(2)).unwrap();
    assert_eq!(run(&cluster, &["verify", "twice"]).0, 3, "the keys of the second would be lost");
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(dir.join("bad"), bytes).unwrap();
    assert_eq!(run(&cluster, &["verify", "bad"]).0, 3);
    assert_eq!(run(&other, &["import", &dir.join("bad").display().to_string(), "--merge"]).0, 3);
    assert_eq!(run(&cluster, &["verify", "bytes"]).0, 2);
}

#[test]
fn a_list_as_json_is_imported_and_one_bad_line_writes_nothing() {
    let cluster = Detached::start(&["--temporary", "--nodes", "1"]);
    let dir = cluster.dir();
    std::fs::write(dir.join("bytes"), b"\xff\x00\n").unwrap();
    run_ok(dir, &["write", "bytes", "@bytes"]);
    run_ok(dir, &["write", "lamp", "\"on\"\n"]);
    let all = run_ok(dir, &["list"]);
    run_ok(dir, &["write", "gone", "soon", "--ttl", "1m"]);
    let lines = run_ok(dir, &["list", "--json"]);
    run_ok(dir, &["export", "exported"]);
    let exported = std::fs::read_to_string(dir.join("exported")).unwrap();
    let kept: String = lines.split_inclusive('\n').filter(|it| !it.contains("lease")).collect();
    assert_eq!(exported, kept);
    let import = |lines: &str, args: &[&str]| {
        std::fs::write(dir.join("lines"), lines).unwrap();
        run(&cluster, &[&["import", "lines"][..], args].concat())
    };
    let (code, _, said) = import(&lines, &[]);
    assert!(code == 3 && said.contains("--merge"), "{said}");
    run_ok(dir, &["delete", "--all"]);
    let (code, _, said) = import(&lines, &["--skip", "1"]);
    assert_eq!((code, run_ok(dir, &["list", "--keys"]).as_str()), (0, "lamp\n"), "{said}");
    let (code, _, said) = import(&lines, &["--merge"]);
    assert_eq!((code, run_ok(dir, &["list"])), (0, all.clone()), "{said}");
    let (code, _, said) = import(&lines, &["--merge", "--skip", "9"]);
    assert!(code == 0 && said.starts_with("imported 0 keys"), "{said}");

    let (code, _, said) = run(&cluster, &["verify", "lines"]);
    assert!(code == 2 && said.contains("is not a backup"), "{said}");
    let written = "{\"key\":\"lamp\",\"value\":\"off\"}\n";
    let number = format!("{written}{{\"key\":\"n\",\"value\":7}}\n");
    let (code, _, said) = import(&number, &["--merge"]);
    assert!(code == 2 && said.contains("line 2 of lines"), "{said}");
    assert_eq!(run_ok(dir, &["list"]), all);
    let (code, _, said) = import(&format!("{lines}{written}"), &["--merge"]);
    assert_eq!((code, run_ok(dir, &["read", "lamp"]).as_str()), (0, "off\n"), "{said}");
}

#[test]
fn changes_have_a_time_and_keys_are_read_as_of_one() {
    let cluster = Detached::start(&["--temporary", "--nodes", "1"]);
    let dir = cluster.dir();
    let before = jiff::Timestamp::now().as_millisecond();
    // Sleep between the changes, so that no two of them happen in the same millisecond.
    run_ok(dir, &["run", "T,5", "W,lamp,on", "T,5", "W,lamp,off", "T,5", "D,lamp", "T,5", "W,b,1"]);
    let after = jiff::Timestamp::now().as_millisecond();
    let history = json(&cluster, &["history", "lamp"]);
    let times: Vec<_> = history.iter().map(|change| change["time"].as_str().unwrap()).collect();
    for (change, time) in history.iter().zip(&times) {
        let ms = time.parse::<jiff::Timestamp>().unwrap().as_millisecond();
        assert!((before..=after).contains(&ms) && change["user"].is_null(), "{change}");
    }
    assert_eq!(run_ok(dir, &["read", "lamp", "--at", times[0]]), "on\n");
    assert_eq!(run_ok(dir, &["list", "--at", times[1]]), "lamp\toff\n");
    assert_eq!(run(&cluster, &["read", "lamp", "--at", times[2]]).0, 1);
    assert_eq!(run_ok(dir, &["list", "--at", "0s ago"]), "b\t1\n");
    assert_eq!(json(&cluster, &["read", "lamp", "-v", "--at", times[1]])[0]["time"], times[1]);
    let (code, _, said) = run(&cluster, &["read", "lamp", "--at", "2999-01-01T00:00:00Z"]);
    assert!(code == 2 && said.contains("future"), "{said}");

    // Text output uses local time, and so does `--at`.
    let local = |args: &[&str]| quorate(dir, args).env("TZ", "XYZ-2").output().unwrap();
    let text = stdout(&local(&["history", "lamp"]));
    let first: Vec<_> = text.lines().next().unwrap().split('\t').collect();
    assert_eq!(first[2..], ["-", "write", "lamp", "on"]);
    let clock = first[1].strip_suffix("+02:00").unwrap().split_once('T').unwrap().1;
    for at in [first[1], clock] {
        let read = local(&["read", "lamp", "-v", "--at", at]);
        assert_eq!(stdout(&read), "on\n", "{at}: {}", stderr(&read));
        assert!(stderr(&read).contains(first[1]), "{}", stderr(&read));
    }

    let revision = history[0]["revision"].to_string();
    run_ok(dir, &["backup", "on", "--at", &revision]);
    run_ok(dir, &["backup", "off", "--at", times[1]]);
    for value in ["on", "off"] {
        run_ok(dir, &["delete", "--all"]);
        run_ok(dir, &["import", value]);
        assert_eq!(run_ok(dir, &["list"]), format!("lamp\t{value}\n"));
    }
}

#[test]
fn backups_go_through_pipes() {
    let cluster = Detached::start(&["--temporary", "--nodes", "1"]);
    let dir = cluster.dir();
    run_ok(dir, &["txn", "write a 1", "write b 2"]);
    let backup = run_ok(dir, &["backup", "-"]);
    let lines = run_ok(dir, &["export", "-"]);
    assert!(stdout(&run_script(dir, &["verify", "-"], &backup)).starts_with("complete: 2 keys"));
    let ways = [
        (["import", "-"], &backup),
        (["import", "/dev/stdin"], &backup),
        (["import", "-"], &lines),
    ];
    for (args, text) in ways {
        run_ok(dir, &["delete", "--all"]);
        let output = run_script(dir, &args, text);
        assert_eq!(run_ok(dir, &["list"]), "a\t1\nb\t2\n", "{args:?}: {}", stderr(&output));
    }

    // A truncated stream, as when the backup at the other end of a pipe fails, must import nothing.
    run_ok(dir, &["delete", "--all"]);
    let most = backup.trim_end().rsplit_once('\n').unwrap().0;
    for command in ["verify", "import"] {
        let output = run_script(dir, &[command, "-"], most);
        assert_eq!(output.status.code(), Some(3));
        assert!(stderr(&output).contains("standard input is damaged"), "{}", stderr(&output));
    }
    assert_eq!(run_ok(dir, &["list"]), "");
    let said = stderr(&run_script(dir, &["shell"], "import -\n"));
    assert!(said.contains("specify a file"), "{said}");
}

#[test]
fn a_recovery_brings_the_settings_and_the_keys_that_are_older_than_they() {
    let [old, new] = [0, 1].map(|_| Detached::start(&["--temporary", "--nodes", "1"]));
    let long = "k".repeat(10_000);
    run_ok(old.dir(), &["settings", "set", "key_bytes_max", "16KiB"]);
    wait_until("the limit is raised", || run(&old, &["write", &long, "no digits"]).0 == 0);
    run_ok(old.dir(), &["settings", "set", "value_pattern", "[0-9]+"]);
    run_ok(old.dir(), &["settings", "set", "value_bytes_max", "4B"]);
    let backup = run_ok(old.dir(), &["backup", "-"]);
    let output = run_script(new.dir(), &["recover", "--yes", "--from", "-"], &backup);
    assert!(output.status.success(), "{}", stderr(&output));
    assert_eq!(run_ok(new.dir(), &["read", &long]), "no digits\n");
    assert_eq!(run_ok(new.dir(), &["settings"]), run_ok(old.dir(), &["settings"]));
}
