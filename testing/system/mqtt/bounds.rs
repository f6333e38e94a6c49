//! Tests each limit of the broker, and the behaviour when it is reached.

use quorate_harness::mqtt_client::{Client, clean, message, persistent, subscribe, will};
use quorate_mqtt::core::PACKET_BYTES_MAX;
use quorate_mqtt::core::Version::{V3, V5};
use rmqtt_codec::types::{Publish, QoS};
use rmqtt_codec::v5::{
    self, ConnectAckReason, DisconnectReasonCode as Reason, Packet, PublishAckReason,
    SubscribeAckReason,
};

use super::brokers::Brokers;
use super::stored::Stored;

#[tokio::test]
async fn a_malformed_or_oversized_packet_ends_only_its_own_connection() {
    let brokers = Brokers::start(1);
    let address = &brokers.addresses[0];
    let mut bystander = Client::connect(address, V5, clean("bystander")).await;
    bystander.subscribe("#", QoS::AtLeastOnce).await;
    let long_topic = [&b"\x30\x84\x08\x04\x01"[..], &[b'a'; 1_025], &[0]].concat();
    let table: [(&[u8], Reason); 10] = [
        (b"\x00\x00", Reason::MalformedPacket),
        (b"\x30\xff\xff\xff\xff", Reason::MalformedPacket),
        (b"\x30\x02\xff\xff", Reason::MalformedPacket),
        (b"\x82\x00", Reason::MalformedPacket),
        (b"\x30\x04\0\x01#\0", Reason::TopicNameInvalid),
        (&long_topic, Reason::TopicNameInvalid),
        (b"\xd0\x00", Reason::ProtocolError),
        (b"\x10\x0e\0\x04MQTT\x05\x02\0\0\0\0\x01c", Reason::ProtocolError),
        // The header alone triggers the rejection. The limits are 1.5 MiB for a PUBLISH, and 128 KiB for any other
        // packet.
        (b"\x30\x80\x80\x60", Reason::PacketTooLarge),
        (b"\x82\x80\x80\x08", Reason::PacketTooLarge),
    ];
    for (bytes, reason) in table {
        for version in [V3, V5] {
            let connect = v5::Connect { last_will: Some(will("will", "gone")), ..clean("rude") };
            let mut rude = Client::connect(address, version, connect).await;
            rude.send_bytes(bytes).await.unwrap();
            let told = (version == V5).then(|| Packet::Disconnect(v5::Disconnect::new(reason)));
            assert_eq!(rude.next().await, told, "{bytes:?}");
            assert_eq!(rude.next().await, None);
            assert_eq!(bystander.message().await.topic, "will");
        }
    }
    // Before CONNECT, the broker closes the connection without a response. The last case is a CONNECT of 16 KiB.
    for bytes in [&b"\xc0\x00"[..], b"\x10\x00", b"\x10\x07\0\x04MQTT\x05", b"\x10\x80\x80\x01"] {
        let mut unauthenticated = Client::dial(address, V3).await.unwrap();
        unauthenticated.send_bytes(bytes).await.unwrap();
        assert_eq!(unauthenticated.next().await, None, "{bytes:?}");
    }
    // A packet of the maximum size is accepted. Its header and topic take 9 bytes.
    let payload = vec![b'x'; PACKET_BYTES_MAX - 9];
    Client::connect(address, V3, clean("polite")).await.publish("t", &payload, false).await;
    assert_eq!(bystander.message().await.payload.len(), payload.len());
}

/// Subscribes to many filters until one is refused. Returns how many were granted.
async fn subscribe_until_refused(client: &mut Client, filter_bytes: usize) -> usize {
    let mut granted = 0;
    loop {
        let mut packet = subscribe("", QoS::AtLeastOnce);
        let options = v5::SubscriptionOptions {
            retain_handling: v5::RetainHandling::NoAtSubscribe,
            ..packet.topic_filters[0].1
        };
        let numbers = granted..granted + 100_000 / (filter_bytes + 100);
        packet.topic_filters =
            numbers.map(|it| (format!("{it:0filter_bytes$}").into(), options)).collect();
        let Some(Packet::SubscribeAck(ack)) = client.ask(Packet::Subscribe(packet)).await else {
            panic!("no SUBACK")
        };
        granted += ack.status.iter().filter(|it| **it == SubscribeAckReason::GrantedQos1).count();
        if ack.status.contains(&SubscribeAckReason::QuotaExceeded) {
            return granted;
        }
        assert!(granted < 20_000, "there is no bound");
    }
}

#[tokio::test]
async fn a_session_has_a_bounded_number_of_subscriptions() {
    let brokers = Brokers::start(1);
    let address = &brokers.addresses[0];
    let mut stored = Client::connect(address, V5, persistent("stored")).await;
    assert_eq!(subscribe_until_refused(&mut stored, 4).await, 4_000);
    // The existing subscriptions still work, and can be replaced.
    assert_eq!(stored.subscribe("3999", QoS::AtLeastOnce).await, SubscribeAckReason::GrantedQos1);
    brokers.fleet.run_ok(&["write", "mqtt/0000", "!"]);
    assert_eq!(stored.message().await.topic, "0000");
    // Every session has 16 MiB for its subscriptions. This CONNECT also removes the 4,000 earlier ones.
    let mut other = Client::connect(address, V5, clean("stored")).await;
    assert!((10_000..16_000).contains(&subscribe_until_refused(&mut other, 1_000).await));
}

