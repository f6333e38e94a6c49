//! Tests etcd clients, MQTT clients and a sink that connect through an observer.

use std::io::Write as _;
use std::net::TcpStream;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use quorate_harness::mqtt_client::{Client, clean, persistent, will};
use quorate_harness::postgres::Postgres;
use quorate_harness::{Fleet, TIMEOUT, free_address, wait_until};
use quorate_mqtt::core::Version::V5;
use rmqtt_codec::types::QoS;
use rmqtt_codec::v5::{self, ConnectAckReason as Greeting, PublishAckReason};
use serde_json::{Value as Json, json};

use super::secured::Secured;
use crate::sites::observers::Observer;

/// Calls the JSON gateway of an etcd port. Returns the HTTP status and the body.
fn post(address: &str, path: &str, token: &str, body: &Json) -> (u16, Json) {
    let mut stream = TcpStream::connect(address).unwrap();
    let body = body.to_string();
    write!(
        stream,
        "POST /v3/{path} HTTP/1.0\r\nHost: localhost\r\nAuthorization: {token}\r\n\
         Content-Length: {}\r\n\r\n{body}",
        body.len(),
    )
    .unwrap();
    let answer = std::io::read_to_string(stream).unwrap();
    let (head, body) = answer.split_once("\r\n\r\n").unwrap();
    (head.split(' ').nth(1).unwrap().parse().unwrap(), serde_json::from_str(body).unwrap())
}

fn pair(key: &str, value: &str) -> Json {
    json!({ "key": STANDARD.encode(key), "value": STANDARD.encode(value) })
}

fn key(key: &str) -> Json {
    json!({ "key": STANDARD.encode(key) })
}

/// Connects, and tries again while the gateway says that it is unavailable.
async fn connect(address: &str, connect: v5::Connect) -> (Client, Greeting) {
    let deadline = std::time::Instant::now() + TIMEOUT;
    loop {
        let mut client = Client::dial(address, V5).await.unwrap();
        let greeting = tokio::time::timeout(TIMEOUT, client.greet(connect.clone())).await;
        let greeting = greeting.expect("CONNECT is answered").unwrap().reason_code;
        if greeting != Greeting::ServerUnavailable || std::time::Instant::now() > deadline {
            return (client, greeting);
        }
    }
}

pub(super) async fn accepted(address: &str, with: v5::Connect) -> Client {
    let (client, greeting) = connect(address, with).await;
    assert_eq!(greeting, Greeting::Success);
    client
}

#[test]
fn clients_of_etcd_use_an_observer() {
    let mut fleet = Fleet::founded(1);
    let etcd = free_address();
    let _observer = Observer::of(&fleet, &["--etcd", &etcd, "--advertise", "site.example"]);
    let ok = |path: &str, body: Json| {
        let (status, answer) = post(&etcd, path, "", &body);
        assert_eq!(status, 200, "{path}: {answer}");
        answer
    };
    ok("kv/put", pair("a", "1"));
    assert_eq!(fleet.run_ok(&["read", "a"]), "1\n");
    fleet.run_ok(&["write", "a", "2"]);
    assert_eq!(ok("kv/range", key("a"))["kvs"][0]["value"], STANDARD.encode("2"));

    let lease = ok("lease/grant", json!({ "TTL": 120 }))["ID"].clone();
    let lock = ok("lock/lock", json!({ "name": STANDARD.encode("door"), "lease": lease }));
    assert_eq!(ok("kv/range", json!({ "key": lock["key"] }))["count"], "1");
    assert_eq!(ok("lease/timetolive", json!({ "ID": lease }))["grantedTTL"], "120");
    ok("lease/revoke", json!({ "ID": lease }));
    assert_eq!(ok("kv/range", json!({ "key": lock["key"] }))["kvs"], Json::Null);

    // The member list contains only the observer, so that clients that discover endpoints stay connected to it.
    let members = ok("cluster/member/list", json!({}))["members"].clone();
    assert_eq!(members.as_array().unwrap().len(), 1, "{members}");
    assert_eq!(members[0]["clientURLs"], json!([etcd.replace("127.0.0.1", "http://site.example")]));
    let status = ok("maintenance/status", json!({}));
    assert_eq!(status["leader"], members[0]["ID"]);

    fleet.kill(0);
    let stale = ok("kv/range", json!({ "key": STANDARD.encode("a"), "serializable": true }));
    assert_eq!(stale["kvs"][0]["value"], STANDARD.encode("2"));
}

#[tokio::test]
async fn an_observer_is_a_gateway_of_the_one_broker() {
    let mut fleet = Fleet::new(1);
    let near = free_address();
    let far = free_address();
    fleet.start(0, 1, &["--mqtt", &near]);
    fleet.wait_whole(1);
    let _observer = Observer::of(&fleet, &["--mqtt", &far]);

    // The cluster's first device connects at the observer.
    let mut away = accepted(&far, persistent("away")).await;
    away.subscribe("#", QoS::AtLeastOnce).await;
    away.disconnect().await;
    let last_will = Some(will("sensor/state", "gone"));
    let mut sensor = accepted(&far, v5::Connect { last_will, ..clean("sensor") }).await;
    let mut panel = accepted(&near, clean("panel")).await;
    panel.subscribe("sensor/#", QoS::AtLeastOnce).await;
    assert_eq!(sensor.publish("sensor/heat", "21", true).await, PublishAckReason::Success);
    assert_eq!(panel.message().await.payload, "21");
    drop(sensor);
    assert_eq!(panel.message().await.payload, "gone");

    let mut away = accepted(&far, persistent("away")).await;
    assert_eq!(away.message().await.payload, "21");
    assert_eq!(away.message().await.payload, "gone");
}

