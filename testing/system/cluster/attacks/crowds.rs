//! Ordinary crowds, and what happens when they do not fit.

use std::time::{Duration, Instant};

use futures::future::try_join_all;
use prost::Message as _;
use quorate_client::LeaseId;
use quorate_client::router::ChangeOptions;
use quorate_client::router::command::{Command, Operation, Put, Txn};
use quorate_etcd::pb;
use quorate_harness::attacks::client::{Api, Ask, FOE, FRIEND, HttpClient, connect, next_piece};
use quorate_harness::attacks::machine::{Machine, PASSWORD};
use quorate_harness::attacks::web::{self, Connection};
use quorate_harness::{SHORT_TIMEOUT, rss_anon_bytes, stderr, until};
use quorate_protocol::time::Millis;
use quorate_transport::admission::limits::{UNREAD_TIMEOUT, limits};
use tokio::io::AsyncWriteExt as _;
use tokio::time::timeout;

use super::{limit_files, pool_size};
use crate::block_on;

async fn open(machine: &Machine, api: Api) -> HttpClient {
    machine.open(api, FRIEND).await.unwrap()
}

async fn grant(machine: &Machine, id: u64) {
    let grant = Command::Grant { lease: LeaseId(id), ttl: Millis(600_000), key: None };
    machine.client("alice").await.router().command(grant, ChangeOptions::default()).await.unwrap();
}

#[test]
fn a_full_pool_keeps_its_watchers_and_serves_renewals_and_root() {
    block_on(async {
        quorate_process::raise_open_files();
        let mut machine = Machine::with_passwords().await;
        grant(&machine, 7).await;
        machine.kill();
        limit_files(&mut machine);
        machine.start_alone(&[]).await;
        let alice = web::token(&machine.etcd, "alice", PASSWORD);
        // etcd's client tries its next endpoint only if this one is unavailable.
        let refusal = |api| if matches!(api, Api::Etcd) { 503 } else { 429 };
        let mut watchers = Vec::new();
        for api in [Api::Http, Api::Etcd].into_iter().cycle().take(pool_size() + 20) {
            let connection = open(&machine, api).await;
            match connection.start(api.watch(&alice, "app/k")).await.unwrap() {
                (200, mut body) => {
                    next_piece(&mut body).await.unwrap();
                    watchers.push((connection, body));
                }
                (status, _) => assert_eq!(status, refusal(api)),
            }
        }
        assert_eq!(watchers.len(), pool_size());
        for api in [Api::Http, Api::Etcd] {
            let late = open(&machine, api).await;
            assert_eq!(late.call(api.read(&alice, "app/k")).await.unwrap().0, refusal(api));
            late.succeed(api.renew(&alice, 7)).await.unwrap();
            late.succeed(api.health()).await.unwrap();
        }
        let mut lock_check = Api::Http.read(&alice, "app/k");
        lock_check.path = "/v1/kv?key=locks%2Fjob%2F7".into();
        let status = open(&machine, Api::Http).await.call(lock_check).await.unwrap().0;
        assert!(matches!(status, 403 | 404), "{status}");
        machine.run_ok("alice", &["list", "app/"]);
        let mut native = Vec::new();
        let mut read = machine.command(Some("alice"), &["read", "app/k", "--timeout", "2s"]);
        while !stderr(&read.output().unwrap()).contains("too many connections") {
            assert!(native.len() <= pool_size() / 8, "the reserve has no end");
            let client = machine.client("alice").await;
            drop(timeout(Duration::from_secs(1), client.read("app/k")).await);
            native.push(client);
        }
        assert!(machine.run_ok("root", &["status"]).contains("connections_full"));
        machine.run_ok("root", &["backup", "all.jsonl"]);

        machine.run_ok("root", &["write", "app/k", "v"]);
        let mut served = 0;
        for (_, body) in &mut watchers {
            while let Ok(Some(piece)) = next_piece(body).await {
                let text = String::from_utf8_lossy(&piece);
                if text.contains("app/k") || text.contains("events") {
                    served += 1;
                    break;
                }
            }
        }
        assert_eq!(served, watchers.len(), "root has displaced some");
    });
}

