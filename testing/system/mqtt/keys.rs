//! Tests that MQTT topics are keys, so that key commands such as `read` and `write` can read and publish messages.

use std::num::NonZeroU16;

use quorate_admin::Operator;
use quorate_client::router::Leases;
use quorate_harness::mqtt_client::{Client, clean, persistent};
use quorate_harness::{TIMEOUT, stderr, wait_until};
use quorate_mqtt::core::Version;
use rmqtt_codec::types::{Publish, QoS};
use rmqtt_codec::v5::Packet;

use super::brokers::Brokers;

#[tokio::test]
async fn read_shows_the_retained_message() {
    let brokers = Brokers::start(1);
    let read = ["read", "mqtt/lamp/state"];
    let mut lamp = Client::connect(&brokers.addresses[0], Version::V3, clean("lamp")).await;
    lamp.publish("lamp/state", "on", true).await;
    lamp.publish("lamp/state", "not retained", false).await;
    assert_eq!(brokers.fleet.run_ok(&read).trim(), "on");
    // The broker's own keys are not listed anywhere, not even among the keys of its lease.
    let client = quorate_client::Client::connect(&brokers.fleet.addresses).await.unwrap();
    let lease = Leases::new(client.router()).list(None, TIMEOUT).await.unwrap()[0].lease;
    assert_eq!(Leases::new(client.router()).list(Some(lease), TIMEOUT).await.unwrap()[0].keys, []);
    lamp.publish("lamp/state", "", true).await;
    assert_eq!(brokers.fleet.run(&read).status.code(), Some(1));
}

#[tokio::test]
async fn write_publishes_a_retained_message_and_delete_an_empty_one() {
    let Brokers { fleet, addresses } = &Brokers::start(1);
    fleet.run_ok(&["write", "mqtt/lamp/set", "first"]);
    for connect in [clean("clean"), persistent("stored")] {
        let mut lamp = Client::connect(&addresses[0], Version::V5, connect).await;
        lamp.subscribe("#", QoS::ExactlyOnce).await;
        let retained = lamp.message().await;
        assert_eq!(
            (&retained.payload[..], retained.retain, retained.qos),
            (&b"first"[..], true, QoS::AtLeastOnce)
        );
        // These keys are not topics.
        for key in ["other/lamp/set", "mqtt/lamp/#", "mqtt/"] {
            fleet.run_ok(&["write", key, "never"]);
        }
        fleet.run_ok(&["delete", "mqtt/lamp/set"]);
        fleet.run_ok(&["write", "mqtt/lamp/set", "first"]);
        for payload in ["", "first"] {
            let message = lamp.message().await;
            assert_eq!((&*message.topic, &message.payload[..]), ("lamp/set", payload.as_bytes()));
        }
    }
}

#[tokio::test]
async fn the_prefix_is_fixed_by_the_first_device() {
    let mut brokers = Brokers::start(1);
    brokers.fleet.run_ok(&["settings", "set", "mqtt_prefix", "home/"]);
    // Restart the machine, because a running node receives the setting only after a delay.
    brokers.fleet.kill(0);
    brokers.restart(0, &[]);
    brokers.fleet.wait_whole(1);
    let mut lamp = Client::connect(&brokers.addresses[0], Version::V5, clean("lamp")).await;
    lamp.publish("lamp", "on", true).await;
    assert_eq!(brokers.fleet.run_ok(&["read", "home/lamp"]).trim(), "on");
    let refused = brokers.fleet.run(&["settings", "set", "mqtt_prefix", "other/"]);
    assert!(stderr(&refused).contains("permanently set to 'home/'"));

    // Reset the setting to its default, without the check that the command makes.
    let client = quorate_client::Client::connect(&brokers.fleet.addresses).await.unwrap();
    Operator::new(client.router()).set_setting("mqtt_prefix", "mqtt/", TIMEOUT).await.unwrap();
    brokers.fleet.kill(0);
    brokers.restart(0, &[]);
    brokers.fleet.wait_whole(1);
    let mut lamp = Client::connect(&brokers.addresses[0], Version::V5, clean("lamp")).await;
    lamp.publish("lamp", "off", true).await;
    assert_eq!(brokers.fleet.run_ok(&["read", "home/lamp"]).trim(), "off");
}

