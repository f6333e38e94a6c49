//! Runs `quorate` in tests: in a given directory, without the `QUORATE_*` variables of the test run.

use std::io::Write;
use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::sync::{LazyLock, Mutex};
use std::time::{Duration, Instant};

use serde_json::Value as Json;

/// The timeout for everything. Generous, for busy machines.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

/// The pause between two checks of a condition, which leaves the processor to what is waited for.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

pub(crate) fn quorate(dir: &Path, args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("QUORATE_") {
            command.env_remove(name);
        }
    }
    // Not the saved contexts of the user who runs the tests.
    command.env("XDG_CONFIG_HOME", dir.join("config"));
    command.args(args).current_dir(dir).stdin(Stdio::null());
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

/// Runs `quorate` with `script` on its standard input.
pub(crate) fn run_script(dir: &Path, args: &[&str], script: impl AsRef<[u8]>) -> Output {
    let mut child = quorate(dir, args).stdin(Stdio::piped()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(script.as_ref()).unwrap();
    child.wait_with_output().unwrap()
}

/// Runs `quorate`, which must succeed, and returns its standard output.
#[track_caller]
pub(crate) fn run_ok(dir: &Path, args: &[&str]) -> String {
    let output = quorate(dir, args).output().unwrap();
    assert!(output.status.success(), "{args:?}: {}", stderr(&output));
    stdout(&output)
}

pub(crate) fn stdout(output: &Output) -> String {
    String::from_utf8(output.stdout.clone()).unwrap()
}

pub(crate) fn stderr(output: &Output) -> String {
    String::from_utf8(output.stderr.clone()).unwrap()
}

/// The runtime file of `quorate up`, if a cluster runs.
pub(crate) fn runtime(dir: &Path) -> Option<Json> {
    let text = std::fs::read_to_string(dir.join(".quorate/cluster.json")).ok()?;
    serde_json::from_str(&text).ok()
}

/// The pids in the runtime file.
pub(crate) fn pids(dir: &Path) -> Vec<u32> {
    let runtime = runtime(dir).expect("a cluster runs");
    let all = runtime["nodes"].as_array().unwrap().iter();
    all.map(|entry| u32::try_from(entry["process"]["pid"].as_u64().unwrap()).unwrap()).collect()
}

/// Whether any thread of a process still runs. Those of a killed process end one by one.
pub(crate) fn is_alive(pid: u32) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let Some((_, fields)) = stat.rsplit_once(')') else { return false };
    let fields: Vec<_> = fields.split_whitespace().collect();
    !matches!(fields[0], "Z" | "X") || fields[17] != "1" && fields[17] != "0"
}

#[track_caller]
pub(crate) fn wait_until(what: &str, mut holds: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !holds() {
        assert!(Instant::now() < deadline, "not in time: {what}");
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// A free port whose successor is free too.
pub(crate) fn free_pair() -> u16 {
    /// The last port that was given out. `quorate up` chooses from 20,000 and the system from 32,768, so that neither
    /// takes it before the test does.
    static LAST: LazyLock<Mutex<u16>> =
        LazyLock::new(|| Mutex::new(12_400 + (std::process::id() % 3_500) as u16 * 2));
    let is_free = |port: u16| TcpListener::bind(("127.0.0.1", port)).is_ok();
    let mut last = LAST.lock().unwrap();
    loop {
        *last += 2;
        if is_free(*last) && is_free(*last + 1) {
            return *last;
        }
    }
}

/// Several such ports.
pub(crate) fn free_pairs<const N: usize>() -> [u16; N] {
    std::array::from_fn(|_| free_pair())
}

/// A detached cluster that is stopped when dropped.
pub(crate) struct Detached(tempfile::TempDir);

impl Detached {
    pub(crate) fn start(args: &[&str]) -> Self {
        Self::start_in(tempfile::tempdir().unwrap(), args)
    }

    /// Also returns what `up` said.
    pub(crate) fn start_and_listen(args: &[&str]) -> (Self, String) {
        let cluster = Self(tempfile::tempdir().unwrap());
        let up = quorate(cluster.dir(), &[&["up", "--detach"], args].concat()).output().unwrap();
        assert!(up.status.success(), "{}", stderr(&up));
        (cluster, stderr(&up))
    }

    pub(crate) fn start_in(dir: tempfile::TempDir, args: &[&str]) -> Self {
        let cluster = Self(dir);
        run_ok(cluster.dir(), &[&["up", "--detach"], args].concat());
        cluster
    }

    pub(crate) fn dir(&self) -> &Path {
        self.0.path()
    }

    /// Stops the cluster, and returns its directory.
    pub(crate) fn stop(mut self) -> tempfile::TempDir {
        run_ok(self.dir(), &["down"]);
        std::mem::replace(&mut self.0, tempfile::tempdir().unwrap())
    }
}

impl Drop for Detached {
    fn drop(&mut self) {
        // Without `--data`, it might stop a cluster in a parent directory.
        let _ = quorate(self.dir(), &["down", "--data", ".quorate"]).output();
    }
}

/// Asserts that `text` has every metric of version 1.0 in `group`, with the same type and labels.
pub(crate) fn assert_frozen_metrics(text: &str, group: &str) {
    let frozen = include_str!("frozen/metrics-1.0.txt").lines();
    let frozen = frozen.map(|line| line.split(' ').collect::<Vec<_>>());
    let frozen: Vec<_> = frozen.filter(|words| words[0] == group).collect();
    assert!(!frozen.is_empty(), "there is no group {group}");
    for words in frozen {
        let [_, kind, name, labels @ ..] = &words[..] else { panic!("too short: {words:?}") };
        assert!(text.contains(&format!("# TYPE {name} {kind}\n")), "no {kind} {name}:\n{text}");
        let sample =
            if *kind == "histogram" { format!("{name}_count") } else { (*name).to_owned() };
        let series = text.lines().filter(|line| line.split([' ', '{']).next() == Some(&sample));
        let series: Vec<_> = series.collect();
        // A metric with labels may have no series yet.
        assert!(!series.is_empty() || !labels.is_empty(), "no value of {name}:\n{text}");
        for line in series {
            let pairs = line.split(['{', ',']).skip(1);
            let found: Vec<_> = pairs.filter_map(|pair| Some(pair.split_once("=\"")?.0)).collect();
            assert_eq!(found, labels, "{line}");
        }
    }
}
