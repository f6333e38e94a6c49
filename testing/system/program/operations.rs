//! The command line, the HTTP API and the Rust client offer the same operations.

use std::process::Command;
use std::time::{Duration, Instant};

use quorate_client::router::{ChangeOptions, LockQueue, command::Txn};
use quorate_client::{Client, Error, ErrorKind, Keys, TimeToLive, WriteOptions};
use quorate_harness::attacks::web::{call, get, json, post};
use quorate_harness::{Fleet, Process, eventually, free_address, stderr};
use serde_json::{Value as Json, json};

use quorate_tidy::root;

/// Each operation, and whether it can be part of a transaction. The name is that of the command, of the HTTP operation
/// in the OpenAPI document, and of the Rust method.
const OPERATIONS: [(&str, bool); 15] = [
    ("read", true),
    ("list", true),
    ("write", true),
    ("delete", true),
    ("add", true),
    ("expire", true),
    ("keep", true),
    ("publish", true),
    ("ttl", false),
    ("history", false),
    ("watch", false),
    ("transaction", false),
    ("lock", false),
    ("elect", false),
    ("whoami", false),
];

const HOUR: Duration = Duration::from_secs(3_600);

fn start() -> (Fleet, String, String) {
    let mut fleet = Fleet::new(1);
    let [http, etcd] = [free_address(), free_address()];
    fleet.start(0, 1, &["--http", &http, "--etcd", &etcd]);
    fleet.wait_whole(1);
    (fleet, http, etcd)
}

#[test]
fn every_front_end_has_every_operation() {
    let (fleet, http, _) = start();
    let api = json(&get(&http, "/v1/openapi.json", ""), 200);
    let paths = api["paths"].as_object().unwrap().values();
    let over_http: Vec<_> = paths
        .flat_map(|it| it.as_object().unwrap().values())
        .map(|it| &it["operationId"])
        .collect();
    let has_method = |file: &str, name: &str| {
        let source = std::fs::read_to_string(root().join("client/src").join(file)).unwrap();
        regex::Regex::new(&format!(r"pub (async )?fn {name}\b")).unwrap().is_match(&source)
    };
    for (name, is_in_transactions) in OPERATIONS {
        assert!(fleet.run(&[name, "--help"]).status.success(), "the command line lacks {name}");
        assert!(over_http.contains(&&json!(name)), "HTTP lacks {name}");
        assert!(has_method("client.rs", name), "Rust lacks {name}");
        if !is_in_transactions {
            continue;
        }
        let line = |words| fleet.run(&["txn", "write other 1", &format!("{name} {words}")]);
        fleet.run_ok(&["write", "k", "1"]);
        assert!(["k", "k 1h"].into_iter().any(|it| line(it).status.success()), "txn lacks {name}");
        assert!(
            api["components"]["schemas"]["Operation"]["properties"][name].is_object(),
            "{name}"
        );
        assert!(has_method("transaction.rs", name), "a Rust transaction lacks {name}");
    }
}

