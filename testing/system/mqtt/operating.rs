//! Tests the operator's view of the broker and of cursors, and a planned stop.

use std::io::Write as _;
use std::net::TcpStream;

use quorate_client::router::command::Get;
use quorate_client::router::{Listing, ReadOptions};
use quorate_harness::mqtt_client::{Client, clean, persistent};
use quorate_harness::{Fleet, assert_frozen_metrics, free_address, stdout, wait_until};
use quorate_mqtt::core::Version;
use quorate_mqtt::core::records::{ParsedKey, all_keys};
use rmqtt_codec::types::QoS;
use rmqtt_codec::v5::{DisconnectReasonCode, Packet, PublishAckReason};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;

use super::brokers::Brokers;

/// One machine with an archive, an MQTT port and an HTTP port, and the addresses of both ports.
fn machine() -> (Fleet, String, String) {
    let [mqtt, http] = [(); 2].map(|()| free_address());
    let mut fleet = Fleet::new(1);
    let archive = fleet.dir().join("archive");
    std::fs::create_dir(&archive).unwrap();
    fleet.env.push(("QUORATE_ARCHIVE", format!("file://{}", archive.display())));
    fleet.start(0, 1, &["--mqtt", &mqtt, "--http", &http, "--archive-key", "none"]);
    fleet.wait_whole(1);
    (fleet, mqtt, http)
}

fn scrape(address: &str) -> String {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").unwrap();
    std::io::read_to_string(stream).unwrap()
}

/// The value of a metric, given with its labels.
fn metric(address: &str, name: &str) -> Option<u64> {
    let name = format!("quorate_{name} ");
    scrape(address).lines().find_map(|line| line.strip_prefix(&name)?.parse().ok())
}

#[tokio::test]
async fn status_and_metrics_show_devices_and_a_log_that_fills() {
    let (fleet, mqtt, http) = machine();
    let unused = fleet.run_ok(&["status"]) + &fleet.status().to_string();
    assert!(["mqtt", "devices", "cursor"].iter().all(|word| !unused.contains(word)), "{unused}");
    assert_eq!(metric(&http, "mqtt_up"), Some(0));
    assert_eq!(metric(&http, "cursors"), None);

    fleet.run_ok(&["settings", "set", "mqtt_log_bytes", "1MiB"]);
    fleet.run_ok(&["settings", "set", "key_pattern", "mqtt/lamp/.*"]);
    let mut lamp = Client::connect(&mqtt, Version::V5, persistent("lamp")).await;
    lamp.subscribe("lamp/#", QoS::AtLeastOnce).await;
    lamp.disconnect().await;
    let mut switch = Client::connect(&mqtt, Version::V5, clean("switch")).await;
    switch.publish("lamp/firmware", vec![0; 900 << 10], false).await;
    // The coordinator learns of the pattern within a moment.
    let mut published = 1;
    while switch.publish("other", "", false).await == PublishAckReason::Success {
        published += 1;
        assert!(published < 10_000, "the pattern has no effect");
    }
    let says = |text: &str| fleet.run_ok(&["status"]).contains(text);
    wait_until("it warns", || says("warning queued messages for MQTT devices use 87%"));
    assert!(says(&format!("mqtt    {mqtt}\ndevices 1 online, 1 offline; 1 queued message (")));
    assert_eq!(fleet.status()["mqtt"]["addresses"], json!([mqtt]));
    for (name, value) in [
        ("connected_total", 2),
        ("published_total", published),
        ("dropped_total{reason=\"invalid\"}", 1),
        ("dropped_total{reason=\"slow\"}", 0),
        ("connections", 1),
        ("sessions", 2),
        ("router", 1),
        ("log_messages", 1),
        ("log_bytes_max", 1 << 20),
    ] {
        assert_eq!(metric(&http, &format!("mqtt_{name}")), Some(value), "{name}");
    }
    switch.publish("lamp/firmware", vec![0; 900 << 10], false).await;
    wait_until("the log is cut", || metric(&http, "mqtt_log_cut_total") == Some(1));

    assert_frozen_metrics(&scrape(&http), "mqtt");

    // Every metric that the alerts and the dashboard panels use must exist.
    let text = scrape(&http);
    let alerts = include_str!("../../../deploy/prometheus/alerts.yaml");
    let panels = include_str!("../../../deploy/grafana/dashboard.json");
    for file in [alerts, panels] {
        let words = file.split(|it: char| !it.is_ascii_alphanumeric() && it != '_');
        for name in words.filter(|it| it.starts_with("quorate_") && !it.contains("certificate")) {
            assert!(
                text.contains(&format!("# TYPE {} ", name.trim_end_matches("_bucket"))),
                "{name}"
            );
        }
    }
}

