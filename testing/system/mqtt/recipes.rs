//! Follows the instructions for users: the move from Mosquitto in `docs/guides/mqtt.md`, and `examples/home/`.

use std::collections::BTreeMap;
use std::net::TcpStream;
use std::path::Path;
use std::process::{Command, Stdio};

use quorate_harness::mqtt_client::{Client, clean};
use quorate_harness::{Process, free_pair, stderr, stdout, wait_until};
use quorate_mqtt::core::Version;
use rmqtt_codec::types::QoS;
use rustix::process::Signal;

use super::device_commands::{Guarded, login};

/// More than Mosquitto queues by default.
const RETAINED: u16 = 1_500;

/// A Mosquitto process. When dropped, it is stopped and saves its messages.
pub(crate) struct Mosquitto(Process);

impl Mosquitto {
    /// Starts Mosquitto.
    pub(crate) fn start(dir: &Path, port: u16, more: &str) -> Self {
        let config = format!(
            "user root\nlistener {port} 127.0.0.1\nallow_anonymous true\npersistence true\n{more}"
        );
        std::fs::write(dir.join("mosquitto.conf"), config).unwrap();
        let mut command = Command::new("mosquitto");
        command.args(["-c", "mosquitto.conf"]).current_dir(dir).stderr(Stdio::null());
        let mosquitto = Self(Process::spawn(&mut command));
        wait_until("Mosquitto listens", || TcpStream::connect(("127.0.0.1", port)).is_ok());
        mosquitto
    }
}

impl Drop for Mosquitto {
    fn drop(&mut self) {
        self.0.signal(Signal::TERM);
        self.0.wait_ended();
    }
}

#[tokio::test]
async fn the_bridge_of_the_page_brings_all_retained_messages_from_mosquitto() {
    let dir = tempfile::tempdir().unwrap();
    let port = free_pair();
    let mosquitto = Mosquitto::start(dir.path(), port, "");
    let payload = |number: u16| [&b"\0\xff\n"[..], &number.to_be_bytes()].concat();
    let mut retained: BTreeMap<_, _> =
        (0..RETAINED).map(|number| (format!("room {number}/ä"), payload(number))).collect();
    let mut old = Client::connect(&format!("127.0.0.1:{port}"), Version::V3, clean("old")).await;
    for (topic, payload) in &retained {
        old.publish(topic, payload, true).await;
    }
    drop(mosquitto);

    let cluster = Guarded::start();
    let page = include_str!("../../../docs/guides/mqtt.md");
    let block = page.split_once("```conf\n").unwrap().1.split_once("```").unwrap().0;
    let bridge = block.lines().map(str::trim).collect::<Vec<_>>().join("\n");
    let bridge = bridge
        .replace("10.0.0.1:1883", &cluster.0.addresses[0])
        .replace("PASSWORD", &cluster.add(&["mosquitto", "--write", ""]));
    let _mosquitto = Mosquitto::start(dir.path(), port, &bridge);
    wait_until("all are keys", || {
        cluster.run_ok(&["list", "mqtt/", "--json"]).lines().count() == retained.len()
    });

    let password = cluster.add(&["reader", "--read", ""]);
    let mut reader = cluster.connect(login("reader", &password, clean("new"))).await;
    reader.subscribe("#", QoS::AtLeastOnce).await;
    while !retained.is_empty() {
        let message = reader.message().await;
        assert!(message.retain);
        assert_eq!(retained.remove(&*message.topic).unwrap(), message.payload);
    }
}

#[test]
fn the_home_prints_what_its_page_shows() {
    let root = quorate_tidy::root();
    let programs = Path::new(quorate_harness::program()).parent().unwrap();
    let dir = tempfile::tempdir().unwrap();
    let mut run = Command::new(root.join("examples/home/run"));
    run.env_clear().env("XDG_CONFIG_HOME", dir.path());
    run.env("PATH", format!("{}:{}", programs.display(), std::env::var("PATH").unwrap()));
    let output = run.output().unwrap();

    let page = include_str!("../../../examples/home/README.md");
    let shown = page.split_once("$ examples/home/run\n").unwrap().1.split_once("```").unwrap().0;
    assert_eq!(stdout(&output), shown, "{}", stderr(&output));
    assert!(output.status.success(), "{}", stderr(&output));
}
