//! Tests that this program can use its own files, and those of earlier releases since 2.0.0-rc.2. Each archive `RELEASE.tar.gz`
//! contains the files that a release produced by running [`write`]: two shards, an observer, a spool, a backup and a
//! trace. The nodes' directories cover the log format. The observer's directory covers the checkpoint format, which nodes
//! also use.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use quorate_harness::{
    Process, TIMEOUT, quorate, run_ok, run_script, stderr, succeeds, wait_until,
};
use rustix::process::Signal;

use super::{KEYS, check_backup, check_limits, frozen_dir, is_to_freeze, tar, unpack};

// The archived files contain these addresses. No other test uses these IP addresses.
const FIRST: &str = "127.1.0.1:11747";
const SECOND: &str = "127.1.0.2:11747";
const OBSERVER: &str = "127.1.0.3:11770";
const MQTT: &str = "127.1.0.1:11884";

/// MQTT 3.1.1 packets for the device `lamp`: a CONNECT with a persistent session, a subscription to `lamp/#` at QoS 1,
/// and a DISCONNECT.
const CONNECT: &[u8] = b"\x10\x10\x00\x04MQTT\x04\x00\x00\x00\x00\x04lamp";
const SUBSCRIBE: &[u8] = b"\x82\x0b\x00\x01\x00\x06lamp/#\x01";
const DISCONNECT: &[u8] = b"\xe0\x00";

/// The maximum value of `mqtt_log_keep`. In an archive older than this, the queued message has expired.
const MESSAGE_KEEP: Duration = Duration::from_secs(3_650 * 24 * 3_600);

/// Processes in one directory, which are killed when it is dropped.
struct Scene<'a> {
    dir: &'a Path,
    children: Vec<Process>,
}

impl<'a> Scene<'a> {
    fn new(dir: &'a Path) -> Self {
        Self { dir, children: Vec::new() }
    }

    fn command(&self, line: &str) -> Command {
        let mut command = quorate(self.dir, &line.split(' ').collect::<Vec<_>>());
        command.env("QUORATE_SERVER", FIRST);
        command.env("QUORATE_TIMEOUT", "60s").env("QUORATE_NEW_PASSWORD", "frozen password");
        command
    }

    #[track_caller]
    fn run(&self, line: &str) -> String {
        succeeds(&mut self.command(line))
    }

    fn start(&mut self, line: &str) {
        self.children.push(Process::spawn_logged(&mut self.command(line), &self.dir.join("log")));
    }

    fn start_shards(&mut self) {
        let is_new = !self.dir.join("first").exists();
        self.start(&format!("serve --cluster {FIRST} --listen {FIRST} --data first --mqtt {MQTT}"));
        self.start(&format!("serve --cluster {SECOND} --listen {SECOND} --data second"));
        for shard in [FIRST, SECOND] {
            if is_new {
                self.run(&format!("init {shard}"));
            }
            self.wait_for(&format!("status --server {shard} --timeout 1s"));
        }
    }

    fn start_observer(&mut self) {
        self.start(&format!("observe {FIRST} --listen {OBSERVER} --data observer"));
        self.wait_for(&format!("read colour --via {OBSERVER} --level stale --timeout 1s"));
    }

    #[track_caller]
    fn wait_for(&self, line: &str) {
        wait_until(line, || self.command(line).output().unwrap().status.success());
    }

    /// Stops all processes gracefully, which makes the observer write its checkpoint.
    fn stop(&mut self) {
        while let Some(mut child) = self.children.pop() {
            child.signal(Signal::TERM);
            child.wait_ended();
        }
    }
}

impl Drop for Scene<'_> {
    fn drop(&mut self) {
        self.children.clear();
        if std::thread::panicking() {
            eprintln!("{}", fs::read_to_string(self.dir.join("log")).unwrap_or_default());
        }
    }
}

/// Connects as the MQTT device `lamp`. Also returns whether the broker has a stored session for it.
fn connect_lamp() -> (TcpStream, bool) {
    let mut connected = None;
    wait_until("the broker accepts the lamp", || {
        let Ok(mut stream) = TcpStream::connect(MQTT) else { return false };
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        let mut ack = [0; 4];
        let answered = stream.write_all(CONNECT).and_then(|()| stream.read_exact(&mut ack));
        connected = (answered.is_ok() && ack[3] == 0).then_some((stream, ack[2] == 1));
        connected.is_some()
    });
    connected.unwrap()
}

/// The next packet, which must be short.
fn next_packet(stream: &mut TcpStream) -> Vec<u8> {
    let mut head = [0; 2];
    stream.read_exact(&mut head).unwrap();
    let mut body = vec![0; head[1].into()];
    stream.read_exact(&mut body).unwrap();
    body
}

