//! `quorate device import`, and login names that are not valid user names.

use std::ffi::OsStr;
use std::fmt::Write as _;
use std::os::unix::ffi::OsStrExt as _;
use std::process::Command;

use quorate_harness::mqtt_client::clean;
use quorate_harness::stderr;
use rmqtt_codec::v5::{ConnectAckReason, PublishAckReason};
use serde_json::{Value as Json, json};

use super::brokers::Brokers;
use super::device_commands::{Guarded, ROOT_PASSWORD, lines, login};

/// The users `pbkdf2`, `sha512`, `costly` and `argon`, each with the password `secret`.
const FILE: &str = include_str!("../../../layers/mqtt/src/mosquitto_passwords.txt");

/// Imports a password file, and returns the result for each user.
#[track_caller]
fn import(cluster: &Guarded, text: &str) -> Vec<Json> {
    std::fs::write(cluster.0.fleet.dir().join("passwords"), text).unwrap();
    let report = lines(&cluster.run_ok(&["device", "import", "passwords", "--json"]));
    report.iter().map(|it| it["result"].clone()).collect()
}

async fn accepts(cluster: &Guarded, name: &str, password: &str) -> bool {
    let answer = cluster.answer_to(login(name, password, clean("a"))).await;
    let is_accepted = answer == ConnectAckReason::Success;
    assert!(is_accepted || answer == ConnectAckReason::BadUserNameOrPassword, "{answer:?}");
    is_accepted
}

#[test]
fn mosquittos_clients_log_in_with_the_passwords_of_mosquitto_passwd() {
    let cluster = Guarded::start();
    let file = cluster.0.fleet.dir().join("passwords");
    let users: [(&str, &[u8], &str); 4] = [
        ("lamp", b"p:w #1", "sha512-pbkdf2"),
        ("DVES_USER", b"DVES_PASS", "sha512"),
        ("esp.kitchen", b"\xff\xfe", "sha512-pbkdf2"),
        ("root", b"not the administrator", "sha512-pbkdf2"),
    ];
    std::fs::write(&file, "").unwrap();
    for (name, password, hash) in users {
        let mut add = Command::new("mosquitto_passwd");
        add.args(["-H", hash, "-b"]).arg(&file).arg(name).arg(OsStr::from_bytes(password));
        assert!(add.output().unwrap().status.success());
    }
    let report = lines(&cluster.run_ok(&["device", "import", "passwords", "--json"]));
    let limits = json!({ "connections": null, "sessions": null, "subscriptions": 500 });
    assert_eq!(report[0]["limits"], limits);

    let (host, port) = cluster.0.addresses[0].split_once(':').unwrap();
    let publish = |name: &str, password: &[u8], topic: &str| {
        let mut publish = Command::new("mosquitto_pub");
        publish.args(["-h", host, "-p", port, "-q", "1", "-r", "-m", "on", "-t", topic]);
        publish.args(["-u", name, "-P"]).arg(OsStr::from_bytes(password));
        publish.output().unwrap().status.success()
    };
    for (name, password, _) in users {
        assert!(publish(name, password, &format!("{name}/state")), "{name}");
        assert_eq!(cluster.run_ok(&["read", &format!("mqtt/{name}/state")]).trim(), "on");
        assert!(!publish(name, b"wrong", &format!("{name}/state")), "{name}");
    }

    // The imported root is an ordinary device, and the administrator can still log in.
    publish("root", users[3].1, "other/device");
    assert_eq!(cluster.run(&["read", "mqtt/other/device"]).status.code(), Some(1));
    assert!(publish("root", ROOT_PASSWORD.as_bytes(), "other/administrator"));
    cluster.run_ok(&["read", "mqtt/other/administrator"]);
}

