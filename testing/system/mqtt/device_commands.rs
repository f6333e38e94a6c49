//! `quorate device`.

use std::process::{Command, Output};

use quorate_harness::mqtt_client::{Client, clean, persistent, will};
use quorate_harness::{stderr, stdout, wait_until};
use quorate_mqtt::core::Version;
use rmqtt_codec::types::QoS;
use rmqtt_codec::v5::{Connect, ConnectAckReason, PublishAckReason, SubscribeAckReason};
use serde_json::{Value as Json, json};

use super::brokers::Brokers;

/// Root's password. It has the format of a generated password, because hashing a user-chosen password is slow.
pub(crate) const ROOT_PASSWORD: &str = "qd-0123456789abcdef0123456789abcdef";

/// One machine with access control.
pub(crate) struct Guarded(pub(crate) Brokers);

impl Guarded {
    pub(crate) fn start() -> Self {
        let brokers = Brokers::start(1);
        let mut add = brokers.fleet.command(&["user", "add", "root"]);
        assert!(add.env("QUORATE_NEW_PASSWORD", ROOT_PASSWORD).output().unwrap().status.success());
        Self(brokers)
    }

    /// Returns a command that runs as root.
    pub(crate) fn command(&self, args: &[&str]) -> Command {
        let mut command = self.0.fleet.command(args);
        command.env("QUORATE_USER", "root").env("QUORATE_PASSWORD", ROOT_PASSWORD);
        command
    }

    pub(crate) fn run(&self, args: &[&str]) -> Output {
        self.command(args).output().unwrap()
    }

    #[track_caller]
    pub(crate) fn run_ok(&self, args: &[&str]) -> String {
        let output = self.run(args);
        assert!(output.status.success(), "{args:?}: {}", stderr(&output));
        stdout(&output)
    }

    /// Adds a device, and returns its password.
    pub(crate) fn add(&self, args: &[&str]) -> String {
        let added = self.run_ok(&[&["device", "add", "--json"], args].concat());
        lines(&added)[0]["password"].as_str().unwrap().to_owned()
    }

    fn list(&self) -> Vec<Json> {
        lines(&self.run_ok(&["device", "list", "--json"]))
    }

    pub(crate) async fn connect(&self, connect: Connect) -> Client {
        Client::connect(&self.0.addresses[0], Version::V5, connect).await
    }

    pub(crate) async fn answer_to(&self, connect: Connect) -> ConnectAckReason {
        let mut client = Client::dial(&self.0.addresses[0], Version::V5).await.unwrap();
        client.greet(connect).await.unwrap().reason_code
    }
}

pub(crate) fn login(user: &str, password: &str, connect: Connect) -> Connect {
    Connect { username: Some(user.into()), password: Some(password.to_owned().into()), ..connect }
}