#[test]
fn watchers_that_have_lost_their_network_hold_up_no_request_of_their_user() {
    const VALUE_BYTES: usize = 1_000_000;
    block_on(async {
        let machine = Machine::with_passwords().await;
        let alice = web::token(&machine.etcd, "alice", PASSWORD);
        let count = 2 * limits().user_bytes / VALUE_BYTES;
        let mut stalled = Vec::new();
        for _ in 0..count {
            let mut connection = Connection::open(&machine.http);
            let login = format!("Authorization: Bearer {alice}\r\n");
            connection.send("GET /v1/watch?key=app/large", &login, "");
            stalled.push(connection);
        }
        machine.has_watchers(count).await;
        let writer = machine.client("bob").await;
        writer.router().txn(Txn::put("app/small", "v")).await.unwrap();
        let began = Instant::now();
        writer.router().txn(Txn::put("app/large", vec![b'x'; VALUE_BYTES])).await.unwrap();
        let held = async |wanted: fn(usize) -> bool| {
            let (_, metrics) = web::get(&machine.http, "/metrics", "");
            let line = metrics.lines().find_map(|it| it.strip_prefix("quorate_client_bytes "));
            if wanted(line.unwrap().parse().unwrap()) { Ok(()) } else { Err(metrics) }
        };
        until("they hold their room", async || held(|it| it > limits().user_bytes / 3).await).await;
        for api in [Api::Http, Api::Etcd] {
            let connection = open(&machine, api).await;
            for key in ["app/small", "app/large"] {
                connection.succeed(api.read(&alice, key)).await.unwrap();
            }
        }
        assert!(began.elapsed() < UNREAD_TIMEOUT / 2, "the reads have waited");
    });
}

#[test]
fn a_request_that_waits_for_a_lock_keeps_no_stored_value() {
    const WAITERS: usize = 100;
    block_on(async {
        let machine = Machine::with_passwords().await;
        let alice = web::token(&machine.etcd, "alice", PASSWORD);
        let client = machine.client("alice").await;
        machine.run_ok("root", &["role", "allow", "app", "locks/"]);
        for id in [1, 2] {
            grant(&machine, id).await;
            let put = Put::of(format!("locks/l/{id}").into(), vec![b'x'; 1_500_000].into());
            let put = Operation::Put(put.with_lease(LeaseId(id)));
            client.router().txn(Txn::of([put])).await.unwrap();
        }
        let before = rss_anon_bytes(machine.pid());
        let connection = open(&machine, Api::Http).await;
        let mut waiting = Vec::new();
        for number in 1..=WAITERS {
            let ask = Ask::new("POST", "/v1/locks/l?lease=l2&wait=10m");
            waiting.push(connection.send(Api::Http.with_token(ask, &alice)).await.unwrap());
            machine.has_watchers(2 * number).await;
        }
        let grown = rss_anon_bytes(machine.pid()).saturating_sub(before);
        assert!(grown < 64 << 20, "it grew by {grown} bytes");
    });
}

