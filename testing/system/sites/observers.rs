//! Processes that run `quorate observe`.

use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Output};

use quorate_harness::{Daemon, Fleet, TIMEOUT, free_pair, quorate, succeeds, wait_until};
use quorate_protocol::rpc::kv::{KvRequest, KvResponse, NodeStatus, ObserverReport};
use quorate_transport::{Credentials, KnownCluster, Link, Service, Tls};

/// Sends a signal, such as `STOP`.
pub(crate) fn signal(pid: u32, name: &str) {
    let sent = Command::new("sh").args(["-c", &format!("kill -{name} {pid}")]).status();
    assert!(sent.unwrap().success(), "kill -{name} {pid}");
}

/// An observer that keeps its address and its directory over restarts. It is killed when dropped.
pub(crate) struct Observer {
    pub(crate) address: String,
    /// The ADDRESS argument of `quorate observe`.
    pub(crate) follows: String,
    /// The observer's data directory.
    pub(crate) data: PathBuf,
    more: Vec<String>,
    dir: PathBuf,
    daemon: Daemon,
}

impl Observer {
    /// An observer that does not run yet. Commands run in `dir`, and `more` are further flags of `observe`.
    pub(crate) fn new(dir: &Path, follows: &str, more: &[&str]) -> Self {
        let port = free_pair();
        Self {
            address: format!("127.0.0.1:{port}"),
            follows: follows.to_owned(),
            data: dir.join(format!("observer-{port}")),
            more: more.iter().map(|&flag| flag.to_owned()).collect(),
            dir: dir.to_owned(),
            daemon: Daemon::new(dir.join(format!("observer-log-{port}"))),
        }
    }

    /// An observer that was given the fleet's first machine, and has caught up.
    #[track_caller]
    pub(crate) fn of(fleet: &Fleet, more: &[&str]) -> Self {
        let mut observer = Self::new(fleet.dir(), &fleet.addresses[0], more);
        observer.start();
        observer.wait_current();
        observer
    }

    /// The command that [`start`](Self::start) runs.
    pub(crate) fn observe(&self) -> Command {
        let mut command = quorate(&self.dir, &["observe", &self.follows]);
        command.args(["--listen", &self.address, "--data"]).arg(&self.data).args(&self.more);
        command
    }

    /// Starts the observer, and waits until its port is open.
    #[track_caller]
    pub(crate) fn start(&mut self) {
        self.daemon.start(&mut self.observe());
        wait_until("the observer listens", || {
            TcpStream::connect(&self.address).is_ok() || !self.daemon.process_mut().is_alive()
        });
    }

    pub(crate) fn kill(&mut self) {
        self.daemon.kill();
    }

    /// Stops the observer gracefully with SIGTERM.
    #[track_caller]
    pub(crate) fn stop(&mut self) {
        signal(self.pid(), "TERM");
        assert!(self.wait_ended().success());
    }

    #[track_caller]
    pub(crate) fn wait_ended(&mut self) -> ExitStatus {
        self.daemon.wait_ended()
    }

    pub(crate) fn pid(&self) -> u32 {
        self.daemon.process().pid()
    }

    /// Returns the log of all runs of the observer.
    pub(crate) fn log(&self) -> String {
        self.daemon.log()
    }

    #[track_caller]
    pub(crate) fn wait_for_log(&self, text: &str) {
        self.daemon.wait_for_log(text);
    }

    /// A command that knows only the observer's address.
    pub(crate) fn command(&self, args: &[&str]) -> Command {
        let mut command = quorate(&self.dir, args);
        command.env("QUORATE_SERVER", &self.address);
        command
    }

    pub(crate) fn run(&self, args: &[&str]) -> Output {
        self.command(args).output().unwrap()
    }

    #[track_caller]
    pub(crate) fn run_ok(&self, args: &[&str]) -> String {
        succeeds(&mut self.command(args))
    }

    /// Returns the observer's status, requested with its own certificate if it has one. Async tests may call this too.
    pub(crate) fn status(&self) -> Option<Box<NodeStatus>> {
        let tls = self.more.iter().skip_while(|flag| *flag != "--tls").nth(1);
        let tls = tls.map(|directory| Tls::open(&self.dir.join(directory)).unwrap());
        let known = KnownCluster::with_credentials(Credentials { tls, ..Credentials::default() });
        let ask = async {
            let link = Link::<KvRequest, KvResponse>::new(&self.address, Service::Kv, known);
            link.call(KvRequest::Status {}, TIMEOUT).await
        };
        let run = || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.unwrap().block_on(ask)
        };
        match std::thread::scope(|scope| scope.spawn(run).join().unwrap()) {
            Ok(KvResponse::Status(status)) => Some(status),
            _ => None,
        }
    }

    /// Waits until the observer's report satisfies `holds`, and returns that report.
    #[track_caller]
    pub(crate) fn wait_for_report(
        &self,
        what: &str,
        mut holds: impl FnMut(&ObserverReport) -> bool,
    ) -> ObserverReport {
        let mut report = None;
        wait_until(what, || {
            report = self.status().and_then(|mut status| status.observers.pop());
            report.as_ref().is_some_and(&mut holds)
        });
        report.unwrap()
    }

    /// Waits until the observer follows a source and has caught up.
    #[track_caller]
    pub(crate) fn wait_current(&self) {
        wait_until("the observer is current", || self.status().is_some_and(|it| !it.is_behind));
    }
}