#[tokio::test]
async fn an_observer_refuses_devices_and_says_why_while_no_machine_has_a_gateway() {
    let mut fleet = Fleet::founded(1);
    let mqtt = free_address();
    let observer = Observer::of(&fleet, &["--mqtt", &mqtt]);
    let mut device = Client::dial(&mqtt, V5).await.unwrap();
    let greeting = tokio::time::timeout(TIMEOUT, device.greet(clean("device"))).await;
    assert_eq!(greeting.unwrap().unwrap().reason_code, Greeting::ServerUnavailable);
    observer.wait_for_log("start the machines with --mqtt too");

    fleet.kill(0);
    fleet.start(0, 1, &["--mqtt", &free_address()]);
    let mut device = accepted(&mqtt, clean("device")).await;

    fleet.kill(0);
    fleet.start(0, 1, &[]);
    while device.next().await.is_some() {}
    wait_until("it says why again", || observer.log().matches("with --mqtt too").count() == 2);
}

#[tokio::test]
async fn the_gateways_of_an_observer_check_permissions_and_do_nothing_for_root() {
    let etcd = free_address();
    let mqtt = free_address();
    let secured = Secured::start(&["--mqtt", &free_address()]);
    secured.add_users();
    secured.set_password("alice", "secret");
    secured.set_password("root", "secret");
    let _observer = secured.observer(&["--etcd", &etcd, "--mqtt", &mqtt]);

    let log_in = |name: &str| {
        let login = json!({ "name": name, "password": "secret" });
        post(&etcd, "auth/authenticate", "", &login).1["token"].as_str().unwrap().to_owned()
    };
    let alice = log_in("alice");
    let root = log_in("root");
    for (token, path, body, status) in [
        (alice.as_str(), "kv/put", pair("alice/a", "1"), 200),
        (&alice, "kv/range", key("alice/a"), 200),
        (&alice, "lease/grant", json!({ "TTL": 120 }), 200),
        (&alice, "kv/put", pair("bob/a", "1"), 403),
        (&alice, "kv/range", key("bob/a"), 403),
        ("", "kv/range", key("alice/a"), 400),
        ("", "kv/put", pair("alice/a", "2"), 400),
        (&root, "kv/range", key("alice/a"), 200),
        (&root, "kv/put", pair("alice/a", "2"), 403),
        (&root, "auth/user/grant", json!({ "user": "alice", "role": "root" }), 403),
    ] {
        let answer = post(&etcd, path, token, &body);
        assert_eq!(answer.0, status, "{path} {body}: {}", answer.1);
    }

    let login = |user: &str| v5::Connect {
        username: Some(user.into()),
        password: Some("secret".into()),
        last_will: Some(will("alice/state", "gone")),
        ..persistent("device")
    };
    let mut device = accepted(&mqtt, login("alice")).await;
    assert_eq!(device.publish("bob/heat", "21", true).await, PublishAckReason::NotAuthorized);
    assert_eq!(device.publish("alice/heat", "21", true).await, PublishAckReason::Success);
    device.subscribe("alice/#", QoS::AtLeastOnce).await;
    assert_eq!(device.message().await.payload, "21");
    secured.administer("write mqtt/alice/heat 22");
    assert_eq!(device.message().await.payload, "22");
    drop(device);
    wait_until("its will is published", || {
        secured.run("alice", "read mqtt/alice/state").status.success()
    });
    assert_eq!(connect(&mqtt, clean("device")).await.1, Greeting::NotAuthorized);
    assert_eq!(connect(&mqtt, login("root")).await.1, Greeting::NotAuthorized);

    let mut device = accepted(&mqtt, v5::Connect { clean_start: true, ..login("alice") }).await;
    secured.administer("user remove alice");
    while device.next().await.is_some() {}
    assert_eq!(post(&etcd, "kv/range", &alice, &key("alice/a")).0, 401);
}

#[test]
fn a_sink_needs_only_the_address_of_an_observer() {
    let fleet = Fleet::founded(1);
    let postgres = Postgres::start();
    let mut observer = Observer::of(&fleet, &[]);
    let catch_up = |observer: &Observer| {
        observer.run_ok(&["sink", "postgres", &postgres.url(), "--prefix", "sensors/", "--once"]);
    };
    fleet.run_ok(&["write", "sensors/a", "1"]);
    catch_up(&observer);
    observer.kill();
    fleet.run_ok(&["write", "sensors/a", "2"]);
    fleet.run_ok(&["publish", "sensors/b", "3"]);
    observer.start();
    catch_up(&observer);
    let rows = postgres.query("SELECT kind, key_text, value_text FROM changes ORDER BY revision");
    assert_eq!(rows, "put|sensors/a|1\nput|sensors/a|2\nevent|sensors/b|3");
    assert_eq!(postgres.query("SELECT count(*) FROM gaps"), "0");
}
