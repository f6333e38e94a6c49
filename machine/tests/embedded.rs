//! Machines inside the test's own process.

#![allow(clippy::unwrap_used, reason = "test helpers may panic, like tests")]

use std::future::pending;
use std::sync::mpsc;
use std::time::Duration;

use quorate_client::Client;
use quorate_client::router::command::ShardCommand;
use quorate_client::router::{ChangeOptions, Refused, ShardId};
use quorate_machine::{Assembly, Error, Layer, Machine, RunningMachine};
use quorate_protocol::ids::ClusterId;
use quorate_protocol::shard::{ShardMap, Site};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

const DEADLINE: Duration = Duration::from_secs(60);

/// Each process has a loopback address of its own, and each test has its own ports there.
fn address(port: u16) -> String {
    let [_, high, middle, low] = std::process::id().to_be_bytes();
    format!("127.{}.{middle}.{low}:{port}", high | 0x80)
}

async fn connect(machine: &RunningMachine) -> Client {
    Client::connect([machine.address()]).await.unwrap()
}

/// Waits until the machine ends by itself, and returns its error.
fn failure(machine: RunningMachine) -> Error {
    let (sender, ended) = mpsc::channel();
    std::thread::spawn(move || sender.send(machine.wait()));
    ended.recv_timeout(DEADLINE).expect("the machine ends").unwrap_err()
}

#[tokio::test]
async fn an_embedded_machine_keeps_its_data_across_a_restart() {
    let data = tempfile::tempdir().unwrap();
    let machine = Machine::new(&address(7_100), data.path()).start().unwrap();
    connect(&machine).await.write("colour", "green").await.unwrap();
    let second = Machine::new(machine.address(), data.path()).start();
    assert!(matches!(second, Err(Error::Config(_))), "{second:?}");
    machine.stop().unwrap();

    let machine = Machine::new(&address(7_100), data.path()).start().unwrap();
    let reading = connect(&machine).await.read("colour").await.unwrap();
    assert_eq!(reading, Some("green".into()));
    machine.stop().unwrap();
}

/// Blocks its thread when it receives a channel, until that channel closes.
struct Hangs(oneshot::Receiver<mpsc::Receiver<()>>);

impl Layer for Hangs {
    fn start(self: Box<Self>, assembly: &mut Assembly<'_>) -> Result<(), Error> {
        assembly.process.spawn("hanging", move || async move {
            self.0.await?.recv().unwrap_err();
            pending().await
        })
    }
}

async fn wait_for_readyz(address: &str, wanted: &str) {
    let waiting = async {
        loop {
            let mut stream = TcpStream::connect(address).await.unwrap();
            let request = "GET /readyz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";
            stream.write_all(request.as_bytes()).await.unwrap();
            let mut response = String::new();
            stream.read_to_string(&mut response).await.unwrap();
            if response.contains(wanted) {
                return;
            }
            sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(DEADLINE, waiting).await.expect(wanted);
}

#[tokio::test]
async fn readyz_fails_while_a_thread_makes_no_progress() {
    let data = tempfile::tempdir().unwrap();
    let http = address(7_112);
    let (hang, hangs) = oneshot::channel();
    let mut machine = Machine::new(&address(7_110), data.path());
    machine.options.stall_timeout = Duration::from_secs(2);
    machine.node.http = Some(http.clone());
    machine.node.layers.push(Box::new(Hangs(hangs)));
    let machine = machine.start().unwrap();
    wait_for_readyz(&http, "200 OK").await;

    let (release, released) = mpsc::channel();
    hang.send(released).unwrap();
    wait_for_readyz(&http, "the hanging thread is not making progress").await;
    drop(release);
    wait_for_readyz(&http, "200 OK").await;
    machine.stop().unwrap();
}

#[tokio::test]
async fn a_thread_that_panics_stops_its_machine_and_not_the_program() {
    let data = tempfile::tempdir().unwrap();
    let (hang, hangs) = oneshot::channel();
    let mut machine = Machine::new(&address(7_114), data.path());
    machine.node.layers.push(Box::new(Hangs(hangs)));
    let machine = machine.start().unwrap();
    connect(&machine).await.write("colour", "green").await.unwrap();

    // The layer panics if its channel delivers a message.
    let (sender, receiver) = mpsc::channel();
    sender.send(()).unwrap();
    hang.send(receiver).unwrap();
    let error = failure(machine);
    assert!(matches!(error, Error::Fault(_)), "{error:?}");

    let machine = Machine::new(&address(7_114), data.path()).start().unwrap();
    assert_eq!(connect(&machine).await.read("colour").await.unwrap(), Some("green".into()));
    machine.stop().unwrap();
}

/// Takes the place of the shards layer.
struct AllowsShards;

impl Layer for AllowsShards {
    fn start(self: Box<Self>, assembly: &mut Assembly<'_>) -> Result<(), Error> {
        assembly.allow_shards();
        Ok(())
    }
}

fn add_shard(machine: &RunningMachine) -> ShardCommand {
    let site = |id| Site { cluster: ClusterId(id), addresses: vec![machine.address().to_owned()] };
    ShardCommand::Add { own: site(1), id: ShardId(2), new: site(2) }
}

#[tokio::test]
async fn a_machine_without_the_shards_layer_refuses_to_become_a_shard() {
    let data = tempfile::tempdir().unwrap();
    let machine = Machine::new(&address(7_120), data.path()).start().unwrap();
    let client = connect(&machine).await;
    let sync = ShardCommand::Sync { you: ShardId(2), map: ShardMap::default(), users: None };
    for command in [add_shard(&machine), sync] {
        match client.router().command(command.into(), ChangeOptions::default()).await {
            Err(quorate_client::Error::Refused(Refused::Invalid { why })) => {
                assert!(why.contains("shards layer"), "{why}");
            }
            outcome => panic!("{outcome:?}"),
        }
    }
    client.write("colour", "green").await.unwrap();
    machine.stop().unwrap();
}

#[tokio::test]
async fn a_machine_without_the_shards_layer_stops_if_its_state_is_a_shard() {
    let data = tempfile::tempdir().unwrap();
    let mut machine = Machine::new(&address(7_130), data.path());
    machine.node.layers.push(Box::new(AllowsShards));
    let machine = machine.start().unwrap();
    let client = connect(&machine).await;
    client.router().command(add_shard(&machine).into(), ChangeOptions::default()).await.unwrap();
    machine.stop().unwrap();

    let error = failure(Machine::new(&address(7_130), data.path()).start().unwrap());
    assert!(matches!(&error, Error::Config(why) if why.contains("shards layer")), "{error}");
}
