//! The attacks on the admission control of the ports. Each continues until it is dropped. An attack returns `Ok` if it has
//! achieved something that it must not, and an error if the port has failed it.

use std::future::pending;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use futures::FutureExt as _;
use futures::future::try_join_all;
use quorate_client::LeaseId;
use quorate_client::router::command::{Command, Operation, Put, Txn};
use quorate_client::router::{ChangeOptions, Login};
use quorate_harness::attacks::client::{
    Api, Ask, FOE, HttpClient, Outcome, ask_unread, connect, next_piece,
};
use quorate_harness::attacks::web;
use quorate_harness::{SHORT_TIMEOUT, connect_as};
use quorate_protocol::rpc::kv::{KvRequest, KvResponse};
use quorate_protocol::time::Millis;
use quorate_transport::{Credentials, Hello, KnownCluster, Service};
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{sleep, timeout};

use crate::target::{Port, Target};
use crate::{Attack, flood};

const ALL: &[Port] = &[
    Port::Ledger,
    Port::Server,
    Port::Node,
    Port::Mqtt,
    Port::Direct(Api::Http),
    Port::Caddy(Api::Http),
    Port::Direct(Api::Etcd),
    Port::Caddy(Api::Etcd),
];

pub(crate) const ATTACKS: [Attack; 9] = [
    ("parallel-uploads", Port::WEB, |it| parallel_uploads(it).boxed_local()),
    // A ledger and a server accept no passwords.
    ("wrong-passwords", ALL.split_at(2).1, |it| wrong_passwords(it).boxed_local()),
    ("anonymous-unread", Port::WEB, |it| anonymous_unread(it).boxed_local()),
    ("unread-values", Port::WEB, |it| unread_values(it).boxed_local()),
    ("idle-connections", ALL, |it| idle_connections(it).boxed_local()),
    ("watchers", Port::WEB, |it| watchers(it).boxed_local()),
    ("lock-waiters", Port::WEB, |it| lock_waiters(it).boxed_local()),
    ("foreign-host", Port::WEB, |it| foreign_host(it).boxed_local()),
    ("old-counts", Port::ETCD, |it| old_counts(it).boxed_local()),
];

/// Another program of the neighbour's own user uploads 32 values at once, again and again.
async fn parallel_uploads(target: Target) -> Outcome<()> {
    let connection = HttpClient::open(&target.address, FOE, target.port.version()).await?;
    let upload = target.api().write(&target.bob_token, "app/upload", &[b'x'; 100_000]);
    loop {
        let uploads = try_join_all((0..32).map(|_| connection.call(upload.clone())));
        let responses = timeout(SHORT_TIMEOUT, uploads).await??;
        // A small account has no room for all 32 at once, so some may be refused.
        if let Some(failed) = responses.iter().find(|it| !matches!(it.0, 200..300 | 429)) {
            return Err(format!("an upload has failed: {failed:?}").into());
        }
        sleep(Duration::from_millis(500)).await;
    }
}

async fn wrong_passwords(target: Target) -> Outcome<()> {
    let guess = async |connection: &Option<HttpClient>| -> Outcome<()> {
        match (connection, target.port) {
            (Some(connection), _) => drop(connection.call(target.api().guess("carol")).await?),
            (None, Port::Mqtt) => {
                let mut stream = connect(&target.address, FOE).await?;
                stream.write_all(&mqtt_connect("carol", "wrong")).await?;
                stream.read_u8().await?;
            }
            (None, _) => {
                // An attacker sends any key, without the cost of deriving it. A generated password has no such cost.
                let login = Login::new("carol".to_owned(), format!("qd-{:032}", 0));
                let credentials = Credentials { login: Some(login), ..target.alice.clone() };
                let known = KnownCluster::with_credentials(credentials);
                let hello = Hello::new(Service::Kv, Default::default());
                let address = &target.address;
                quorate_transport::connect::<KvRequest, KvResponse>(
                    address,
                    hello,
                    &known,
                    SHORT_TIMEOUT,
                )
                .await?;
            }
        }
        Ok(())
    };
    let guesser = async |_| {
        let connection = match target.port.api() {
            Some(_) => Some(HttpClient::open(&target.address, FOE, target.port.version()).await?),
            None => None,
        };
        let guess_slowly = async |_| {
            let _ = guess(&connection).await;
            sleep(Duration::from_millis(500)).await;
        };
        flood(32, guess_slowly).await
    };
    try_join_all((0..8).map(guesser)).await.map(drop)
}

pub(crate) fn mqtt_connect(user: &str, password: &str) -> Vec<u8> {
    let field = |text: &str| [&[0, text.len() as u8], text.as_bytes()].concat();
    let body =
        [field("MQTT"), vec![4, 0xc2, 0, 60], field(""), field(user), field(password)].concat();
    [vec![0x10, body.len() as u8], body].concat()
}

/// Opens 400 connections without a login, asks for 32 long responses on each, and reads none.
async fn anonymous_unread(target: Target) -> Outcome<()> {
    let mut open = Vec::new();
    for _ in 0..400 {
        let ask = target.api().public();
        let asking = ask_unread(&target.address, target.port.version(), &ask, 32);
        open.push(timeout(Duration::from_secs(1), asking).await);
        sleep(Duration::from_millis(20)).await;
    }
    pending().await
}

