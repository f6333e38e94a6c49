//! A command that runs under a lock, a registered key or a cursor, and must not outlive this process.
//!
//! Otherwise the command would keep running after another process gets the lock, or after the registered key expires. A
//! [`Guard`] process therefore kills the command when this process dies. Linux also does so itself, which covers the
//! moment before the guard has started, and the case that the guard is killed too.

use std::io::{self, IsTerminal};
use std::os::unix::process::{CommandExt, parent_id};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use quorate_client::Lock;
use rustix::process::{
    Pid, Signal, WaitOptions, kill_process, kill_process_group, test_kill_process_group, waitpgid,
};

use quorate_cli_io::connect::variable_for_child;
use quorate_cli_io::exit::{Code, Failure};

/// The maximum interval between checks of whether the command has exited.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The time that a command gets to stop after its lock is lost, before it is killed.
pub(super) const STOP_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct RunningCommand {
    child: Child,
    _guard: Guard,
    /// Whether the command has its own process group, so that signals also reach its children. False on a terminal,
    /// because only the foreground process group can read from the terminal.
    has_group: bool,
    /// Whether the command has been sent a signal. If so, it counts as finished only when its whole process group has
    /// exited.
    is_signalled: bool,
}

impl RunningCommand {
    pub(super) fn start(command: &[String], lock: Option<&Lock>) -> Result<Self, Failure> {
        Self::start_with(command, |starter| {
            let Some(lock) = lock else { return Ok(()) };
            let token = lock.token().to_string();
            let mut holding = format!("{}@{token}", String::from_utf8_lossy(lock.key().as_bytes()));
            // If this process itself runs under a lock, the command needs both.
            let outer = std::env::var("QUORATE_HOLDING").unwrap_or_default();
            if !outer.is_empty() {
                holding = format!("{outer}\n{holding}");
            }
            starter.env("QUORATE_TOKEN", &token).env("QUORATE_HOLDING", holding);
            Ok(())
        })
    }

    /// Starts the command through [`held_command`]. Call this on the main thread, because Linux kills the command
    /// when the thread that started it exits.
    pub(super) fn start_with(
        command: &[String],
        configure: impl FnOnce(&mut Command) -> Result<(), Failure>,
    ) -> Result<Self, Failure> {
        let has_group = !std::io::stdin().is_terminal();
        // Name this program in the error, or "file not found" would wrongly seem to refer to the user's command.
        let cannot_run = |error| {
            let what = format!("{} through quorate's own program file", command[0]);
            Failure::cannot_run(&what, &error)
        };
        let mut starter = this_program().map_err(cannot_run)?;
        starter.args(["run-held", &std::process::id().to_string(), "--"]).args(command);
        configure(starter.envs(variable_for_child()))?;
        if has_group {
            starter.process_group(0);
        }
        let mut child = starter.spawn().map_err(cannot_run)?;
        let guard = Guard::start(&child, has_group).map_err(cannot_run).inspect_err(|_| {
            send(Pid::from_child(&child), has_group, Signal::KILL);
            let _ = child.wait();
        })?;
        Ok(Self { child, _guard: guard, has_group, is_signalled: false })
    }

    /// Waits until the command exits. If the command fails, this process fails too.
    pub(super) async fn wait(&mut self) -> Result<(), Failure> {
        // Poll quickly at first: most `watch --cursor` commands exit immediately, and the next one has to wait for
        // them.
        let mut pause = Duration::from_millis(1);
        loop {
            match self.child.try_wait().map_err(Failure::cannot("wait for the command"))? {
                Some(_) if self.is_signalled && self.reap_group() => {}
                Some(status) if status.success() => return Ok(()),
                Some(status) => return Err(Failure::command_failed(status)),
                None => {}
            }
            tokio::time::sleep(pause).await;
            pause = POLL_INTERVAL.min(pause * 2);
        }
    }

    /// Reaps those of the command's children that outlived it and have now exited. Returns whether any are still
    /// running.
    fn reap_group(&self) -> bool {
        let group = Pid::from_child(&self.child);
        loop {
            match waitpgid(group, WaitOptions::NOHANG) {
                Ok(Some(_)) => {}
                Ok(None) => return true,
                // Without a subreaper, the remaining processes are not children of this one.
                Err(_) => {
                    return !cfg!(target_os = "linux") && test_kill_process_group(group).is_ok();
                }
            }
        }
    }

    pub(super) fn forward(&mut self, signal: Signal) {
        // On a terminal, Ctrl-C has reached the command already.
        if self.has_group || signal != Signal::INT {
            self.send(signal);
        }
    }

    fn send(&mut self, signal: Signal) {
        // A shell exits on a signal without waiting for its children. Become a subreaper, so that those children are
        // reparented to this process and it can wait for them.
        #[cfg(target_os = "linux")]
        let _ = rustix::process::set_child_subreaper(Some(rustix::process::getpid()));
        self.is_signalled = self.has_group;
        send(Pid::from_child(&self.child), self.has_group, signal);
    }

    pub(super) async fn stop(&mut self, timeout: Duration) {
        self.send(Signal::TERM);
        let _ = tokio::time::timeout(timeout * 2 / 3, self.wait()).await;
        // Kill the command even if it has exited, because its children may still be running.
        self.kill();
    }

    pub(super) fn kill(&mut self) {
        self.send(Signal::KILL);
        let _ = self.child.wait();
    }
}

/// A process that runs [`guard`]. It is dismissed when this value is dropped.
struct Guard(Child);

impl Guard {
    fn start(command: &Child, has_group: bool) -> io::Result<Self> {
        let mut guard = this_program()?;
        guard.args(["run-guard", &command.id().to_string()]).args(has_group.then_some("--group"));
        // In a process group of its own, the guard survives a signal to the whole job.
        guard.process_group(0).stdin(Stdio::piped()).stdout(Stdio::null()).spawn().map(Self)
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        // Both calls fail only if the guard has already exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// `quorate run-guard`: kills a command when standard input closes, which means that the parent process has died.
pub(crate) fn guard(command: i32, has_group: bool) -> Result<Code, Failure> {
    let command = Pid::from_raw(command).expect("clap requires a positive number");
    io::copy(&mut io::stdin(), &mut io::sink()).map_err(Failure::cannot("guard a command"))?;
    send(command, has_group, Signal::KILL);
    Ok(Code::Done)
}

/// `quorate run-held`: replaces this process with the command, unless the parent process has died.
pub(crate) fn held_command(parent: u32, command: &[String]) -> Result<Code, Failure> {
    let (program, rest) = command.split_first().expect("clap requires one");
    #[cfg(target_os = "linux")]
    rustix::process::set_parent_process_death_signal(Some(Signal::KILL))
        .map_err(Failure::cannot("run a command"))?;
    // The parent may have died before the death signal was set.
    if parent_id() != parent {
        return Err(Failure::unavailable(format!(
            "{program} was not run, because its parent process has exited"
        )));
    }
    Err(Failure::cannot_run(program, &Command::new(program).args(rest).exec()))
}

fn send(command: Pid, has_group: bool, signal: Signal) {
    // Sending fails if the command has already exited.
    let _ =
        if has_group { kill_process_group(command, signal) } else { kill_process(command, signal) };
}

fn this_program() -> io::Result<Command> {
    if cfg!(target_os = "linux") {
        // This path refers to the running program even if an upgrade has replaced its file.
        return Ok(Command::new("/proc/self/exe"));
    }
    std::env::current_exe().map(Command::new)
}
