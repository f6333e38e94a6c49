//! A fixture for tests: a few processes that write logs, with clocks that the test sets.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use quorate_traces::level::Level;
use quorate_traces::record::{Bounds, Fields, Options, ProcessIdentity, Recorder, Time};
use quorate_traces::stamp::Stamp;

/// The time at which every scene begins.
pub(crate) const BEGIN_NS: u64 = 1_764_000_000_000_000_000;

/// Some processes that write their logs.
pub(crate) struct Scene {
    dir: tempfile::TempDir,
    now_ns: u64,
    hosts: BTreeMap<&'static str, (Recorder, Arc<AtomicU64>, i64)>,
}

impl Scene {
    pub(crate) fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        Self { dir, now_ns: BEGIN_NS, hosts: BTreeMap::new() }
    }

    pub(crate) fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Adds a process whose clock is `ahead` nanoseconds ahead. If `ahead` is not 0, list the process in [`Scene::end`]
    /// to give it its own machine.
    pub(crate) fn add(&mut self, name: &'static str, role: &str, ahead: i64) -> &mut Self {
        let time = Arc::new(AtomicU64::new(self.now_ns.saturating_add_signed(ahead)));
        let identity = ProcessIdentity {
            is_excerpt: false,
            role: role.to_owned(),
            address: (role != "client").then(|| format!("{name}:4747")),
            cluster: Some("c0ffee".to_owned()),
            node: None,
        };
        let options = Options {
            level: Level::Trace,
            bounds: Bounds { part_bytes: 1 << 20, parts: 8 },
            on_error: None,
        };
        let simulated = Time::simulated(&time);
        let recorder = Recorder::start_at(self.dir(), name, identity, options, simulated).unwrap();
        self.hosts.insert(name, (recorder, time, ahead));
        self
    }

    /// Advances all clocks.
    pub(crate) fn after(&mut self, us: u64) -> &mut Self {
        self.now_ns += us * 1000;
        for (_, time, ahead) in self.hosts.values() {
            time.store(self.now_ns.saturating_add_signed(*ahead), Ordering::Relaxed);
        }
        self
    }

    pub(crate) fn recorder(&self, name: &str) -> &Recorder {
        &self.hosts[name].0
    }

    pub(crate) fn step(&self, name: &str, kind: &str, describe: impl FnOnce(&mut Fields<'_>)) {
        self.recorder(name).local_event(Level::Info, kind, describe);
    }

    pub(crate) fn send(&self, name: &str, to: &str, kind: &str, key: &str) -> Stamp {
        let stamp = self.recorder(name).prepare_send(Level::Debug, kind, |out| {
            out.field("to", format!("{to}.1"));
            if !key.is_empty() {
                out.field("key", key).field("request", "c1..0.1");
            }
        });
        stamp.unwrap()
    }

    pub(crate) fn receive(&self, name: &str, stamp: &Stamp, kind: &str, key: &str) {
        self.recorder(name).unpack_receive(stamp, Level::Debug, kind, |out| {
            if !key.is_empty() {
                out.field("key", key);
            }
        });
    }

    /// Sends a message that arrives after some time.
    pub(crate) fn message(&mut self, from: &str, to: &str, us: u64, kind: &str, key: &str) {
        let stamp = self.send(from, to, kind, key);
        self.after(us);
        self.receive(to, &stamp, kind, key);
    }

    /// Stops all processes, and replaces the machine names in their logs. Each process listed in `machines` gets its
    /// own machine, and the others share one.
    pub(crate) fn end(&mut self, machines: &[&str]) -> &mut Self {
        let names: Vec<_> = self.hosts.keys().copied().collect();
        self.hosts.clear();
        for name in names {
            let path = self.dir().join(format!("{name}.1.govec"));
            let text = std::fs::read_to_string(&path).unwrap();
            let machine = if machines.contains(&name) { name } else { "alpha" };
            let is_kept = |word: &&str| {
                !["machine=", "boot=", "pid=", "trace="].iter().any(|of| word.starts_with(of))
            };
            let lines = text.lines().map(|line| {
                if !line.starts_with("INFO start") {
                    return line.to_owned();
                }
                let kept = line.split(' ').filter(is_kept).collect::<Vec<_>>().join(" ");
                format!("{kept} pid=4 machine={machine} boot=of-{machine} trace=1")
            });
            let text: String = lines.map(|line| line + "\n").collect();
            std::fs::write(path, text).unwrap();
        }
        self
    }

    /// Changes the log of a process.
    pub(crate) fn edit(&self, name: &str, edit: impl FnOnce(Vec<String>) -> Vec<String>) {
        let path = self.dir().join(format!("{name}.1.govec"));
        let text = std::fs::read_to_string(&path).unwrap();
        let lines = edit(text.lines().map(str::to_owned).collect());
        std::fs::write(path, lines.into_iter().map(|line| line + "\n").collect::<String>())
            .unwrap();
    }

    /// A write that a coordinator replicates to two nodes, with a heartbeat at the same time. The clock
    /// of `node-2` is 5 ms ahead.
    pub(crate) fn write() -> Self {
        let mut scene = Self::new();
        scene.add("client-1", "client", 0).add("node-1", "node", 0);
        scene.after(10).add("node-2", "node", 5_000_000).after(10).add("node-3", "node", 0);
        scene.recorder("node-1").record_identity(Some("n1"), "c0ffee");
        scene.after(30).message("client-1", "node-1", 40, "write", "k");
        scene.after(5).step("node-1", "order", |out| {
            out.field("version", 7).field("key", "k");
        });
        let to_2 = scene.send("node-1", "node-2", "append", "k");
        scene.after(1);
        let to_3 = scene.send("node-1", "node-3", "append", "k");
        scene.after(60).receive("node-3", &to_3, "append", "k");
        scene.after(3).receive("node-2", &to_2, "append", "k");
        scene.step("node-2", "fsync", |_| ());
        scene.after(100).message("node-3", "node-1", 45, "appended", "k");
        scene.step("node-1", "commit", |out| {
            out.field("version", 7);
        });
        scene.message("node-1", "client-1", 50, "written", "k");
        scene.message("node-2", "node-1", 70, "appended", "k");
        scene.message("node-2", "node-3", 80, "beat", "");
        scene.after(500).end(&["node-2"]);
        scene
    }

    pub(crate) fn load(&self) -> super::Trace {
        self.try_load().unwrap()
    }

    pub(crate) fn try_load(&self) -> Result<super::Trace, super::LoadError> {
        super::Trace::load(&[self.dir().to_owned()], &super::Limits::default())
    }
}

