//! Tests that `/readyz` reports a broker that cannot serve devices.

use std::process::Command;

use quorate_harness::attacks::web;
use quorate_harness::mqtt_client::{Client, clean};
use quorate_harness::{Fleet, Process, free_address, until};
use quorate_mqtt::core::Version::V5;

/// Waits until `/readyz` responds with this status code and text.
async fn wait_for_readyz(http: &str, code: u16, text: &str) {
    until(text, async || {
        std::net::TcpStream::connect(http).map_err(|why| why.to_string())?;
        let (found, response) = web::get(http, "/readyz", "");
        if found == code && response.contains(text) { Ok(()) } else { Err(response) }
    })
    .await;
}

#[tokio::test]
async fn a_machine_is_not_ready_while_its_broker_is_frozen_for_longer_than_its_lease() {
    let [mqtt, http] = [(); 2].map(|()| free_address());
    let mut fleet = Fleet::new(1);
    fleet.start(0, 1, &["--mqtt", &mqtt, "--http", &http]);
    wait_for_readyz(&http, 200, "ok").await;
    let _device = Client::connect(&mqtt, V5, clean("device")).await;

    let threads = std::fs::read_dir(format!("/proc/{}/task", fleet.pid(0))).unwrap();
    let mut threads = threads.map(|thread| thread.unwrap().path());
    let is_broker = |name: String| name == "mqtt\n";
    let thread = threads.find(|it| std::fs::read_to_string(it.join("comm")).is_ok_and(is_broker));
    let mut strace = Command::new("strace");
    strace.args(["-qq", "-o", "/dev/null", "-e", "inject=all:delay_enter=600s", "-p"]);
    let strace = Process::spawn(strace.arg(thread.unwrap().file_name().unwrap()));
    wait_for_readyz(&http, 503, "the MQTT broker has made no progress").await;
    quorate_harness::assert_unready_everywhere(&fleet, &http, "mqtt_broker_stopped");
    drop(strace);
    wait_for_readyz(&http, 200, "ok").await;
}

#[tokio::test]
async fn an_observer_is_not_ready_once_its_broker_has_stopped() {
    let [at_machine, at_observer, http, listen] = [(); 4].map(|()| free_address());
    let mut fleet = Fleet::new(2);
    fleet.start(0, 1, &["--mqtt", &at_machine]);
    fleet.wait_whole(1);
    let mut observe = fleet.command(&["observe", &fleet.addresses[0], "--listen", &listen]);
    observe.args(["--mqtt", &at_observer, "--http", &http]);
    fleet.start_command(1, &mut observe);
    wait_for_readyz(&http, 200, "ok").await;
    let _first = Client::connect(&at_machine, V5, clean("first")).await;
    until("the observer's broker runs", async || {
        let (_, metrics) = web::get(&http, "/metrics", "");
        if metrics.contains("\nquorate_mqtt_up 1\n") { Ok(()) } else { Err(metrics) }
    })
    .await;

    // The observer's node recovers from this restart, but its broker needs a gateway on a machine.
    fleet.kill(0);
    fleet.start(0, 1, &[]);
    fleet.wait_whole(1);
    wait_for_readyz(&http, 503, "the MQTT broker has stopped").await;
}
