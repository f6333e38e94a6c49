//! The admission control of the HTTP and etcd ports. One `HttpClient` stands for a proxy with several users.

use std::net::Ipv4Addr;
use std::process::Command;
use std::sync::Arc;
use std::time::Instant;

use futures::future::{join_all, select_all, try_join_all};
use quorate_client::router::ChangeOptions;
use quorate_client::router::command::{Command as Change, Delete, Operation, Put, Range, Txn};
use quorate_client::{Client, LeaseId};
use quorate_gateway::{Delivery, Feed, Subscriber};
use quorate_harness::attacks::client::{
    Api, Ask, FOE, FRIEND, HttpClient, ResponseBody, ask_unread, connect, next_piece,
};
use quorate_harness::attacks::machine::{Machine, PASSWORD};
use quorate_harness::attacks::web;
use quorate_harness::{
    Daemon, Outside, SHORT_TIMEOUT, connect_as, quorate, rss_anon_bytes, succeeds, until,
    wait_until,
};
use quorate_protocol::time::Millis;
use quorate_transport::admission::budget::Budget;
use quorate_transport::admission::limits::{UNREAD_TIMEOUT, limits};
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;

use crate::block_on;

const APIS: [Api; 2] = [Api::Http, Api::Etcd];

fn address(machine: &Machine, api: Api) -> &str {
    if api == Api::Http { &machine.http } else { &machine.etcd }
}

async fn open(machine: &Machine, api: Api, from: Ipv4Addr) -> HttpClient {
    HttpClient::open(address(machine, api), from, api.version()).await.unwrap()
}

fn tokens(machine: &Machine) -> [String; 2] {
    ["alice", "bob"].map(|user| web::token(&machine.etcd, user, PASSWORD))
}

fn metric(machine: &Machine, name: &str) -> usize {
    let (_, text) = web::get(&machine.http, "/metrics", "");
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    value.unwrap_or_else(|| panic!("{name} is missing: {text}")).parse().unwrap()
}

#[test]
fn parallel_uploads_all_succeed() {
    block_on(async {
        let machine = Machine::with_passwords().await;
        let [alice, _] = tokens(&machine);
        for api in APIS {
            let connection = open(&machine, api, FRIEND).await;
            let upload = api.write(&alice, "app/k", &[b'x'; 100_000]);
            let uploads = try_join_all((0..32).map(|_| connection.succeed(upload.clone())));
            timeout(SHORT_TIMEOUT, uploads).await.unwrap().unwrap();
        }
    });
}

#[test]
fn wrong_passwords_hold_up_no_other_user_of_their_proxy() {
    const GUESSES: usize = 30;
    block_on(async {
        let machine = Machine::with_passwords().await;
        let [_, bob] = tokens(&machine);
        for api in APIS {
            let logged = || machine.log().matches("wrong password for user alice").count();
            let before = logged();
            let proxy = open(&machine, api, FRIEND).await;
            let _guesses = try_join_all((0..GUESSES).map(|_| proxy.send(api.guess("alice")))).await;
            proxy.succeed(api.write(&bob, "app/k", &[b'x'; 100_000])).await.unwrap();
            assert!(logged() - before < GUESSES / 2, "{api:?}: the write waited for the guesses");
            until("the guesses are checked", async || match logged() - before {
                GUESSES => Ok(()),
                count => Err(count.to_string()),
            })
            .await;
        }
    });
}

#[test]
fn a_guess_does_not_make_a_known_password_wait_for_a_check() {
    block_on(async {
        let machine = Machine::with_passwords_and(&["--log", "info,quorate::audit=debug"]).await;
        let read = |password| {
            web::get(&machine.http, "/v1/kv?prefix=app/", &web::basic("bob", password)).0
        };
        let checks = || machine.log().matches("user bob logged in with a password").count();
        let mut proxy = web::Connection::open(&machine.http);
        let mut read_again = || {
            proxy.send("GET /v1/kv?prefix=app/", &web::basic("bob", PASSWORD), "");
            proxy.response().0
        };
        assert_eq!(([read_again(), read_again()], checks()), ([200; 2], 1));
        assert_eq!(read("wrong"), 401);
        assert_eq!((read_again(), checks()), (200, 1));
    });
}

