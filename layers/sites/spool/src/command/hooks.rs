//! Decides whether the spool is online, and runs `--on-online` and `--on-offline`.

use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use quorate_cli_io::output::print_message;

/// The time for which a hook command can keep running after the other hook becomes due, or after the spool starts to
/// exit.
const GRACE: Duration = Duration::from_secs(5);

/// The interval between checks whether a hook command has exited.
const POLL: Duration = Duration::from_millis(50);

pub(super) struct Hooks {
    on_online: Option<String>,
    on_offline: Option<String>,
    offline_after: Duration,
    grace: Duration,
    /// Whether the spool is online, or `None` at startup. At startup the device's state is unknown, so the first hook
    /// always runs.
    is_online: Option<bool>,
    /// The running command, and the option that specified it.
    running: Option<(Child, &'static str)>,
}

impl Hooks {
    pub(super) fn new(
        on_online: Option<String>,
        on_offline: Option<String>,
        offline_after: Duration,
    ) -> Self {
        Self { on_online, on_offline, offline_after, grace: GRACE, is_online: None, running: None }
    }

    /// Runs the hooks until the future is dropped. `served` is notified after each successful request to the cluster.
    pub(super) async fn run(&mut self, served: &Notify) {
        loop {
            let next = timeout(self.offline_after, served.notified());
            let reap = async {
                self.wait().await;
                std::future::pending().await
            };
            let is_online = tokio::select! {
                next = next => next.is_ok(),
                never = reap => never,
            };
            self.enter(is_online).await;
        }
    }

    /// Waits for the running command to exit, and kills it after the grace period.
    pub(super) async fn finish(&mut self) {
        let _ = timeout(self.grace, self.wait()).await;
        // Kill a hung command, because it would block the hook that puts the device into its safe state.
        if let Some((child, option)) = &self.running {
            print_message(&format!(
                "warning: killing the {option} command, which is still running"
            ));
            let _ = kill_process_group(Pid::from_child(child), Signal::KILL);
            let _ = timeout(self.grace, self.wait()).await;
            self.running = None;
        }
    }

    async fn enter(&mut self, is_online: bool) {
        if self.is_online.replace(is_online) == Some(is_online) {
            return;
        }
        print_message(if is_online { "online" } else { "offline; lines are buffered on disk" });
        let (command, option) = match is_online {
            true => (self.on_online.clone(), "--on-online"),
            false => (self.on_offline.clone(), "--on-offline"),
        };
        let Some(command) = command else { return };
        self.finish().await;
        // Do not inherit standard input, which carries the spool's lines.
        match Command::new("sh")
            .args(["-c", &command])
            .stdin(Stdio::null())
            .process_group(0)
            .spawn()
        {
            Ok(child) => self.running = Some((child, option)),
            Err(error) => print_message(&format!("warning: cannot run {option}: {error}")),
        }
    }

    /// Waits until no command runs.
    async fn wait(&mut self) {
        while let Some((child, option)) = &mut self.running {
            match child.try_wait() {
                Ok(None) => sleep(POLL).await,
                Ok(Some(status)) if !status.success() => {
                    print_message(&format!("warning: the {option} command ended with {status}"));
                    self.running = None;
                }
                _ => self.running = None,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_command_that_hangs_does_not_hold_up_the_other() {
        let dir = tempfile::tempdir().unwrap();
        let safe = dir.path().join("safe");
        let on_offline = format!("touch '{}'", safe.display());
        let mut hooks = Hooks::new(Some("sleep 1000".to_owned()), Some(on_offline), GRACE);
        hooks.grace = POLL * 2;
        hooks.enter(true).await;
        let hanging = format!("/proc/{}/cmdline", hooks.running.as_ref().unwrap().0.id());
        hooks.enter(false).await;
        hooks.wait().await;
        assert!(safe.exists());
        let is_alive = || std::fs::read(&hanging).is_ok_and(|words| !words.is_empty());
        let ended = async {
            while is_alive() {
                sleep(POLL).await;
            }
        };
        timeout(Duration::from_secs(60), ended).await.unwrap();
    }
}
