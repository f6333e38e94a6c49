//! Clients that reach their cluster through one forwarded port.

use std::process::{Command, Output};
use std::time::Duration;

use futures::future::join_all;
use quorate_client::Client;
use quorate_client::router::LockQueue;
use quorate_harness::{
    Daemon, Fleet, Outside, problems_of_cluster, quorate, stderr, stdout, succeeds, until,
    wait_until,
};
use quorate_protocol::view::node_beside;
use serde_json::Value as Json;

use super::cluster::Cluster;

fn command(fleet: &Fleet, tunnel: &str, line: &str) -> Command {
    let mut command = quorate(fleet.dir(), &line.split(' ').collect::<Vec<_>>());
    command.env("QUORATE_SERVER", tunnel);
    command
}

fn json(output: &Output) -> Json {
    serde_json::from_str(&stdout(output)).unwrap_or_else(|_| panic!("{output:?}"))
}

#[test]
fn commands_work_through_one_port_with_tls_users_and_shards() {
    let mut outside = Outside::create();
    let cluster = Cluster::apart_with_tls(2, &["root"]);
    cluster.run_ok(&["user", "add", "root", "--certificate"]);
    cluster.join(2);
    cluster.move_prefix("app/2/", 2);
    let root = cluster.certificates("root").unwrap();
    let server = &cluster.fleet(1).addresses[0];
    let authority = cluster.dir().join("authority");
    std::fs::create_dir(&authority).unwrap();
    std::fs::copy(root.join("ca.pem"), authority.join("ca.pem")).unwrap();

    for (round, port) in [server.clone(), node_beside(server).unwrap()].iter().enumerate() {
        let tunnel = outside.forward(port);
        let fleet = cluster.fleet(1);
        let as_root = |line: &str| {
            let mut command = command(fleet, &tunnel, line);
            succeeds(command.env("QUORATE_TLS", &root).env("QUORATE_NEW_PASSWORD", "open sesame"))
        };
        let as_user = |line: &str, password: &str| {
            let mut command = command(fleet, &tunnel, line);
            command.env("QUORATE_TLS", &authority).env("QUORATE_USER", format!("user{round}"));
            command.env("QUORATE_PASSWORD", password).output().unwrap()
        };
        outside.run(|| {
            as_root(&format!("user add user{round}"));
            as_root("role allow app app/");
            as_root(&format!("user grant user{round} app"));
            for key in ["app/1/k", "app/2/k"] {
                let written = as_user(&format!("write {key} {round}"), "open sesame");
                assert!(written.status.success(), "{written:?}");
                assert_eq!(as_root(&format!("read {key}")).trim(), round.to_string());
                as_root(&format!("read {key} --level stale"));
            }
            assert!(stderr(&as_user("read app/2/k", "wrong")).contains("wrong user or password"));
            assert_eq!(as_user("write secret 1", "open sesame").status.code(), Some(3));
            assert_eq!(as_root("list app/ --count").trim(), "2");
            as_root(&format!("read app/1/k --via {tunnel}"));
            as_root(&format!("read app/1/k --via {}", node_beside(server).unwrap()));
            as_root("lock app/2/lock -- true");
            as_root(&format!("backup backup-{round}"));
            as_root(&format!("settings set key_bytes_max {}B", 1_000 + round));
            as_root(&format!("shard move 2 --prefix moved/{round}/"));
            as_root("shard list");
            let doctor = command(fleet, &tunnel, "doctor").env("QUORATE_TLS", &root).output();
            let found = stdout(&doctor.unwrap());
            assert!(
                found.contains("all shards are available (2 in total)")
                    && problems_of_cluster(&found).is_empty(),
                "{found}"
            );
            let status: Json = serde_json::from_str(&as_root("status --json")).unwrap();
            assert_eq!(status["serves"], true, "{status}");
        });
    }
}

#[test]
fn status_and_a_failover_work_through_one_port() {
    let mut outside = Outside::create();
    let mut fleet = Fleet::founded(3);
    let coordinator = fleet.coordinator();
    let tunnel = outside.forward(&fleet.addresses[(coordinator + 1) % 3]);
    let run = |fleet: &Fleet, line: &str| {
        let mut command = command(fleet, &tunnel, line);
        outside.run(|| command.output().unwrap())
    };
    let status = run(&fleet, "status --json");
    assert!(status.status.success() && json(&status)["may_lose"] == 1, "{status:?}");
    assert!(run(&fleet, "write k 1").status.success());
    fleet.kill(coordinator);
    let written = run(&fleet, "write k 2");
    assert!(written.status.success(), "{written:?}");
    assert_eq!(stdout(&run(&fleet, "read k")).trim(), "2");
    wait_until("status shows that a machine is down", || {
        let status = run(&fleet, "status");
        status.status.code() == Some(7) && stdout(&status).contains("1 machine is down")
    });
    let removed = run(&fleet, &format!("machine remove {}", fleet.addresses[coordinator]));
    assert!(stderr(&removed).contains("is removed"), "{removed:?}");
}

