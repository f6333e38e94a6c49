//! The etcd API: users and roles, locks and watches.
//!
//! The modules [`keys`], [`elections`] and [`users`] send random requests to both Quorate and etcd, and compare the
//! responses. [`corners`] does the same with rare requests.
//!
//! [`ranges`], [`watches`], [`layers`], [`machines`], [`details`], [`access`] and [`port`] test Quorate alone, with the helpers in [`calls`].
//!
//! [`concurrent`] checks what many clients see while machines are killed.

mod access;
mod both;
mod calls;
mod concurrent;
mod corners;
mod details;
mod elections;
mod keys;
mod layers;
mod machines;
mod port;
mod random;
mod ranges;
mod users;
mod watches;

use std::fs;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::process::Stdio;

use futures::{Stream, StreamExt as _};
use quorate_etcd::pb;
use quorate_harness::{Process, free_address, free_pair, quorate, wait_until};
use serde_json::{Value as Json, json};
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;
use tonic::{IntoRequest as _, Response, Status, Streaming};
use tonic_prost::ProstCodec;
use tonic_prost::prost::Message;

fn start_quorate(dir: &Path, port: u16) -> Process {
    let server = free_address();
    let etcd = format!("127.0.0.1:{port}");
    let args = ["serve", "--listen", &server, "--etcd", &etcd];
    let log = dir.join("quorate.log");
    let child = Process::spawn_logged(quorate(dir, &args).stdout(Stdio::null()), &log);
    wait_until("it serves", || {
        quorate(dir, &["status", "--server", &server]).output().unwrap().status.success()
    });
    child
}

/// Calls a unary method.
async fn call<Req: Message + 'static, Resp: Message + Default + 'static>(
    channel: &Channel,
    method: &'static str,
    request: Req,
) -> Result<Resp, Status> {
    call_with_token(channel, "", method, request).await
}

/// Calls a unary method with the token of a login.
async fn call_with_token<Req: Message + 'static, Resp: Message + Default + 'static>(
    channel: &Channel,
    token: &str,
    method: &'static str,
    request: Req,
) -> Result<Resp, Status> {
    let mut client = Grpc::new(channel.clone()).max_decoding_message_size(usize::MAX);
    client.ready().await.unwrap();
    let path = PathAndQuery::from_static(method);
    let codec = ProstCodec::default();
    let mut request = request.into_request();
    if !token.is_empty() {
        request.metadata_mut().insert("token", token.parse().unwrap());
    }
    client.unary(request, path, codec).await.map(Response::into_inner)
}

/// Opens a watch stream.
async fn watch(
    channel: &Channel,
    requests: impl Stream<Item = pb::WatchRequest> + Send + 'static,
) -> Streaming<pb::WatchResponse> {
    let mut client = Grpc::new(channel.clone());
    client.ready().await.unwrap();
    let path = PathAndQuery::from_static("/etcdserverpb.Watch/Watch");
    let codec = ProstCodec::default();
    client.streaming(tonic::Request::new(requests), path, codec).await.unwrap().into_inner()
}

async fn put(channel: &Channel, key: &[u8]) -> pb::PutResponse {
    let request = pb::PutRequest { key: key.to_vec(), ..Default::default() };
    call(channel, "/etcdserverpb.KV/Put", request).await.unwrap()
}

/// Sends a request to the JSON gateway.
fn post(port: u16, path: &str, token: &str, body: &Json) -> TcpStream {
    let body = body.to_string();
    let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    write!(
        stream,
        "POST /v3/{path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nAuthorization: {token}\r\n\
         Content-Length: {}\r\n\r\n{body}",
        body.len(),
    )
    .unwrap();
    stream
}