#[test]
fn a_burst_of_uploads_waits_for_its_turn() {
    const VALUE_BYTES: usize = 1_000_000;
    block_on(async {
        let machine = Machine::with_passwords().await;
        let alice = web::token(&machine.etcd, "alice", PASSWORD);
        let value = "eHh4".repeat(VALUE_BYTES / 4);
        let put = format!(r#"{{"key":"YXBwL2s=","value":"{value}"}}"#);
        let (http, length) = ("PUT /v1/kv/app/k", "Content-Length: ");
        let chunks = format!("{VALUE_BYTES:x}\r\n{value}\r\n0\r\n\r\n");
        for (address, line, login, framing, body) in [
            (&machine.http, http, "Bearer ", format!("{length}{VALUE_BYTES}"), &value),
            (&machine.http, http, "Bearer ", "Transfer-Encoding: chunked".to_owned(), &chunks),
            (&machine.etcd, "POST /v3/kv/put", "", format!("{length}{}", put.len()), &put),
        ] {
            let head = format!(
                "{line} HTTP/1.1\r\nHost: localhost\r\nAuthorization: {login}{alice}\r\n{framing}\r\n\r\n"
            );
            let upload = || {
                let mut connection = Connection::open(address);
                let (most, last) = body.split_at(body.len() - 10);
                connection.write(&head);
                connection.write(most);
                // The last bytes arrive late, as on a slow link.
                std::thread::sleep(std::time::Duration::from_secs(1));
                connection.write(last);
                connection.response().0
            };
            std::thread::scope(|scope| {
                let count = limits().user_bytes / VALUE_BYTES + 10;
                let uploads = Vec::from_iter((0..count).map(|_| scope.spawn(upload)));
                uploads.into_iter().for_each(|it| assert_eq!(it.join().unwrap(), 200, "{framing}"));
            });
        }
    });
}

#[test]
fn a_burst_of_first_logins_is_served() {
    block_on(async {
        let machine = Machine::with_passwords().await;
        let connection = open(&machine, Api::Etcd).await;
        let login = serde_json::json!({ "name": "alice", "password": PASSWORD });
        let logins =
            (0..400).map(|_| connection.succeed(Ask::post("/v3/auth/authenticate", &login)));
        try_join_all(logins).await.unwrap();
    });
}

#[test]
fn a_proxy_is_told_that_a_connection_with_an_unread_body_closes() {
    block_on(async {
        let machine = Machine::with_passwords().await;
        for (address, line) in [(&machine.http, "PUT /v1/kv/k"), (&machine.etcd, "POST /v3/kv/put")]
        {
            let mut proxy = Connection::open(address);
            proxy.write(&format!(
                "{line} HTTP/1.1\r\nHost: localhost\r\nContent-Length: 70000\r\n\r\n"
            ));
            let (status, text) = proxy.response();
            assert!(status >= 400 && text.contains("connection: close"), "{text}");
        }
    });
}

#[test]
fn without_access_control_a_bogus_token_takes_no_place_in_the_pool() {
    block_on(async {
        let [mut machine] = Machine::with_tls(["first"]);
        machine.has_tls_gateways = true;
        limit_files(&mut machine);
        machine.start_alone(&[]).await;
        machine.run_ok("root", &["auth", "disable"]);
        let mut strangers = Vec::new();
        for api in [Api::Http, Api::Etcd].into_iter().cycle().take(pool_size() + 20) {
            // A full table of handshakes may close the connection at once.
            let Ok(connection) = machine.open(api, FOE).await else { continue };
            assert!(connection.succeed(api.read("bogus", "k")).await.is_err());
            strangers.push(connection);
        }
        assert!(!machine.run_ok("root", &["status"]).contains("connections_full"));
    });
}

#[test]
fn grpc_uploads_on_connections_of_their_own_wait_for_their_turn() {
    const VALUE_BYTES: usize = 1_000_000;
    block_on(async {
        let machine = Machine::with_passwords().await;
        let alice = web::token(&machine.etcd, "alice", PASSWORD);
        let put = pb::PutRequest {
            key: "app/k".into(),
            value: vec![0; VALUE_BYTES],
            ..Default::default()
        };
        let put =
            Api::Etcd.with_token(Ask::grpc("/etcdserverpb.KV/Put", &put.encode_to_vec()), &alice);
        let upload = async |_| open(&machine, Api::Etcd).await.succeed(put.clone()).await;
        let responses = try_join_all((0..limits().user_bytes / VALUE_BYTES + 20).map(upload)).await;
        // A refusal has no message.
        assert!(responses.unwrap().iter().all(|it| !it.is_empty()));
    });
}

#[test]
fn the_messages_of_a_stream_over_http_1_are_charged() {
    block_on(async {
        let machine = Machine::with_passwords().await;
        let mut foe = connect(&machine.etcd, FOE).await.unwrap();
        let head = "POST /grpc.health.v1.Health/Watch HTTP/1.1\r\nHost: localhost\r\nTE: trailers\r\n\
            Content-Type: application/grpc\r\nTransfer-Encoding: chunked\r\n\r\n";
        let chunk = |message: &[u8]| {
            let body = Ask::grpc("", message).body;
            [format!("{:x}\r\n", body.len()).as_bytes(), &body, b"\r\n"].concat()
        };
        foe.write_all(&[head.as_bytes(), &chunk(b"")].concat()).await.unwrap();
        let messages = chunk(&[0; 4_000]).repeat(250);
        for _ in 0..3 * limits().user_bytes / messages.len() {
            if !matches!(timeout(SHORT_TIMEOUT, foe.write_all(&messages)).await, Ok(Ok(()))) {
                return;
            }
        }
        panic!("the machine has taken them all");
    });
}

#[test]
fn logins_at_an_empty_machine_fail_together() {
    block_on(async {
        let [mut machine] = Machine::with_tls(["first"]);
        machine.start(&machine.server.clone(), &[]).await;
        until("it listens", async || {
            machine.open(Api::Http, FRIEND).await.map_err(|it| it.to_string())
        })
        .await;
        let connection = open(&machine, Api::Http).await;
        let guess = Ask { body: Default::default(), ..Api::Http.guess("alice") };
        let logins = try_join_all((0..30).map(|_| connection.call(guess.clone())));
        let responses = timeout(UNREAD_TIMEOUT / 2, logins).await.unwrap().unwrap();
        assert!(responses.iter().all(|(status, _)| *status == 503), "{responses:?}");
    });
}
