//! Tests that one user cannot deny service to the others.

use std::rc::Rc;

use quorate_admin::Operator;
use quorate_client::router::command::{
    Command, Compare, Operation, Put, Range, Relation, Target, Txn,
};
use quorate_client::router::{ChangeOptions, Denial, Leases};
use quorate_client::{LeaseId, Revision, Value};
use quorate_harness::attacks::machine::{Machine, PASSWORD, denial};
use quorate_harness::attacks::web::{self, Connection};
use quorate_harness::{SHORT_TIMEOUT, rss_anon_bytes};
use quorate_protocol::rpc::kv::{KvRequest, KvResponse, Read, Role};
use quorate_protocol::time::Millis;
use quorate_transport::{KnownCluster, Link, Service};
use tokio::task::JoinSet;

use super::{limit_files, pool_size};
use crate::block_on;

/// The maximum growth of a machine's memory during an attack.
const GROWTH_BYTES_MAX: u64 = 256 << 20;

fn large_value() -> Value {
    vec![b'x'; 1 << 20].into()
}

/// Opens more connections as Alice than a node accepts, each with a read that waits for a revision far in the future.
async fn waiting_reads(machine: &Machine) -> JoinSet<()> {
    let known = KnownCluster::with_credentials(machine.credentials("alice"));
    let read = Read { at_least: Revision(u64::MAX >> 1), ..Read::stale(Txn::get("app/k")) };
    let mut waiting = JoinSet::new();
    for _ in 0..pool_size() + 20 {
        let link = Link::<KvRequest, KvResponse>::new(&machine.node, Service::Kv, known.clone());
        let link = Rc::new(link);
        let request = KvRequest::Read { read: read.clone(), user: None };
        let reader = link.clone();
        waiting.spawn_local(async move { drop(reader.call(request, 6 * SHORT_TIMEOUT).await) });
        // The read is sent first, so it is already waiting at the node when the status call returns. Ignore errors,
        // because the node rejects the last connections.
        tokio::task::yield_now().await;
        let _ = link.call(KvRequest::Status {}, SHORT_TIMEOUT).await;
    }
    while waiting.try_join_next().is_some() {}
    assert!(waiting.len() >= pool_size() - 10, "only {} reads wait", waiting.len());
    waiting
}

#[test]
fn the_waiting_reads_of_one_user_lock_nobody_out_and_prevent_no_failover() {
    block_on(async {
        let mut machines = Machine::with_tls(["first", "second", "third"]);
        machines.iter_mut().for_each(limit_files);
        let cluster = Machine::found(&mut machines).await;
        let mut waiting = Vec::new();
        for machine in &machines {
            waiting.push(waiting_reads(machine).await);
        }
        let write = ["write", "app/k", "v", "--server", &cluster];
        for user in ["bob", "root"] {
            machines[0].run_ok(user, &write);
        }
        let root = machines[0].client("root").await;
        let mut killed = 0;
        for machine in &mut machines {
            let status =
                Operator::new(root.router()).status_of(&machine.node, SHORT_TIMEOUT).await.unwrap();
            if killed == 0 && status.role == Role::Coordinator {
                machine.kill();
                killed += 1;
            }
        }
        assert_eq!(killed, 1);
        machines[0].run_ok("bob", &write);
    });
}

#[test]
fn a_write_does_not_wait_for_all_costly_requests_of_another_user() {
    const COSTLY: usize = 100;
    block_on(async {
        let machine = Machine::with_certificates().await;
        let alice = machine.client("alice").await;
        let bob = machine.client("bob").await;
        let puts = (0..1_000).flat_map(|n| Txn::put(format!("app/{n}"), "v").then);
        bob.router().txn(Txn::of(puts.collect::<Vec<_>>())).await.unwrap();
        let range = Range::prefix(&"app/".into());
        let compare = Compare { range, relation: Relation::Greater, target: Target::Changes(0) };
        let txn = Txn { compares: vec![compare; 100], ..Txn::get("app/k") };
        let mut costly = JoinSet::new();
        for _ in 0..COSTLY {
            let alice = alice.clone();
            let txn = txn.clone();
            let options = ChangeOptions::default().timeout(6 * SHORT_TIMEOUT);
            costly.spawn_local(async move { alice.router().txn_with(txn, options).await.unwrap() });
        }
        // Once the first costly request has finished, all the others are in flight.
        costly.join_next().await.unwrap().unwrap();
        let written = bob.router().txn(Txn::put("app/k", "v")).await.unwrap();
        let later = costly.join_all().await;
        let overtaken =
            later.iter().filter(|it| it.entry_id.index > written.entry_id.index).count();
        assert!(overtaken > COSTLY / 2, "the write went before only {overtaken}");
    });
}

