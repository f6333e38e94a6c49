//! Keys, lists, history and transactions.

use quorate_harness::attacks::web::{body, call, get, json, post};
use quorate_harness::wait_until;
use serde_json::{Value as Json, json};

use super::{put, start};

#[test]
fn a_key_is_written_read_and_deleted_under_conditions() {
    let (fleet, http) = start(&[]);
    let first = put(&http, "app/a%20b+c", "<b>blue");
    assert_eq!(fleet.run_ok(&["read", "app/a b+c"]), "<b>blue\n");
    let read = get(&http, "/v1/kv?key=app/a+b%2Bc", "");
    assert_eq!(body(&read), "<b>blue");
    for header in [
        &format!("etag: \"{first}\""),
        "application/octet-stream",
        "nosniff",
        "no-store",
        "sandbox",
    ] {
        assert!(read.1.contains(header), "{header}: {}", read.1);
    }
    let status = |request: &str, header: &str| {
        let body = if request.starts_with("PUT") { "new" } else { "" };
        call(&http, request, &format!("{header}\r\n"), body).0
    };
    let old = format!("If-Match: \"{}\"", put(&http, "k", "old"));
    let any = "If-Match: *";
    assert_eq!(status("GET /v1/kv/k", &old.replace("Match", "None-Match")), 304);
    assert_eq!(status("PUT /v1/kv/k", "If-None-Match: *"), 412);
    assert_eq!([&old; 2].map(|tag| status("PUT /v1/kv/k", tag)), [200, 412]);
    assert_eq!(body(&get(&http, &format!("/v1/kv/k?at={}", first + 1), "")), "old");
    assert_eq!([&old, any].map(|tag| status("DELETE /v1/kv/k", tag)), [412, 200]);
    assert_eq!([any, "If-Match: \"0\""].map(|tag| status("PUT /v1/kv/k", tag)), [412, 412]);
    assert_eq!(
        ["GET", "DELETE"].map(|method| call(&http, &format!("{method} /v1/kv/k"), "", "").0),
        [404, 404]
    );

    let history = json(&get(&http, "/v1/history/k?limit=2", ""), 200);
    let changes = &history["changes"];
    assert_eq!(
        json!([changes[0]["change"], changes[1]["value"], history["more"]]),
        json!(["delete", "new", true])
    );
    let older =
        json(&get(&http, &format!("/v1/history/k?before={}", changes[1]["revision"]), ""), 200);
    assert_eq!(json!([older["changes"][0]["value"], older["more"]]), json!(["old", false]));

    put(&http, "short?ttl=200ms", "");
    wait_until("it expires", || get(&http, "/v1/kv/short", "").0 == 404);
    let status: Json = serde_json::from_str(&fleet.run_ok(&["status", "--json"])).unwrap();
    let names = |status: &Json| status.as_object().unwrap().keys().cloned().collect::<Vec<_>>();
    assert_eq!(names(&json(&get(&http, "/v1/status", ""), 200)), names(&status));
}

