//! Sends the same random packets to Mosquitto and to a cluster, and compares what each client gets.
//!
//! `QUORATE_SEED` sets the first seed, and `QUORATE_SEEDS` the number of seeds. `docs/guides/mqtt.md` lists the
//! intentional differences.

mod script;
mod peer;
mod side;

use std::net::TcpStream;
use std::process::{Command, Stdio};

use quorate_harness::{Process, free_pair, wait_until};

use self::script::Script;
use self::side::Side;
use super::brokers::Brokers;
use super::stored::Stored;

const STEPS: usize = 100;

struct Mosquitto {
    address: String,
    _process: Process,
    _dir: tempfile::TempDir,
}

impl Mosquitto {
    /// Starts Mosquitto.
    fn start(more_settings: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let port = free_pair();
        let path = dir.path().join("mosquitto.conf");
        // Without `allow_duplicate_messages`, Mosquitto would send a 3.1.1 client the QoS of the first matching
        // subscription instead of the highest.
        let settings = format!(
            "listener {port} 127.0.0.1\nallow_anonymous true\nset_tcp_nodelay true\nmax_queued_messages 0\n\
             max_inflight_messages 0\nallow_duplicate_messages true\n{more_settings}\n"
        );
        std::fs::write(&path, settings).unwrap();
        let mut command = Command::new("mosquitto");
        let process = Process::spawn(command.arg("-c").arg(path).stderr(Stdio::null()));
        let mosquitto = Self { address: format!("127.0.0.1:{port}"), _process: process, _dir: dir };
        wait_until("Mosquitto listens", || TcpStream::connect(&mosquitto.address).is_ok());
        mosquitto
    }
}

/// Runs one seed against both brokers. Returns the number of identical packets, or the first difference. The test's
/// output shows the steps that led to it.
async fn compare(brokers: &Brokers, mosquitto: &Mosquitto, seed: u64) -> Result<usize, String> {
    let stored = Stored::of(&brokers.fleet).await;
    let mut ours = Side::new(brokers.addresses.clone(), Some(&stored)).await;
    let mut theirs = Side::new(vec![mosquitto.address.clone()], None).await;
    let mut script = Script::new(seed);
    let mut packets = 0;
    for number in 0..STEPS {
        let (client, step) = script.next();
        eprintln!(
            "seed {seed}, step {number}, client {client}: {}",
            format!("{step:?}").replace("..", "")
        );
        let expected = theirs.take(client, &step).await;
        let got = ours.take(client, &step).await;
        if got != expected {
            return Err(format!(
                "QUORATE_SEED={seed} QUORATE_SEEDS=1 differs in step {number}\nMosquitto:\n{}\nQuorate:\n{}",
                expected.join("\n"),
                got.join("\n")
            ));
        }
        packets += got.len();
    }
    ours.finish().await;
    // Ignore the result: the command fails if no retained message is left.
    brokers.fleet.run(&["delete", "--prefix", "mqtt/"]);
    Ok(packets)
}

#[tokio::test]
async fn clients_get_the_same_as_from_mosquitto() {
    let number = |name, default| std::env::var(name).map_or(default, |text| text.parse().unwrap());
    let first: u64 = number("QUORATE_SEED", 0);
    let count: u64 = number("QUORATE_SEEDS", 3);
    let brokers = Brokers::start(3);
    for seed in first..first + count {
        let mosquitto = Mosquitto::start("");
        match compare(&brokers, &mosquitto, seed).await {
            Ok(packets) => eprintln!("seed {seed}: {packets} packets are the same"),
            Err(difference) => panic!("{difference}"),
        }
    }
}

#[tokio::test]
async fn a_broker_that_behaves_differently_is_noticed() {
    // With this setting, Mosquitto differs from Quorate by queueing QoS 0 messages for offline sessions.
    let mosquitto = Mosquitto::start("queue_qos0_messages true");
    let difference = compare(&Brokers::start(1), &mosquitto, 0).await.unwrap_err();
    assert!(difference.contains("differs in step"), "{difference}");
}