#[test]
fn a_role_limits_its_users_and_revoking_it_ends_their_watches() {
    let dir = tempfile::tempdir().unwrap();
    let port = free_pair();
    let _quorate = start_quorate(dir.path(), port);
    let ask = |path: &str, token: &str, body: Json| {
        let mut answer = String::new();
        post(port, path, token, &body).read_to_string(&mut answer).unwrap();
        let (head, body) = answer.split_once("\r\n\r\n").unwrap();
        (head.split(' ').nth(1).unwrap().parse::<u16>().unwrap(), body.to_owned())
    };
    // "app/", "app0", "app/x" and "other".
    let from = "YXBwLw==";
    let to = "YXBwMA==";
    let own = "YXBwL3g=";
    let other = "b3RoZXI=";
    let put =
        |token: &str, key: &str| ask("kv/put", token, json!({ "key": key, "value": "MQ==" })).0;
    assert_eq!(put("", other), 200);
    assert_eq!(ask("auth/user/add", "", json!({ "name": "root", "password": "pw" })).0, 200);
    assert_eq!(ask("auth/enable", "", json!({})).0, 200);
    assert_eq!(put("", other), 400);

    let log_in = |name: &str| {
        let (status, said) =
            ask("auth/authenticate", "", json!({ "name": name, "password": "pw" }));
        assert_eq!(status, 200, "{said}");
        serde_json::from_str::<Json>(&said).unwrap()["token"].as_str().unwrap().to_owned()
    };
    let root = log_in("root");
    let permission = json!({ "permType": "READWRITE", "key": from, "range_end": to });
    for (path, body) in [
        ("auth/role/add", json!({ "name": "app" })),
        ("auth/role/grant", json!({ "name": "app", "perm": permission })),
        ("auth/user/add", json!({ "name": "alice", "password": "pw" })),
        ("auth/user/grant", json!({ "user": "alice", "role": "app" })),
    ] {
        let (status, said) = ask(path, &root, body);
        assert_eq!(status, 200, "{path}: {said}");
    }
    let alice = log_in("alice");
    assert_eq!((put(&alice, own), put(&alice, other)), (200, 403));
    assert_eq!(ask("kv/range", &alice, json!({ "key": other })).0, 403);
    assert_eq!(ask("auth/user/list", &alice, json!({})).0, 403);
    assert_eq!(put(&format!("{alice}0"), own), 401);
    let log = || fs::read_to_string(dir.path().join("quorate.log")).unwrap();
    wait_until("it is audited", || {
        log().contains("quorate::audit: rejected a login: the token is forged")
    });
    assert!(!log().contains(&alice));

    // A lease belongs to the user who asked for it.
    assert_eq!(ask("lease/grant", &alice, json!({ "TTL": 1_000, "ID": 7 })).0, 200);
    assert_eq!(ask("lease/grant", &root, json!({ "TTL": 1_000, "ID": 8 })).0, 200);
    assert_eq!(ask("kv/put", &alice, json!({ "key": own, "lease": 8 })).0, 403);
    assert_eq!(ask("lease/revoke", &alice, json!({ "ID": 8 })).0, 403);
    assert_eq!(ask("lease/revoke", &alice, json!({ "ID": 7 })).0, 200);

    // After the role is revoked, the next change ends the watch.
    let watch = json!({ "create_request": { "key": from, "range_end": to } });
    let mut lines = BufReader::new(post(port, "watch", &alice, &watch)).lines().map(Result::unwrap);
    lines.find(|line| line.contains("created")).unwrap();
    let revoke = json!({ "name": "alice", "role": "app" });
    assert_eq!(ask("auth/user/revoke", &root, revoke).0, 200);
    assert_eq!(put(&alice, own), 403);
    assert_eq!(put(&root, own), 200);
    let last = lines.find(|line| line.contains("canceled")).unwrap();
    assert!(last.contains("etcdserver: permission denied"), "{last}");
}

/// A cluster of one node, and a connection to it.
async fn connected() -> ((Process, tempfile::TempDir), Channel) {
    let dir = tempfile::tempdir().unwrap();
    let port = free_pair();
    let quorate = start_quorate(dir.path(), port);
    let channel = Channel::from_shared(format!("http://127.0.0.1:{port}")).unwrap();
    ((quorate, dir), channel.connect().await.unwrap())
}

#[tokio::test]
async fn a_lock_ignores_other_keys_below_its_name() {
    let (_quorate, channel) = connected().await;
    put(&channel, b"config/a").await;
    let lock = pb::v3lockpb::LockRequest { name: b"config".to_vec(), lease: 0 };
    let locked = call::<_, pb::v3lockpb::LockResponse>(&channel, "/v3lockpb.Lock/Lock", lock);
    tokio::time::timeout(quorate_harness::TIMEOUT / 6, locked).await.unwrap().unwrap();
}

/// Watches the key `k` on a stream of its own.
async fn watch_k(channel: &Channel) -> Streaming<pb::WatchResponse> {
    let create = pb::WatchCreateRequest { key: b"k".to_vec(), ..Default::default() };
    let union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
    let asked = futures::stream::iter([pb::WatchRequest { request_union: union }]);
    let mut answers = watch(channel, asked.chain(futures::stream::pending())).await;
    assert!(answers.message().await.unwrap().unwrap().created);
    answers
}

