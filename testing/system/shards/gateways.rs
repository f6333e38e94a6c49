//! The etcd port, the MQTT gateway and the sink each serve one shard.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::process::Command;
use std::sync::Arc;

use quorate_client::Error;
use quorate_client::router::ReadOptions;
use quorate_client::router::command::{CommandError, Range};
use quorate_gateway::{Delivery, Feed, Subscriber, WatchId};
use quorate_harness::postgres::Postgres;
use quorate_harness::{TIMEOUT, free_pairs, stderr, wait_until};
use quorate_transport::admission::budget::Budget;

use super::cluster::Cluster;
use super::commands::{fails, ok, two_shards};

/// The next deliveries: for each watch, whether it has ended with `Compacted`.
async fn next(subscriber: &mut Subscriber<()>, count: usize) -> Vec<(WatchId, bool)> {
    let mut all = Vec::new();
    while all.len() < count {
        tokio::time::timeout(TIMEOUT, subscriber.ready()).await.unwrap();
        all.extend(subscriber.take().await.into_iter().map(|delivery| match delivery {
            Delivery::Changes(id, _) => (id, false),
            Delivery::Ended(id, Error::Compacted { .. }) => (id, true),
            Delivery::Ended(_, error) => panic!("{error}"),
        }));
    }
    all
}

#[test]
fn a_move_ends_the_watches_of_a_gateway_that_it_touches_and_no_others() {
    let cluster = Cluster::start(2, 1);
    let own = cluster.operator.shard(1);
    let feed = Feed::<()>::new(own.router().clone());
    let running = feed.clone();
    cluster.runtime.spawn(async move { running.run().await });
    let mut subscriber =
        Subscriber::new(feed, own.router().clone(), &Arc::new(Budget::new(1 << 20)));
    let options = ReadOptions::default();
    let prefix = |text: &str| Range::prefix(&text.into());
    let before = cluster.block_on(async {
        subscriber.add(1, prefix("a/"), None, options).await.unwrap();
        subscriber.add(2, Range::Key("compact_rev_key".into()), None, options).await.unwrap();
        subscriber.add(3, prefix("c"), None, options).await.unwrap()
    });
    cluster.move_prefix("co", 2);
    cluster.block_on(async {
        assert_eq!(next(&mut subscriber, 1).await, [(3, true)]);
        for (id, key) in [(1, "a/k"), (2, "compact_rev_key")] {
            own.write(key, "v").await.unwrap();
            assert_eq!(next(&mut subscriber, 1).await, [(id, false)]);
        }
        let refused = subscriber.add(4, prefix("c"), None, options).await;
        assert!(matches!(refused, Err(Error::Failed(CommandError::Moved(_)))), "{refused:?}");
        cluster.client(2).write("cow", "unseen").await.unwrap();
    });
    // The range has moved back, but this shard's history lacks a change that was made elsewhere.
    cluster.move_prefix("co", 1);
    cluster.block_on(async {
        subscriber.add(5, prefix("c"), Some(before), options).await.unwrap();
        assert_eq!(next(&mut subscriber, 1).await, [(5, true)]);
        subscriber.add(6, prefix("c"), None, options).await.unwrap();
        own.write("cow", "seen").await.unwrap();
        assert_eq!(next(&mut subscriber, 1).await, [(6, false)]);
    });
}

/// Connects with MQTT 3.1.1, and publishes a retained message `v` under `t`.
fn publish(address: &str) -> TcpStream {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream.write_all(b"\x10\x0d\0\x04MQTT\x04\x02\0\0\0\x01d\x33\x06\0\x01t\0\x01v").unwrap();
    stream
}

