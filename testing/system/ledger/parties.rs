//! A ledger as `docs/guides/ledger.md` sets one up on real machines: `keygen`, `init` and `serve`.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use quorate_harness::{Daemon, free_pair, quorate, run_ok, stderr, stdout, wait_until};
use quorate_ledger::{Ledger, LedgerFile, SecretKey};
use rustix::process::Signal;
use serde_json::Value as Json;

/// The machines of a ledger, numbered from 1. Machines after the fourth are replacements.
pub(crate) struct Parties {
    /// The port of each machine. The next higher port serves its metrics.
    ports: BTreeMap<u8, u16>,
    machines: BTreeMap<u8, Daemon>,
    /// The last field, so that it is dropped after the processes.
    dir: tempfile::TempDir,
}

impl Parties {
    /// Starts a ledger with one administrator. Its first block allows `writer.key` to write everything.
    pub(crate) fn start() -> Self {
        let parties = Self::found(|_| "--identity administrator.key".to_owned());
        let writer = parties.ok("keygen writer.key");
        parties.ok(&format!("allow {}  --name writer --quota 1TiB", writer.trim()));
        parties
    }

    /// Starts a ledger without writers. `options` returns the options of `init`.
    pub(crate) fn found(options: impl FnOnce(&Self) -> String) -> Self {
        let mut parties = Self {
            dir: tempfile::tempdir().unwrap(),
            ports: BTreeMap::new(),
            machines: BTreeMap::new(),
        };
        run_ok(parties.dir(), &["ledger", "keygen", "administrator.key"]);
        let members: Vec<_> = (1..=4).map(|number| parties.keygen(number)).collect();
        parties.ok(&format!("init test {} {}", members.join(" "), options(&parties)));
        (1..=4).for_each(|number| parties.serve(number, &[]));
        parties.wait_until_well();
        parties
    }

    pub(crate) fn dir(&self) -> &Path {
        self.dir.path()
    }

    pub(crate) fn data(&self, number: u8) -> PathBuf {
        self.dir().join(format!("machine-{number}"))
    }

    /// Generates the key of a machine, and returns `KEY@ADDRESS`.
    pub(crate) fn keygen(&mut self, number: u8) -> String {
        let key = run_ok(self.dir(), &["ledger", "keygen", "--data", &format!("machine-{number}")]);
        format!("{}@127.0.0.1:{}", key.trim(), self.ports.entry(number).or_insert_with(free_pair))
    }

    pub(crate) fn address(&self, number: u8) -> String {
        format!("127.0.0.1:{}", self.ports[&number])
    }

    pub(crate) fn serving(&self, number: u8) -> Command {
        let data = format!("machine-{number}");
        let port = self.ports[&number];
        let listen = port.to_string();
        let http = (port + 1).to_string();
        quorate(
            self.dir(),
            &[
                "ledger",
                "serve",
                "--ledger",
                "ledger.json",
                "--data",
                &data,
                "--listen",
                &listen,
                "--http",
                &http,
            ],
        )
    }

    pub(crate) fn serve(&mut self, number: u8, args: &[&str]) {
        let mut command = self.serving(number);
        let log = self.data(number).with_extension("log");
        self.machines.entry(number).or_insert_with(|| Daemon::new(log)).start(command.args(args));
    }

    pub(crate) fn log(&self, number: u8) -> String {
        self.machines[&number].log()
    }

    pub(crate) fn kill(&mut self, number: u8) {
        self.machines.get_mut(&number).unwrap().kill();
    }

    /// Stops all machines, changes each one's directory, and starts them again. `change` also gets a path for a copy.
    pub(crate) fn restart_all(&mut self, change: impl Fn(&Path, &Path)) {
        (1..=4).for_each(|number| self.kill(number));
        (1..=4).for_each(|number| {
            change(&self.data(number), &self.data(number).with_extension("old"));
        });
        (1..=4).for_each(|number| self.serve(number, &[]));
    }

    pub(crate) fn wait_for_block(&self, height: u64) {
        wait_until("all have the block", || {
            self.status()["machines"].as_array().unwrap().iter().all(|it| it["block"] == height)
        });
    }

    /// Waits until a new machine has received blocks. Before that, `replace` refuses it.
    pub(crate) fn wait_until_following(&self, number: u8) {
        wait_until("it has blocks", || {
            let metrics = self.http(number, "/metrics");
            let height = metrics.lines().find_map(|it| it.strip_prefix("quorate_ledger_height "));
            height.is_some_and(|height| height != "0")
        });
    }

    pub(crate) fn signal(&self, number: u8, signal: Signal) {
        self.machines[&number].process().signal(signal);
    }

    /// Fetches a page from a machine's `--http` port.
    pub(crate) fn http(&self, number: u8, path: &str) -> String {
        use std::io::{Read, Write};
        let mut page = String::new();
        if let Ok(mut stream) = std::net::TcpStream::connect(("127.0.0.1", self.ports[&number] + 1))
        {
            write!(stream, "GET {path} HTTP/1.0\r\n\r\n").unwrap();
            stream.read_to_string(&mut page).unwrap();
        }
        page
    }

    /// Builds a `quorate ledger` command that runs as the writer or the administrator, unless `line` specifies another
    /// key. Two spaces stand for an empty argument.
    pub(crate) fn command(&self, line: &str) -> Command {
        let mut command = quorate(self.dir(), &["ledger"]);
        command.args(line.split(' '));
        let administrative = ["allow", "revoke", "replace", "cancel", "status", "audit"];
        let is_administrative = administrative.iter().any(|word| line.starts_with(word));
        let key = if is_administrative { "administrator.key" } else { "writer.key" };
        command.env("QUORATE_LEDGER", "ledger.json").env("QUORATE_IDENTITY", key);
        command
    }

    pub(crate) fn run(&self, line: &str) -> Output {
        self.command(line).output().unwrap()
    }

    #[track_caller]
    pub(crate) fn ok(&self, line: &str) -> String {
        self.exits(0, line, "")
    }

    /// Runs a command, and checks its exit code and that its output contains `words`. Returns its standard output.
    #[track_caller]
    pub(crate) fn exits(&self, code: i32, line: &str, words: &str) -> String {
        let output = self.run(line);
        let all = stdout(&output) + &stderr(&output);
        assert!(
            output.status.code() == Some(code) && all.contains(words),
            "{line}: {}\n{all}",
            output.status
        );
        stdout(&output)
    }

    pub(crate) fn status(&self) -> Json {
        serde_json::from_slice(&self.run("status --json").stdout).unwrap()
    }

    /// Waits until all four machines vote, and are at or close to the same block.
    #[track_caller]
    pub(crate) fn wait_until_well(&self) {
        wait_until("all machines are well", || {
            let status = self.status();
            let is_well = |it: &Json| {
                it["state"] == "ok"
                    && it["block"].as_u64().map(|block| block + 3) >= status["block"].as_u64()
            };
            status["machines"].as_array().unwrap().iter().all(is_well)
        });
    }

    /// The library's client, as the writer.
    pub(crate) fn ledger(&self) -> Ledger {
        let read = |name| fs::read_to_string(self.dir().join(name)).unwrap();
        Ledger::new(
            LedgerFile::from_json(&read("ledger.json")).unwrap(),
            SecretKey::from_text(&read("writer.key")),
        )
    }
}

/// Replaces `to` by a copy of the directory `from`.
pub(crate) fn copy_dir(from: &Path, to: &Path) {
    let _ = fs::remove_dir_all(to);
    fs::create_dir(to).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
    }
}
