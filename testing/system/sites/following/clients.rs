//! A client that knows only the address of an observer.

use std::time::Duration;

use quorate_client::router::command::{Range, Txn};
use quorate_client::router::{
    ChangeOptions, Changes, Cursors, Leases, Level, ReadOptions, held_condition,
};
use quorate_client::{Client, Delivery, Value};
use quorate_harness::{Fleet, TIMEOUT};
use quorate_protocol::ids::NodeId;

use crate::sites::observers::{Observer, signal};

/// A TTL so long that no lease expires by accident.
const TTL: Duration = Duration::from_secs(120);

fn at(level: Level) -> ReadOptions {
    ReadOptions::default().level(level).timeout(TIMEOUT)
}

fn machine_of(fleet: &Fleet, node: NodeId) -> usize {
    let status = fleet.status();
    let mut nodes = status["nodes"].as_array().unwrap().iter();
    let pid = &nodes.find(|it| it["id"] == node.0).expect("the status lists it")["pid"];
    (0..fleet.addresses.len()).find(|machine| *pid == fleet.pid(*machine)).unwrap()
}

#[tokio::test]
async fn a_client_needs_only_the_address_of_an_observer() {
    let fleet = Fleet::founded(1);
    let observer = Observer::of(&fleet, &[]);
    let client = Client::connect([&observer.address]).await.unwrap();
    let direct = Client::connect(&fleet.addresses).await.unwrap();

    let written = client.router().txn(Txn::put("a", "1")).await.unwrap();
    assert!(written.by.is_observer());
    let written = written.result.revision;
    assert_eq!(direct.read("a").await.unwrap(), Some("1".into()));
    let stale =
        client.router().query(Txn::get("a"), at(Level::Stale).at_least(written)).await.unwrap();
    assert!(stale.by.is_observer() && stale.heard_ms_ago.is_some(), "{stale:?}");

    // The observer lags slightly, but a majority read through it must still return the newest value.
    let mut changes = Changes::new(client.router(), Range::Key("b".into()), written);
    let values: Vec<Value> = (0..30).map(|n| n.to_string().into()).collect();
    for (value, nearby) in values.iter().zip([false, true].into_iter().cycle()) {
        direct.write("b", value.clone()).await.unwrap();
        let read = client
            .router()
            .query(Txn::get("b"), at(Level::Linearizable).nearby(nearby))
            .await
            .unwrap();
        assert!(read.by.is_observer());
        assert_eq!(read.value(), Some(value));
    }
    let mut watched = Vec::new();
    while watched.len() < values.len() {
        watched.extend(changes.next().await.unwrap().into_iter().map(|it| it.item.unwrap().value));
    }
    assert_eq!(watched, values);

    // A retry gets the first answer.
    let token = client.router().token(TIMEOUT).await.unwrap();
    let first = client
        .router()
        .txn_with(Txn::put("c", "1"), ChangeOptions::default().token(token.clone()))
        .await;
    let again =
        client.router().txn_with(Txn::put("c", "1"), ChangeOptions::default().again(token)).await;
    assert_eq!(first.unwrap().entry_id, again.unwrap().entry_id);

    let lock = client.lock("door", TTL).await.unwrap();
    assert!(direct.try_lock("door", TTL, Duration::ZERO).await.unwrap().is_none());
    let guarded = Txn {
        compares: vec![held_condition(lock.key().clone(), lock.token())],
        ..Txn::put("d", "1")
    };
    assert!(client.router().txn(guarded.clone()).await.unwrap().result.succeeded);
    lock.unlock().await.unwrap();
    assert!(!client.router().txn(guarded).await.unwrap().result.succeeded);

    let name = "counter";
    let range = Range::Key("visit".into());
    let mut reader = client.cursor(name, range.into(), TTL).await.unwrap().with_events();
    let visit = direct.router().txn(Txn::publish("visit", "1")).await.unwrap().result.revision;
    let delivery = reader.next().await.unwrap();
    assert!(matches!(delivery, Delivery::Changes { revision, .. } if revision == visit));
    reader.done();
    reader.commit().await.unwrap();
    assert!(Cursors::new(direct.router()).list(TIMEOUT).await.unwrap()[0].cursor.revision >= visit);

    assert_eq!(observer.run_ok(&["read", "a"]), "1\n");
}

#[tokio::test]
async fn a_client_of_an_observer_goes_on_when_the_coordinator_dies_or_hangs() {
    let mut fleet = Fleet::founded(3);
    let observer = Observer::of(&fleet, &[]);
    let client = Client::connect([&observer.address]).await.unwrap();
    let lease = client.lease(TTL).await.unwrap();
    let start = client.write("count", "0").await.unwrap();
    let mut changes = Changes::new(client.router(), Range::Key("count".into()), start);
    let mut count = 0;
    let mut expect_progress = async || {
        for _ in 0..5 {
            count += 1;
            let value = Value::from(count.to_string());
            let options = ChangeOptions::default().timeout(TIMEOUT);
            client.router().txn_with(Txn::put("count", value.clone()), options).await.unwrap();
            let read =
                client.router().query(Txn::get("count"), at(Level::Linearizable)).await.unwrap();
            assert_eq!(read.value(), Some(&value));
            // The watch sees exactly one change for each write, so no retried write was executed twice.
            let watched = changes.next().await.unwrap();
            let watched: Vec<_> = watched.into_iter().map(|it| it.item.unwrap().value).collect();
            assert_eq!(watched, [value]);
        }
        assert!(
            Leases::new(client.router()).keep_alive(lease.id(), TIMEOUT).await.unwrap().is_some()
        );
    };

    let killed = fleet.coordinator();
    fleet.kill(killed);
    expect_progress().await;
    fleet.start(killed, 3, &[]);
    fleet.wait_whole(3);

    let paused = fleet.pid(fleet.coordinator());
    signal(paused, "STOP");
    expect_progress().await;
    signal(paused, "CONT");
    expect_progress().await;
}

#[test]
fn an_observer_spares_the_coordinator_and_leaves_a_source_that_hangs() {
    let fleet = Fleet::founded(3);
    let mut observer = Observer::new(fleet.dir(), &fleet.addresses[fleet.coordinator()], &[]);
    observer.start();
    observer.wait_current();
    let mut source = None;
    observer.wait_for_report("it follows a node that does not coordinate", |report| {
        source = report.source;
        source.is_some_and(|node| machine_of(&fleet, node) != fleet.coordinator())
    });

    signal(fleet.pid(machine_of(&fleet, source.unwrap())), "STOP");
    fleet.run_ok(&["write", "k", "v", "--timeout", "60s"]);
    assert_eq!(observer.run_ok(&["read", "k", "--timeout", "60s"]), "v\n");
    observer
        .wait_for_report("it has another source", |it| it.source.is_some() && it.source != source);
}
