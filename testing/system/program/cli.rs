//! The command line without a cluster: usage errors, exit codes, standard output and standard error.

use std::io::{BufRead, BufReader};
use std::process::{Output, Stdio};

use quorate_harness::{free_address, free_pair, quorate};

struct Ended {
    code: i32,
    stdout: String,
    stderr: String,
}

fn run(args: &[&str]) -> Ended {
    let dir = tempfile::tempdir().unwrap();
    // Create a local data directory, so that `down` and `up restart` do not look for a cluster in the parent
    // directories.
    std::fs::create_dir(dir.path().join(".quorate")).unwrap();
    ended(quorate(dir.path(), args).output().unwrap())
}

fn ended(output: Output) -> Ended {
    Ended {
        code: output.status.code().expect("no signal ended it"),
        stdout: String::from_utf8(output.stdout).unwrap(),
        stderr: String::from_utf8(output.stderr).unwrap(),
    }
}

#[test]
fn usage_errors_exit_with_2() {
    let table: [(&[&str], &str); 39] = [
        (&[], "Usage"),
        (&["open"], "unrecognized"),
        (&["read"], "<KEY>"),
        (&["write", "k"], "<VALUE>"),
        (&["read", "k", "--level", "strict"], "linearizable, stale"),
        (&["read", "k", "--timeout", "soon"], "500ms"),
        (&["read", "k", "--timeout", "0"], "--timeout"),
        (&["read", "k", "--server", "http://h"], "HOST:PORT"),
        (&["read", "k", "-o", "xml"], "text, json"),
        (&["up", "--nodes", "0"], "1..=10"),
        (&["up", "--nodes", "many"], "--nodes"),
        (&["up", "kill", "all"], "expected a node number"),
        (&["up", "--log", "bogus=x=y"], "--log"),
        (&["read", "k", "--raw", "-o", "json"], "--raw"),
        (&["up", "restart", "2"], "no cluster is running"),
        (&["write", "k", "@/no/such/file"], "@@/no/such/file"),
        (&["write", "k", "-v"], "<VALUE>"),
        (&["write", "k", "-v"], "@=-v"),
        (&["read", "k", "--at", "1h"], "a revision such as 17"),
        (&["add", "k", "1.5"], "a whole number"),
        (&["txn", "add", "k", "-1"], "put each line in quotes"),
        (&["delete", "--prefix", ""], "--all"),
        (&["delete", "--all", "k"], "--all"),
        (&["run", "r,k"], "R,KEY"),
        (&["run", "/no/such/file"], "/no/such/file"),
        (&["run", "R,k", "file"], "not both"),
        (&["run", "R,k", "W,k"], "W,KEY,VALUE"),
        (&["completions", "tcsh"], "bash"),
        (&["bench", "--reads", "10"], "--workload mixed"),
        (&["bench", "--clients", "0"], "1..=4096"),
        (&["bench", "--clients", "4", "--connections", "5"], "--clients 5"),
        // An empty `--server` is an error, so that a script with an unset variable cannot write to the wrong cluster.
        (&["read", "k", "--server", ""], "is empty"),
        (&["serve", "--cluster", "a,b,c,d,e,f,g,h,i,j,k,l,m,n,o,p,q"], "three or five"),
        (&["serve", "--cluster", "127.0.0.1:5001,127.0.0.1:5002,127.0.0.1:5004"], "leave a gap"),
        (&["write", "k", "@/dev/zero"], "too long"),
        (&["certs", "issue", ""], "not a valid name"),
        (&["certs", "issue", "--client", "Ann"], "a-z"),
        (&["certs", "revoke"], "SERIAL"),
        (&["user", "add", "Ann"], "a-z"),
    ];
    for (args, word) in table {
        let ended = run(args);
        assert_eq!(ended.code, 2, "{args:?}: {}", ended.stderr);
        assert!(ended.stderr.contains(word), "{args:?}: {}", ended.stderr);
        assert_eq!(ended.stdout, "", "{args:?}: errors belong on standard error");
    }
}

#[test]
fn a_value_that_is_not_utf_8_is_refused_with_a_hint_at_files() {
    use std::os::unix::ffi::OsStrExt as _;
    let dir = tempfile::tempdir().unwrap();
    let mut command = quorate(dir.path(), &["write", "k"]);
    let ended = ended(command.arg(std::ffi::OsStr::from_bytes(b"\xff")).output().unwrap());
    assert_eq!((ended.code, ended.stdout.as_str()), (2, ""));
    assert!(ended.stderr.contains("UTF-8") && ended.stderr.contains("@FILE"), "{}", ended.stderr);
}