#[test]
fn a_cursor_is_warned_of_before_it_loses_changes() {
    let (fleet, _, http) = machine();
    fleet.run_ok(&["settings", "set", "history_bytes", "1MiB"]);
    let mut reader = fleet.command(&["watch", "big", "--cursor", "archive"]).spawn().unwrap();
    wait_until("it exists", || metric(&http, "cursor_held{cursor=\"archive\"}") == Some(1));
    assert_frozen_metrics(&scrape(&http), "cursors");
    reader.kill().unwrap();
    reader.wait().unwrap();
    let publish = |count| {
        for _ in 0..count {
            fleet.run_ok(&["publish", "big", &"v".repeat(100_000)]);
        }
    };
    let says = |text: &str| fleet.run_ok(&["status"]).contains(text);
    publish(6);
    wait_until("it warns", || says("warning the cursor archive retains more than half"));
    assert!(stdout(&fleet.run(&["doctor"])).contains("!   the cursor archive retains"));
    assert_eq!(metric(&http, "history_bytes_max"), Some(1 << 20));
    assert!(metric(&http, "cursor_history_bytes{cursor=\"archive\"}") > Some(600_000));
    assert_eq!(metric(&http, "cursor_lost{cursor=\"archive\"}"), Some(0));
    publish(6);
    wait_until("it has lost", || says("warning the cursor archive has lost changes"));
    assert_eq!(metric(&http, "cursor_lost{cursor=\"archive\"}"), Some(1));

    let mut add = fleet.command(&["user", "add", "root"]);
    assert!(add.env("QUORATE_NEW_PASSWORD", "secret").status().unwrap().success());
    assert!(says("warning a cursor has lost changes"), "without a login, it has no name");
}

#[tokio::test]
async fn a_gateway_that_stops_sends_its_devices_away_and_ends_its_lease() {
    let mut brokers = Brokers::start(3);
    let mut lamp = Client::connect(&brokers.addresses[0], Version::V5, persistent("lamp")).await;
    lamp.subscribe("lamp/set", QoS::AtLeastOnce).await;
    let client = quorate_client::Client::connect(&brokers.fleet.addresses).await.unwrap();
    let before = client.publish("mark", "").await.unwrap();
    kill_process(Pid::from_raw(brokers.fleet.pid(0) as i32).unwrap(), Signal::TERM).unwrap();
    let Some(Packet::Disconnect(last)) = lamp.next().await else { panic!("no DISCONNECT") };
    assert_eq!(last.reason_code, DisconnectReasonCode::ServerShuttingDown);
    wait_until("it has ended", || brokers.fleet.has_ended(0));

    // The router's key is attached to the gateway's lease, which would last several more seconds if the planned stop
    // had not revoked it.
    let items = Listing::new(client.router(), Get::system(all_keys()), ReadOptions::default())
        .all()
        .await
        .unwrap();
    let router = items.iter().find(|it| ParsedKey::of(&it.key) == Some(ParsedKey::Router));
    assert!(router.is_none_or(|router| router.created > before), "{router:?}");

    let mut lamp = Client::connect(&brokers.addresses[1], Version::V5, persistent("lamp")).await;
    brokers.fleet.run_ok(&["publish", "mqtt/lamp/set", "on"]);
    assert_eq!(lamp.message().await.payload, "on");
}

#[tokio::test]
async fn a_few_large_writes_of_other_keys_move_the_cursor() {
    let brokers = Brokers::start(1);
    brokers.fleet.run_ok(&["settings", "set", "history_bytes", "4MiB"]);
    let _device = Client::connect(&brokers.addresses[0], Version::V5, clean("idle")).await;
    let stored = super::stored::Stored::of(&brokers.fleet).await;
    stored.wait_until("there is a router", |mirror| mirror.router().is_some()).await;
    for _ in 0..8 {
        let before = stored.read().await.revision();
        stored.0.write("large", vec![0; 1 << 20]).await.unwrap();
        stored.0.delete("large").await.unwrap();
        stored.wait_until("the cursor has moved", |mirror| mirror.revision() > before).await;
    }
}
