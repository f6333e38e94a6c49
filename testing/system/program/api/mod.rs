//! Tests of the HTTP API: `keys`, `watches`, `locks`, `access` control for users and web pages, and the `examples`.

mod keys;
mod watches;
mod locks;
mod access;
mod examples;

use std::collections::BTreeSet;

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
fn each_path_of_the_openapi_document_has_exactly_its_methods() {
    let (_fleet, http) = start(&[]);
    let document = web::json(&web::get(&http, "/v1/openapi.json", ""), 200);
    let paths = document["paths"].as_object().unwrap();
    assert!(paths.contains_key("/v1/kv/{key}"));
    for (path, operations) in paths {
        let request = format!("PATCH {}", path.replace(['{', '}'], ""));
        let response = web::call(&http, &request, "", "").1.to_lowercase();
        let allowed = response.lines().find_map(|line| line.strip_prefix("allow: "));
        let allowed = allowed.unwrap_or_else(|| panic!("{request}: {response}")).split(',');
        let routed = BTreeSet::from_iter(allowed.filter(|method| *method != "head"));
        let documented = operations.as_object().unwrap().keys().map(String::as_str);
        assert_eq!(routed, BTreeSet::from_iter(documented), "{path}");
    }
}