#[test]
fn usage_errors_of_server_and_node_exit_with_2() {
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = taken.local_addr().unwrap().to_string();
    let table: [(&[&str], &str); 8] = [
        (&["node", "--listen", &taken], "--listen"),
        (&["serve", "--cluster", &taken], "--listen"),
        (&["node", "--listen", "192.0.2.1:0", "--insecure"], "--listen"),
        (&["server", "--listen", &taken], "--listen"),
        (&["node", "--listen", "0.0.0.0:0"], "--advertise"),
        (&["server", "--listen", "no such host"], "--listen"),
        (&["server", "--log", "loud=x=y"], "--log"),
        (&["server", "--advertise", "http://h"], "HOST:PORT"),
    ];
    for (args, word) in table {
        let dir = tempfile::tempdir().unwrap();
        let ended = ended(quorate(dir.path(), args).output().unwrap());
        assert_eq!(ended.code, 2, "{args:?}: {}", ended.stderr);
        assert!(ended.stderr.contains(word), "{args:?}: {}", ended.stderr);
        let found = std::fs::read_dir(dir.path()).unwrap().count();
        assert_eq!(found, 0, "{args:?}: it must not create any file");
    }
}

#[test]
fn without_a_cluster_commands_exit_with_5_and_a_hint() {
    let closed = free_address();
    let table: [&[&str]; 5] = [
        &["read", "k"],
        &["write", "k", "v"],
        &["delete", "k"],
        &["settings"],
        &["settings", "set", "heartbeat_ms", "50"],
    ];
    let running: Vec<_> = table
        .iter()
        .map(|args| {
            let args = [*args, &["--server", &closed]].concat();
            let dir = tempfile::tempdir().unwrap();
            let child = quorate(dir.path(), &args).spawn().unwrap();
            (dir, child)
        })
        .collect();
    for (_dir, child) in running {
        let Ended { code, stdout, stderr } = ended(child.wait_with_output().unwrap());
        assert_eq!(code, 5, "{stderr}");
        assert!(stderr.contains(&closed) && stderr.contains("--server"), "{stderr}");
        assert_eq!(stdout, "");
    }
}

#[test]
fn addresses_with_the_same_fault_share_its_reason() {
    let both = [free_address(), free_address()].join(",");
    let Ended { code, stderr, .. } = run(&["read", "k", "--server", &both]);
    assert_eq!((code, stderr.matches("nothing is listening").count()), (5, 1), "{stderr}");
}

#[test]
fn without_a_cluster_the_error_ends_with_what_to_do() {
    let Ended { code, stderr, .. } = run(&["read", "k", "--server", &free_address()]);
    assert_eq!(code, 5, "{stderr}");
    let first = stderr.lines().next().unwrap_or_default();
    assert!(first.ends_with("check the address and the port"), "{stderr}");
}

#[test]
fn status_prints_json_even_without_a_cluster() {
    let closed = free_address();
    let Ended { code, stdout, stderr } = run(&["status", "--server", &closed, "--json"]);
    assert_eq!(code, 5, "{stderr}");
    assert!(stderr.contains(&closed) && stderr.contains("--server"), "{stderr}");
    let found: serde_json::Value = serde_json::from_str(&stdout).unwrap();
    assert_eq!((&found["serves"], &found["epoch"]), (&false.into(), &serde_json::Value::Null));
    assert_eq!(found["server"]["reachable"], false);
}

#[test]
fn no_environment_variable_abandons_data() {
    for command in ["server", "node"] {
        let ended = run(&[command, "--help"]);
        assert!(!ended.stdout.contains("QUORATE_ABANDON_DATA"), "{}", ended.stdout);
        assert!(!ended.stdout.contains("QUORATE_YES"), "{}", ended.stdout);
    }
}

#[test]
fn a_flag_overrides_the_environment() {
    let here = free_address();
    let there = free_address();
    let dir = tempfile::tempdir().unwrap();
    let mut command = quorate(dir.path(), &["read", "k"]);
    let by_env = ended(command.env("QUORATE_SERVER", &here).output().unwrap()).stderr;
    assert!(by_env.contains(&here), "{by_env}");
    let mut command = quorate(dir.path(), &["read", "k", "--server", &there]);
    let by_flag = ended(command.env("QUORATE_SERVER", &here).output().unwrap()).stderr;
    assert!(by_flag.contains(&there) && !by_flag.contains(&here), "{by_flag}");
    let mut command = quorate(dir.path(), &["read", "k"]);
    let invalid = ended(command.env("QUORATE_TIMEOUT", "soon").output().unwrap());
    assert_eq!(invalid.code, 2);
}