#[tokio::test]
async fn a_subscriber_that_never_reads_loses_its_qos_0_or_its_connection_and_holds_up_nobody() {
    const COUNT: u8 = 90;
    let brokers = Brokers::start(1);
    let address = &brokers.addresses[0];
    let mut subscribers = Vec::new();
    for (id, qos) in
        [("reads", QoS::AtLeastOnce), ("lossy", QoS::AtMostOnce), ("stuck", QoS::AtLeastOnce)]
    {
        let mut subscriber = Client::connect(address, V5, clean(id)).await;
        subscriber.subscribe("video", qos).await;
        subscribers.push(subscriber);
    }
    let [reads, lossy, stuck] = &mut subscribers[..] else { unreachable!() };
    let mut camera = Client::connect(address, V5, clean("camera")).await;
    for number in 0..COUNT {
        camera.publish("video", vec![number; 1 << 20], false).await;
        assert_eq!(reads.message().await.payload[0], number);
    }
    let mut count = 1;
    while lossy.message().await.payload[0] != COUNT - 1 {
        count += 1;
    }
    assert!(count < COUNT);
    // The subscriber receives its messages without a gap until it is disconnected.
    let mut next = 0;
    while let Some(Packet::Publish(message)) = stuck.next().await {
        assert_eq!(message.payload[0], next);
        next += 1;
        assert!(next < COUNT);
    }
}

#[tokio::test]
async fn a_full_message_log_loses_its_oldest_messages_and_counts_them() {
    let brokers = Brokers::start(1);
    let address = &brokers.addresses[0];
    let stored = Stored::of(&brokers.fleet).await;
    brokers.fleet.run_ok(&["settings", "set", "mqtt_log_bytes", "1MiB"]);
    let mut away = Client::connect(address, V5, persistent("away")).await;
    away.subscribe("photos", QoS::AtLeastOnce).await;
    away.disconnect().await;
    let mut camera = Client::connect(address, V5, clean("camera")).await;
    for number in 0..20 {
        camera.publish("photos", vec![number; 100_000], false).await;
    }
    stored
        .wait_until("all are in the log, and it is cut", |mirror| {
            mirror.head().is_some_and(|head| head.last == 20) && mirror.log_size().1 <= 1 << 20
        })
        .await;
    let lost = stored.read().await.head().unwrap().cut as u8;
    assert!((10..=11).contains(&lost), "{lost}");
    let mut back = Client::connect(address, V5, persistent("away")).await;
    for number in lost..20 {
        assert_eq!(back.message().await.payload[0], number);
    }
    stored.wait_until("the log is empty", |mirror| mirror.log_size().0 == 0).await;
}

#[tokio::test]
async fn a_full_store_refuses_what_needs_room_and_acknowledges_none_of_it() {
    let mut brokers = Brokers::start(1);
    let address = &brokers.addresses[0].clone();
    let mut old = Client::connect(address, V5, persistent("old")).await;
    let mut device = Client::connect(address, V5, clean("device")).await;
    for number in 0..3 {
        device.publish(&format!("big/{number}"), vec![b'x'; 1 << 20], true).await;
    }
    brokers.fleet.run_ok(&["settings", "set", "state_bytes_max", "2MiB"]);
    // The setting takes a moment to arrive.
    let deadline = std::time::Instant::now() + quorate_harness::TIMEOUT;
    while device.publish("small", "!", false).await != PublishAckReason::QuotaExceeded {
        assert!(std::time::Instant::now() < deadline, "the store does not get full");
    }
    assert_eq!(device.publish("small", "!", true).await, PublishAckReason::QuotaExceeded);
    assert_eq!(old.subscribe("more", QoS::AtLeastOnce).await, SubscribeAckReason::QuotaExceeded);
    let greeting = Client::dial(address, V5).await.unwrap().greet(persistent("new")).await.unwrap();
    assert_eq!(greeting.reason_code, ConnectAckReason::QuotaExceeded);
    // With MQTT 3.1.1, the broker can report the error only by closing the connection.
    let publish = Publish { retain: true, ..message("small", "!", QoS::AtLeastOnce) };
    let mut plain = Client::connect(address, V3, clean("plain")).await;
    assert_eq!(plain.ask(Packet::Publish(Box::new(publish))).await, None);

    // Even a gateway that starts now lets an existing session resume, and lets a device remove a retained message.
    brokers.fleet.run_ok(&["settings", "set", "state_bytes_max", "1MiB"]);
    brokers.fleet.kill(0);
    brokers.restart(0, &[]);
    let accepts = || {
        let socket = std::net::TcpStream::connect(address);
        socket.is_ok() && brokers.fleet.run(&["read", "mqtt/big/2"]).status.success()
    };
    quorate_harness::wait_until("the machine serves", accepts);
    let mut old = Client::connect(address, V5, persistent("old")).await;
    assert_eq!(old.publish("big/0", "", true).await, PublishAckReason::Success);
    brokers.fleet.run_ok(&["delete", "--prefix", "mqtt/big/"]);
    assert_eq!(old.publish("small", "!", true).await, PublishAckReason::Success);
}
