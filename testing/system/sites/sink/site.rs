//! One machine, one PostgreSQL server, and sinks between them.

use std::io::Write as _;
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;

use quorate_client::router::command::{Operation, Publish, Put, Txn};
use quorate_client::{Client, Key, Value, device_time};
use quorate_harness::postgres::Postgres;
use quorate_harness::{Daemon, Fleet, free_pair, stderr, wait_until};
use serde_json::Value as Json;
use tokio::runtime::Runtime;

/// The prefix that the sinks follow.
pub(super) const PREFIX: &str = "sensors/";

pub(super) struct Site {
    pub(super) fleet: Fleet,
    pub(super) postgres: Postgres,
    client: Client,
    runtime: Runtime,
}

/// A sink that is killed when dropped.
pub(super) struct Running {
    daemon: Daemon,
    http: String,
}

impl Site {
    /// Starts a machine and PostgreSQL.
    pub(super) fn start() -> Self {
        let mut fleet = Fleet::new(1);
        fleet.start(0, 1, &[]);
        let postgres = Postgres::start();
        fleet.wait_whole(1);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let client = runtime.block_on(Client::connect(&fleet.addresses)).unwrap();
        Self { fleet, postgres, client, runtime }
    }

    /// Creates a schema, and returns the URL for a sink that uses it. A schema stands in for a separate database, and
    /// is quicker to create.
    pub(super) fn schema(&self, name: &str) -> String {
        self.postgres.query(&format!("CREATE SCHEMA {name}"));
        format!("{}?options=-csearch_path%3D{name}", self.postgres.url())
    }

    pub(super) fn sink(&self, url: &str, more: &[&str]) -> Command {
        let mut command = self.fleet.command(&["sink", "postgres", url, "--prefix", PREFIX]);
        for (name, _) in
            std::env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"PG"))
        {
            command.env_remove(name);
        }
        command.env("HOME", self.fleet.dir()).args(more);
        command
    }

    /// Runs a sink until it has caught up.
    #[track_caller]
    pub(super) fn catch_up(&self, url: &str, more: &[&str]) {
        let mut running = self.spawn(url, &[&["--once"], more].concat());
        assert_eq!(running.wait(), 0);
    }

    pub(super) fn spawn(&self, url: &str, more: &[&str]) -> Running {
        Running::start(self.sink(url, more), self.fleet.dir())
    }

    /// Returns the revision of the transaction.
    pub(super) fn apply(&self, operations: impl IntoIterator<Item = Operation>) -> u64 {
        let txn = Txn::of(Vec::from_iter(operations));
        self.runtime.block_on(self.client.router().txn(txn)).unwrap().result.revision.0
    }

    #[track_caller]
    pub(super) fn wait_for(&self, sql: &str, rows: &str) {
        wait_until(&format!("{sql} gives {rows}"), || {
            self.postgres.try_query(sql).is_ok_and(|found| found == rows)
        });
    }

    pub(super) fn cursors(&self) -> Vec<Json> {
        let lines = self.fleet.run_ok(&["cursor", "list", "--json"]);
        lines.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    /// Waits until the cluster has compacted the history before a revision. The caller must ensure that no cursor holds
    /// back this compaction.
    pub(super) fn drop_history(&self, before: u64) {
        self.fleet.run_ok(&["settings", "set", "history_bytes_min", "0B"]);
        self.fleet.run_ok(&["settings", "set", "history_keep", "0ms"]);
        let at = (before - 1).to_string();
        wait_until("the history is dropped", || {
            stderr(&self.fleet.run(&["read", "any", "--at", &at]))
                .contains("the oldest available revision")
        });
        self.fleet.run_ok(&["settings", "set", "history_keep", "10m"]);
    }
}

impl Running {
    /// Starts a sink whose log is a file in `dir`.
    pub(super) fn start(mut command: Command, dir: &Path) -> Self {
        let port = free_pair();
        let log = dir.join(format!("sink-{port}"));
        let http = format!("127.0.0.1:{port}");
        Self { daemon: Daemon::started(command.args(["--http", &http]), log), http }
    }

    pub(super) fn log(&self) -> String {
        self.daemon.log()
    }

    #[track_caller]
    pub(super) fn wait_for_log(&self, text: &str) {
        self.daemon.wait_for_log(text);
    }

    /// Returns the response to a GET request, including its headers, or an empty string while the port is closed.
    pub(super) fn get(&self, path: &str) -> String {
        let Ok(mut stream) = TcpStream::connect(&self.http) else { return String::new() };
        write!(stream, "GET {path} HTTP/1.0\r\n\r\n").unwrap();
        std::io::read_to_string(stream).unwrap()
    }

    pub(super) fn metric(&self, name: &str) -> Option<u64> {
        let name = format!("quorate_sink_{name} ");
        self.get("/metrics").lines().find_map(|line| line.strip_prefix(&name)?.parse().ok())
    }

    /// Waits until the sink has failed three times.
    #[track_caller]
    pub(super) fn wait_for_retries(&self) {
        wait_until("the sink tries again", || self.metric("errors_total") >= Some(3));
    }

    /// Waits until the sink exits, and returns the exit code.
    #[track_caller]
    pub(super) fn wait(&mut self) -> i32 {
        self.daemon.process_mut().wait_ended().code().unwrap()
    }

    pub(super) fn terminate(&mut self) -> i32 {
        self.daemon.process().signal(rustix::process::Signal::TERM);
        self.wait()
    }
}

/// A key with the prefix.
pub(super) fn key(name: impl AsRef<[u8]>) -> Key {
    [PREFIX.as_bytes(), name.as_ref()].concat().into()
}

pub(super) fn put(name: impl AsRef<[u8]>, value: impl Into<Value>) -> Operation {
    Operation::Put(Put::of(key(name), value.into()))
}

/// An event with a device time, in seconds since 1970.
pub(super) fn reading(name: impl AsRef<[u8]>, seconds: u64, value: &str) -> Operation {
    let headers = device_time::encode(seconds * 1_000_000);
    Operation::Publish(Publish { key: key(name), value: value.into(), headers })
}
