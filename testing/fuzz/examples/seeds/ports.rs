//! The seeds of the targets that talk to a running machine.

use quorate_protocol::ids::{ClusterId, NodeId};
use quorate_transport::relay::Member;
use quorate_transport::{Hello, Service};

use crate::Seeds;

const JSON: &str = "Content-Type: application/json";

pub(crate) fn http(seeds: &Seeds) {
    let txn = r#"{"if": [{"key": "a", "value": "2"}, {"key": "b", "exists": false}, {"key": "a", "revision": 2}, {"key": "a", "created": 2}],
        "then": [{"write": {"key": "a", "value_base64": "AA==", "lease": "1"}}, {"delete": {"prefix": "c/"}}],
        "else": [{"read": {"key": "a"}}, {"publish": {"key": "e", "value": "1"}}]}"#;
    let requests = [
        "PUT /v1/kv/a?ttl=30s\n\nblue".to_owned(),
        "PUT /v1/kv?key=a%2Fb&keep_lease=true\nIf-Match: \"4\"\n\n1".to_owned(),
        "PUT /v1/kv/b?lease=1\nIf-None-Match: *\n\n1".to_owned(),
        "GET /v1/kv/a?level=stale&at=2\nAuthorization: Basic YTpi".to_owned(),
        "DELETE /v1/kv/a\nOrigin: http://localhost".to_owned(),
        "GET /v1/kv?prefix=a&from=a&limit=1&keys_only=true".to_owned(),
        "GET /v1/kv?prefix=a&page=pmvqG1yJ3QkdDz4pYAQABBQAA".to_owned(),
        "GET /v1/history/a?limit=1&before=9".to_owned(),
        "GET /v1/watch?prefix=a&events=true&after=pmvqG1yJ3QkdDz4pYAQABBQAA".to_owned(),
        "GET /v1/watch?key=a\nLast-Event-ID: pmvqG1yJ3QkdDz4pYAQABBQAA".to_owned(),
        format!("POST /v1/txn\n{JSON}\n\n{txn}"),
        format!("POST /v1/leases\n{JSON}\n\n{}", r#"{"ttl": "10s", "key": "a"}"#),
        "POST /v1/leases/1/renew".to_owned(),
        "DELETE /v1/leases/1".to_owned(),
        "POST /v1/locks/l?lease=1&wait=1ms".to_owned(),
        "DELETE /v1/locks/l?lease=1".to_owned(),
        "OPTIONS /v1/txn\nOrigin: https://example.com\nAccess-Control-Request-Method: POST"
            .to_owned(),
        "GET /metrics".to_owned(),
        "GET /readyz".to_owned(),
        "GET /api/status".to_owned(),
        "GET /".to_owned(),
    ];
    for (number, request) in requests.iter().enumerate() {
        seeds.put("http", &number.to_string(), &[request.as_bytes()]);
    }
}

pub(crate) fn relay(seeds: &Seeds) {
    let members = [Member::Node(NodeId(1)), Member::Beside, Member::Listed("host:1".to_owned())];
    for (number, member) in members.iter().enumerate() {
        let member = postcard::to_vec(member).expect("plain data");
        for service in Service::ALL {
            let hello = Hello::new(service, ClusterId::default()).to_bytes();
            let choice = (member.len() as u8) << 2 | 2;
            seeds.put("relay", &format!("{number}-{service}"), &[&[choice], &member, &hello]);
        }
    }
    seeds.put("relay", "trap", &[&[1]]);
}
