//! Looks up other processes, on Linux and on systems without `/proc`, such as macOS.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use jiff::civil::DateTime;
use jiff::tz::TimeZone;

/// A source of facts about the running processes.
#[derive(Clone, Copy, Debug)]
pub(super) enum ProcessTable {
    /// Linux's `/proc`, which also works in a container without other programs.
    Proc,
    /// The programs `ps` and `lsof`.
    Programs,
}

impl ProcessTable {
    /// The start time of a process; `None` if it has ended. Each table has its own unit of time.
    pub(super) fn running_since(self, pid: u32) -> Option<u64> {
        match self {
            Self::Proc => start_in_stat(&fs::read_to_string(format!("/proc/{pid}/stat")).ok()?),
            Self::Programs => start_in_ps(&ps(pid, &["stat=", "lstart="])),
        }
    }

    /// The processes that have one of `files` open, and one of `subcommands` as their first argument.
    pub(super) fn users_of(self, files: &[PathBuf], subcommands: &[&str]) -> Vec<u32> {
        let has_subcommand = |pid: &u32| subcommands.iter().any(|it| self.has_subcommand(*pid, it));
        match self {
            Self::Proc => {
                let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
                let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
                pids.filter(has_subcommand).filter(|pid| has_open(*pid, files)).collect()
            }
            // Without a file, `lsof` would list every process.
            Self::Programs if files.is_empty() => Vec::new(),
            Self::Programs => {
                let found = output_of(Command::new("lsof").args(["-t", "--"]).args(files));
                found.lines().filter_map(|pid| pid.parse().ok()).filter(has_subcommand).collect()
            }
        }
    }

    fn has_subcommand(self, pid: u32, subcommand: &str) -> bool {
        match self {
            Self::Proc => {
                let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
                line.split(|byte| *byte == 0).nth(1) == Some(subcommand.as_bytes())
            }
            Self::Programs => {
                // The path of the program may contain spaces, so skip it by its name.
                let [program, line] = ["comm=", "args="].map(|column| ps(pid, &[column]));
                let arguments = line.split_once(&format!("{} ", program.trim()));
                arguments.and_then(|(_, rest)| rest.split_whitespace().next()) == Some(subcommand)
            }
        }
    }
}

fn has_open(pid: u32, files: &[PathBuf]) -> bool {
    let open = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    open.filter_map(|entry| fs::read_link(entry.path()).ok()).any(|path| files.contains(&path))
}

/// Parses `/proc/PID/stat`. After the name in parentheses, field 1 is the state, field 18 the number of threads, and
/// field 20 the start time. The threads of a killed process exit one by one, and the process keeps its locks and ports
/// until the last thread has exited.
fn start_in_stat(text: &str) -> Option<u64> {
    let (_, fields) = text.rsplit_once(')')?;
    let mut fields = fields.split_whitespace();
    let is_ending = matches!(fields.next()?, "Z" | "X");
    let threads: u32 = fields.nth(16)?.parse().ok()?;
    let began = fields.nth(1)?.parse().ok()?;
    (!is_ending || threads > 1).then_some(began)
}

/// Parses a state and a start time, such as `Ss   Thu Jan  1 09:05:00 2026`.
fn start_in_ps(text: &str) -> Option<u64> {
    let (state, began) = text.trim().split_once(' ')?;
    let began = DateTime::strptime("%a %b %e %H:%M:%S %Y", began.trim()).ok()?;
    let seconds = TimeZone::UTC.to_timestamp(began).ok()?.as_second();
    u64::try_from(seconds).ok().filter(|_| !state.starts_with('Z'))
}

fn ps(pid: u32, columns: &[&str]) -> String {
    let mut ps = Command::new("ps");
    ps.env("LC_ALL", "C").env("TZ", "UTC").args(["-ww", "-p", &pid.to_string()]);
    output_of(ps.args(columns.iter().flat_map(|column| ["-o", column])))
}

/// Returns the standard output of a program. Both programs fail if they find nothing, so a failure counts as no output.
fn output_of(command: &mut Command) -> String {
    let output = command.output().map(|output| output.stdout).unwrap_or_default();
    String::from_utf8_lossy(&output).into_owned()
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;
    use std::process::Stdio;

    use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};

    use super::*;

    #[test]
    fn both_tables_find_a_process_by_its_file_until_it_has_ended() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().canonicalize().unwrap();
        let [held, other, program] = ["held", "other", "with a space/sh"].map(|it| dir.join(it));
        fs::create_dir(dir.join("with a space")).unwrap();
        std::os::unix::fs::symlink("/bin/sh", &program).unwrap();
        fs::write(&other, "").unwrap();
        fs::write(dir.join("serve"), "exec 3>held; echo; read end").unwrap();
        let mut command = Command::new(program);
        command.arg("serve").current_dir(&dir).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().unwrap();
        child.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
        let pid = child.id();

        let tables = [ProcessTable::Proc, ProcessTable::Programs];
        let [held, other] = [[held], [other]];
        for table in tables {
            assert!(table.running_since(pid).is_some(), "{table:?}");
            assert_eq!(table.users_of(&held, &["serve"]), [pid], "{table:?}");
            assert_eq!(table.users_of(&held, &["server"]), [0; 0], "{table:?}");
            assert_eq!(table.users_of(&other, &["serve"]), [0; 0], "{table:?}");
            assert_eq!(table.users_of(&[], &["serve"]), [0; 0], "{table:?}");
        }

        child.kill().unwrap();
        // Leave a zombie.
        let options = WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
        waitid(WaitId::Pid(Pid::from_child(&child)), options).unwrap();
        assert_eq!(tables.map(|table| table.running_since(pid)), [None; 2]);
        child.wait().unwrap();
        assert_eq!(tables.map(|table| table.running_since(pid)), [None; 2]);
    }

    #[test]
    fn the_start_time_of_ps_is_in_seconds() {
        assert_eq!(start_in_ps("Ss   Thu Jan  1 00:01:05 1970    \n"), Some(65));
        assert_eq!(start_in_ps("R+ Sun Jan 11 00:00:00 1970\n"), Some(864_000));
    }
}
