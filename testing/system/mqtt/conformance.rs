//! Tests of packets that the MQTT standard forbids, and of Mosquitto's extension for bridges.

use quorate_harness::free_pair;
use quorate_harness::mqtt_client::{Client, clean};
use quorate_mqtt::core::Version::{V3, V5};
use rmqtt_codec::types::QoS;
use rmqtt_codec::v5::{ConnectAckReason, Disconnect, DisconnectReasonCode, Packet};

use super::brokers::Brokers;
use super::recipes::Mosquitto;

#[tokio::test]
async fn a_connect_is_accepted_only_if_it_is_well_formed() {
    let brokers = Brokers::start(1);
    let accepted = Some(ConnectAckReason::Success);
    let unsupported = Some(ConnectAckReason::UnsupportedProtocolVersion);
    let table: [(&str, _, &[u8], _); 18] = [
        ("a name and a password", V3, b"\0\x04MQTT\x04\xc2\0\0\0\x01c\0\x01u\0\x01p", accepted),
        ("U+0000 in the password", V3, b"\0\x04MQTT\x04\xc2\0\0\0\x01c\0\x01u\0\x01\0", accepted),
        ("U+0000 in the name", V3, b"\0\x04MQTT\x04\x82\0\0\0\x01c\0\x02u\0", None),
        ("U+0000 in the name", V5, b"\0\x04MQTT\x05\x82\0\0\0\0\x01c\0\x02u\0", None),
        ("U+0000 in a property", V5, b"\0\x04MQTT\x05\x02\0\0\x06\x26\0\x01\0\0\0\0\x01c", None),
        ("only a password", V3, b"\0\x04MQTT\x04\x42\0\0\0\x01c\0\x01p", None),
        ("only a password", V5, b"\0\x04MQTT\x05\x42\0\0\0\0\x01c\0\x01p", accepted),
        ("a flag without a name", V3, b"\0\x04MQTT\x04\x82\0\0\0\x01c", None),
        ("a name without a flag", V3, b"\0\x04MQTT\x04\x02\0\0\0\x01c\0\x01u", None),
        ("a name without a flag", V5, b"\0\x04MQTT\x05\x02\0\0\0\0\x01c\0\x01u", None),
        ("a password without a flag", V3, b"\0\x04MQTT\x04\x82\0\0\0\x01c\0\x01u\0\x01p", None),
        ("a will", V5, b"\0\x04MQTT\x05\x06\0\0\0\0\x01c\0\0\x01t\0\0", accepted),
        ("a byte after the will", V5, b"\0\x04MQTT\x05\x06\0\0\0\0\x01c\0\0\x01t\0\0!", None),
        ("a bridge of 3.1.1", V3, b"\0\x04MQTT\x84\x02\0\0\0\x01c", accepted),
        ("a bridge of 3.1", V3, b"\0\x06MQIsdp\x83\x02\0\0\0\x01c", accepted),
        ("the bridge bit in MQTT 5", V3, b"\0\x04MQTT\x85\x02\0\0\0\0\x01c", unsupported),
        ("the level of 3.1", V3, b"\0\x04MQTT\x03\x02\0\0\0\x01c", unsupported),
        ("the name of 3.1", V3, b"\0\x06MQIsdp\x04\x02\0\0\0\x01c", unsupported),
    ];
    let mut wrong = Vec::new();
    for (case, version, body, expected) in table {
        let mut client = Client::dial(&brokers.addresses[0], version).await.unwrap();
        client.send_bytes(&[&[0x10, body.len() as u8], body].concat()).await.unwrap();
        let reason = client.next().await.map(|packet| match packet {
            Packet::ConnectAck(ack) => ack.reason_code,
            other => panic!("{other:?} came instead of CONNACK"),
        });
        if reason != expected {
            wrong.push(format!("{case}, {version:?}: {reason:?}"));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[tokio::test]
async fn a_ping_with_a_body_and_a_property_with_a_null_character_are_malformed() {
    let brokers = Brokers::start(1);
    for bytes in [&b"\xc0\x01!"[..], b"\x82\x0d\0\x01\x06\x26\0\x01\0\0\0\0\x01t\0"] {
        let mut client = Client::connect(&brokers.addresses[0], V5, clean("rude")).await;
        client.send_bytes(bytes).await.unwrap();
        let malformed = Disconnect::new(DisconnectReasonCode::MalformedPacket);
        assert_eq!(client.next().await, Some(Packet::Disconnect(malformed)), "{bytes:?}");
    }
}

#[tokio::test]
async fn a_mosquitto_bridge_with_default_settings_does_not_get_its_own_messages_back() {
    let brokers = Brokers::start(1);
    let address = &brokers.addresses[0];
    let mut here = Client::connect(address, V3, clean("here")).await;
    here.publish("ready", "!", true).await;
    here.subscribe("up", QoS::AtLeastOnce).await;

    let dir = tempfile::tempdir().unwrap();
    let port = free_pair();
    let bridge = format!("connection quorate\naddress {address}\ntopic # both 1\n");
    let _mosquitto = Mosquitto::start(dir.path(), port, &bridge);
    let connect = async |id| Client::connect(&format!("127.0.0.1:{port}"), V3, clean(id)).await;
    let mut there = connect("there").await;
    there.subscribe("#", QoS::AtLeastOnce).await;
    // The retained message arrives once the bridge has subscribed.
    assert_eq!(there.message().await.topic, "ready");

    connect("sensor").await.publish("up", "once", false).await;
    assert_eq!(there.message().await.topic, "up");
    assert_eq!(here.message().await.topic, "up");
    // An echo of the first message would arrive before this one.
    here.publish("down", "kept", true).await;
    assert_eq!(there.message().await.topic, "down");

    let mut late = connect("late").await;
    late.subscribe("down", QoS::AtLeastOnce).await;
    assert!(late.message().await.retain, "the bridge has passed on the retain flag");
}
