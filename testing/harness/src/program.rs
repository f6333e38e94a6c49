//! Runs `quorate` in tests: in a given directory, without the `QUORATE_*` variables of the test run.

use std::ffi::OsStr;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::OnceLock;

use crate::ports::hold_default_ports;

/// Finds an executable of the workspace in `target/PROFILE/`, by searching the parent directories of the running test
/// program. Also calls [`hold_default_ports`], because the executable might start a local cluster.
pub fn executable(name: &str) -> PathBuf {
    hold_default_ports();
    let test = std::env::current_exe().unwrap();
    let found = test.ancestors().skip(1).map(|dir| dir.join(name)).find(|file| file.is_file());
    found.unwrap_or_else(|| panic!("{name} is not built beside {}; use .ci/test", test.display()))
}

/// The path of `quorate`, as text for arguments and scripts.
pub fn program() -> &'static str {
    static PROGRAM: OnceLock<String> = OnceLock::new();
    PROGRAM.get_or_init(|| executable("quorate").into_os_string().into_string().unwrap())
}

/// A command that runs `quorate` without the `QUORATE_*` variables of the test run.
pub fn quorate_command<A: AsRef<OsStr>>(args: impl IntoIterator<Item = A>) -> Command {
    let mut command = Command::new(executable("quorate"));
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("QUORATE_") {
            command.env_remove(name);
        }
    }
    command.args(args).stdin(Stdio::null());
    command
}

/// A [`quorate_command`] that runs in `dir`, with pipes for its output.
pub fn quorate(dir: &Path, args: &[&str]) -> Command {
    let mut command = quorate_command(args);
    // Ignore the saved contexts of the user who runs the tests.
    command.env("XDG_CONFIG_HOME", dir.join("config"));
    command.current_dir(dir).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

/// Runs a command that must succeed, and returns its standard output.
#[track_caller]
pub fn succeeds(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", stderr(&output));
    stdout(&output)
}

/// Runs `quorate` with `script` on its standard input.
pub fn run_script(dir: &Path, args: &[&str], script: impl AsRef<[u8]>) -> Output {
    let mut child = quorate(dir, args).stdin(Stdio::piped()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(script.as_ref()).unwrap();
    child.wait_with_output().unwrap()
}

/// Runs `quorate`, which must succeed, and returns its standard output.
#[track_caller]
pub fn run_ok(dir: &Path, args: &[&str]) -> String {
    succeeds(&mut quorate(dir, args))
}

pub fn stdout(output: &Output) -> String {
    String::from_utf8(output.stdout.clone()).unwrap()
}

/// Returns the problems in the output of `doctor`, except those that depend on the disk of the test machine.
pub fn problems_of_cluster(doctor: &str) -> Vec<&str> {
    let is_local = |line: &str| line.ends_with("[disk_slow]") || line.ends_with("[disk_low]");
    doctor.lines().filter(|line| line.starts_with('!') && !is_local(line)).collect()
}

/// Returns whether the output of `status --json` has a finding with this code.
pub fn has_finding(status: &serde_json::Value, code: &str) -> bool {
    status["findings"].as_array().is_some_and(|all| all.iter().any(|it| it["code"] == code))
}

pub fn stderr(output: &Output) -> String {
    String::from_utf8(output.stderr.clone()).unwrap()
}
