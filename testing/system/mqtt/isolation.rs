//! Tests that one device, with the limits of `quorate device add`, cannot hurt the others.

use quorate_harness::mqtt_client::{Client, clean, persistent, will};
use quorate_harness::wait_until;
use quorate_mqtt::core::Version::V5;
use rmqtt_codec::types::QoS;
use rmqtt_codec::v5::{Connect, ConnectAckReason, PublishAckReason, SubscribeAckReason};

use super::device_commands::{Guarded, lines, login};

#[tokio::test]
async fn a_device_cannot_fill_the_store_with_retained_messages_sessions_or_queued_messages() {
    let cluster = Guarded::start();
    cluster.run_ok(&["settings", "set", "state_bytes_max", "16MiB"]);
    let password = cluster.add(&["greedy"]);
    let greedy = |connect| login("greedy", &password, connect);
    let mut device = cluster.connect(greedy(persistent("idle"))).await;
    device.subscribe("greedy/queued", QoS::AtLeastOnce).await;
    device.disconnect().await;
    wait_until("the gateway has the setting", || {
        lines(&cluster.run_ok(&["status", "--json"]))[0]["mqtt"]["log_bytes_max"] == 4 << 20
    });

    let mut device = cluster.connect(greedy(clean("source"))).await;
    let payload = vec![0; 1 << 20];
    let mut retained = 0;
    for number in 0..20 {
        let answer = device.publish(&format!("greedy/{number}"), &payload, true).await;
        retained += usize::from(answer == PublishAckReason::Success);
        let answer = device.publish("greedy/queued", &payload, false).await;
        assert_eq!(answer, PublishAckReason::Success);
    }
    assert_eq!(retained, 3);

    let mut sessions = 1;
    for number in 0..20 {
        let last_will = Some(will("greedy/will", &"x".repeat(15_000)));
        let connect = greedy(Connect { last_will, ..persistent(&format!("s{number}")) });
        let mut client = Client::dial(&cluster.0.addresses[0], V5).await.unwrap();
        if client.greet(connect).await.unwrap().reason_code == ConnectAckReason::Success {
            sessions += 1;
            client.disconnect().await;
        }
    }
    assert_eq!(sessions, 16);
    cluster.run_ok(&["write", "key", "value"]);
}

#[tokio::test]
async fn the_limits_of_a_device_apply_to_its_connections_and_subscriptions() {
    let cluster = Guarded::start();
    let password = cluster.add(&["lamp", "--connections", "1", "--subscriptions", "1"]);
    let mut lamp = cluster.connect(login("lamp", &password, clean("one"))).await;
    assert_eq!(lamp.subscribe("lamp/a", QoS::AtMostOnce).await, SubscribeAckReason::GrantedQos0);
    assert_eq!(lamp.subscribe("lamp/b", QoS::AtMostOnce).await, SubscribeAckReason::QuotaExceeded);
    let second = || login("lamp", &password, clean("two"));
    assert_eq!(cluster.answer_to(second()).await, ConnectAckReason::QuotaExceeded);
    cluster.run_ok(&["device", "limit", "lamp", "--connections", "2"]);
    assert_eq!(cluster.answer_to(second()).await, ConnectAckReason::Success);
}

#[tokio::test]
async fn a_forgotten_session_loses_its_own_messages_and_only_it_is_marked() {
    let cluster = Guarded::start();
    cluster.run_ok(&["settings", "set", "mqtt_log_bytes", "1MiB"]);
    let valve = login("valve", &cluster.add(&["valve"]), persistent("valve"));
    let idle = login("idle", &cluster.add(&["idle", "--read", ""]), persistent("idle"));
    for (connect, filter) in [(valve.clone(), "valve/set"), (idle, "#")] {
        let mut device = cluster.connect(connect).await;
        device.subscribe(filter, QoS::ExactlyOnce).await;
        device.disconnect().await;
    }
    let password = cluster.add(&["source", "--write", ""]);
    let mut source = cluster.connect(login("source", &password, clean("source"))).await;
    source.publish("valve/set", "open", false).await;
    for _ in 0..30 {
        source.publish("camera", vec![0; 100_000], false).await;
    }
    let marked = || {
        let sessions = lines(&cluster.run_ok(&["device", "list", "--json"]));
        let marked = sessions.iter().filter(|it| it["may_have_lost"] == true);
        marked.map(|it| it["user"].as_str().unwrap().to_owned()).collect::<Vec<_>>()
    };
    wait_until("the log has dropped messages", || !marked().is_empty());
    assert_eq!(marked(), ["idle"]);
    assert_eq!(cluster.connect(valve).await.message().await.payload, "open");
}
