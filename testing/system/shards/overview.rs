//! Tests the operator's view of shards (status, doctor, metrics, the dashboard and traces), and changes that must reach
//! all shards.

use std::io::Write as _;
use std::net::TcpStream;

use quorate_client::router::command::{Attempt, Range, ShardCommand, Txn};
use quorate_client::router::{EntryId, ShardId};
use quorate_harness::browser::Browser;
use quorate_harness::{assert_frozen_metrics, free_address, stderr, stdout, wait_until};
use quorate_protocol::ids::AttemptId;
use serde_json::json;

use super::cluster::Cluster;
use super::commands::{fails, json_lines, ok};

fn get(address: &str, path: &str) -> String {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes()).unwrap();
    std::io::read_to_string(stream).unwrap()
}

#[test]
fn a_shard_that_is_down_is_named_with_all_that_waits_for_it() {
    let http = free_address();
    let args =
        |shard| if shard == 1 { vec!["--http".to_owned(), http.clone()] } else { Vec::new() };
    let mut cluster = Cluster::apart_with(2, args);
    assert!(!ok(&cluster, "status").contains("shard"));
    assert!(!ok(&cluster, "status --json").contains("shard"));
    // Search only for the metric prefix. The word "shard" can appear in the request metrics if a relay has requested
    // the shard map.
    assert!(!get(&http, "/metrics").contains("quorate_shard"));

    cluster.join(2);
    cluster.move_prefix("b/", 2);
    ok(&cluster, "write b/k v");
    assert!(ok(&cluster, "status").contains("2 of 2 available; the machines below are shard 1"));
    let doctor = stdout(&cluster.run(&["doctor"]));
    assert!(doctor.contains("ok  all shards are available (2 in total)"), "{doctor}");
    assert!(get(&http, "/v1/kv/b/k").ends_with("\r\n\r\nv"));

    cluster.fleet_mut(2).kill(0);
    let attempt =
        Attempt { id: AttemptId(7), deciding_shard: ShardId(2), start_index: EntryId::ZERO };
    let order = ShardCommand::Order { range: Range::prefix(&"c/".into()), to: ShardId(2) };
    for command in [ShardCommand::Prepare { attempt, txn: Txn::put("a", "v") }, order] {
        cluster.block_on(cluster.operator.send(1, command)).unwrap();
    }
    let warnings = [
        "shard 2 is unavailable (none of its machines answers); its keys are unavailable: b/..b0",
        "shard 1 keeps keys locked for 1 transaction waiting for shard 2",
        "the move of c/..c0 from shard 1 is waiting for shard 2",
    ];
    for command in ["status", "doctor"] {
        let output = cluster.run(&[command]);
        assert_eq!(output.status.code(), Some(7), "{command}: {}", stderr(&output));
        assert!(warnings.iter().all(|it| stdout(&output).contains(it)), "{}", stdout(&output));
    }
    let shards = &json_lines(&stdout(&cluster.run(&["status", "--json"])))[0]["shards"];
    assert_eq!(shards[0]["prepared"], json!([{ "deciding_shard": 2, "count": 1 }]));
    assert_eq!(shards[1]["state"], "down");
    let metrics = get(&http, "/metrics");
    assert_frozen_metrics(&metrics, "shard");
    for line in [
        "quorate_shards 2",
        "quorate_shard_moving 1",
        "quorate_shard_prepared{deciding_shard=\"2\"} 1",
    ] {
        assert!(metrics.lines().any(|it| it == line), "{line}");
    }
    fails(&cluster, &["read", "b/k", "--timeout", "3s"], 5, "shard 2");

    let mut browser = Browser::start();
    browser.call("Page.navigate", &json!({ "url": format!("http://{http}/") }));
    wait_until("the dashboard shows the shards", || {
        let card = browser.run("document.getElementById('shards')?.innerText ?? ''");
        ["down", "moving c/..c0 to shard 2"].iter().all(|it| card.as_str().unwrap().contains(it))
    });
    assert!(
        browser.run("document.getElementById('alarm').innerText").to_string().contains("hard 2")
    );
}

#[test]
fn users_and_revoked_certificates_reach_every_shard_or_the_command_says_so() {
    let mut cluster = Cluster::apart_with_tls(2, &["root"]);
    cluster.join(2);
    let machine = cluster.certificates("machine").unwrap();
    let root = cluster.certificates("root");
    let machine = machine.to_str().unwrap();
    let root = root.as_ref().unwrap().to_str().unwrap();
    let added = cluster.run(&["user", "add", "root", "--certificate"]);
    assert!(added.status.success() && !stderr(&added).contains("shard"), "{}", stderr(&added));
    assert_eq!(cluster.fleet(2).run_ok(&["auth", "status", "--tls", machine]), "on\n");

    cluster.fleet(2).run_ok(&["settings", "--tls", root]);
    cluster.fleet_mut(2).kill(0);
    fails(&cluster, &["role", "allow", "app", "a/"], 0, "shard 2 has not received this change yet");
    let revoke = ["certs", "revoke", root, "--timeout", "4s"];
    fails(&cluster, &revoke, 4, "shard 2 may still accept certificate");

    cluster.start_machine(2, 0, &[]);
    cluster.wait_whole(2);
    assert!(stdout(&cluster.run(&["doctor"])).contains("shard 2 accepts certificate"));
    cluster.run_ok(&revoke[..3]);
    assert!(!stdout(&cluster.run(&["doctor"])).contains("accepts certificate"));
    assert!(!cluster.fleet(2).run(&["settings", "--tls", root]).status.success());
}

#[test]
fn a_trace_shows_both_phases_of_a_transaction_on_one_timeline() {
    let dir = tempfile::tempdir().unwrap();
    let traces = dir.path().to_str().unwrap();
    let args = |shard| ["--trace", traces, "--trace-name", &format!("s{shard}")].map(String::from);
    let cluster = Cluster::apart_with(2, |shard| args(shard).to_vec());
    cluster.join(2);
    cluster.move_prefix("b/", 2);
    cluster.run_ok(&["txn", "write a/k 1", "write b/k 1", "--trace", traces]);
    // Searching for the key of one participant finds all steps of the transaction.
    let mut timeline = String::new();
    wait_until("the trace has the last step", || {
        timeline = stdout(&cluster.run(&["trace", "explain", traces, "--key", "b/k"]));
        // `quorate init` has restarted each machine.
        timeline = timeline.replace(" (run 2)", "");
        timeline.contains("s1 received finish reply from s2")
    });
    let steps = [
        "s2 received prepare message from client",
        "s1 received commit message from client",
        "s2 received finish message from s1",
    ];
    let places = steps.map(|step| timeline.find(step).unwrap_or_else(|| panic!("{timeline}")));
    assert!(places.is_sorted(), "{timeline}");

    // Both shards have a node n1 and use the same entry ids, so the explanation must not mix them up.
    cluster.run_ok(&["write", "a/alone", "1"]);
    wait_until("the trace has the write", || {
        timeline = stdout(&cluster.run(&["trace", "explain", traces, "--key", "a/alone"]));
        timeline.contains("fsync")
    });
    assert!(!timeline.contains("  s2 "), "{timeline}");
    let elections = cluster.run_ok(&["trace", "explain", traces, "--election"]);
    assert!(!elections.contains("took over") && !elections.contains("rpc=shard."), "{elections}");
    let page = dir.path().join("page.html");
    cluster.run_ok(&["trace", "view", traces, "--out", page.to_str().unwrap()]);
}
