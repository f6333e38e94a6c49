//! The tree of keys, expiry, `watch --exec`, and errors as JSON.

use std::fmt::Write as _;

use quorate_harness::{Detached, free_address, quorate, run_ok, stderr};
use serde_json::Value as Json;

#[test]
fn ls_shows_one_level_and_keys_expire() {
    let cluster = Detached::start(&["--temporary", "--nodes", "1"]);
    let dir = cluster.dir();
    let code = |args: &[&str]| quorate(dir, args).output().unwrap().status.code().unwrap();
    // The cluster of `quorate up` takes precedence over the current context.
    run_ok(dir, &["context", "add", "far", "--server", &free_address()]);
    run_ok(dir, &["context", "use", "far"]);

    // More keys than fit into one page of `ls`.
    let mut lines = String::new();
    let mut names = String::new();
    for number in 0..300 {
        writeln!(lines, r#"{{"key":"a/many/{number:03}","value":"v"}}"#).unwrap();
        writeln!(names, "a/many/{number:03}").unwrap();
    }
    std::fs::write(dir.join("keys"), lines).unwrap();
    run_ok(dir, &["import", "keys"]);
    run_ok(dir, &["txn", "write a/z 1", "write ab 2 --ttl 1h", "add n --ttl 2h"]);
    assert_eq!(run_ok(dir, &["ls"]), "a/\nab\nn\n");
    assert_eq!(run_ok(dir, &["ls", "a"]), "a/many/\na/z\n");
    assert_eq!(run_ok(dir, &["ls", "a/many/"]), names);
    assert_eq!(run_ok(dir, &["ls", "ab"]), "ab\n");
    assert_eq!(code(&["ls", "none"]), 1);

    let hours_left = |key| {
        let ttl: Json = serde_json::from_str(&run_ok(dir, &["--json", "ttl", key])).unwrap();
        ttl["ttl_ms"].as_f64().map(|ms| (ms / 3_600_000.0).round() as u64)
    };
    assert_eq!(run_ok(dir, &["add", "n", "--ttl", "5h"]), "2\n");
    run_ok(dir, &["add", "new", "--ttl", "3h"]);
    assert_eq!(["a/z", "ab", "n", "new"].map(hours_left), [None, Some(1), Some(2), Some(3)]);
    run_ok(dir, &["expire", "a/z", "4h"]);
    assert_eq!(hours_left("a/z"), Some(4));
    assert_eq!(code(&["expire", "none", "1h"]), 1);

    assert_eq!(code(&["delete", "a/z", "--if-value", "2"]), 6);
    assert_eq!(code(&["delete", "a/z", "--if-value", "1"]), 0);
    assert_eq!(run_ok(dir, &["settings", "get", "history_keep"]), "10m\n");
    assert_eq!(code(&["settings", "get", "none"]), 2);
    run_ok(dir, &["role", "allow", "readers", "a/", "--read"]);
    assert!(run_ok(dir, &["role", "list"]).contains("role allow readers a/ --read"));
}

#[test]
fn exec_runs_once_for_each_revision() {
    let cluster = Detached::start(&["--temporary", "--nodes", "1"]);
    let dir = cluster.dir();
    let watch = |more: &[&str]| {
        let exec = "echo $QUORATE_KEY: $(cut -f 4,5 $QUORATE_CHANGES)";
        run_ok(dir, &[&["watch", "--prefix", "k/", "--exec", exec], more].concat())
    };
    assert_eq!(watch(&["--initial", "--limit", "0"]), ":\n");
    run_ok(dir, &["txn", "write k/a 1", "write k/b 2", "write k/c 3"]);
    run_ok(dir, &["delete", "k/b"]);
    let first = "k/c: write k/a write k/b write k/c\n";
    assert_eq!(watch(&["--after", "1", "--limit", "1"]), first);
    assert_eq!(watch(&["--after", "1", "--limit", "4"]), format!("{first}k/b: delete k/b\n"));
    assert_eq!(watch(&["--initial", "--limit", "0"]), "k/c: write k/a write k/c\n");
    assert_eq!(run_ok(dir, &["history", "--prefix", "k/"]).lines().count(), 4);

    // The first run of the command writes the key, which triggers the second run.
    let exec = format!("cat; {} write k/a next --if-value 1; true", quorate_harness::program());
    let args = ["watch", "k/a", "--initial", "--limit", "1", "--exec", &exec];
    assert_eq!(run_ok(dir, &args), "1next");
}

#[test]
fn errors_are_json_if_the_output_is() {
    let dir = tempfile::tempdir().unwrap();
    let closed = free_address();
    let table: [(&[&str], &str, i32); 3] = [
        (&["--json", "--server", &closed, "read", "k"], "unavailable", 5),
        (&["settings", "-o", "json", "--server", &closed, "get", "x"], "unavailable", 5),
        (&["read", "--json"], "usage", 2),
    ];
    for (args, error, code) in table {
        let output = quorate(dir.path(), args).output().unwrap();
        let said: Json = serde_json::from_str(&stderr(&output)).unwrap();
        assert_eq!((&said["error"], &said["code"]), (&error.into(), &code.into()), "{said}");
        assert_eq!(output.status.code(), Some(code));
        assert!(said["message"].is_string() && output.stdout.is_empty(), "{said}");
    }
}

#[test]
fn a_command_that_ran_and_failed_is_not_called_refused() {
    let output = quorate_harness::Fleet::founded(1).run(&["--json", "lock", "job", "--", "false"]);
    let said: Json = serde_json::from_str(stderr(&output).lines().last().unwrap()).unwrap();
    assert_eq!((&said["error"], &said["code"]), (&"command".into(), &1.into()), "{said}");
    assert_eq!(output.status.code(), Some(1));
}
