//! A benchmark that brings a crowd of ordinary clients to one small machine, and compares Quorate with etcd and Mosquitto.
//!
//! ```text
//! cargo build --release -p quorate
//! cargo bench -p quorate-system-tests --bench crowds [-- NAME...]
//! ```
//!
//! Each row starts a [store]. Its crowd connects to the coordinator's machine at once, gets a change every five
//! seconds, and moves to a second machine when the first is killed. Meanwhile a [neighbour] holds a lock, and reads.
//! Then more clients come to Quorate, until there are twice as many as fit.
//!
//! The names select rows: `http`, `etcd`, `native` or `mqtt`; `one` or `many` users and addresses; `quorate` or `peers`.
//! The benchmark needs Docker, etcd and Mosquitto. It exits with 1 if Quorate fails one of the clients.

#![allow(clippy::unwrap_used, reason = "the benchmark panics at the first error")]
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "the benchmark prints its results")]

mod store;
mod member;
mod neighbour;

use std::cell::Cell;
use std::process::ExitCode;
use std::rc::Rc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use quorate_harness::attacks::client::{Api, FRIEND, Outcome};
use quorate_harness::{SHORT_TIMEOUT, is_alive, rss_anon_bytes, stdout};
use rustix::process::{Pid, Signal, kill_process};
use tokio::runtime::{Builder, Runtime};
use tokio::task::{LocalSet, spawn_blocking, spawn_local};
use tokio::time::{sleep, sleep_until};

use self::member::{Crowd, Device, KEY, Kind, Member, value};
use self::neighbour::Neighbour;
use self::store::{Program, Store};

/// The clients, their number, the number that fits, and the program to compare with.
const ROWS: [(Kind, usize, usize, Option<Program>); 4] = [
    (Kind::Http, 3_000, 3_100, Some(Program::Etcd)),
    (Kind::Etcd, 2_000, 2_200, Some(Program::Etcd)),
    (Kind::Native, 2_000, 2_250, None),
    (Kind::Mqtt, 5_000, 5_400, Some(Program::Mosquitto)),
];

const MANY_USERS: usize = 50;
const CHANGE_INTERVAL: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const WAIT_MAX: Duration = Duration::from_secs(60);