/// Carol asks for a value of 1 MiB 640 times, and reads nothing.
async fn unread_values(target: Target) -> Outcome<()> {
    let mut open = Vec::new();
    for _ in 0..20 {
        let read = target.api().read(&target.carol_token, "app/large");
        open.push(ask_unread(&target.address, target.port.version(), &read, 32).await?);
        sleep(Duration::from_millis(200)).await;
    }
    pending().await
}

/// Opens 1,000 connections a second, and sends nothing.
async fn idle_connections(target: Target) -> Outcome<()> {
    let mut open = std::collections::VecDeque::new();
    let mut ticks = tokio::time::interval(Duration::from_millis(1));
    loop {
        ticks.tick().await;
        open.push_back(timeout(Duration::from_millis(100), connect(&target.address, FOE)).await);
        if open.len() > 2_500 {
            open.pop_front();
        }
    }
}

/// Carol has 100 watches that read all their events, while a value of 1 MB changes again and again.
async fn watchers(target: Target) -> Outcome<()> {
    let key = format!("app/watched/{}", target.address.replace(':', "/"));
    let watch_many = async |_| {
        let connection = HttpClient::open(&target.address, FOE, target.port.version()).await?;
        let watch = async |_| -> Outcome<()> {
            let ask = target.api().watch(&target.carol_token, &key);
            let (status, mut events) = connection.start(ask).await?;
            // A watch may be refused, but one that has begun must not end.
            if status == 429 {
                return pending().await;
            }
            while next_piece(&mut events).await?.is_some() {}
            Err(format!("a watch has ended with the status {status}").into())
        };
        try_join_all((0..25).map(watch)).await
    };
    let write = async {
        let alice = connect_as([&target.server], target.alice.clone()).await?;
        loop {
            sleep(Duration::from_secs(2)).await;
            alice.write(key.as_str(), vec![b'x'; 1_000_000]).await?;
            sleep(Duration::from_secs(3)).await;
        }
    };
    tokio::select! {
        ended = try_join_all((0..4).map(watch_many)) => ended.map(drop),
        failed = write => failed,
    }
}

/// Alice gives two keys in the queue of a lock large values, and waits for that lock 800 times.
async fn lock_waiters(target: Target) -> Outcome<()> {
    let alice = connect_as([&target.server], target.alice.clone()).await?;
    for id in [1, 2] {
        // After the attack `leases`, Alice has as many as she may have.
        let revoke = Command::Revoke { lease: LeaseId(1_000 + id), granted_at: None, key: None };
        drop(alice.router().command(revoke, ChangeOptions::default()).await);
        let grant = Command::Grant { lease: LeaseId(id), ttl: Millis(3_600_000), key: None };
        // The attack on an earlier port has granted it.
        drop(alice.router().command(grant, ChangeOptions::default()).await);
        let put = Put::of(format!("locks/l/{id}").into(), vec![b'x'; 1_500_000].into());
        alice.router().txn(Txn::of([Operation::Put(put.with_lease(LeaseId(id)))])).await?;
    }
    let ask = match target.api() {
        Api::Http => Ask::new("POST", "/v1/locks/l?lease=l2&wait=10m"),
        Api::Etcd => {
            Ask::post("/v3/lock/lock", &json!({ "name": BASE64.encode("locks/l"), "lease": 2 }))
        }
    };
    let ask = target.api().with_token(ask, &target.alice_token);
    let mut waiting = Vec::new();
    for _ in 0..16 {
        let connection = HttpClient::open(&target.address, FOE, target.port.version()).await?;
        let mut responses = Vec::new();
        for _ in 0..50 {
            responses.push(connection.send(ask.clone()).await?);
            sleep(Duration::from_millis(2)).await;
        }
        waiting.push((connection, responses));
    }
    pending().await
}

/// A web page has pointed its own name at the port. Browsers speak HTTP/1 without TLS.
async fn foreign_host(target: Target) -> Outcome<()> {
    let path = if target.api() == Api::Http { "/v1/openapi.json" } else { "/version" };
    // Caddy passes the name on as the authority of an HTTP/2 request, which the etcd port cannot read. The site address
    // in Caddy's configuration decides there.
    let must_refuse = target.port != Port::Caddy(Api::Etcd);
    loop {
        let mut stream = connect(&target.address, FOE).await?;
        stream
            .write_all(format!("GET {path} HTTP/1.1\r\nHost: evil.example\r\n\r\n").as_bytes())
            .await?;
        let mut status = [0; 12];
        if stream.read_exact(&mut status).await.is_ok() && status.ends_with(b"200") && must_refuse {
            eprintln!("the port has answered under a foreign name");
            return Ok(());
        }
        sleep(Duration::from_millis(10)).await;
    }
}

/// Carol counts 100,000 keys at an old revision, 16 times at once.
async fn old_counts(target: Target) -> Outcome<()> {
    let alice = connect_as([&target.server], target.alice.clone()).await?;
    let revision = alice.write("app/old", "").await?;
    alice.write("app/many/0", "changed").await?;
    let range = json!({
        "key": web::key("app/many/")["key"],
        "range_end": web::key("app/many0")["key"],
        "count_only": true,
        "revision": revision.0,
    });
    let count = Ask { body: range.to_string().into(), ..Api::Etcd.read(&target.carol_token, "") };
    let connection = HttpClient::open(&target.address, FOE, target.port.version()).await?;
    flood(16, async |_| drop(connection.call(count.clone()).await)).await
}