#[test]
fn a_slow_tunnel_does_not_look_like_an_outage() {
    let mut outside = Outside::create();
    let fleet = Fleet::founded(3);
    let server = &fleet.addresses[0];
    for port in [server.clone(), node_beside(server).unwrap()] {
        let tunnel = outside.forward_slowly(&port, Duration::from_millis(200));
        let mut status = command(&fleet, &tunnel, "status --json");
        let status = outside.run(|| status.output().unwrap());
        assert!(status.status.success() && json(&status)["may_lose"] == 1, "{status:?}");
    }
}

#[test]
fn another_cluster_at_an_advertised_address_gets_no_request() {
    for (args, relays) in [(&[][..], true), (&["--no-relay"], false)] {
        let mut outside = Outside::create();
        let mut fleet = Fleet::new(1);
        fleet.start(0, 1, args);
        fleet.wait_whole(1);
        let address = &fleet.addresses[0];
        let tunnel = outside.forward(&fleet.addresses[0]);
        outside.run(|| {
            let serve = ["serve", "--listen", address, "--data", "local"];
            let log = fleet.dir().join("log-local");
            let _local = Daemon::started(&mut quorate(fleet.dir(), &serve), log);
            succeeds(&mut command(&fleet, address, "write local yes --timeout 30s"));

            let written =
                command(&fleet, &tunnel, "write remote yes --timeout 3s").output().unwrap();
            assert_eq!(written.status.code(), Some(if relays { 0 } else { 5 }), "{written:?}");
            assert_eq!(succeeds(&mut command(&fleet, address, "list --keys")).trim(), "local");
        });
        assert_eq!(fleet.run_ok(&["list", "--keys"]).trim(), if relays { "remote" } else { "" });
    }
}

#[test]
fn without_a_relay_a_healthy_cluster_gets_no_destructive_advice() {
    let mut outside = Outside::create();
    let mut fleet = Fleet::new(3);
    (0..3).for_each(|machine| fleet.start(machine, 3, &["--no-relay"]));
    fleet.wait_whole(3);
    for address in &fleet.addresses {
        let tunnel = outside.forward(address);
        for line in ["status", "doctor"] {
            let mut command = command(&fleet, &tunnel, line);
            let output = outside.run(|| command.output().unwrap());
            let said = stdout(&output) + &stderr(&output);
            let advice = ["quorum is lost", "machine remove", "machine replace", "quorate recover"];
            assert!(!advice.iter().any(|words| said.contains(words)), "{said}");
            assert!(!output.status.success(), "this client can do nothing: {said}");
        }
    }
}

#[test]
fn the_traffic_of_a_lock_grows_linearly_with_its_waiters() {
    const WAITERS: u64 = 300;
    const EARLY: u64 = 60;
    const BYTES_PER_WAITER_MAX: u64 = 5_000;
    let mut outside = Outside::create();
    let fleet = Fleet::founded(1);
    let tunnel = outside.forward(&fleet.addresses[0]);
    let take_turns = async || {
        let client = Client::connect([&tunnel]).await.unwrap();
        let turn = async |_| {
            let lock = client.lock("lock", Duration::from_secs(600)).await.unwrap();
            // If two waiters held the lock at once, one of them would find the key.
            assert_eq!(client.read("held").await.unwrap(), None);
            client.write("held", "").await.unwrap();
            client.delete("held").await.unwrap();
            lock.unlock().await.unwrap();
        };
        // Most waiters arrive together, at a queue that is long enough for the client to follow its changes.
        let holder = client.lock("lock", Duration::from_secs(600)).await.unwrap();
        let late = async {
            let queue = LockQueue::named(client.router(), "lock");
            until("the first waiters are queued", async || {
                match queue.read().await.unwrap().0.len() {
                    length if length as u64 > EARLY => Ok(()),
                    length => Err(format!("the queue has {length} keys")),
                }
            })
            .await;
            tokio::join!(join_all((EARLY..WAITERS).map(turn)), holder.unlock()).1.unwrap();
        };
        tokio::join!(join_all((0..EARLY).map(turn)), late);
    };
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    outside.run(|| runtime().block_on(take_turns()));
    let bytes = outside.forwarded_bytes() / WAITERS;
    assert!(bytes < BYTES_PER_WAITER_MAX, "{bytes} bytes for each waiter");
}
