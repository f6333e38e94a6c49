//! The HTTP API works over all shards, at a machine of any of them.

use quorate_harness::attacks::web::{Events, call, get, json, post};
use quorate_harness::free_address;
use serde_json::{Value as Json, json};

use super::cluster::Cluster;

fn two_clusters() -> (Cluster, [String; 2]) {
    let ports = [free_address(), free_address()];
    let cluster = Cluster::apart_with(2, |shard| {
        vec!["--http".to_owned(), ports[shard as usize - 1].clone()]
    });
    (cluster, ports)
}

#[test]
fn a_watch_resumes_at_any_shard_after_every_change_while_keys_move() {
    let (cluster, ports) = two_clusters();
    let mut live = Events::open(&ports[0], "prefix=k/", "", "").unwrap();
    live.next();
    let first_id = live.last_id.clone();
    let keys = ["k/a", "k/b/1", "k/b/2", "k/c"];
    let write_all = |round: &str| {
        let writes = keys.map(|key| json!({ "write": { "key": key, "value": round } }));
        json(&post(&ports[0], "/v1/txn", "", &json!({ "then": writes })), 200);
    };
    write_all("0");
    cluster.join(2);
    cluster.move_prefix("k/b/", 2);
    write_all("1");
    cluster.move_prefix("k/c", 2);
    write_all("2");
    let check = |seen: Vec<Json>| {
        for key in keys {
            let values: Vec<_> =
                seen.iter().filter(|it| it["key"] == key).map(|it| &it["value"]).collect();
            assert_eq!(values, ["0", "1", "2"], "{key} in {seen:#?}");
        }
    };
    check((0..12).map(|_| live.change().unwrap()).collect());
    let mut last_id = first_id;
    let resumed = (0..12).map(|count| {
        let mut events = Events::open(&ports[count % 2], "prefix=k/", "", &last_id).unwrap();
        let change = events.change().unwrap();
        last_id = events.last_id;
        change
    });
    check(resumed.collect());

    let mut listed = Vec::new();
    let mut page = String::new();
    for http in ports.iter().cycle().take(keys.len() + 1) {
        let found = json(&get(http, &format!("/v1/kv?prefix=k/&limit=1{page}"), ""), 200);
        listed.extend(
            found["items"].as_array().unwrap().iter().map(|it| json!([it["key"], it["value"]])),
        );
        let Some(next) = found["next"].as_str() else { break };
        page = format!("&page={next}");
        write_all("later");
    }
    assert_eq!(listed, keys.map(|key| json!([key, "2"])));
}

#[test]
fn leases_and_locks_work_at_the_machines_of_another_shard() {
    let (cluster, ports) = two_clusters();
    cluster.join(2);
    cluster.move_prefix("locks/", 2);
    let grant = |http, body| {
        json(&post(http, "/v1/leases", "", &body), 201)["id"].as_str().unwrap().to_owned()
    };
    let plain = grant(&ports[1], json!({ "ttl": "1h" }));
    let placed = grant(&ports[0], json!({ "ttl": "1h", "key": "locks/job/" }));
    let lock =
        |http, lease| call(http, &format!("POST /v1/locks/job?lease={lease}&wait=1s"), "", "");
    assert!(json(&lock(&ports[0], &plain), 409)["detail"].to_string().contains("another shard"));
    assert_eq!(json(&lock(&ports[0], &placed), 200), json(&lock(&ports[1], &placed), 200));
    for http in &ports {
        for lease in [&plain, &placed] {
            assert_eq!(call(http, &format!("POST /v1/leases/{lease}/renew"), "", "").0, 200);
        }
    }
    call(&ports[0], &format!("DELETE /v1/leases/{placed}"), "", "");
    assert_eq!(get(&ports[1], "/v1/locks/job", "").0, 404);
}