#[test]
fn a_lease_and_a_stored_answer_belong_to_one_user() {
    block_on(async {
        let machine = Machine::with_certificates().await;
        let alice = machine.client("alice").await;
        let bob = machine.client("bob").await;
        let lease = LeaseId(7);
        let options = ChangeOptions::default();
        bob.router()
            .command(Command::Grant { lease, ttl: Millis(60_000), key: None }, options.clone())
            .await
            .unwrap();
        let attach = Put::of("app/k".into(), "v".into()).with_lease(lease);
        let attach = Txn::of([Operation::Put(attach)]);
        bob.router().txn(attach.clone()).await.unwrap();

        let denials = [
            denial(alice.router().txn(attach).await),
            denial(Leases::new(alice.router()).revoke(lease, ChangeOptions::default()).await),
            denial(Leases::new(alice.router()).keep_alive(lease, SHORT_TIMEOUT).await),
        ];
        assert!(denials.iter().all(|it| matches!(it, Denial::NoPermission { .. })), "{denials:?}");
        assert_eq!(Leases::new(alice.router()).list(None, SHORT_TIMEOUT).await.unwrap().len(), 0);
        assert_eq!(Leases::new(bob.router()).list(None, SHORT_TIMEOUT).await.unwrap().len(), 1);
        Leases::new(bob.router()).revoke(lease, ChangeOptions::default()).await.unwrap();

        let root = machine.client("root").await;
        root.write("secret", "of root").await.unwrap();
        let again = options.token(root.router().token(SHORT_TIMEOUT).await.unwrap());
        let answer = root.router().txn_with(Txn::get("secret"), again.clone()).await;
        assert!(format!("{answer:?}").contains("of root"), "{answer:?}");
        let stolen = alice.router().txn_with(Txn::get("app/k"), again).await;
        assert!(!format!("{stolen:?}").contains("of root"), "{stolen:?}");
    });
}

#[test]
fn the_stored_answers_of_one_user_fill_neither_the_store_nor_the_memory() {
    block_on(async {
        let machine = Machine::with_certificates().await;
        machine.run_ok("root", &["settings", "set", "state_bytes_max", "16MiB"]);
        let bob = machine.client("bob").await;
        bob.write("app/large", large_value()).await.unwrap();
        for _ in 0..200 {
            // Each client has its own session, and none confirms that it received its response.
            machine.client("alice").await.router().txn(Txn::get("app/large")).await.unwrap();
        }
        bob.write("app/k", "v").await.unwrap();
        let status =
            Operator::new(bob.router()).status_of(&machine.node, SHORT_TIMEOUT).await.unwrap();
        assert!((32 << 20..80 << 20).contains(&status.memory.sessions), "{:?}", status.memory);
    });
}

#[test]
fn the_unread_responses_of_one_etcd_user_fail_no_put_of_another() {
    block_on(async {
        let machine = Machine::with_passwords().await;
        machine.client("bob").await.write("app/large", large_value()).await.unwrap();
        let [alice, bob] = ["alice", "bob"].map(|user| web::token(&machine.etcd, user, PASSWORD));
        let before = rss_anon_bytes(machine.pid());
        let get = serde_json::json!({ "request_range": web::key("app/large") });
        let put = serde_json::json!({ "request_put": web::key("app/hers") });
        let txn = serde_json::json!({ "success": [put, get, get, get, get] });
        let mut unread = Vec::new();
        let mut most = before;
        for _ in 0..30 {
            for _ in 0..5 {
                let mut connection = Connection::open(&machine.etcd);
                connection.send_etcd("kv/txn", &alice, &txn);
                unread.push(connection);
            }
            let (code, text) = web::etcd(&machine.etcd, "kv/put", &bob, &web::key("app/his"));
            assert_eq!(code, 200, "{text}");
            most = most.max(rss_anon_bytes(machine.pid()));
        }
        assert!(most - before < GROWTH_BYTES_MAX, "it grew by {} bytes", most - before);
    });
}

#[test]
fn the_keys_of_etcd_watches_count_for_their_user() {
    block_on(async {
        let machine = Machine::with_passwords().await;
        let alice = web::token(&machine.etcd, "alice", PASSWORD);
        // A setting limits the length of a key, but not the length of a range's end key.
        let mut create = web::key("app/");
        create["range_end"] = web::key(&format!("app/{}", "x".repeat(2 << 20)))["key"].take();
        let mut open = Vec::new();
        let refusal = loop {
            // If only the size of her requests were counted, Alice could have 23 watches.
            assert!(open.len() < 16, "she has {} watches with keys of 2 MiB", open.len());
            let mut connection = Connection::open(&machine.etcd);
            connection.send_etcd("watch", &alice, &serde_json::json!({ "create_request": create }));
            let line = connection.line_with(&["{"]);
            if !line.contains("created") || line.contains("canceled") {
                break line;
            }
            open.push(connection);
        };
        assert!(open.len() >= 4 && refusal.contains("too m"), "{}: {refusal}", open.len());
        let bob = web::token(&machine.etcd, "bob", PASSWORD);
        assert_eq!(web::etcd(&machine.etcd, "kv/put", &bob, &web::key("app/his")).0, 200);
    });
}

#[test]
fn those_who_wait_for_an_etcd_lock_do_not_keep_its_queue() {
    block_on(async {
        let machine = Machine::with_passwords().await;
        let client = machine.client("alice").await;
        let lease = async |id| {
            let grant = Command::Grant { lease: LeaseId(id), ttl: Millis(600_000), key: None };
            client.router().command(grant, ChangeOptions::default()).await.unwrap();
            LeaseId(id)
        };
        for id in 1..=8 {
            let put = Put::of(format!("app/lock/{id}").into(), large_value());
            let put = put.with_lease(lease(id).await);
            client.router().txn(Txn::of([Operation::Put(put)])).await.unwrap();
        }
        let alice = web::token(&machine.etcd, "alice", PASSWORD);
        let before = rss_anon_bytes(machine.pid());
        let mut waiters = Vec::new();
        for id in 100..120 {
            let name = &web::key("app/lock")["key"];
            let lock = serde_json::json!({ "name": name, "lease": lease(id).await.0 });
            let mut connection = Connection::open(&machine.etcd);
            connection.send_etcd("lock/lock", &alice, &lock);
            waiters.push(connection);
            machine.has_watchers(2 * waiters.len()).await;
        }
        let grown = rss_anon_bytes(machine.pid()).saturating_sub(before);
        assert!(grown < 64 << 20, "it grew by {grown} bytes");
    });
}
