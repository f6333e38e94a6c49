//! The limits and quotas of devices: `quorate device add`, `limit` and `remove`.

use quorate_harness::mqtt_client::clean;
use quorate_harness::{stderr, wait_until};
use rmqtt_codec::v5::PublishAckReason;
use serde_json::{Value as Json, json};

use super::device_commands::{Guarded, lines, login};

/// Returns the prefix and the size of each quota.
fn quotas(cluster: &Guarded) -> Vec<(String, u64)> {
    let of = |it: &Json| (it["prefix"].as_str().unwrap().into(), it["bytes_max"].as_u64().unwrap());
    lines(&cluster.run_ok(&["quota", "list", "--json"])).iter().map(of).collect()
}

fn prefixes(cluster: &Guarded) -> Vec<String> {
    quotas(cluster).into_iter().map(|(prefix, _)| prefix).collect()
}

/// Runs `quorate device` with `--json`. Returns the first line of its output, and its messages.
#[track_caller]
fn device(cluster: &Guarded, args: &[&str]) -> (Json, String) {
    let output = cluster.run(&[&["device", "--json"], args].concat());
    assert!(output.status.success(), "{args:?}: {}", stderr(&output));
    (serde_json::from_slice(&output.stdout).unwrap(), stderr(&output))
}

#[tokio::test]
async fn a_new_device_has_limits_and_cannot_fill_the_store() {
    let cluster = Guarded::start();
    let (added, warnings) = device(&cluster, &["add", "lamp", "--write", "found/"]);
    assert_eq!(added["limits"], json!({ "connections": 16, "sessions": 16, "subscriptions": 500 }));
    let quota = |prefix| json!({ "prefix": prefix, "bytes_max": 4 << 20 });
    assert_eq!(added["quotas"], json!([quota("mqtt/found/"), quota("mqtt/lamp/")]));
    assert_eq!(warnings, "");

    let password = added["password"].as_str().unwrap();
    let mut lamp = cluster.connect(login("lamp", password, clean("a"))).await;
    let mut answers = Vec::new();
    for number in 0..4 {
        answers.push(lamp.publish(&format!("lamp/{number}"), vec![0; 1 << 20], true).await);
    }
    assert_eq!(answers[..3], [PublishAckReason::Success; 3]);
    assert_ne!(answers[3], PublishAckReason::Success);

    let args = ["limit", "lamp", "--quota", "8MiB", "--sessions", "none", "--connections", "2"];
    device(&cluster, &args);
    let (shown, _) = device(&cluster, &["limit", "lamp"]);
    assert_eq!(
        shown["limits"],
        json!({ "connections": 2, "sessions": null, "subscriptions": 500 })
    );
    assert_eq!(shown["quotas"][1]["keys"], 3);
    let mut lamp = cluster.connect(login("lamp", password, clean("a"))).await;
    assert_eq!(lamp.publish("lamp/3", vec![0; 1 << 20], true).await, PublishAckReason::Success);
    let text = cluster.run_ok(&["device", "limit", "lamp"]);
    assert!(text.contains("for mqtt/lamp/* (4097 KiB used, 50%)"), "{text}");
}

#[test]
fn a_prefix_that_gets_no_quota_causes_a_warning() {
    let cluster = Guarded::start();
    let (hub, warnings) = device(&cluster, &["add", "hub", "--allow", ""]);
    assert_eq!(hub["limits"]["subscriptions"], Json::Null);
    assert!(warnings.contains("mqtt/* can fill the store"), "{warnings}");
    assert_eq!(device(&cluster, &["limit", "hub"]).0["without_quota"], json!(["mqtt/"]));

    let (_, warnings) = device(&cluster, &["add", "fan", "--write", "h"]);
    assert!(warnings.contains("would overlap the quota of mqtt/hub/*"), "{warnings}");
    let (bell, warnings) = device(&cluster, &["add", "bell", "--quota", "none"]);
    assert_eq!((&bell["quotas"], &*warnings), (&json!([]), ""));

    // The shared role decides where a device's own topics are.
    cluster.run_ok(&["role", "allow", "quorate-device", "mqtt/tele/{user}/"]);
    cluster.run_ok(&["role", "allow", "quorate-device", "mqtt/all/"]);
    let (_, warnings) = device(&cluster, &["add", "door"]);
    assert!(warnings.contains("mqtt/all/* can fill the store"), "{warnings}");
    assert_eq!(prefixes(&cluster), ["mqtt/door/", "mqtt/fan/", "mqtt/hub/", "mqtt/tele/door/"]);

    // A user that is not a device can have limits too.
    let (root, _) = device(&cluster, &["limit", "root", "--connections", "3"]);
    assert_eq!(root["limits"]["connections"], 3);
}

#[test]
fn a_quota_that_others_depend_on_is_neither_changed_nor_removed() {
    let cluster = Guarded::start();
    cluster.add(&["lamp", "--write", "found/"]);
    cluster.add(&["door", "--write", "found/", "--write", "lamp/"]);
    let (_, warnings) = device(&cluster, &["limit", "door", "--quota", "1MiB"]);
    assert_eq!(warnings.matches("is unchanged").count(), 2, "{warnings}");
    let sizes: Vec<_> = quotas(&cluster).into_iter().map(|(_, bytes)| bytes >> 20).collect();
    assert_eq!(sizes, [1, 4, 4]);

    device(&cluster, &["remove", "door"]);
    assert_eq!(prefixes(&cluster), ["mqtt/found/", "mqtt/lamp/"]);
    device(&cluster, &["remove", "lamp"]);
    assert!(prefixes(&cluster).is_empty());
}

#[test]
fn purging_a_removed_device_frees_a_full_store() {
    let cluster = Guarded::start();
    cluster.add(&["lamp"]);
    let line = |key: String| format!("{}\n", json!({ "key": key, "value": "v".repeat(200) }));
    let keys = (0..6_000).map(|number| format!("mqtt/lamp/{number}")).chain(["mqtt/lamps".into()]);
    std::fs::write(cluster.0.fleet.dir().join("keys"), keys.map(line).collect::<String>()).unwrap();
    cluster.run_ok(&["import", "keys"]);
    cluster.run_ok(&["settings", "set", "state_bytes_max", "2MiB"]);
    let can_write = || cluster.run(&["write", "small", "!"]).status.success();
    wait_until("the store is full", || !can_write());

    let (removed, messages) = device(&cluster, &["remove", "lamp"]);
    assert_eq!(removed["retained_messages"], 6_000);
    assert!(messages.contains("`quorate device remove lamp --purge`"), "{messages}");
    let (purged, _) = device(&cluster, &["remove", "lamp", "--purge"]);
    assert_eq!((&purged["purged"], &purged["retained_bytes"]), (&json!(6_000), &json!(0)));
    cluster.run_ok(&["read", "mqtt/lamps"]);
    wait_until("the store has room", can_write);

    assert_eq!(cluster.run(&["device", "remove", "lamps", "--purge"]).status.code(), Some(1));
}