#[test]
fn only_the_etcd_port_speaks_http_2_and_it_serves_requests_that_a_proxy_forwards() {
    block_on(async {
        let machine = Machine::with_passwords().await;
        let [alice, _] = tokens(&machine);
        for api in APIS {
            let mut write = api.write(&alice, "app/k", b"v");
            write.headers.extend([("x-forwarded-for", "::1".into()), ("via", "2 proxy".into())]);
            open(&machine, api, FRIEND).await.succeed(write).await.unwrap();
        }
        let over_http_2 = async {
            let client = HttpClient::with_window(&machine.http, FRIEND, 1_000).await?;
            client.start(Api::Http.health()).await
        };
        assert!(over_http_2.await.is_err());
    });
}

#[test]
fn cancelled_requests_do_not_close_their_connection() {
    const HEADERS: u8 = 1;
    const RESET: u8 = 3;
    const SETTINGS: u8 = 4;
    const GO_AWAY: u8 = 7;
    let frame = |kind: u8, flags: u8, stream: u32, payload: &[u8]| {
        [&[0, 0, payload.len() as u8, kind, flags][..], &stream.to_be_bytes(), payload].concat()
    };
    let get = |stream| frame(HEADERS, 5, stream, b"\x82\x86\x01\x09localhost\x04\x07/readyz");
    block_on(async {
        let machine = Machine::plain().await;
        let mut proxy = connect(&machine.etcd, FRIEND).await.unwrap();
        let mut input =
            [&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..], &frame(SETTINGS, 0, 0, &[])].concat();
        for stream in (1..101).step_by(2) {
            input.extend([get(stream), frame(RESET, 0, stream, &[0, 0, 0, 8])].concat());
        }
        proxy.write_all(&[input, get(101)].concat()).await.unwrap();
        let mut head = [0; 9];
        while head[5..] != [0, 0, 0, 101] {
            proxy.read_exact(&mut head).await.unwrap();
            assert_ne!(head[3], GO_AWAY);
            let mut payload = vec![0; u16::from_be_bytes([head[1], head[2]]).into()];
            proxy.read_exact(&mut payload).await.unwrap();
        }
        assert_eq!(head[3], HEADERS);
    });
}

#[test]
fn a_connection_that_cancels_every_response_unread_is_closed() {
    block_on(async {
        let machine = Machine::plain().await;
        for (window, is_closed) in [(0, true), (1_000, false)] {
            let connection = HttpClient::with_window(&machine.etcd, FOE, window).await.unwrap();
            let cancelling = async {
                for _ in 0..1_500 {
                    let (_, mut body) = connection.start(Ask::new("GET", "/version")).await.ok()?;
                    if window > 0 {
                        next_piece(&mut body).await.ok()??;
                    }
                }
                Some(())
            };
            assert_eq!(cancelling.await.is_none(), is_closed, "with a window of {window}");
        }
    });
}

/// Returns a request that has only a method, which no account ever sees.
fn malformed_request(stream: u32) -> Vec<u8> {
    [&[0, 0, 1, 1, 4][..], &stream.to_be_bytes(), &[0x82]].concat()
}

#[test]
fn connections_with_too_many_streams_are_closed() {
    assert_growth_is_limited(
        50,
        &Vec::from_iter((1..2_000).step_by(2).flat_map(malformed_request)),
    );
}

#[test]
fn connections_with_too_many_short_data_frames_are_closed() {
    let head = b"\0\0\x0f\x01\x04\0\0\0\x01\x83\x86\x04\x0b/v3/kv/none";
    assert_growth_is_limited(100, &[&head[..], &b"\0\0\x01\0\0\0\0\0\x01 ".repeat(1_500)].concat());
}

