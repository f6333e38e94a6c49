//! Tests of delays and expiry. Each test detects that the time has elapsed by waiting for a message that must arrive
//! then.

use std::num::NonZeroU32;

use quorate_harness::mqtt_client::{Client, clean, message, persistent, will};
use quorate_mqtt::core::Version::{V3, V5};
use rmqtt_codec::types::{Publish, QoS};
use rmqtt_codec::v5::{self, DisconnectReasonCode, Packet};

use super::brokers::Brokers;
use super::stored::Stored;

/// A CONNECT whose will has the client's id as its payload.
fn with_will(client_id: &str, delay_s: u32, expiry_s: u32) -> v5::Connect {
    let will = v5::LastWill { will_delay_interval_sec: Some(delay_s), ..will("wills", client_id) };
    v5::Connect {
        last_will: Some(will),
        session_expiry_interval_secs: expiry_s,
        ..persistent(client_id)
    }
}

async fn watch_wills(address: &str) -> Client {
    let mut watcher = Client::connect(address, V5, clean("watcher")).await;
    watcher.subscribe("wills", QoS::AtLeastOnce).await;
    watcher
}

#[tokio::test]
async fn a_will_waits_for_its_delay_or_the_end_of_its_session() {
    let brokers = Brokers::start(1);
    let address = &brokers.addresses[0];
    let stored = Stored::of(&brokers.fleet).await;
    let mut watcher = watch_wills(address).await;
    drop(Client::connect(address, V5, with_will("returns", 3_600, 7_200)).await);
    drop(Client::connect(address, V5, with_will("starts anew", 3_600, 7_200)).await);
    drop(Client::connect(address, V5, with_will("delayed", 1, 3_600)).await);
    assert_eq!(watcher.message().await.payload, "delayed");

    let _back = Client::connect(address, V5, persistent("returns")).await;
    let _anew = Client::connect(address, V5, clean("starts anew")).await;
    assert_eq!(watcher.message().await.payload, "starts anew");
    drop(Client::connect(address, V5, with_will("expires", 3_600, 1)).await);
    assert_eq!(watcher.message().await.payload, "expires");

    stored.wait_until_offline("expires").await;
    for (client_id, is_present) in [("delayed", true), ("expires", false)] {
        let greeting = Client::dial(address, V5).await.unwrap().greet(persistent(client_id)).await;
        assert_eq!(greeting.unwrap().session_present, is_present, "{client_id}");
    }
}

#[tokio::test]
async fn a_message_expires_while_it_waits_or_is_retained() {
    let brokers = Brokers::start(1);
    let address = &brokers.addresses[0];
    let mut away = Client::connect(address, V5, persistent("away")).await;
    away.subscribe("news/#", QoS::AtLeastOnce).await;
    away.disconnect().await;
    let mut watcher = watch_wills(address).await;
    for (topic, expiry_s) in [("news/brief", 1), ("news/lasting", 3_600)] {
        let properties = v5::PublishProperties {
            message_expiry_interval: NonZeroU32::new(expiry_s),
            ..Default::default()
        };
        let publish = Publish {
            retain: true,
            properties: Some(properties),
            ..message(topic, "!", QoS::AtLeastOnce)
        };
        watcher.ask(Packet::Publish(Box::new(publish))).await;
    }
    drop(Client::connect(address, V5, with_will("a second", 1, 3_600)).await);
    watcher.message().await;

    let mut back = Client::connect(address, V5, persistent("away")).await;
    watcher.subscribe("news/#", QoS::AtLeastOnce).await;
    for message in [back.message().await, watcher.message().await] {
        assert_eq!(message.topic, "news/lasting");
        assert!(message.properties.unwrap().message_expiry_interval.unwrap().get() < 3_600);
    }
}

#[tokio::test]
async fn a_silent_device_is_cut_off_and_one_that_pings_is_not() {
    let brokers = Brokers::start(1);
    let address = &brokers.addresses[0];
    let mut watcher = watch_wills(address).await;
    let connect = |client_id| v5::Connect { keep_alive: 1, ..with_will(client_id, 0, 0) };
    let mut pings = Client::connect(address, V3, connect("pings")).await;
    let mut silent = Client::connect(address, V5, connect("silent")).await;
    let ping = async {
        let mut interval = tokio::time::interval(std::time::Duration::from_millis(50));
        while pings.ask(Packet::PingRequest).await == Some(Packet::PingResponse) {
            interval.tick().await;
        }
    };
    tokio::select! {
        () = ping => panic!("a device that pings was cut off"),
        will = watcher.message() => assert_eq!(will.payload, "silent"),
    }
    let reason = v5::Disconnect::new(DisconnectReasonCode::KeepAliveTimeout);
    assert_eq!(silent.next().await, Some(Packet::Disconnect(reason)));
}