#[test]
fn etcd_serves_its_own_shard_and_mqtt_only_the_first() {
    let [etcd, mqtt] = [(); 2].map(|()| free_pairs::<2>().map(|port| format!("127.0.0.1:{port}")));
    let cluster = Cluster::apart_with(2, |shard| {
        let at = shard as usize - 1;
        ["--etcd", &etcd[at], "--mqtt", &mqtt[at]].map(String::from).to_vec()
    });
    cluster.join(2);
    cluster.move_prefix("b/", 2);
    for range in ["--prefix mqtt/", "--prefix mqtt/lamp/", "--to mqtt/x"] {
        let line = format!("shard move 2 {range}");
        fails(&cluster, &Vec::from_iter(line.split(' ')), 3, "must stay on shard 1");
    }
    let advice =
        "`quorate shard move 2 --from m --to mqtt/` and `quorate shard move 2 --from mqtt0 --to n`";
    fails(&cluster, &["shard", "move", "2", "--prefix", "m"], 3, advice);
    ok(&cluster, "shard move 2 --from m --to mqtt/");
    fails(&cluster, &["settings", "set", "mqtt_prefix", "b/"], 3, "shard 2 owns keys");
    // An earlier release allowed this move.
    cluster.move_prefix("mqtt/", 2);

    let _refused = [publish(&mqtt[0]), publish(&mqtt[1])];
    wait_until("the gateways say why they refuse", || {
        cluster.fleet(1).log(0).contains("shard move 1 --prefix mqtt/")
            && cluster.fleet(2).log(0).contains("connect them to the machines of shard 1")
    });
    let status = quorate_harness::stdout(&cluster.fleet(1).run(&["status"]));
    assert!(status.contains("[mqtt_prefix_moved]"), "{status}");
    cluster.move_prefix("mqtt/", 1);
    let mut answers = [0; 8];
    // The gateway polls for its prefix, and refuses devices until it has seen the move.
    wait_until("a device is accepted", || publish(&mqtt[0]).read_exact(&mut answers).is_ok());
    assert_eq!(answers, *b"\x20\x02\0\0\x40\x02\0\x01");
    assert_eq!(ok(&cluster, "read mqtt/t"), "v\n");
    fails(&cluster, &["shard", "move", "2", "--prefix", "mqtt/"], 3, "must stay on shard 1");

    let etcdctl = |shard: usize, line: &str| {
        let mut command = Command::new("etcdctl");
        command.env("ETCDCTL_API", "3").args(["--endpoints", &etcd[shard - 1]]);
        command.args(line.split(' ')).output()
    };
    let put = etcdctl(2, "put b/k v").expect("this test needs etcdctl");
    assert!(put.status.success(), "{}", stderr(&put));
    // A Kubernetes API server checks the health of each shard, and compacts it.
    let status = etcdctl(2, "put b/k v --write-out json").unwrap();
    let status: serde_json::Value = serde_json::from_slice(&status.stdout).unwrap();
    for line in
        ["get /registry/health".to_owned(), format!("compact {}", status["header"]["revision"])]
    {
        let output = etcdctl(2, &line).unwrap();
        assert!(output.status.success(), "{line}: {}", stderr(&output));
    }
    for line in ["get b/k", "put b/k v", "get --prefix b", "watch b/k"] {
        let said = stderr(&etcdctl(1, line).unwrap());
        assert!(said.contains("belongs to shard 2"), "{line}: {said}");
    }
    for shard in [1, 2] {
        assert!(etcdctl(shard, &format!("put compact_rev_key {shard}")).unwrap().status.success());
    }
    assert_eq!(etcdctl(1, "get compact_rev_key").unwrap().stdout, b"compact_rev_key\n1\n");
}

#[test]
fn a_device_can_be_limited_while_a_shard_is_down() {
    let mut cluster = two_shards();
    ok(&cluster, "device add lamp");
    cluster.fleet_mut(2).kill(0);
    let shown = ok(&cluster, "device limit lamp --connections 3 --timeout 2s --json");
    assert!(shown.contains(r#""connections":3"#) && shown.contains(r#""quotas":null"#), "{shown}");
}

#[test]
fn a_sink_finds_the_shard_of_its_prefix_and_refuses_several() {
    let postgres = Postgres::start();
    let cluster = two_shards();
    // The two halves of the prefix arrive at the second shard at different revisions.
    ok(&cluster, "write s/1 old");
    ok(&cluster, "write s/2 old");
    cluster.move_prefix("s/1", 2);
    let url = postgres.url();
    let sink = ["sink", "postgres", &url, "--once", "--prefix", "s/"];
    fails(&cluster, &sink, 2, "several shards");
    cluster.move_prefix("s/", 2);
    cluster.run_ok(&sink);
    ok(&cluster, "write s/3 new");
    cluster.run_ok(&sink);
    assert_eq!(postgres.query("SELECT key_text FROM current ORDER BY 1"), "s/1\ns/2\ns/3");
    assert_eq!(postgres.query("SELECT count(*) FROM changes"), "1");
}