fn write(dir: &Path) {
    let mut scene = Scene::new(dir);
    scene.start_shards();
    for line in [
        "settings set mqtt_log_keep 3650d",
        "write colour green",
        "write orders/1 book",
        "write leased yes --ttl 20h",
        "user add alice",
        "role allow reader config/ --read",
        "user grant alice reader",
        "watch --prefix hall/ --events --cursor log --limit 0",
        "quota set limited/ 2MiB",
        "device add old-lamp",
        "publish hall/bell ding",
        &format!("shard add {SECOND}"),
        "shard move 2 --prefix orders/",
    ] {
        scene.run(line);
    }
    let (mut lamp, _) = connect_lamp();
    lamp.write_all(SUBSCRIBE).unwrap();
    assert_eq!(next_packet(&mut lamp), [0, 1, 1]);
    lamp.write_all(DISCONNECT).unwrap();
    lamp.read_to_end(&mut Vec::new()).unwrap();
    scene.run("publish mqtt/lamp/set waited");

    scene.start_observer();
    scene.stop();

    let spool = ["spool", "hall/sensor", "--dir", "spool", "--wait", "100ms", "--server", FIRST];
    assert_eq!(run_script(dir, &spool, "21.5\n").status.code(), Some(5), "the line waits");

    scene.start_shards();
    scene.run("write orders/2 lamp");
    scene.run("write size large --trace trace");
    scene.run("backup backup");
}

fn check_shards(dir: &Path, age: Duration) {
    let mut scene = Scene::new(dir);
    // Start the observer before the cluster, so that its state can come only from its own files.
    scene.start_observer();
    scene.start_shards();
    assert_eq!(scene.run("list"), KEYS);
    assert_eq!(scene.run("shard of orders/1"), "2\n");
    assert_eq!(scene.run("settings get mqtt_log_keep"), "3650d\n");
    let users = scene.run("user list");
    assert!(users.contains("reader") && users.contains("config/"), "{users}");
    check_limits(|words| scene.run(&words.join(" ")));
    scene.run("quota set config/ 1MiB");
    scene.run("device add new-lamp");
    let removed = scene.run("device remove new-lamp --purge --json");
    assert!(removed.contains("mqtt/new-lamp/"), "{removed}");
    let mut as_alice = scene.command("list config/ --user alice");
    let as_alice = as_alice.env("QUORATE_PASSWORD", "frozen password").output().unwrap();
    assert!(as_alice.status.success(), "{}", stderr(&as_alice));

    scene.run("spool hall/sensor --dir spool --no-sink");
    let events = scene.run("watch --prefix hall/ --events --cursor log --limit 2");
    assert!(events.contains("hall/bell\tding\n"), "{events}");
    assert!(events.contains("hall/sensor\t21.5\n"), "{events}");

    let (mut lamp, has_session) = connect_lamp();
    assert!(has_session);
    if age < MESSAGE_KEEP {
        assert!(next_packet(&mut lamp).ends_with(b"waited"));
    }
    scene.run("publish mqtt/lamp/set new");
    assert!(next_packet(&mut lamp).ends_with(b"new"));

    let both = quorate(dir, &["txn", "--server", FIRST, "write colour blue", "write orders/3 pen"])
        .output()
        .unwrap();
    assert!(both.status.success(), "{}", stderr(&both));
    assert!(scene.run("trace explain trace --key size").contains("size"));
}

#[test]
fn the_files_of_every_release_are_still_used() {
    let ours = tempfile::tempdir().unwrap();
    write(ours.path());
    fs::remove_file(ours.path().join("log")).unwrap();
    let version = env!("CARGO_PKG_VERSION");
    let is_release = !version.ends_with(".dev");
    let archive = frozen_dir().join(format!("{version}.tar.gz"));
    if is_release && is_to_freeze(&archive) {
        tar(ours.path(), &["--create", "--gzip", "--sparse", "--numeric-owner", "."], &archive);
    }
    assert!(!is_release || archive.exists(), "each release has an archive: see CONTRIBUTING.md");
    let files = fs::read_dir(frozen_dir()).unwrap().map(|entry| entry.unwrap().path());
    let archives = files.filter(|path| path.extension().is_some_and(|it| it == "gz"));
    for dir in std::iter::once(ours).chain(archives.map(|archive| unpack(&archive))) {
        let written = dir.path().join("backup").metadata().unwrap().modified().unwrap();
        check_shards(dir.path(), written.elapsed().unwrap_or_default());
        let cluster = check_backup(dir.path(), KEYS);
        check_limits(|words| run_ok(cluster.dir(), words));
    }
}