#[test]
fn bad_input_names_the_fix_and_changes_nothing() {
    let (fleet, http) = start(&[]);
    let revision = put(&http, "k", "kept");
    let as_json = "Content-Type: application/json\r\n";
    let large = "v".repeat(2 << 20);
    for (request, headers, text, status, hint) in [
        ("PUT /v1/kv/k?tll=5s", "", "v", 400, "`ttl`"),
        ("PUT /v1/kv/k?ttl=soon", "", "v", 400, "30s"),
        ("PUT /v1/kv/k?ttl=0", "", "v", 422, "1ms"),
        ("PUT /v1/kv/k?ttl=1s&ttl=2s", "", "v", 400, "once"),
        ("PUT /v1/kv/k?ttl=1s&lease=l5", "", "v", 422, "only one"),
        ("PUT /v1/kv/k?lease=l5", "", "v", 409, "lease l5 does not exist"),
        ("PUT /v1/kv/k?key=other", "", "v", 422, "not both"),
        ("PUT /v1/kv", "", "v", 422, "the key is missing"),
        ("PUT /v1/kv/k", "If-Match: \"1\", \"2\"\r\n", "v", 400, "one ETag"),
        ("PUT /v1/kv/k", "Content-Encoding: gzip\r\n", "v", 415, "unencoded"),
        ("PUT /v1/kv/k", "", &large, 413, "value_bytes_max"),
        ("POST /v1/kv/k", "", "v", 405, "PUT"),
        ("DELETE /v1/kv/k?recurse", "", "", 400, "recurse"),
        ("GET /v1/kv?page=x", "", "", 422, "unchanged"),
        ("GET /v1/key/k", "", "", 404, "/v1/kv/KEY"),
        ("POST /v1/txn", "", "{}", 415, "application/json"),
        ("POST /v1/txn", as_json, r#"{"when":[],"then":[{"delete":{"key":"k"}}]}"#, 400, "`if`"),
        (
            "POST /v1/txn",
            as_json,
            r#"{"if":[{"key":"k"}],"then":[{"delete":{"key":"k"}}]}"#,
            422,
            "exactly one",
        ),
        ("POST /v1/txn", as_json, r#"{"then":[{"delete":{"prefix":""}}]}"#, 422, "empty"),
        ("POST /v1/txn", as_json, r#"{"then":[{"write":{"key":"k"}}]}"#, 422, "value is missing"),
    ] {
        let response = call(&http, request, headers, text);
        let problem = json(&response, status);
        assert!(response.1.contains("application/problem+json"), "{request}: {}", response.1);
        assert!(problem["detail"].as_str().unwrap().contains(hint), "{request}: {problem}");
        assert_eq!(problem["outcome"], "not_applied");
    }
    assert!(
        get(&http, "/metrics", "").1.contains("quorate_http_responses_total{status=\"415\"} 2")
    );
    assert_eq!(put(&http, "other", ""), revision + 1);
    assert_eq!(fleet.run_ok(&["read", "k"]), "kept\n");
}

#[test]
fn all_pages_of_a_list_show_one_moment() {
    let (_fleet, http) = start(&[]);
    for key in ["a", "a/1", "a/2", "a/3%FF", "a0"] {
        put(&http, key, "v");
    }
    let first = json(&get(&http, "/v1/kv?prefix=a/&limit=2", ""), 200);
    assert_eq!(
        first["items"][1],
        json!({ "key": "a/2", "value": "v", "revision": 4, "created": 4 })
    );
    put(&http, "a/4", "later");
    let page = |prefix| {
        get(&http, &format!("/v1/kv?prefix={prefix}&page={}", first["next"].as_str().unwrap()), "")
    };
    let second = json(&page("a/"), 200);
    assert_eq!(
        second["items"],
        json!([{ "key_base64": "YS8z/w==", "value": "v", "revision": 5, "created": 5 }])
    );
    assert_eq!((&second["next"], &second["position"]), (&Json::Null, &first["position"]));
    assert_eq!(page("a").0, 422);
}

#[test]
fn control_characters_are_sent_as_base64() {
    let (_fleet, http) = start(&[]);
    put(&http, "k1", "\tline\r\n");
    put(&http, "k2", "\u{1}");
    let txn = json!({ "then": [{ "read": { "prefix": "k" } }] });
    let items = &json(&post(&http, "/v1/txn", "", &txn), 200)["results"][0]["items"];
    assert_eq!(json!([items[0]["value"], items[1]["value_base64"]]), json!(["\tline\r\n", "AQ=="]));
}

#[test]
fn a_transaction_takes_one_branch() {
    let (_fleet, http) = start(&[]);
    put(&http, "stock", "1");
    let txn = json!({
        "if": [{ "key": "stock", "value": "1" }, { "key": "order", "exists": false }],
        "then": [{ "write": { "key": "order", "value_base64": "/w==" } }, { "delete": { "prefix": "sto" } }],
        "else": [{ "read": { "key": "order" } }],
    });
    let results = json!([{ "written": true }, { "deleted": 1 }]);
    assert_eq!(
        json(&post(&http, "/v1/txn", "", &txn), 200),
        json!({ "held": true, "revision": 3, "results": results })
    );
    let again = json(&post(&http, "/v1/txn", "", &txn), 200);
    assert_eq!(
        json!([again["held"], again["results"][0]["items"][0]["value_base64"]]),
        json!([false, "/w=="])
    );
}

#[test]
fn no_part_of_a_request_is_silently_ignored() {
    let (_fleet, http) = start(&[]);
    let revision = put(&http, "k", "1");
    let (status, text) = call(&http, "POST /v1/add/k", "Idempotency-Key: 7\r\n", "");
    assert!(status == 400 && text.contains("If-Match"), "{text}");
    for request in [
        "POST /v1/add/k",
        "POST /v1/keep/k",
        "DELETE /v1/kv/k",
        "GET /v1/kv",
        "POST /v1/leases/l1/renew",
    ] {
        let (status, text) = call(&http, request, "", r#"{"ttl": "1s"}"#);
        assert!(status == 400 && text.contains("takes no body"), "{request}: {text}");
    }
    assert_eq!(call(&http, "POST /v1/kv/k", "", "v").0, 405);
    for (path, status) in [
        ("add/k", 412),
        ("keep/k", 412),
        ("expire/k?ttl=1h", 412),
        ("publish/k", 412),
        ("txn", 400),
    ] {
        assert_eq!(
            call(&http, &format!("POST /v1/{path}"), "If-Match: \"1\"\r\n", "").0,
            status,
            "{path}"
        );
    }
    assert_eq!(
        json(&call(&http, "POST /v1/add/k", "", "{}"), 200),
        json!({ "value": 2, "revision": revision + 1 })
    );
}

#[test]
fn a_transaction_takes_an_etag_as_a_revision() {
    let (_fleet, http) = start(&[]);
    let revision = put(&http, "k", "v");
    let test =
        |tag| post(&http, "/v1/txn", "", &json!({ "if": [{ "key": "k", "revision": tag }] }));
    for tag in
        [json!(format!("\"{revision}\"")), json!(revision.to_string()), json!(revision as f64)]
    {
        assert_eq!(json(&test(tag), 200)["held"], true);
    }
    assert_eq!(json(&test(json!("\"1\"")), 200)["held"], false);
    assert_eq!(test(json!("newest")).0, 422);
}
