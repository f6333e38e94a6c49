//! Tests that neither the etcd API nor the dashboard can access events or the system keys of layers.

use std::io::Write as _;
use std::net::TcpStream;

use quorate_client::router::command::{Answer, Command, Range, Txn, WatchPosition, WatchScope};
use quorate_client::router::{ChangeOptions, poll};
use quorate_client::{Client, Error, Key, Revision};
use quorate_etcd::pb;
use quorate_harness::{Fleet, TIMEOUT, free_pairs};
use quorate_protocol::rpc::kv::Watch;

use super::call;
use super::calls::{Watches, connect, delete, http, range, write};

/// `\xff\xff~layer/key`, for JSON and for a query.
const KEY_BASE64: &str = "//9+bGF5ZXIva2V5";
const KEY_IN_QUERY: &str = "%FF%FF~layer/key";

#[tokio::test]
async fn no_gateway_reaches_the_keys_of_layers() {
    let mut fleet = Fleet::new(1);
    let [etcd, web] = free_pairs();
    let [etcd_address, web_address] = [etcd, web].map(|port| format!("127.0.0.1:{port}"));
    fleet.start(0, 1, &["--etcd", &etcd_address, "--http", &web_address]);
    fleet.wait_whole(1);
    let client = Client::connect(&fleet.addresses).await.unwrap();
    let key = [Key::LAYER_PREFIX, b"key"].concat();
    let in_layer = async |txn| {
        let command = Command::Layer { txn, needs_room: false };
        client.router().command(command, ChangeOptions::default()).await.unwrap().1
    };
    in_layer(Txn::put(key.clone(), "secret")).await;
    client.publish("event", "secret").await.unwrap();

    let channel = connect(etcd).await;
    let put = pb::PutRequest { key: key.clone(), ..Default::default() };
    assert!(call::<_, pb::PutResponse>(&channel, "/etcdserverpb.KV/Put", put).await.is_err());
    let layer_end = [Key::LAYER_PREFIX, b"z"].concat();
    for (key, range_end) in [
        (key.clone(), vec![]),
        (key.clone(), layer_end.clone()),
        (vec![0], layer_end),
        (vec![0], vec![0]),
    ] {
        let get = pb::RangeRequest {
            key: key.clone(),
            range_end: range_end.clone(),
            ..Default::default()
        };
        let found = range(&channel, get).await;
        assert!(found.is_err() || found.unwrap().kvs.is_empty(), "{key:?} to {range_end:?}");
        let _ = delete(&channel, pb::DeleteRangeRequest { key, range_end, prev_kv: false }).await;
    }
    let all = pb::WatchCreateRequest {
        key: vec![0],
        range_end: vec![0],
        start_revision: 1,
        ..Default::default()
    };
    let mut watches = Watches::open(&channel, &[], all).await;
    let last = write(&channel, "last", "").await;
    assert_eq!(watches.revisions_through(last).await, [last]);

    for path in ["kv?key", "history?key", "kv?prefix", "watch?prefix"] {
        let (_, body) = http(web, "GET", &format!("/v1/{path}={KEY_IN_QUERY}"), "");
        assert!(body.contains("reserved for the store itself"), "{path}: {body}");
    }
    let body =
        format!(r#"{{"then":[{{"write":{{"key_base64":"{KEY_BASE64}","value":"forged"}}}}]}}"#);
    let mut edit = TcpStream::connect(&web_address).unwrap();
    let head = "POST /v1/txn HTTP/1.0\r\nHost: localhost\r\nContent-Type: application/json";
    write!(edit, "{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len()).unwrap();
    let answer = std::io::read_to_string(edit).unwrap();
    assert!(answer.contains("reserved for the store itself"), "{answer}");

    let after = WatchPosition { revision: Revision(1), changes: 0 };
    let scope = WatchScope::Layers;
    let watch = Watch {
        range: Range::all(),
        after,
        previous: false,
        eager: false,
        scope,
        tenures_seen: None,
    };
    assert!(matches!(poll(client.router(), watch, TIMEOUT).await, Err(Error::Refused(_))));
    let Answer::Txn(found) = in_layer(Txn::get(key)).await else { panic!("it cannot be read") };
    assert_eq!(found.item().unwrap().value, "secret".into());
}
