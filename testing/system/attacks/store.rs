//! The attacks on the store, and on the memory of a node. Each continues until it is dropped, and ignores the responses.

use std::future::pending;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::join_all;
use quorate_client::router::ChangeOptions;
use quorate_client::router::command::{Command, Compare, Range, Relation, Target as Compared, Txn};
use quorate_client::router::command::{Delete, Get, Operation, Put, USER_KEYS_MAX};
use quorate_client::{Client, LeaseId, Revision};
use quorate_harness::SHORT_TIMEOUT;
use quorate_harness::attacks::client::{Api, Ask, FOE, Outcome, connect};
use quorate_protocol::entry::Token;
use quorate_protocol::ids::ClientId;
use quorate_protocol::rpc::kv::{KvRequest, KvResponse, Read};
use quorate_protocol::time::Millis;
use quorate_transport::{KnownCluster, Link, Service};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::foe::{Foe, txn_request};
use crate::target::{Port, Target};
use crate::{Attack, flood};

/// Bob's lease. All keys below app/many/ are attached to it.
pub(crate) const LARGE_LEASE: LeaseId = LeaseId(7);

const NODE: &[Port] = &[Port::Node];
const STORE: &[Port] = &[
    Port::Direct(Api::Http),
    Port::Caddy(Api::Http),
    Port::Node,
    Port::Direct(Api::Etcd),
    Port::Caddy(Api::Etcd),
];

pub(crate) const ATTACKS: [Attack; 13] = [
    ("none", NODE, |_| pending().boxed_local()),
    ("wrong-logins", Port::WEB, |it| wrong_logins(it).boxed_local()),
    ("unauthenticated-bodies", Port::WEB, |it| unauthenticated_bodies(it).boxed_local()),
    ("waiting-reads", NODE, |it| waiting_reads(it).boxed_local()),
    ("unread-responses", Port::WEB, |it| unread_responses(it).boxed_local()),
    ("stored-answers", NODE, |it| stored_answers(it).boxed_local()),
    ("overwrites", NODE, |it| overwrites(it).boxed_local()),
    // The HTTP API has no conditions on ranges.
    ("range-conditions", STORE.split_at(2).1, |it| range_conditions(it).boxed_local()),
    ("large-conditions", STORE, |it| large_conditions(it).boxed_local()),
    ("denied-revokes", STORE, |it| denied_revokes(it).boxed_local()),
    ("failing-deletes", STORE, |it| failing_deletes(it).boxed_local()),
    // An expiry does not come from a port.
    ("expiring-leases", NODE, |it| expiring_leases(it).boxed_local()),
    // This is last, because it leaves the attackers unable to grant another lease.
    ("leases", STORE, |it| leases(it).boxed_local()),
];

/// Sends a request over HTTP/1, on a new connection.
async fn send(target: &Target, ask: &Ask) -> Option<TcpStream> {
    let mut head = format!("{} {} HTTP/1.1\r\nHost: localhost\r\n", ask.method, ask.path);
    for (name, value) in &ask.headers {
        head += &format!("{name}: {value}\r\n");
    }
    head += &format!("Content-Length: {}\r\n\r\n", ask.body.len());
    let mut stream = connect(&target.address, FOE).await.ok()?;
    stream.write_all(&[head.as_bytes(), &ask.body].concat()).await.ok()?;
    Some(stream)
}

async fn wrong_logins(target: Target) -> Outcome<()> {
    let mut login = target.api().guess("carol");
    login.body.truncate(1_000);
    let guess = async |_| {
        if let Some(mut stream) = send(&target, &login).await {
            drop(stream.read_u8().await);
        }
    };
    flood(1_500, guess).await
}

/// Sends large request bodies without a login.
async fn unauthenticated_bodies(target: Target) -> Outcome<()> {
    let mut write = target.api().write("", "k", &vec![0; 2 << 20]);
    write.headers.retain(|(name, _)| *name != "authorization");
    flood(16, async |_| drop(send(&target, &write).await)).await
}

async fn waiting_reads(target: Target) -> Outcome<()> {
    let known = KnownCluster::with_credentials(target.alice);
    let read = Read { at_least: Revision(u64::MAX >> 1), ..Read::stale(Txn::get("app/k")) };
    let wait = async |_| {
        let link = Link::<KvRequest, KvResponse>::new(&target.node, Service::Kv, known.clone());
        let request = || KvRequest::Read { read: read.clone(), user: None };
        join_all((0..16).map(|_| link.call(request(), SHORT_TIMEOUT))).await;
    };
    flood(600, wait).await
}

async fn unread_responses(target: Target) -> Outcome<()> {
    let mut txn = Txn::put("app/hers", "");
    txn.then.extend(vec![Operation::Get(Get::of(Range::Key("app/large".into()))); 4]);
    let txn = target.api().with_token(txn_request(target.api(), &txn), &target.carol_token);
    let ask = async |_| {
        let _unread = send(&target, &txn).await;
        tokio::time::sleep(Duration::from_secs(10)).await;
    };
    flood(800, ask).await
}

