//! Tests of logins, per-user limits, and cross-origin requests.

use std::time::{Duration, Instant};

use quorate_harness::attacks::machine::{Machine, PASSWORD};
use quorate_harness::attacks::web::{Connection, Events, basic, call, get, json, post};
use quorate_harness::{rss_anon_bytes, succeeds, wait_until};
use serde_json::json;

use super::start;

/// Logs in as this user, and returns an `Authorization` header with the bearer token.
fn bearer(http: &str, name: &str) -> String {
    let token = json(&call(http, "POST /v1/token", &basic(name, PASSWORD), ""), 200);
    format!("Authorization: Bearer {}\r\n", token["token"].as_str().unwrap())
}

#[tokio::test]
async fn a_token_has_the_permissions_of_its_user_and_ends_with_the_password() {
    let machine = Machine::with_passwords().await;
    let http = &machine.http;
    assert_eq!(call(http, "POST /v1/token", &basic("alice", "wrong"), "").0, 401);
    let alice = bearer(http, "alice");
    let write = |login: &str, key| call(http, &format!("PUT /v1/kv/{key}"), login, "v").0;
    let forged = alice.replace("alice.", "root.");
    assert_eq!(
        [write("", "app/k"), write(&forged, "app/k"), write(&alice, "k"), write(&alice, "app/k")],
        [401, 401, 403, 200]
    );
    assert_eq!(json(&get(http, "/v1/history/app/k", &alice), 200)["changes"][0]["user"], "alice");
    for path in ["kv?prefix=k", "kv/k", "history/k", "watch", "watch?after=1", "locks/k"] {
        assert_eq!(get(http, &format!("/v1/{path}"), &alice).0, 403, "{path}");
    }

    let mut events = Events::open(http, "prefix=app/", &alice, "").unwrap();
    assert_eq!(events.next().unwrap().0, "ready");
    succeeds(
        machine
            .command(Some("root"), &["user", "passwd", "alice"])
            .env("QUORATE_NEW_PASSWORD", "new"),
    );
    machine.run_ok("root", &["write", "app/secret", "v"]);
    let (name, problem) = events.next().unwrap();
    assert_eq!((name.as_str(), &problem["code"]), ("end", &"unauthenticated".into()));
    assert_eq!(write(&alice, "app/k"), 401);
}

#[tokio::test]
async fn a_token_lasts_for_the_requested_time() {
    let machine = Machine::with_passwords().await;
    let request = |body| post(&machine.http, "/v1/token", &basic("alice", PASSWORD), &body);
    assert_eq!(request(json!({ "ttl": "2d" })).0, 422);
    assert_eq!(request(json!({ "expires": "1s" })).0, 400);
    let token = json(&request(json!({ "ttl": "1s" })), 200);
    assert!(token["remaining_ms"].as_u64().unwrap() <= 1_000, "{token}");
    let login = format!("Authorization: Bearer {}\r\n", token["token"].as_str().unwrap());
    wait_until("it has expired", || get(&machine.http, "/v1/whoami", &login).0 == 401);
}

#[tokio::test]
async fn an_unauthenticated_client_is_rejected_before_its_body_arrives() {
    let machine = Machine::with_passwords().await;
    let http = &machine.http;
    let mut connection = Connection::open(http);
    connection
        .write("PUT /v1/kv/app/k HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1000\r\n\r\n");
    assert_eq!(connection.response().0, 401);
}

#[tokio::test]
async fn large_responses_of_one_user_neither_stall_the_others_nor_pile_up() {
    let machine = Machine::with_passwords().await;
    let http = &machine.http;
    let [alice, bob] = ["alice", "bob"].map(|name| bearer(http, name));
    // JSON escapes each of these characters as six bytes.
    let large = "\u{1}".repeat(1 << 20);
    for key in 0..8 {
        assert_eq!(call(http, &format!("PUT /v1/kv/app/large/{key}"), &alice, &large).0, 200);
    }
    let before = rss_anon_bytes(machine.pid());
    let _streams: Vec<_> =
        (0..300).map(|_| Events::open(http, "key=app/k", &alice, "").unwrap()).collect();
    let mut readers: Vec<_> = (0..30).map(|_| Connection::open(http)).collect();
    for reader in &mut readers {
        let headers = format!("{alice}Content-Type: application/json\r\n");
        reader.send("POST /v1/txn", &headers, r#"{"then":[{"read":{"prefix":"app/large/"}}]}"#);
    }
    assert_eq!(call(http, "PUT /v1/kv/app/k", &bob, &large).0, 200);
    let mut slowest = Duration::ZERO;
    let mut most = 0;
    for reader in &readers {
        reader.0.get_ref().set_nonblocking(true).unwrap();
    }
    wait_until("all have a response", || {
        let begun = Instant::now();
        assert_eq!(call(http, "PUT /v1/kv/app/small", &bob, "v").0, 200);
        slowest = slowest.max(begun.elapsed());
        most = most.max(rss_anon_bytes(machine.pid()));
        readers.iter().all(|reader| reader.0.get_ref().peek(&mut [0]).is_ok())
    });
    assert!(slowest < Duration::from_secs(3), "{slowest:?}");
    assert!(most < before + (350 << 20), "from {before} to {most}");
}

#[test]
fn only_allowed_origins_and_host_names_get_in() {
    let (_fleet, http) =
        start(&["--http-origin", "https://app.example", "--http-host", "db.example"]);
    for (request, header, status) in [
        ("PUT /v1/kv/k", "Origin: https://app.example", 200),
        ("OPTIONS /v1/kv/k", "Origin: https://app.example", 204),
        ("GET /api/cluster", "Origin: https://app.example", 403),
        ("PUT /v1/kv/k", "Origin: http://app.example", 403),
        ("OPTIONS /v1/kv/k", "Origin: https://app.example.evil.example", 403),
        ("PUT /v1/kv/k", "Host: db.example:4780", 200),
        ("GET /v1/kv/k", "Host: evil.example", 403),
        ("PUT /v1/kv/k", "Host: evil.example\r\nOrigin: http://evil.example", 403),
    ] {
        let (code, text) = call(&http, request, &format!("{header}\r\n"), "");
        assert_eq!(code, status, "{request} with {header}: {text}");
        assert!(status != 403 || !text.contains("access-control"), "{text}");
    }
}