#[test]
fn every_shell_has_completions() {
    for shell in ["bash", "elvish", "fish", "powershell", "zsh"] {
        let ended = run(&["completions", shell]);
        assert_eq!(ended.code, 0, "{}", ended.stderr);
        for word in ["settings", "down", "--server"] {
            let word = if shell == "fish" { word.trim_start_matches('-') } else { word };
            assert!(ended.stdout.contains(word), "{shell} lacks {word}");
        }
    }
}

#[test]
fn help_lists_the_exit_codes() {
    let ended = run(&["help", "--all"]);
    assert_eq!(ended.code, 0);
    assert!(ended.stdout.contains("4 outcome unknown"), "{}", ended.stdout);
}

#[test]
fn down_succeeds_if_nothing_runs() {
    let ended = run(&["down"]);
    assert_eq!((ended.code, ended.stdout.as_str()), (0, ""));
    let said = &ended.stderr;
    assert!(said.contains("nothing is running") && said.contains("--data"), "{said}");
    assert_eq!(run(&["stop"]).stderr, *said, "another name of `down`");
    let ended = run(&["down", "--data", "typo"]);
    assert_eq!(ended.code, 5, "{}", ended.stderr);
    assert!(ended.stderr.contains("no such directory"), "{}", ended.stderr);
}

#[test]
fn help_is_also_a_command() {
    for args in [&["help"][..], &["help", "read"], &["help", "up", "restart"]] {
        let ended = run(args);
        assert_eq!(ended.code, 0, "{args:?}: {}", ended.stderr);
        assert!(ended.stdout.contains("Usage"), "{args:?}: {}", ended.stdout);
    }
}

#[test]
fn a_server_that_cannot_write_exits_with_5() {
    let dir = tempfile::tempdir().unwrap();
    let args = ["server", "--listen", "127.0.0.1:0", "--data", "d", "--announce", "--parent-pipe"];
    let mut command = quorate(dir.path(), &args);
    let mut server = command.stdin(Stdio::piped()).spawn().unwrap();
    // The server runs for as long as its standard input is open.
    let alive = server.stdin.take();
    let mut address = String::new();
    BufReader::new(server.stdout.as_mut().unwrap()).read_line(&mut address).unwrap();
    // Rename the data directory to make the server's writes fail, as on a full disk. Deleting the files one by one
    // could race with a write.
    std::fs::rename(dir.path().join("d"), dir.path().join("gone")).unwrap();
    let set = ["settings", "set", "heartbeat", "90ms", "--timeout", "1s", "--server"];
    run(&[&set[..], &[address.trim()]].concat());
    let ended = ended(server.wait_with_output().unwrap());
    assert_eq!(ended.code, 5, "{}", ended.stderr);
    assert!(ended.stderr.contains("cannot use d/server.state"), "{}", ended.stderr);
    drop(alive);
}

#[test]
fn sleep_needs_no_cluster() {
    assert_eq!(run(&["sleep", "1"]).code, 0);
    assert_eq!(run(&["sleep", "99999999999999"]).code, 2);
}

#[test]
fn a_closed_standard_output_causes_no_panic() {
    let dir = tempfile::tempdir().unwrap();
    let mut command = quorate(dir.path(), &["completions", "bash"]);
    let mut child = command.spawn().unwrap();
    drop(child.stdout.take());
    let ended = ended(child.wait_with_output().unwrap());
    assert!(!ended.stderr.contains("panicked"), "{}", ended.stderr);
}

#[test]
fn a_port_that_is_taken_founds_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let port = free_pair();
    let address = format!("127.0.0.1:{port}");
    let server = ["server", "--data", "data", "--listen", &address];
    let machine = ["serve", "--data", "data", "--cluster", &address];
    // The node of a machine needs the port after that of its server.
    for (args, taken) in [(server, port), (machine, port), (machine, port + 1)] {
        let _taken = std::net::TcpListener::bind(("127.0.0.1", taken)).unwrap();
        let ended = ended(quorate(dir.path(), &args).output().unwrap());
        assert_eq!(ended.code, 2, "{args:?}: {}", ended.stderr);
        assert!(
            ended.stderr.contains(&format!("cannot listen on 127.0.0.1:{taken}")),
            "{}",
            ended.stderr
        );
        assert!(!dir.path().join("data").exists(), "{args:?} has founded a cluster");
    }
}