/// Makes the store keep many responses. Each request uses a new client id, so that no response is ever confirmed and
/// freed.
async fn stored_answers(target: Target) -> Outcome<()> {
    let alice = &Foe::connect(target).await?.alice;
    let token = alice.router().token(SHORT_TIMEOUT).await.unwrap();
    let ask = async |number: u64| {
        let token = Token { client: ClientId(number.into()), ..(&token).into() }.into();
        drop(
            alice
                .router()
                .txn_with(Txn::get("app/large"), ChangeOptions::default().token(token))
                .await,
        );
    };
    flood(128, ask).await
}

/// Fills the history faster than it is compacted.
async fn overwrites(target: Target) -> Outcome<()> {
    let alice = &Foe::connect(target).await?.alice;
    flood(4, async |_| drop(alice.write("app/overwritten", vec![b'x'; 1_000_000]).await)).await
}

fn conditions(range: Range, count: usize) -> Txn {
    let target = Compared::Modified(Revision(0));
    let compare = Compare { range, relation: Relation::NotEqual, target };
    Txn { compares: vec![compare; count], ..Txn::default() }
}

/// Sends transactions with many range conditions, both as changes and as reads.
async fn range_conditions(target: Target) -> Outcome<()> {
    let foe = Foe::connect(target).await?;
    let txn = conditions(Range::prefix(&"app/many/".into()), 100);
    let ask = async |number: u64| match number % 2 {
        0 => foe.txn(&txn).await,
        _ => foe.query(&txn).await,
    };
    flood(128, ask).await
}

/// Sends conditions on a value that is small when the conditions enter the log, but large when they are evaluated.
async fn large_conditions(target: Target) -> Outcome<()> {
    let foe = Foe::connect(target).await?;
    let txn = conditions(Range::Key("app/grows".into()), 60);
    let race = async |_| {
        drop(foe.alice.delete("app/grows").await);
        let put = foe.alice.write("app/grows", vec![b'x'; 1 << 20]);
        drop(tokio::join!(put, join_all((0..255).map(|_| foe.txn(&txn)))));
    };
    flood(1, race).await
}

async fn denied_revokes(target: Target) -> Outcome<()> {
    let foe = Foe::connect(target).await?;
    flood(256, async |_| foe.revoke(LARGE_LEASE).await).await
}

/// Grants as many leases as a user may have, and lists them.
async fn leases(target: Target) -> Outcome<()> {
    let foe = Foe::connect(target).await?;
    let ask = async |number: u64| match number % 8 {
        0 => foe.list_leases().await,
        _ => foe.grant(LeaseId(1_000 + number)).await,
    };
    flood(256, ask).await
}

pub(crate) async fn fill(client: &Client, prefix: &str, keys: u32, lease: LeaseId) {
    for first in (0..keys).step_by(1_000) {
        let put = |n| Put::of(format!("{prefix}{n}").into(), "v".into()).with_lease(lease);
        let puts: Vec<_> = (first..first + 1_000).map(put).map(Operation::Put).collect();
        client.router().txn(Txn::of(puts)).await.unwrap();
    }
}

/// Sends large deletes in transactions that fail at their last operation and are rolled back. The deletes alternate
/// between two sizes: the maximum that is allowed for a user, and 100,000 keys.
async fn failing_deletes(target: Target) -> Outcome<()> {
    let foe = Foe::connect(target).await?;
    fill(&foe.alice, "app/own/", USER_KEYS_MAX as u32, LeaseId::NONE).await;
    let fails = Operation::Put(Put::of("app/k".into(), "".into()).with_lease(LeaseId(9)));
    let delete = async |number| {
        let prefix = if number % 2 == 0 { "app/own/" } else { "app/many/" };
        let delete = Operation::Delete(Delete::of(Range::prefix(&prefix.into())));
        foe.txn(&Txn::of([delete, fails.clone()])).await;
    };
    flood(16, delete).await
}

/// Creates fifty leases that expire together, each with as many keys as a user may attach.
async fn expiring_leases(target: Target) -> Outcome<()> {
    let alice = &Foe::connect(target).await?.alice;
    let leases = (1_000_000_000..1_000_000_050).map(LeaseId);
    for lease in leases.clone() {
        let grant = Command::Grant { lease, ttl: Millis(20_000), key: None };
        alice.router().command(grant, ChangeOptions::default()).await.unwrap();
    }
    let fill_one = async |lease: LeaseId| {
        fill(alice, &format!("app/{lease}/"), USER_KEYS_MAX as u32, lease).await;
    };
    join_all(leases.map(fill_one)).await;
    pending().await
}
