//! Tests of the HTTP API: `keys`, `watches`, `locks`, `access` control for users and web pages, and the `examples`.

mod keys;
mod watches;
mod locks;
mod access;
mod examples;

use quorate_harness::attacks::web;
use quorate_harness::{Fleet, free_address, wait_until};

/// Starts one machine. Returns its HTTP address.
fn start(more: &[&str]) -> (Fleet, String) {
    let mut fleet = Fleet::new(1);
    let http = free_address();
    fleet.start(0, 1, &[&["--http", &http], more].concat());
    wait_until("it is ready", || fleet.run(&["ready", "--http", &http]).status.success());
    (fleet, http)
}

/// Writes a key, and returns its revision.
#[track_caller]
fn put(http: &str, key: &str, value: &str) -> u64 {
    web::json(&web::call(http, &format!("PUT /v1/kv/{key}"), "", value), 200)["revision"]
        .as_u64()
        .unwrap()
}

#[test]
fn the_openapi_document_in_the_repository_is_current() {
    let (_fleet, http) = start(&[]);
    let response = web::get(&http, "/v1/openapi.json", "");
    let file = quorate_tidy::root().join("docs/reference/openapi.json");
    if std::env::var_os("UPDATE_GOLDENFILES").is_some() {
        std::fs::write(&file, web::body(&response)).unwrap();
    }
    assert!(
        std::fs::read_to_string(file).unwrap() == web::body(&response),
        "run this with UPDATE_GOLDENFILES=1"
    );
}
