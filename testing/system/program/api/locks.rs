//! Leases and locks.

use quorate_harness::attacks::web::{Connection, call, get, json, post};
use quorate_harness::wait_until;
use serde_json::json;

use super::{put, start};

fn lease(http: &str, ttl: &str) -> String {
    json(&post(http, "/v1/leases", "", &json!({ "ttl": ttl })), 201)["id"]
        .as_str()
        .unwrap()
        .to_owned()
}

#[test]
fn a_lease_is_renewed_and_ends_with_its_keys() {
    let (_fleet, http) = start(&[]);
    let id = lease(&http, "1h");
    put(&http, &format!("k?lease={id}"), "v");
    put(&http, "k?keep_lease=true", "w");
    let path = format!("/v1/leases/{id}");
    assert_eq!(json(&get(&http, &path, ""), 200)["keys"], json!([{ "key": "k" }]));
    let renew = || call(&http, &format!("POST {path}/renew"), "", "");
    assert!(json(&renew(), 200)["remaining_ms"].as_u64() > Some(3_500_000));
    assert_eq!([(); 2].map(|()| call(&http, &format!("DELETE {path}"), "", "").0), [204, 204]);
    assert_eq!(json(&renew(), 404)["code"], "lease_ended");
    assert_eq!(get(&http, "/v1/kv/k", "").0, 404);
}

#[test]
fn a_lock_is_that_of_the_command_line_and_fences_writes() {
    let (fleet, http) = start(&[]);
    let [first, second] = [(); 2].map(|()| lease(&http, "1h"));
    let lock = |method: &str, query: &str| {
        call(&http, &format!("{method} /v1/locks/jobs/a?lease={query}"), "", "")
    };
    let waiting = || json(&get(&http, "/v1/locks/jobs/a", ""), 200)["waiting"].clone();
    let held = json(&lock("POST", &first), 200);
    assert_eq!(json(&lock("POST", &first), 200), held, "it is idempotent");
    assert_eq!(lock("POST", &format!("{first}&value=other")).0, 422);
    assert!(!fleet.run(&["lock", "jobs/a", "--wait", "0", "--", "true"]).status.success());
    assert_eq!(json(&lock("POST", &format!("{second}&wait=50ms")), 409)["code"], "lock_held");
    assert_eq!(waiting(), 0);

    let mut waiter = Connection::open(&http);
    waiter.send(&format!("POST /v1/locks/jobs/a?lease={second}&wait=1m"), "", "");
    wait_until("it waits", || waiting() == 1);
    let fenced = json!({
        "if": [{ "key": held["key"], "created": held["token"] }],
        "then": [{ "write": { "key": "k", "value": "v" } }],
    });
    assert_eq!(json(&post(&http, "/v1/txn", "", &fenced), 200)["held"], true);
    assert_eq!([(); 2].map(|()| lock("DELETE", &first).0), [204, 404]);
    assert!(json(&waiter.response(), 200)["token"].as_u64() > held["token"].as_u64());
    assert_eq!(json(&post(&http, "/v1/txn", "", &fenced), 200)["held"], false);

    // The gateway does not renew the lease of a waiter.
    assert_eq!(
        json(&lock("POST", &format!("{}&wait=1m", lease(&http, "1s"))), 409)["code"],
        "lease_ended"
    );
}
