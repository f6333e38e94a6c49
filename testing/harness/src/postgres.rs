//! A private PostgreSQL server for one test, in a temporary directory.

use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use rustix::process::{Pid, Signal, geteuid, kill_process};

use crate::daemon::Daemon;
use crate::ports::free_pair;
use crate::process::is_alive;
use crate::program::{stderr, stdout};
use crate::wait::wait_until;

/// The user and group `nobody`. PostgreSQL refuses to run as root.
pub const NOBODY: u32 = 65_534;

/// The server's settings. `fsync` is off because tests only kill processes, which loses no written data.
const SETTINGS: &str = "listen_addresses = '127.0.0.1'\nunix_socket_directories = ''\nfsync = off\n\
    jit = off\ndynamic_shared_memory_type = mmap\ntimezone = 'UTC'\n";

/// A PostgreSQL server that trusts every user until a test changes `pg_hba.conf`. The server is stopped when this value
/// is dropped.
pub struct Postgres {
    pub port: u16,
    programs: PathBuf,
    server: Daemon,
    dir: tempfile::TempDir,
}

impl Postgres {
    /// Starts a server with the superuser `postgres` and a database of the same name.
    pub fn start() -> Self {
        let programs = find_programs().expect("this test needs PostgreSQL");
        let dir = tempfile::tempdir().unwrap();
        give_away(dir.path());
        let server = Daemon::new(dir.path().join("log"));
        let mut this = Self { port: free_pair(), programs, server, dir };
        let args = "--no-sync --auth=trust --username=postgres --encoding=UTF8 --locale=C data";
        let made = this.command("initdb").args(args.split(' ')).output().unwrap();
        assert!(made.status.success(), "initdb: {}", stderr(&made));
        this.write_file("postgresql.conf", &format!("{SETTINGS}port = {}\n", this.port));
        this.restart();
        this
    }

    /// Restarts a server that was killed, and waits until it responds.
    pub fn restart(&mut self) {
        self.server.start(self.command("postgres").args(["-D", "data"]));
        wait_until("PostgreSQL answers", || {
            assert!(!self.server.has_ended(), "PostgreSQL has ended");
            self.try_query("SELECT 1").is_ok()
        });
    }

    /// Kills all of the server's processes with SIGKILL.
    pub fn kill(&mut self) {
        let server = self.server.process().pid();
        // Each child of the server has its own process group and must be killed separately. Pause the server first, so
        // that it starts no more children.
        signal(server, Signal::STOP);
        wait_until("PostgreSQL stops", || stat(server).is_some_and(|(state, _)| state == "T"));
        let children = children(server);
        children.iter().for_each(|child| signal(*child, Signal::KILL));
        self.server.kill();
        wait_until("PostgreSQL is gone", || !children.iter().any(|child| is_alive(*child)));
    }

    pub fn is_running(&self) -> bool {
        self.server.is_started()
    }

    /// The URL of the database `postgres`, for its superuser.
    pub fn url(&self) -> String {
        self.url_of("postgres", "postgres")
    }

    pub fn url_of(&self, user: &str, database: &str) -> String {
        format!("postgres://{user}@127.0.0.1:{}/{database}", self.port)
    }

    /// Runs SQL in the database `postgres`. Returns a line for each row, with `|` between the columns, and without the
    /// last line break.
    #[track_caller]
    pub fn query(&self, sql: &str) -> String {
        self.try_query(sql).unwrap_or_else(|why| panic!("{sql}: {why}"))
    }

    /// Like [`query`](Self::query), but returns errors. Use it for SQL that may fail, for example before a sink has
    /// created its tables.
    pub fn try_query(&self, sql: &str) -> Result<String, String> {
        self.try_query_at(&self.url(), sql)
    }

    pub fn try_query_at(&self, url: &str, sql: &str) -> Result<String, String> {
        let mut psql = self.command("psql");
        let output = psql.args(["-XAtq", "--no-password", "-c", sql, url]).output().unwrap();
        match output.status.success() {
            true => Ok(stdout(&output).trim_end_matches('\n').to_owned()),
            false => Err(stderr(&output)),
        }
    }

    /// Writes a file of the data directory, which only the server may read.
    pub fn write_file(&self, name: &str, text: &str) {
        let path = self.dir.path().join("data").join(name);
        std::fs::write(&path, text).unwrap();
        std::fs::set_permissions(&path, std::os::unix::fs::PermissionsExt::from_mode(0o600))
            .unwrap();
        give_away(&path);
    }

    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(self.programs.join(program));
        command.env_clear().env("PGCLIENTENCODING", "UTF8");
        command.current_dir(self.dir.path()).stdin(Stdio::null());
        if geteuid().is_root() {
            command.uid(NOBODY).gid(NOBODY);
        }
        command
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        if !self.server.has_ended() {
            // Unlike SIGKILL, SIGQUIT makes the server stop its children and free its shared memory.
            let server = self.server.process_mut();
            server.signal(Signal::QUIT);
            let _ = server.child.wait();
        }
    }
}

/// Makes a path belong to the user that runs the server.
pub fn give_away(path: &Path) {
    if geteuid().is_root() {
        std::os::unix::fs::chown(path, Some(NOBODY), Some(NOBODY)).unwrap();
    }
}

/// The directory of the server's programs. Debian does not put it on the path.
fn find_programs() -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let versions = std::fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    let mut dirs = std::env::split_paths(&path).chain(versions.map(|it| it.path().join("bin")));
    dirs.find(|dir| ["initdb", "postgres", "psql"].iter().all(|it| dir.join(it).exists()))
}

/// Sends a signal. Ignores errors, because the process may already have exited.
fn signal(pid: u32, signal: Signal) {
    let _ = kill_process(Pid::from_raw(pid.cast_signed()).unwrap(), signal);
}

fn children(parent: u32) -> Vec<u32> {
    let entries = std::fs::read_dir("/proc").unwrap().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    pids.filter(|pid| stat(*pid).is_some_and(|(_, of)| of == parent)).collect()
}

/// The state and the parent of a process.
fn stat(pid: u32) -> Option<(String, u32)> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace();
    Some((fields.next()?.to_owned(), fields.next()?.parse().ok()?))
}