#[tokio::test]
async fn a_lock_from_any_front_end_makes_the_other_three_wait() {
    let (fleet, http, etcd) = start();
    let client = Client::connect(&fleet.addresses).await.unwrap();
    let queue = LockQueue::named(client.router(), "deploy");
    let has_begun = |who: usize| fleet.dir().join(format!("holds-{who}"));
    for first in 0..4 {
        let mut processes = Vec::new();
        let mut tasks = tokio::task::JoinSet::new();
        let order = [0, 1, 2, 3].map(|turn| (first + turn) % 4);
        for (waiting, who) in order.into_iter().enumerate() {
            let mark = has_begun(who);
            let hold = ["--", "sh", "-c", &format!("touch {}; exec sleep 20", mark.display())]
                .map(str::to_owned);
            let (client, http) = (client.clone(), http.clone());
            match who {
                0 => processes.push(Process::spawn(fleet.command(&["lock", "deploy"]).args(hold))),
                1 => processes.push(Process::spawn(
                    Command::new("etcdctl")
                        .args(["--endpoints", &etcd, "lock", "locks/deploy"])
                        .args(hold),
                )),
                2 => drop(tasks.spawn(async move {
                    let _lock = client.lock("deploy", HOUR).await.unwrap();
                    std::fs::write(mark, "").unwrap();
                })),
                _ => drop(tasks.spawn_blocking(move || {
                    let lease = json(&post(&http, "/v1/leases", "", &json!({ "ttl": "1h" })), 201);
                    let path = format!(
                        "POST /v1/locks/deploy?wait=1m&lease={}",
                        lease["id"].as_str().unwrap()
                    );
                    json(&call(&http, &path, "", ""), 200);
                    std::fs::write(mark, "").unwrap();
                })),
            }
            let is_queued = async || (queue.read().await.unwrap().0.len() > waiting).then_some(());
            eventually("it is in the queue", is_queued).await;
        }
        for (turn, who) in order.into_iter().enumerate() {
            eventually("it holds the lock", async || has_begun(who).exists().then_some(())).await;
            assert!(order[turn + 1..].iter().all(|it| !has_begun(*it).exists()), "{order:?}");
            std::fs::remove_file(has_begun(who)).unwrap();
            queue.break_lock(Some(Duration::ZERO)).await.unwrap().unwrap();
        }
    }
}