/// One step of a random scene of four processes.
#[derive(Clone, Debug)]
pub(crate) enum SceneStep {
    Local(usize),
    Send(usize, usize),
    Receive(usize),
    Wait(u64),
}

const NAMES: [&str; 4] = ["a", "b", "c", "d"];

pub(crate) fn step() -> impl proptest::strategy::Strategy<Value = SceneStep> {
    use proptest::prelude::*;
    prop_oneof![
        (0..4usize).prop_map(SceneStep::Local),
        (0..4usize, 0..4usize).prop_map(|(from, to)| SceneStep::Send(from, to)),
        (0..8usize).prop_map(SceneStep::Receive),
        (0..3000u64).prop_map(SceneStep::Wait),
    ]
}

/// Runs the steps. Each process has its own machine, with its clock ahead by some nanoseconds.
pub(crate) fn scene_of(ahead: [i64; 4], steps: Vec<SceneStep>) -> Scene {
    let mut scene = Scene::new();
    for (name, ahead) in NAMES.into_iter().zip(ahead) {
        scene.add(name, "node", ahead);
    }
    let mut in_flight: Vec<(Stamp, usize)> = Vec::new();
    for step in steps {
        scene.after(1);
        match step {
            SceneStep::Local(at) => scene.step(NAMES[at], "elected", |_| ()),
            SceneStep::Send(from, to) => {
                in_flight.push((scene.send(NAMES[from], NAMES[to], "ask", "k"), to));
            }
            SceneStep::Receive(index) if index < in_flight.len() => {
                let (stamp, to) = in_flight.swap_remove(index);
                scene.receive(NAMES[to], &stamp, "ask", "k");
            }
            SceneStep::Receive(_) => {}
            SceneStep::Wait(us) => {
                scene.after(us);
            }
        }
    }
    scene.end(&NAMES);
    scene
}

/// Damages one log as a crash, a person or a disk might.
pub(crate) fn corrupt(scene: &Scene, host: usize, random: u64, way: usize) {
    let name = NAMES[host];
    let path = scene.dir().join(format!("{name}.1.govec"));
    let mut bytes = std::fs::read(&path).unwrap();
    let at = (random % (bytes.len() as u64 + 1)) as usize;
    match way {
        0 => bytes.truncate(at),
        1 => drop(bytes.drain(..at)),
        2 if at < bytes.len() => bytes[at] = (random >> 32) as u8,
        3 if at < bytes.len() && bytes[at].is_ascii_digit() => bytes[at] = b'9',
        4 => bytes.extend_from_within(at..),
        _ => bytes.splice(at..at, *b"\n").for_each(drop),
    }
    std::fs::write(path, bytes).unwrap();
}