#[tokio::test]
async fn a_recovery_from_a_backup_keeps_the_prefix_and_the_queued_messages_of_a_session() {
    let old = Brokers::start(1);
    old.fleet.run_ok(&["settings", "set", "mqtt_prefix", "iot/"]);
    let session = || persistent("valve");
    let mut valve = Client::connect(&old.addresses[0], Version::V5, session()).await;
    valve.subscribe("valve", QoS::AtLeastOnce).await;
    valve.disconnect().await;
    let mut sender = Client::connect(&old.addresses[0], Version::V5, clean("sender")).await;
    sender.publish("valve", "close", false).await;
    wait_until("the message is queued", || old.fleet.status()["mqtt"]["log_messages"] == 1);
    old.fleet.run_ok(&["backup", "backup"]);

    let new = Brokers::start(1);
    new.fleet.run_ok(&[
        "recover",
        "--yes",
        "--from",
        old.fleet.dir().join("backup").to_str().unwrap(),
    ]);
    assert_eq!(new.fleet.run_ok(&["settings", "get", "mqtt_prefix"]), "iot/\n");
    let mut valve = Client::connect(&new.addresses[0], Version::V5, session()).await;
    assert_eq!(valve.message().await.payload, "close");
}

/// Returns whether the session `valve` is marked, after the router of a recovered cluster has queued a message.
async fn is_marked(brokers: &Brokers) -> bool {
    let mut sender = Client::connect(&brokers.addresses[0], Version::V5, clean("sender")).await;
    sender.publish("valve", "close", false).await;
    let listed = || brokers.fleet.run_ok(&["device", "list", "--json"]);
    wait_until("the message is queued", || listed().contains(r#""waiting_messages":1"#));
    listed().contains(r#""may_have_lost":true"#)
}

#[tokio::test]
async fn a_recovery_marks_the_sessions_only_if_a_message_may_be_lost() {
    let mut old = Brokers::start(1);
    let mut valve = Client::connect(&old.addresses[0], Version::V5, persistent("valve")).await;
    valve.subscribe("valve", QoS::AtLeastOnce).await;
    valve.disconnect().await;
    old.fleet.run_ok(&["backup", "backup"]);
    let recover = |from: &std::path::Path| {
        let new = Brokers::start(1);
        new.fleet.run_ok(&["recover", "--yes", "--from", from.to_str().unwrap()]);
        new
    };
    old.fleet.kill(0);
    let data = old.fleet.dir().join("data-0");
    let both = [recover(&old.fleet.dir().join("backup")), recover(&data)];

    // No gateway runs, so this message is not queued.
    old.fleet.start(0, 1, &[]);
    old.fleet.run_ok(&["publish", "mqtt/valve", "open"]);
    old.fleet.run_ok(&["write", "later", ""]);
    old.fleet.kill(0);
    let lossy = recover(&data);
    assert!(!is_marked(&both[0]).await && !is_marked(&both[1]).await);
    assert!(is_marked(&lossy).await);
}

#[tokio::test]
async fn a_packet_id_that_was_in_flight_during_a_backup_is_free_after_the_recovery() {
    let old = Brokers::start(1);
    let send = async |brokers: &Brokers, payload: &'static str| {
        let mut meter =
            Client::connect(&brokers.addresses[0], Version::V5, persistent("meter")).await;
        let publish = Publish {
            dup: false,
            retain: true,
            qos: QoS::ExactlyOnce,
            topic: "meter".into(),
            packet_id: NonZeroU16::new(1),
            payload: payload.into(),
            properties: None,
        };
        let answer = meter.ask(Packet::Publish(Box::new(publish))).await;
        assert!(matches!(answer, Some(Packet::PublishReceived(_))), "{answer:?}");
    };
    send(&old, "old").await;
    old.fleet.run_ok(&["backup", "backup"]);
    let new = Brokers::start(1);
    new.fleet.run_ok(&[
        "recover",
        "--yes",
        "--from",
        old.fleet.dir().join("backup").to_str().unwrap(),
    ]);
    send(&new, "new").await;
    assert_eq!(new.fleet.run_ok(&["read", "mqtt/meter"]), "new\n");
}