#[tokio::test]
async fn counters_and_ttls_are_the_same_in_every_front_end() {
    let (fleet, http, _) = start();
    let client = Client::connect(&fleet.addresses).await.unwrap();
    let over_http = |request: &str, status| json(&call(&http, request, "", ""), status);
    assert_eq!(over_http("POST /v1/add/n?ttl=1h", 200)["value"], 1);
    assert_eq!(client.add("n", 2, Some(2 * HOUR)).await, Ok(3));
    assert_eq!(fleet.run_ok(&["add", "n", "-4"]), "-1\n");
    assert_eq!(client.transaction(|t| async move { t.add("n", 11, None).await }).await, Ok(10));
    assert!(matches!(client.ttl("n").await, Ok(TimeToLive::Remaining(left)) if left <= HOUR));
    over_http("POST /v1/keep/n", 200);
    assert_eq!(over_http("GET /v1/ttl/n", 200)["remaining_ms"], Json::Null);
    over_http("POST /v1/expire/n?ttl=2h", 200);
    assert!(matches!(client.ttl("n").await, Ok(TimeToLive::Remaining(left)) if left > HOUR));
    over_http("POST /v1/expire/missing?ttl=2h", 404);

    let spend = json!({
        "if": [{ "key": "n", "above": 9 }],
        "then": [{ "add": { "key": "n", "amount": -10 } }, { "write": { "key": "t", "value": "x", "ttl": "1h" } }],
    });
    assert_eq!(json(&post(&http, "/v1/txn", "", &spend), 200)["results"][0]["value"], 0);
    assert_eq!(json(&post(&http, "/v1/txn", "", &spend), 200)["held"], false);
    assert_eq!(client.add("t", 1, None).await.unwrap_err().kind(), ErrorKind::Invalid);
    assert_eq!(fleet.run_ok(&["lease", "list"]), "");

    // A backup keeps a TTL, even if a later write has ended that lease.
    let revision = client.read_record("t").await.unwrap().unwrap().revision().to_string();
    client.write_with("t", "y", WriteOptions::default().ttl(HOUR)).await.unwrap();
    fleet.run_ok(&["backup", "saved", "--at", &revision]);
    client.delete_all(Keys::all()).await.unwrap();
    fleet.run_ok(&["import", "saved"]);
    assert!(fleet.run_ok(&["read", "t", "--json"]).contains(r#""ttl_ms":3600000,"value":"x""#));
}

#[test]
fn the_ttl_of_a_key_cannot_be_renewed_or_shared_and_a_lease_can_be_revoked() {
    let (fleet, http, etcd) = start();
    fleet.run_ok(&["write", "k", "v", "--ttl", "1h"]);
    let found = json(&post(&etcd, "/v3/kv/range", "", &json!({ "key": "aw==" })), 200);
    let ttl = format!("l{}", found["kvs"][0]["lease"].as_str().unwrap());
    for request in [format!("POST /v1/leases/{ttl}/renew"), format!("PUT /v1/kv/other?lease={ttl}")]
    {
        assert!(call(&http, &request, "", "").1.contains("is the TTL of one key"), "{request}");
    }
    let lease = json(&post(&http, "/v1/leases", "", &json!({ "ttl": "1h" })), 201);
    let lease = lease["id"].as_str().unwrap();
    call(&http, &format!("PUT /v1/kv/held?lease={lease}"), "", "");
    assert!(fleet.run_ok(&["lease", "list"]).ends_with("\t1 key\theld\n"));
    fleet.run_ok(&["lease", "revoke", lease]);
    assert!(stderr(&fleet.run(&["lease", "revoke", lease])).contains("does not exist"));
    assert_eq!(fleet.run_ok(&["list", "--keys"]), "k\n");
}

#[tokio::test]
async fn a_failover_does_not_restart_a_ttl() {
    let mut fleet = Fleet::founded(3);
    let client = Client::connect(&fleet.addresses).await.unwrap();
    client.write_with("k", "v", WriteOptions::default().ttl(HOUR)).await.unwrap();
    let written = Instant::now();
    let has_passed = async |time: Duration| {
        let Ok(TimeToLive::Remaining(left)) = client.ttl("k").await else {
            panic!("the key is gone")
        };
        left < HOUR - time
    };
    let second = Duration::from_secs(1);
    eventually("time passes", async || has_passed(5 * second).await.then_some(())).await;
    fleet.kill(fleet.coordinator());
    client.write("after", "").await.unwrap();
    assert!(has_passed(written.elapsed() - 2 * second).await);
}

#[tokio::test]
async fn a_planned_restart_does_not_restart_a_ttl() {
    let mut fleet = Fleet::founded(1);
    let client = Client::connect(&fleet.addresses).await.unwrap();
    client.write_with("k", "v", WriteOptions::default().ttl(HOUR)).await.unwrap();
    let has_aged = async || matches!(client.ttl("k").await, Ok(TimeToLive::Remaining(left)) if left < HOUR - Duration::from_secs(5));
    eventually("time passes", async || has_aged().await.then_some(())).await;
    fleet.signal(0, rustix::process::Signal::TERM);
    quorate_harness::wait_until("it has stopped", || fleet.has_ended(0));
    fleet.start(0, 1, &[]);
    client.write("after", "").await.unwrap();
    assert!(has_aged().await);
}

#[tokio::test]
async fn settling_tells_whether_a_change_was_applied_and_keeps_it_from_being_applied_later() {
    let (fleet, ..) = start();
    let client = Client::connect(&fleet.addresses).await.unwrap();
    let send = async |token| {
        let options = ChangeOptions::default().token(token);
        Ok::<_, Error>(client.router().txn_with(Txn::publish("e", ""), options).await?.result)
    };
    let token = client.token("e").await.unwrap();
    let applied = send(token.clone()).await.unwrap().revision;
    assert_eq!(client.settle(token).await, Ok(Some(applied)));

    let token = client.token("e").await.unwrap();
    assert_eq!(client.settle(token.clone()).await, Ok(None));
    assert_eq!(send(token.clone()).await.unwrap().revision, applied, "a late copy changes nothing");
    assert_eq!(client.settle(token).await, Ok(None));
}

#[test]
fn every_node_gives_the_same_answer_for_a_key_that_is_too_long() {
    let fleet = Fleet::founded(3);
    let key = "k".repeat(5_000);
    assert_eq!(fleet.run(&["read", &key]).status.code(), Some(1));
    for address in &fleet.addresses {
        assert_eq!(fleet.run(&["read", &key, "--via", address]).status.code(), Some(1));
    }
}