#[tokio::test]
async fn a_long_change_is_reported_before_the_next_one() {
    let (_quorate, channel) = connected().await;
    let mut watch = watch_k(&channel).await;
    // The node splits its response after the long value, in the middle of the revision.
    let success = [(b"k", 300 << 10), (b"l", 1)].map(|(key, length)| {
        let key = key.to_vec();
        let value = vec![0; length];
        let put = pb::PutRequest { key, value, ..Default::default() };
        pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }
    });
    let txn = pb::TxnRequest { success: success.into(), ..Default::default() };
    let _: pb::TxnResponse = call(&channel, "/etcdserverpb.KV/Txn", txn).await.unwrap();
    let answer = tokio::time::timeout(quorate_harness::TIMEOUT / 6, watch.message()).await.unwrap();
    assert_eq!(answer.unwrap().unwrap().events.len(), 1);
}

#[tokio::test]
async fn hundreds_of_watch_streams_work_at_once() {
    let (_quorate, channel) = connected().await;
    let mut watches = Vec::new();
    for _ in 0..500 {
        watches.push(watch_k(&channel).await);
    }
    put(&channel, b"k").await;
    for watch in &mut watches {
        assert_eq!(watch.message().await.unwrap().unwrap().events.len(), 1);
    }
}

/// A message of a watch stream.
enum Item {
    Event {
        watch: i64,
        revision: i64,
    },
    /// All watches have delivered everything up to this revision.
    Progress(i64),
}

#[tokio::test]
async fn progress_comes_after_all_events_up_to_its_revision() {
    const WRITES: i64 = 2_000;
    let (_quorate, channel) = connected().await;

    // Watch 1 is for the prefix a, 2 for b, and 3 for all keys.
    let (sender, requests) = futures::channel::mpsc::unbounded();
    for (watch_id, key, range_end) in [(1, b"a", b"b"), (2, b"b", b"c"), (3, b"\0", b"\0")] {
        let key = key.to_vec();
        let range_end = range_end.to_vec();
        let create = pb::WatchCreateRequest {
            key,
            range_end,
            watch_id,
            prev_kv: true,
            ..Default::default()
        };
        let union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
        sender.unbounded_send(pb::WatchRequest { request_union: union }).unwrap();
    }
    let mut answers = watch(&channel, requests).await;
    for _ in 0..3 {
        assert!(answers.message().await.unwrap().unwrap().created);
    }
    let writing = tokio::spawn(async move {
        let mut written = Vec::new();
        for n in 0..WRITES {
            let key = [b"a", b"b"][usize::from(n % 3 == 0)].to_vec();
            let revision = put(&channel, &key).await.header.unwrap().revision;
            written.push((key, revision));
            if n % 10 == 0 {
                let progress = pb::WatchProgressRequest {};
                let union = Some(pb::watch_request::RequestUnion::ProgressRequest(progress));
                sender.unbounded_send(pb::WatchRequest { request_union: union }).unwrap();
            }
        }
        (written, sender)
    });
    let mut items = Vec::new();
    let mut progress = 0;
    while progress < WRITES / 10 {
        let answer = answers.message().await.unwrap().unwrap();
        if answer.events.is_empty() {
            assert_eq!(answer.watch_id, -1, "{answer:?}");
            items.push(Item::Progress(answer.header.unwrap().revision));
            progress += 1;
        }
        let revisions = answer.events.into_iter().map(|event| event.kv.unwrap().mod_revision);
        items.extend(revisions.map(|revision| Item::Event { watch: answer.watch_id, revision }));
    }
    let (written, _sender) = writing.await.unwrap();
    for (watch, key) in [(1, Some(b"a")), (2, Some(b"b")), (3, None)] {
        let mut due = written.iter().filter(|(written, _)| key.is_none_or(|key| written == key));
        let mut next = due.next();
        for item in &items {
            match item {
                Item::Event { watch: by, revision } if *by == watch => {
                    assert_eq!(Some(*revision), next.map(|(_, revision)| *revision));
                    next = due.next();
                }
                Item::Event { .. } => {}
                Item::Progress(through) => {
                    assert!(next.is_none_or(|(_, next)| next > through), "{through}: {next:?}");
                }
            }
        }
    }
}
