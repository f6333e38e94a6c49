//! Tests what the etcd port serves besides well-formed gRPC: probes, metrics, old paths, and the headers of old
//! clients.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::process::Command;

use quorate_etcd::{VERSION, pb};
use quorate_harness::{TIMEOUT, assert_frozen_metrics, free_pair, stderr, stdout};
use serde_json::Value as Json;

use super::calls::{connect, http, range, range_of, write};
use super::start_quorate;

#[tokio::test]
async fn the_etcd_port_serves_probes_metrics_and_old_paths() {
    let dir = tempfile::tempdir().unwrap();
    let port = free_pair();
    let _quorate = start_quorate(dir.path(), port);
    let channel = connect(port).await;
    for _ in 0..3 {
        write(&channel, "k", "v").await;
    }
    range(&channel, pb::RangeRequest { revision: 99, ..range_of("k") }).await.unwrap_err();
    let handled = |code: &str, method: &str, count: u32| {
        format!(
            "\ngrpc_server_handled_total{{grpc_code={code:?},grpc_method={method:?},\
             grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"}} {count}\n"
        )
    };
    for (path, said) in [
        ("/health", "\"health\":\"true\""),
        ("/livez", "ok"),
        ("/readyz", "ok"),
        ("/version", "\"etcdserver\":\"3.6"),
        ("/metrics", "\nquorate_coordinates 1\n"),
        ("/metrics", &handled("OK", "Put", 3)),
        ("/metrics", &handled("OutOfRange", "Range", 1)),
    ] {
        let (code, body) = http(port, "GET", path, "");
        assert!(code == 200 && body.contains(said), "{path}: {code} {body}");
    }
    assert_frozen_metrics(&http(port, "GET", "/metrics", "").1, "grpc");
    let post = |path: &str, body: &str| {
        let (code, body) = http(port, "POST", path, body);
        assert_eq!(code, 200, "{path}: {body}");
        serde_json::from_str::<Json>(&body).unwrap()
    };
    assert!(post("/v3/maintenance/status", "{}")["dbSizeQuota"].is_string());
    for version in ["v3", "v3beta", "v3alpha"] {
        let read = post(&format!("/{version}/kv/range"), r#"{"key":"aw=="}"#);
        assert_eq!(read["kvs"][0]["value"], "dg==");
    }
    assert!(post("/v3/maintenance/hashkv", "{}")["hash"].is_u64());
}

/// The recorded headers of the first call on a connection, each with text that the response must contain.
const RECORDED: [(&str, &str); 2] = [
    // `Status` of etcdctl 3.4, with the authority `http://127.0.0.1:36831`.
    (
        "8386459760a924882d9dcb6571afa066a925a87510ac6e48d36a3f41909d29aee30c044eae05c0b86e32e3cc875f8b1d75d0620d263d\
         4c4d65647a8b9acac8b4c7602bb2caecff40027465864d833505b11f40899acac8b24d494f6a7f8665a7c2171db7408d25062d495875\
         996ee5b1063d5f03332e34",
        VERSION,
    ),
    // `Range` of CoreDNS 1.8.4, with `#initially=[http://127.0.0.1:38985;http://localhost:38985]`.
    (
        "8386459060a924882d9dcb6571af9b8b1b4754c541adffa35464987451ea0ffdce94d7718602275702e05c371979f79bfb9d29aee30c\
         50720e89ce84dc65e7de6fff9f5f8b1d75d0620d263d4c4d65647a8a9acac8b4c7602bb2f2e040027465864d833505b11f40899acac8\
         b24d494f6a7f8669f7df7c0f5b408d25062d495875996ee5b1063d5f03332e35",
        "the value",
    ),
];

/// The headers of a repeated call. Each refers to the entry that the first call left in the HPACK table.
const REPEATED: &str = "8386c4c3c2c1c0bfbe";

/// The types of frames in HTTP/2, and their flags.
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RESET: u8 = 3;
const SETTINGS: u8 = 4;
const GO_AWAY: u8 = 7;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

fn frame(kind: u8, flags: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
    [&length[1..], &[kind, flags, 0, 0, 0, stream], payload].concat()
}

/// Makes a call with these headers, in hex, and the key `k`. Returns the first data of the response.
fn call_raw(socket: &mut TcpStream, stream: u8, headers: &str) -> String {
    let byte = |at| u8::from_str_radix(&headers[at..at + 2], 16).unwrap();
    let headers: Vec<_> = (0..headers.len()).step_by(2).map(byte).collect();
    socket.write_all(&frame(HEADERS, END_HEADERS, stream, &headers)).unwrap();
    socket.write_all(&frame(DATA, END_STREAM, stream, b"\0\0\0\0\x03\x0a\x01k")).unwrap();
    loop {
        let mut head = [0; 9];
        socket.read_exact(&mut head).unwrap();
        let mut payload = vec![0; u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize];
        socket.read_exact(&mut payload).unwrap();
        let kind = head[3];
        let is_ours = head[8] == stream;
        assert!(kind != GO_AWAY && !(kind == RESET && is_ours), "{head:?} {payload:?}");
        if kind == DATA && is_ours {
            return String::from_utf8_lossy(&payload).into_owned();
        }
    }
}

#[tokio::test]
async fn old_clients_are_served_although_their_authority_is_malformed() {
    let dir = tempfile::tempdir().unwrap();
    let port = free_pair();
    let _quorate = start_quorate(dir.path(), port);
    write(&connect(port).await, "k", "the value").await;
    for (first, said) in RECORDED {
        let mut socket = TcpStream::connect(("127.0.0.1", port)).unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        socket.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").unwrap();
        socket.write_all(&frame(SETTINGS, 0, 0, &[])).unwrap();
        for (stream, headers) in [(1, first), (3, REPEATED)] {
            let answer = call_raw(&mut socket, stream, headers);
            assert!(answer.contains(said), "{answer:?}");
        }
    }
    let args = ["--endpoints", &format!("http://127.0.0.1:{port}"), "endpoint", "status"];
    let output = Command::new("etcdctl").args(args).output().expect("this test needs etcdctl");
    assert!(stdout(&output).contains(VERSION), "{}", stderr(&output));
}