pub(crate) fn lines(text: &str) -> Vec<Json> {
    text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

#[tokio::test]
async fn a_device_has_its_own_topics_and_those_of_its_options() {
    let cluster = Guarded::start();
    let password =
        cluster.add(&["lamp", "--write", "found/", "--read", "time/", "--allow", "hall/"]);
    let mut lamp = cluster.connect(login("lamp", &password, clean("a"))).await;
    let table = [
        ("lamp/state", true, true),
        ("lamps/state", false, false),
        ("found/lamp", true, false),
        ("time/now", false, true),
        ("hall/light", true, true),
    ];
    for (topic, may_write, may_read) in table {
        let expected =
            if may_write { PublishAckReason::Success } else { PublishAckReason::NotAuthorized };
        assert_eq!(lamp.publish(topic, "x", false).await, expected, "{topic}");
        let granted = lamp.subscribe(topic, QoS::AtMostOnce).await;
        assert_eq!(granted == SubscribeAckReason::GrantedQos0, may_read, "{topic}");
    }

    // The next device gets none of the first device's permissions.
    let password = cluster.add(&["door"]);
    let mut door = cluster.connect(login("door", &password, clean("a"))).await;
    for topic in ["lamp/state", "hall/light"] {
        assert_eq!(door.publish(topic, "x", false).await, PublishAckReason::NotAuthorized);
    }

    for (args, code, says) in [
        (&["add", "lamp"][..], 3, "quorate device password lamp"),
        (&["add", "fan", "--read", "a/#"], 2, "apply to prefixes"),
        (&["remove", "root"], 3, "not a device"),
        (&["password", "root"], 3, "not a device"),
        (&["remove", "fan"], 1, "device fan does not exist"),
    ] {
        let output = cluster.run(&[&["device"], args].concat());
        assert_eq!(output.status.code(), Some(code), "{args:?}");
        assert!(stderr(&output).contains(says), "{args:?}: {}", stderr(&output));
    }
}

#[tokio::test]
async fn a_new_password_keeps_the_session_and_a_removal_does_not() {
    let cluster = Guarded::start();
    let old = cluster.add(&["lamp", "--read", "time/"]);
    let other = cluster.add(&["lamp-2"]);
    cluster.connect(login("lamp-2", &other, persistent("a"))).await.disconnect().await;
    let mut lamp = cluster.connect(login("lamp", &old, persistent("a"))).await;
    lamp.subscribe("lamp/set", QoS::AtLeastOnce).await;

    let new = cluster.run_ok(&["device", "password", "lamp"]).trim().to_owned();
    while lamp.next().await.is_some() {}
    let answer = cluster.answer_to(login("lamp", &old, persistent("a"))).await;
    assert_eq!(answer, ConnectAckReason::BadUserNameOrPassword);
    cluster.run_ok(&["publish", "mqtt/lamp/set", "on"]);
    let connect = Connect { last_will: Some(will("lamp/gone", "yes")), ..persistent("a") };
    let mut lamp = cluster.connect(login("lamp", &new, connect)).await;
    assert_eq!(lamp.message().await.payload, "on");

    cluster.run_ok(&["device", "remove", "lamp"]);
    while lamp.next().await.is_some() {}
    let answer = cluster.answer_to(login("lamp", &new, persistent("a"))).await;
    assert_eq!(answer, ConnectAckReason::BadUserNameOrPassword);
    let left = cluster.list();
    assert_eq!(left.len(), 1, "{left:?}");
    assert_eq!((&left[0]["user"], &left[0]["client_id"]), (&json!("lamp-2"), &json!("a")));
    assert_eq!(cluster.run(&["read", "mqtt/lamp/gone"]).status.code(), Some(1));
    assert!(!cluster.run_ok(&["role", "list"]).contains("device-lamp"));
}

#[tokio::test]
async fn the_list_shows_what_waits_and_a_dead_session_can_be_forgotten() {
    let cluster = Guarded::start();
    let password = cluster.add(&["lamp"]);
    let listed = cluster.list();
    assert_eq!((&listed[0]["user"], &listed[0]["client_id"]), (&json!("lamp"), &Json::Null));

    let mut lamp = cluster.connect(login("lamp", &password, persistent("hall"))).await;
    lamp.subscribe("lamp/+", QoS::AtLeastOnce).await;
    let online = cluster.list().remove(0);
    assert_eq!((&online["online"], &online["node"]), (&json!(true), &json!("n1")));
    assert_eq!(online["subscriptions"], json!([{ "filter": "lamp/+", "qos": 1 }]));
    let forget = ["device", "forget", "hall", "--of", "lamp"];
    assert_eq!(cluster.run(&forget).status.code(), Some(6));

    lamp.disconnect().await;
    wait_until("it is offline", || cluster.list()[0]["online"] == false);
    for topic in ["mqtt/lamp/set", "mqtt/door/set", "mqtt/lamp/dim"] {
        cluster.run_ok(&["publish", topic, "abc"]);
    }
    wait_until("two messages wait", || cluster.list()[0]["waiting_messages"] == 2);
    let offline = cluster.list().remove(0);
    assert!(offline["since_ms"].as_u64().unwrap() > online["since_ms"].as_u64().unwrap());
    assert_eq!(offline["may_have_lost"], false);
    let table = cluster.run_ok(&["device", "list"]);
    assert!(table.contains("offline") && table.ends_with("2 (6 bytes)\n"), "{table}");

    // The message log is too small to hold both of the following messages.
    cluster.run_ok(&["settings", "set", "mqtt_log_bytes", "1MiB"]);
    std::fs::write(cluster.0.fleet.dir().join("large"), vec![0; 600 << 10]).unwrap();
    for _ in 0..2 {
        cluster.run_ok(&["publish", "mqtt/lamp/set", "@large"]);
    }
    wait_until("the loss shows", || cluster.list()[0]["may_have_lost"] == true);

    assert_eq!(cluster.run(&forget[..3]).status.code(), Some(1));
    cluster.run_ok(&forget);
    assert_eq!(cluster.list(), listed);
}

#[test]
fn each_new_device_begins_with_the_next_gateway() {
    let brokers = Brokers::start(3);
    let mut firsts = Vec::new();
    for name in ["a", "b", "c"] {
        let output = brokers.fleet.run(&["device", "add", name, "--json"]);
        assert!(stderr(&output).contains("access control is off"), "{}", stderr(&output));
        let added = lines(&stdout(&output)).remove(0);
        let gateways = added["gateways"].as_array().unwrap();
        assert_eq!(gateways.len(), 3);
        firsts.push(gateways[0].as_str().unwrap().to_owned());
    }
    assert!(brokers.addresses.iter().all(|address| firsts.contains(address)), "{firsts:?}");
}

#[tokio::test]
async fn a_device_uses_only_the_mqtt_port_and_a_prefix_with_its_name_has_its_own_quota() {
    let guarded = Guarded::start();
    let password = guarded.add(&["lamp", "--allow", "tele/{user}/"]);
    let mut lamp = guarded.connect(login("lamp", &password, clean("lamp"))).await;
    lamp.publish("tele/lamp/state", "on", true).await;
    guarded.add(&["PLUG", "--allow", "tele/{user}/"]);
    assert!(!guarded.run(&["device", "add", "Lamp1", "--allow", "v/{user}"]).status.success());
    let quotas = guarded.run_ok(&["quota", "list"]);
    assert!(quotas.contains("mqtt/tele/lamp/*") && quotas.contains("mqtt/tele/PLUG/*"), "{quotas}");
    for line in ["write mqtt/lamp/a 1", "publish mqtt/lamp/a 1", "read mqtt/tele/lamp/state"] {
        let mut command = guarded.command(&Vec::from_iter(line.split(' ')));
        let output = command
            .env("QUORATE_USER", "lamp")
            .env("QUORATE_PASSWORD", &password)
            .output()
            .unwrap();
        assert!(stderr(&output).contains("only the broker's ports"), "{line}: {output:?}");
    }
}