/// Sends these frames on many connections, and waits until one of them is closed.
fn assert_growth_is_limited(connections: usize, frames: &[u8]) {
    block_on(async {
        let machine = Machine::plain().await;
        let neighbour = HttpClient::with_window(&machine.etcd, FOE, 1_000).await.unwrap();
        let input = [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0", frames].concat();
        let attack = async || {
            let mut socket = tokio::net::TcpStream::connect(&machine.etcd).await.unwrap();
            socket.write_all(&input).await.unwrap();
            let _ = socket.read_to_end(&mut Vec::new()).await;
        };
        let first_closed =
            futures::future::select_all((0..connections).map(|_| Box::pin(attack())));
        timeout(UNREAD_TIMEOUT / 2, first_closed).await.expect("all are still open");
        drop(neighbour.start(Ask::new("GET", "/version")).await.unwrap());
    });
}

#[test]
fn a_byte_after_a_large_message_does_not_keep_that_message_in_memory() {
    block_on(async {
        let machine = Machine::with_passwords().await;
        let [alice, _] = tokens(&machine);
        let connection = open(&machine, Api::Etcd, FRIEND).await;
        // A progress request with an unknown field of 1 MiB, and the first byte of another message.
        let message = [&[0x1a, 0, 0x7a, 0x80, 0x80, 0x40][..], &vec![0; 1 << 20]].concat();
        let mut watch = Api::Etcd.watch(&alice, "");
        watch.path = "/etcdserverpb.Watch/Watch".to_owned();
        watch.headers[0].1 = "application/grpc".to_owned();
        watch.body =
            [&[0][..], &(message.len() as u32).to_be_bytes(), &message, &[0]].concat().into();
        watch.is_endless = true;
        let before = rss_anon_bytes(machine.pid());
        let mut streams = Vec::new();
        for _ in 0..40 {
            let (_, mut events) = connection.start(watch.clone()).await.unwrap();
            next_piece(&mut events).await.unwrap().unwrap();
            streams.push(events);
        }
        let grown = rss_anon_bytes(machine.pid()).saturating_sub(before);
        assert!(grown < 20 << 20, "it grew by {} MiB", grown >> 20);
    });
}

#[test]
fn anonymous_clients_that_never_read_hold_little_memory_and_shut_out_no_other_address() {
    block_on(async {
        let machine = Machine::with_passwords().await;
        let before = rss_anon_bytes(machine.pid());
        let mut held = Vec::new();
        for api in APIS {
            for _ in 0..200 {
                let ask =
                    Ask::new("GET", if api == Api::Http { "/dashboard.css" } else { "/version" });
                held.push(ask_unread(address(&machine, api), api.version(), &ask, 32).await);
            }
        }
        // This response comes after the machine has read the earlier connections.
        for api in APIS {
            open(&machine, api, FOE).await.succeed(api.health()).await.unwrap();
        }
        assert!(metric(&machine, "quorate_client_bytes") < 2 * limits().user_bytes);
        let grown = rss_anon_bytes(machine.pid()).saturating_sub(before);
        assert!(grown < 96 << 20, "it grew by {} MiB", grown >> 20);
        for api in APIS {
            let other = open(&machine, api, FRIEND).await;
            other.succeed(api.public()).await.unwrap();
            other.succeed(api.health()).await.unwrap();
        }
    });
}

#[test]
fn a_health_check_succeeds_even_from_an_address_whose_reserve_is_used_up() {
    block_on(async {
        let machine = Machine::with_passwords().await;
        let mut held = Vec::new();
        for path in ["/version", "/livez"] {
            let flood = HttpClient::with_window(&machine.etcd, FOE, 0).await.unwrap();
            let mut ask = Ask::new("GET", path);
            // This header fits into HTTP/2's table, so it is sent and decoded only once.
            ask.headers.push(("padding", "x".repeat(2_900)));
            let mut responses = Vec::new();
            // The port drops stalled responses after a while, so requests that wait for each other may never fill it.
            while responses.iter().all(|(status, _)| *status == 200) {
                assert!(responses.len() < 9_000, "the reserve is never used up");
                let batch = (0..200).map(|_| flood.start(ask.clone()));
                responses.extend(futures::future::try_join_all(batch).await.unwrap());
            }
            held.push((flood, responses));
        }
        for api in APIS {
            let probe = open(&machine, api, FOE).await;
            probe.succeed(api.health()).await.unwrap();
        }
    });
}

#[test]
fn idle_connections_of_one_address_do_not_evict_a_slow_client_at_another() {
    block_on(async {
        quorate_process::raise_open_files();
        let mut machine = Machine::with_passwords().await;
        machine.kill();
        super::limit_files(&mut machine);
        machine.start_alone(&[]).await;
        for address in [&machine.http, &machine.etcd] {
            let mut slow = connect(address, FRIEND).await.unwrap();
            // A first request stops the timeout of a silent connection. Without a login, it stays a handshake.
            let ask = b"OPTIONS /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n";
            slow.write_all(ask).await.unwrap();
            assert!(slow.read(&mut [0; 4_096]).await.unwrap() > 0);
            let mut idle = Vec::new();
            for _ in 0..2 * super::pool_size() {
                idle.push(connect(address, FOE).await.unwrap());
            }
            // The newest connection is served, which also shows that the machine has accepted all the others.
            let mut newest = idle.pop().unwrap();
            newest.write_all(ask).await.unwrap();
            assert!(newest.read(&mut [0; 4_096]).await.unwrap() > 0, "{address}");
            let closed = select_all(idle.iter_mut().map(|it| Box::pin(it.read_u8())));
            assert!(timeout(SHORT_TIMEOUT, closed).await.unwrap().0.is_err(), "{address}");
            slow.write_all(ask).await.unwrap();
            assert!(slow.read(&mut [0; 4_096]).await.unwrap() > 0, "{address}");
        }
    });
}

#[test]
fn a_large_write_ends_none_of_a_users_many_watches() {
    const VALUE_BYTES: usize = 1_000_000;
    block_on(async {
        let machine = Machine::with_passwords().await;
        let [alice, _] = tokens(&machine);
        let bob = machine.client("bob").await;
        for api in APIS {
            let mut watches = Vec::new();
            let mut connections = Vec::new();
            for _ in 0..4 {
                let connection = open(&machine, api, FRIEND).await;
                let begun = (0..25).map(|_| connection.start(api.watch(&alice, "app/k")));
                watches.extend(try_join_all(begun).await.unwrap());
                connections.push(connection);
            }
            bob.write("app/k", vec![b'x'; VALUE_BYTES]).await.unwrap();
            // The watches read only once the account is full, as a slow network would make them.
            until("the output waits", async || match metric(&machine, "quorate_client_bytes") {
                bytes if bytes > limits().user_bytes / 2 => Ok(()),
                bytes => Err(bytes.to_string()),
            })
            .await;
            let read = async |(_, mut events)| {
                let mut bytes = 0;
                while bytes < VALUE_BYTES {
                    bytes +=
                        next_piece(&mut events).await.unwrap().expect("the watch has ended").len();
                }
            };
            join_all(watches.into_iter().map(read)).await;
        }
    });
}

/// Makes a change while three watches of one subscriber have this much room for changes. The etcd port reserves room for
/// the size that the subscriber announces, so it must deliver no more.
async fn check_announced_size(client: &Client, room: usize, change: Txn) {
    let feed = Feed::<()>::new(client.router().clone());
    let watch = async {
        let budget = Arc::new(Budget::new(room));
        let mut subscriber = Subscriber::new(feed.clone(), client.router().clone(), &budget);
        for id in 0..3 {
            subscriber.add(id, Range::all(), None, Default::default()).await.unwrap();
        }
        client.router().txn(change).await.unwrap();
        let mut served = 0;
        while served < 3 {
            timeout(SHORT_TIMEOUT, subscriber.ready()).await.unwrap();
            let announced = subscriber.pending_bytes();
            let deliveries = subscriber.take().await;
            let bytes: usize = deliveries.iter().map(Delivery::bytes).sum();
            assert!(bytes <= announced, "{bytes} bytes instead of {announced}");
            assert!(deliveries.iter().all(|it| it.bytes() > 100_000));
            // A consumer that is slow to send these must not use up the room for its user's requests.
            assert!(budget.held() <= room);
            served += deliveries.len();
        }
    };
    tokio::select! {
        never = feed.run() => match never {},
        () = watch => {}
    }
}

#[test]
fn watches_get_no_more_than_was_announced() {
    block_on(async {
        let machine = Machine::plain().await;
        let client = connect_as([&machine.server], Default::default()).await.unwrap();
        let put = |key: usize, bytes| {
            Operation::Put(Put::of(key.to_string().into(), vec![b'x'; bytes].into()))
        };
        // Without room, the watches read the change from the history.
        for room in [0, 1 << 20] {
            check_announced_size(&client, room, Txn::of([put(0, 100_000)])).await;
        }
        // This revision takes several pages.
        for batch in 0..100 {
            let puts = (0..500).map(|key| put(batch * 500 + key, 1));
            client.router().txn(Txn::of(Vec::from_iter(puts))).await.unwrap();
        }
        let delete = Operation::Delete(Delete::of(Range::all()));
        check_announced_size(&client, 0, Txn::of([delete])).await;
    });
}

#[test]
fn a_json_response_with_many_keys_takes_little_more_memory_than_its_text() {
    block_on(async {
        let machine = Machine::plain().await;
        let client = connect_as([&machine.server], Default::default()).await.unwrap();
        let put = |key: usize| Operation::Put(Put::of(format!("k{key}").into(), "v".into()));
        client.router().txn(Txn::of(Vec::from_iter((0..4_000).map(put)))).await.unwrap();
        let peak_kib = || {
            let status =
                std::fs::read_to_string(format!("/proc/{}/status", machine.pid())).unwrap();
            let peak = status.split("VmHWM:").nth(1).unwrap().split_whitespace().next();
            peak.unwrap().parse::<usize>().unwrap()
        };
        let before = peak_kib();
        let all = json!({ "request_range": { "key": "aw==", "range_end": "bA==" } });
        let (status, text) =
            web::etcd(&machine.etcd, "kv/txn", "", &json!({ "success": vec![all; 15] }));
        assert_eq!((status, text.matches("mod_revision").count()), (200, 60_000));
        let grown = (peak_kib() - before) >> 10;
        assert!(grown < 64, "it grew by {grown} MiB");
    });
}

#[test]
fn a_user_has_one_account_for_all_ports_and_can_always_renew_a_lease() {
    block_on(async {
        let machine = Machine::with_passwords().await;
        let [alice, bob] = tokens(&machine);
        let client = machine.client("alice").await;
        let grant = Change::Grant { lease: LeaseId(7), ttl: Millis(600_000), key: None };
        client.router().command(grant, ChangeOptions::default()).await.unwrap();

        // Uploads on the etcd port that never end use up Alice's account.
        let etcd = open(&machine, Api::Etcd, FRIEND).await;
        let mut upload = Api::Etcd.write(&alice, "app/k", &vec![0; 1 << 20]);
        upload.is_endless = true;
        let count = limits().user_bytes / (upload.body.len() + (16 << 10));
        let mut uploads =
            try_join_all((0..count).map(|_| etcd.send(upload.clone()))).await.unwrap();
        until("the uploads have arrived", async || {
            match metric(&machine, "quorate_client_bytes") {
                bytes if bytes >= count * upload.body.len() => Ok(()),
                bytes => Err(bytes.to_string()),
            }
        })
        .await;
        // Short ones fill the rest.
        upload.body.truncate(1);
        until("both ports refuse Alice", async || {
            uploads
                .extend(try_join_all((0..200).map(|_| etcd.send(upload.clone()))).await.unwrap());
            for api in APIS {
                match open(&machine, api, FRIEND)
                    .await
                    .call(api.write(&alice, "app/k", b"v"))
                    .await
                    .unwrap()
                {
                    (429, _) => {}
                    (_, text) => return Err(text),
                }
            }
            Ok(())
        })
        .await;
        let ports = [open(&machine, Api::Http, FRIEND).await, etcd];
        for (api, port) in APIS.into_iter().zip(&ports) {
            port.succeed(api.renew(&alice, 7)).await.unwrap();
            port.succeed(api.write(&bob, "app/k", b"v")).await.unwrap();
        }
        let leases = quorate_client::router::Leases::new(client.router());
        assert!(leases.keep_alive(LeaseId(7), SHORT_TIMEOUT).await.unwrap().is_some());
        drop(uploads);
        until("ended requests no longer count", async || {
            let write = ports[0].succeed(Api::Http.write(&alice, "app/k", b"v"));
            write.await.map_err(|error| error.to_string())
        })
        .await;
    });
}

#[test]
fn a_stream_that_is_not_read_ends_and_the_others_of_its_connection_continue() {
    block_on(async {
        let machine = Machine::with_passwords().await;
        let [alice, bob] = tokens(&machine);
        let client = machine.client("bob").await;
        client.write("app/large", vec![b'x'; 1 << 20]).await.unwrap();
        let api = Api::Etcd;
        let stall = async {
            let proxy = open(&machine, api, FRIEND).await;
            let (_, mut quiet) = proxy.start(api.watch(&bob, "app/quiet")).await.unwrap();
            let began = Instant::now();
            let (_, unread) = proxy.start(api.read(&alice, "app/large")).await.unwrap();
            let ResponseBody::Http2(mut unread) = unread else { unreachable!() };
            while let Some(Ok(_)) = unread.data().await {}
            assert!(began.elapsed() >= UNREAD_TIMEOUT);
            proxy.succeed(api.write(&bob, "app/quiet", b"the end")).await.unwrap();
            let mut events = String::new();
            while !events.contains("dGhlIGVuZA") {
                events += &String::from_utf8_lossy(&next_piece(&mut quiet).await.unwrap().unwrap());
            }
        };
        // A connection whose client reads nothing at all is closed too.
        let mut frozen = connect(&machine.http, FRIEND).await.unwrap();
        let ask = format!("GET /v1/kv/app/large HTTP/1.1\r\nAuthorization: Bearer {alice}\r\n\r\n");
        frozen.write_all(ask.repeat(20).as_bytes()).await.unwrap();
        timeout(UNREAD_TIMEOUT + SHORT_TIMEOUT, stall).await.unwrap();
        until("its memory is free", async || match metric(&machine, "quorate_client_bytes") {
            bytes if bytes < 1 << 19 => Ok(()),
            bytes => Err(bytes.to_string()),
        })
        .await;
    });
}

#[test]
fn without_tls_a_foreign_host_name_is_refused_on_every_address() {
    let dir = tempfile::tempdir().unwrap();
    Outside::create().run(|| {
        let mut serve = quorate(dir.path(), &["serve", "--insecure", "--data", "data"]);
        serve.args(["--http", "0.0.0.0:4780", "--etcd", "0.0.0.0:2379"]);
        let _machine = Daemon::started(
            serve.args(["--http-host", "store.example.com"]),
            dir.path().join("log"),
        );
        let status = |host: &str, args: &[&str]| {
            let mut curl = Command::new("curl");
            curl.args([
                "-s",
                "-o",
                "/dev/null",
                "-w",
                "%{http_code}",
                "-H",
                &format!("Host: {host}"),
            ]);
            String::from_utf8(curl.args(args).output().unwrap().stdout).unwrap()
        };
        wait_until("it is ready", || status("evil.example", &["127.0.0.1:4780/readyz"]) == "200");
        let put = ["127.0.0.1:2379/v3/kv/put", "-d", r#"{"key": "aw=="}"#];
        for args in [&["127.0.0.1:4780/v1/kv"][..], &put] {
            assert_eq!(status("evil.example", args), "403", "{args:?}");
            for host in ["quorate1:4780", "quorate.prod.svc.cluster.local", "store.example.com"] {
                assert_eq!(status(host, args), "200", "{host}: {args:?}");
            }
        }
    });
}

#[test]
fn the_audit_log_has_logins_tokens_and_denials_with_their_address_and_certificate() {
    block_on(async {
        let mut machines = Machine::with_tls(["first"]);
        Machine::found(&mut machines).await;
        let [machine] = &machines;
        let [alice, _] = tokens(machine);
        for api in APIS {
            let connection = open(machine, api, FOE).await;
            assert_eq!(connection.call(api.write(&alice, "secret", b"v")).await.unwrap().0, 403);
        }
        machine.refuses("bob", &["read", "secret"], "permission denied");
        let serial = machine.credentials("bob").tls.unwrap().serial().unwrap();
        let log = machine.log();
        let entries: Vec<_> = log.lines().filter(|line| line.contains("quorate::audit")).collect();
        let count = |words: &[&str]| {
            entries.iter().filter(|it| words.iter().all(|word| it.contains(word))).count()
        };
        assert_eq!(count(&["address=127.0.0.", "certificate="]), entries.len(), "{log}");
        assert_eq!(count(&["user alice was issued a token", "address=127.0.0.1:"]), 1, "{log}");
        assert_eq!(count(&["user alice logged in with a token", "address=127.0.0.2:"]), 1, "{log}");
        assert_eq!(
            count(&["denied", "user alice", "address=127.0.0.2:", "certificate=none"]),
            2,
            "{log}"
        );
        for what in ["user bob connected", "denied"] {
            assert!(count(&[what, &format!("certificate={serial}")]) > 0, "{log}");
        }
    });
}

#[test]
fn the_relay_has_metrics() {
    let mut outside = Outside::create();
    block_on(async {
        let machine = Machine::plain().await;
        let tunnel = outside.forward(&machine.server);
        let mut write = machine.command(None, &["write", "k", "v", "--server", &tunnel]);
        outside.run(|| succeeds(&mut write));
        assert!(metric(&machine, "quorate_relay_clients_total{outcome=\"relayed\"}") > 0);
        assert!(metric(&machine, "quorate_relay_bytes_total") > 100);
        assert!(metric(&machine, "quorate_relay_connections_max") > 0);
        wait_until("the client has left", || metric(&machine, "quorate_relay_connections") == 0);
    });
}