fn main() -> ExitCode {
    quorate_process::raise_open_files();
    let names = Vec::from_iter(std::env::args().skip(1));
    let is_chosen = |name: &str, choices: &[&str]| {
        names.iter().any(|it| it == name) || !names.iter().any(|it| choices.contains(&&**it))
    };
    println!(
        "| crowd | users | program | connected s | moved s | failed attempts | p99 ms | missed changes | lock | failed reads | \
         longest read ms | MiB before | MiB at most |\n| --- | ---: | --- |{}",
        " ---: |".repeat(10)
    );
    let mut has_passed = true;
    for (kind, size, fitting, peer) in ROWS {
        for (users, spread) in [(1, "one"), (MANY_USERS, "many")] {
            for (program, side) in [(Some(Program::Quorate), "quorate"), (peer, "peers")] {
                let name = format!("{kind:?}").to_lowercase();
                let is_wanted = is_chosen(&name, &["http", "etcd", "native", "mqtt"])
                    && is_chosen(spread, &["one", "many"])
                    && is_chosen(side, &["quorate", "peers"]);
                let Some(program) = program.filter(|_| is_wanted) else { continue };
                let problems = LocalSet::new().block_on(&runtime(), async {
                    Row::new(kind, Store::start(program, users).await).run(size, fitting).await
                });
                problems.iter().for_each(|it| eprintln!("{program:?}: {it:.2000}"));
                has_passed &= problems.is_empty() || program != Program::Quorate;
            }
        }
    }
    if has_passed { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

struct Row {
    store: Store,
    crowd: Rc<Crowd>,
    members: Vec<Rc<Member>>,
    /// The most memory of any machine so far.
    peak_bytes: Cell<u64>,
    problems: Vec<String>,
}

impl Row {
    fn new(kind: Kind, store: Store) -> Self {
        let crowd = Rc::new(Crowd {
            kind,
            access: store.access.clone(),
            machine: Cell::new(0),
            moved: Default::default(),
            changes: Default::default(),
            latencies: Default::default(),
            failures: Cell::new(0),
            last_failure: Default::default(),
        });
        Self { store, crowd, members: Vec::new(), peak_bytes: Cell::new(0), problems: Vec::new() }
    }

    /// Prints the row, and returns what went wrong.
    async fn run(mut self, size: usize, fitting: usize) -> Vec<String> {
        let (crowd, program) = (self.crowd.clone(), self.store.access.program);
        let mut writer = Writer::connect(&crowd).await.unwrap();
        writer.write(&crowd).await.unwrap();
        let neighbour = (program != Program::Mosquitto)
            .then(|| Neighbour::start(crowd.access.clone(), crowd.kind));
        let shared = neighbour.as_ref().map(|it| it.shared.clone()).unwrap_or_default();
        let before = rss_anon_bytes(self.store.pids[0]) >> 20;

        self.members.extend((0..size).map(|number| Member::start(&crowd, number)));
        let connected = self.wait_until_connected().await;
        let is_over = Rc::new(Cell::new(false));
        let writing = spawn_local(writer.repeat(crowd.clone(), is_over.clone()));
        // The move begins a second before a change.
        self.wait(3 * CHANGE_INTERVAL - Duration::from_secs(1), |_| false).await;
        let killed = Pid::from_raw(self.store.pids[0] as i32).unwrap();
        self.check(kill_process(killed, Signal::KILL).is_ok(), "the first machine has died");
        shared.machine.store(1, Relaxed);
        crowd.machine.set(1);
        crowd.moved.notify_waiters();
        let moved = self.wait_until_connected().await;
        self.wait(2 * CHANGE_INTERVAL, |_| false).await;

        let mut latencies = crowd.latencies.take();
        latencies.sort();
        let p99 = latencies.get(latencies.len() * 99 / 100).map_or(0, Duration::as_millis);
        let (failures, peak) = (crowd.failures.get(), self.peak_bytes.get() >> 20);
        if failures > 0 {
            eprintln!("the last failed attempt: {:.400}", crowd.last_failure.borrow());
        }
        let [failed_reads, longest_read] =
            [&shared.failed_reads, &shared.longest_read_ms].map(|it| it.load(Relaxed));
        if program == Program::Quorate {
            self.overfill(2 * fitting).await;
        }
        is_over.set(true);
        self.problems
            .extend(writing.await.unwrap().err().map(|why| format!("a write failed: {why}")));
        let changes = crowd.changes.borrow().len() - 1;
        self.wait(CHANGE_INTERVAL, |it| it.received.get() == changes).await;
        let missed: usize = self.members.iter().map(|it| changes - it.received.get()).sum();
        let lock = neighbour.map(Neighbour::stop);
        self.check(missed == 0, "changes were missed");
        self.check(lock != Some(false) && failed_reads == 0, "the neighbour was harmed");
        self.check(self.store.pids[1..].iter().all(|it| is_alive(*it)), "a machine has died");
        println!(
            "| {size} {:?} | {} | {program:?} | {connected} | {moved} | {failures} | {p99} | {missed} | {} | {failed_reads} | \
             {longest_read} | {before} | {peak} |",
            crowd.kind,
            crowd.access.users.len(),
            lock.map_or("", |is_kept| if is_kept { "kept" } else { "LOST" }),
        );
        self.problems
    }

    fn check(&mut self, holds: bool, problem: &str) {
        self.problems.extend((!holds).then(|| problem.to_owned()));
    }

    /// Returns the time after which this holds for all members, or `None` after the timeout.
    async fn wait(&self, timeout: Duration, holds: impl Fn(&Member) -> bool) -> Option<Duration> {
        let began = Instant::now();
        while !self.members.iter().all(|it| holds(it)) {
            let memory = self.store.pids.iter().map(|it| rss_anon_bytes(*it));
            self.peak_bytes.set(memory.fold(self.peak_bytes.get(), u64::max));
            if began.elapsed() > timeout {
                return None;
            }
            sleep(POLL_INTERVAL).await;
        }
        Some(began.elapsed())
    }

    async fn wait_until_connected(&mut self) -> String {
        let machine = self.crowd.machine.get();
        let is_in = |it: &Member| it.connected.get().is_some_and(|(at, _)| at == machine);
        if let Some(time) = self.wait(WAIT_MAX, is_in).await {
            return format!("{:.1}", time.as_secs_f64());
        }
        self.problems.push(format!("not all got in: {}", self.crowd.last_failure.borrow()));
        format!("only {}", self.members.iter().filter(|it| is_in(it)).count())
    }

    /// Brings more clients than fit. Those who are connected must stay, and root must be able to work.
    async fn overfill(&mut self, size: usize) {
        let connections = |row: &Self| {
            let connected = row.members.iter().filter(|it| it.connected.get().is_some());
            Vec::from_iter(connected.map(|it| it.connections.get()))
        };
        let before = connections(self);
        let late =
            Vec::from_iter((self.members.len()..size).map(|it| Member::start(&self.crowd, it)));
        let began = Instant::now();
        while began.elapsed() < 3 * CHANGE_INTERVAL {
            self.check_root(&["status"], 7, "available, but 1 machine is down").await;
            self.wait(Duration::from_millis(200), |_| false).await;
        }
        self.check_root(&["status"], 7, "connections_full").await;
        self.check_root(&["backup", "all.jsonl"], 0, "").await;
        self.check(connections(self) == before, "a full machine has dropped clients");
        let admitted = late.iter().filter(|it| it.connected.get().is_some()).count();
        let (held, peak) = (self.members.len() + admitted, self.peak_bytes.get() >> 20);
        eprintln!("of {size} clients, {held} were connected, with at most {peak} MiB");
    }

    /// Runs a command as root at the full machine, and checks its exit code and output.
    async fn check_root(&mut self, args: &[&str], code: i32, expected: &str) {
        let mut command = self.store.machines[1].command(Some("root"), args);
        let output = spawn_blocking(move || command.output()).await.unwrap().unwrap();
        let is_right = output.status.code() == Some(code) && stdout(&output).contains(expected);
        self.check(is_right, &format!("root's {args:?} gave {output:?}"));
    }
}

/// Makes the changes at the last machine, or at the Mosquitto that the crowd is using.
enum Writer {
    Etcd(quorate_harness::attacks::client::HttpClient, String),
    Mqtt(Vec<Device>),
}

impl Writer {
    async fn connect(crowd: &Crowd) -> Outcome<Self> {
        let (access, user) = (&crowd.access, &crowd.access.users[0].0);
        if crowd.kind != Kind::Mqtt {
            return access.log_in(user).await.map(|(client, token)| Self::Etcd(client, token));
        }
        let mut devices = Vec::new();
        for ports in &access.machines[if access.program == Program::Quorate { 2..3 } else { 0..2 }]
        {
            devices.push(Device::connect(access, &ports.mqtt, FRIEND, ("writer", user)).await?.0);
        }
        Ok(Self::Mqtt(devices))
    }

    async fn write(&mut self, crowd: &Crowd) -> Outcome<()> {
        let number = crowd.changes.borrow().len();
        crowd.changes.borrow_mut().push((Instant::now(), None));
        match self {
            Self::Etcd(client, token) => {
                let put = Api::Etcd.write(token, KEY, value(number).as_bytes());
                // A write can fail during a failover. If the store stays unavailable, only its own row fails.
                let deadline = Instant::now() + SHORT_TIMEOUT;
                let response = loop {
                    match client.succeed(put.clone()).await {
                        Err(_) if Instant::now() < deadline => sleep(POLL_INTERVAL).await,
                        response => break response?,
                    }
                };
                let response: serde_json::Value = serde_json::from_str(&response)?;
                let revision = response["header"]["revision"].as_str().ok_or("no revision")?;
                crowd.changes.borrow_mut()[number].1 = Some(revision.parse()?);
            }
            Self::Mqtt(devices) => {
                let at = crowd.machine.get().min(devices.len() - 1);
                devices[at].publish(&value(number)).await?;
            }
        }
        Ok(())
    }

    async fn repeat(mut self, crowd: Rc<Crowd>, is_over: Rc<Cell<bool>>) -> Outcome<()> {
        while !is_over.get() {
            let next = Instant::now() + CHANGE_INTERVAL;
            self.write(&crowd).await?;
            sleep_until(next.into()).await;
        }
        Ok(())
    }
}