#[tokio::test]
async fn an_imported_password_survives_a_recovery_but_not_a_new_password() {
    let old = Guarded::start();
    assert_eq!(import(&old, FILE), ["added"; 4]);
    assert_eq!(import(&old, FILE), ["unchanged"; 4]);
    old.run_ok(&["backup", "file"]);
    let cluster = Guarded(Brokers::start(1));
    cluster.0.fleet.run_ok(&[
        "recover",
        "--yes",
        "--from",
        old.0.fleet.dir().join("file").to_str().unwrap(),
    ]);
    for name in ["pbkdf2", "sha512", "costly", "argon"] {
        assert!(accepts(&cluster, name, "secret").await, "{name}");
        assert!(!accepts(&cluster, name, "Secret").await, "{name}");
    }
    assert!(cluster.0.fleet.log(0).contains("wrong password for user argon"));
    assert!(!old.0.fleet.log(0).contains("$7$"));
    let limits = lines(&cluster.run_ok(&["device", "limit", "argon", "--json"]));
    assert_eq!(limits[0]["limits"]["subscriptions"], 500);

    let new = cluster.run_ok(&["device", "password", "pbkdf2"]);
    assert!(accepts(&cluster, "pbkdf2", new.trim()).await);
    let mut set = cluster.command(&["user", "passwd", "sha512"]);
    assert!(set.env("QUORATE_NEW_PASSWORD", ROOT_PASSWORD).output().unwrap().status.success());
    cluster.run_ok(&["device", "remove", "costly"]);
    cluster.add(&["costly"]);
    // Importing the file again does not bring the old passwords back.
    assert_eq!(import(&cluster, FILE), ["skipped", "skipped", "skipped", "unchanged"]);
    for name in ["pbkdf2", "sha512", "costly"] {
        assert!(!accepts(&cluster, name, "secret").await, "{name}");
    }
    let changed = FILE.lines().next().unwrap().replace("pbkdf2:", "argon:");
    assert_eq!(import(&cluster, &changed), ["updated"]);
    assert!(accepts(&cluster, "argon", "secret").await);
}

#[test]
fn a_file_with_one_bad_line_changes_nothing() {
    let cluster = Guarded::start();
    let mut add = cluster.command(&["user", "add", "ann"]);
    assert!(add.env("QUORATE_NEW_PASSWORD", ROOT_PASSWORD).output().unwrap().status.success());
    let of_ann = FILE.lines().next().unwrap().replace("pbkdf2:", "ann:");
    for (line, says) in [("lamp:hunter2", "mosquitto_passwd -U"), (&of_ann, "ann already exists")] {
        std::fs::write(cluster.0.fleet.dir().join("passwords"), format!("{FILE}{line}")).unwrap();
        let error = stderr(&cluster.run(&["device", "import", "passwords"]));
        assert!(error.contains("line 5") && error.contains(says), "{error}");
        assert!(!error.contains("hunter2"), "{error}");
        assert_eq!(cluster.run_ok(&["device", "list", "--json"]), "");
    }
}

#[tokio::test]
async fn a_device_can_have_a_name_that_no_user_can_have() {
    let cluster = Guarded::start();
    let added = lines(&cluster.run_ok(&["device", "add", "ESP.Hall", "--json"])).remove(0);
    assert_eq!(added["login"], "ESP.Hall");
    assert!(added["user"].as_str().unwrap().starts_with("esp-hall-"), "{added}");
    let password = cluster.run_ok(&["device", "password", "ESP.Hall"]);
    let mut device = cluster.connect(login("ESP.Hall", password.trim(), clean("a"))).await;
    assert_eq!(device.publish("ESP.Hall/state", "on", true).await, PublishAckReason::Success);
    assert!(!accepts(&cluster, "esp.hall", password.trim()).await);

    cluster.run_ok(&["device", "remove", added["user"].as_str().unwrap(), "--purge"]);
    assert_eq!(cluster.run(&["read", "mqtt/ESP.Hall/state"]).status.code(), Some(1));
    assert_eq!(cluster.run_ok(&["quota", "list"]), "");
}

#[test]
fn the_quotas_of_a_fleet_are_all_listed_but_only_the_fullest_are_reported() {
    const DEVICES: usize = 2_500;
    let cluster = Guarded::start();
    let (_, hash) = FILE.lines().next().unwrap().split_once(':').unwrap();
    let mut file = String::new();
    (0..DEVICES).for_each(|number| writeln!(file, "d{number}:{hash}").unwrap());
    assert_eq!(import(&cluster, &file).len(), DEVICES);
    cluster.run_ok(&["write", "mqtt/d999/state", &"v".repeat(100_000)]);

    assert_eq!(cluster.run_ok(&["quota", "list", "--json"]).lines().count(), DEVICES);
    let status = lines(&cluster.run_ok(&["status", "--json"])).remove(0);
    let reported = status["quotas"].as_array().unwrap();
    assert_eq!((reported.len(), &status["quota_count"]), (256, &json!(DEVICES)));
    assert!(reported.iter().any(|it| it["prefix"] == "mqtt/d999/"));
    let text = cluster.run_ok(&["status"]);
    assert!(text.contains("mqtt/d999/") && text.lines().count() < 30, "{text}");
    let shown = lines(&cluster.run_ok(&["device", "limit", "d998", "--json"])).remove(0);
    assert_eq!(shown["quotas"][0]["prefix"], "mqtt/d998/");
}
