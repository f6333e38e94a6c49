//! The steps that start a role, in their order:
//!
//! 1. Raise the limit of open files, and leave the parent's session.
//! 2. Refuse an unprotected address, and load the certificates. Nothing listens until both have succeeded.
//! 3. Open the main port.
//! 4. Start the log and the trace. They are named after the address, which may depend on the port.
//! 5. The role opens its other ports, and starts its supervised threads.
//! 6. Install the signal handlers.
//! 7. Report readiness. From then on, a signal causes a planned stop.

use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::sync::Arc;

use quorate_protocol::access::Principal;
use quorate_transport::Tls;
use quorate_transport::progress::ThreadProgress;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::runtime::{Builder, Runtime};

use crate::error::Error;
use crate::logging;
use crate::notify::{notify, print_message};
use crate::options::{Options, ProcessMode};
use crate::port::Port;
use crate::security::{Exposure, load_tls};
use crate::stop::{self, Stop};
use crate::supervisor::{Fault, Restart, Supervisor, TaskError};

/// The variable in which [`exec_again`] passes on the address of the main port.
const RESTARTED_ON: &str = "QUORATE_RESTARTED_ON";

/// A role with a main port.
#[derive(Debug)]
pub struct Role<'a> {
    /// The name in traces, such as `node`.
    pub name: &'static str,
    /// The address of the main port.
    pub listen: &'a str,
    /// The kind of certificate that the role needs. `None` if it secures its port by other means.
    pub certificate: Option<Principal>,
}

/// A started process. Dropping it ends the supervised threads, and completes the trace.
pub struct Process {
    mode: ProcessMode,
    options: Options,
    tls: Option<Arc<Tls>>,
    supervisor: Supervisor,
    /// The runtime of the main role. `None` after the role has ended.
    runtime: Option<Runtime>,
    trace: logging::Guard,
}

impl Process {
    /// Starts a role with a main port: steps 1 to 4. `address` maps the bound address to the address that the process
    /// advertises.
    pub fn start(
        role: &Role<'_>,
        mode: ProcessMode,
        options: Options,
        address: impl FnOnce(SocketAddr) -> Result<String, Error>,
    ) -> Result<(Self, Port), Error> {
        let mut process = Self::new(mode, options)?;
        let mut exposure = Exposure::Protected;
        if let Some(owner) = &role.certificate {
            exposure = Exposure::check(&process.options, role.listen)?;
            process.tls = load_tls(&process.options, owner)?;
        }
        let same_port = restarted_on().filter(|_| role.listen.ends_with(":0"));
        let port = Port::open(same_port.as_deref().unwrap_or(role.listen), "--listen")?;
        process.start_logging(role.name, Some(address(port.bound)?))?;
        exposure.warn(role.listen);
        Ok((process, port))
    }

    /// Starts a role that is only a client of a cluster: steps 1 and 4.
    pub fn start_client(name: &str, mode: ProcessMode) -> Result<Self, Error> {
        let mut process = Self::new(mode, Options::default())?;
        process.start_logging(name, None)?;
        Ok(process)
    }

    fn new(mode: ProcessMode, options: Options) -> Result<Self, Error> {
        if let ProcessMode::Service { child, .. } = &mode {
            raise_open_files();
            if child.own_session && restarted_on().is_none() {
                let session = rustix::process::setsid().map_err(io::Error::from);
                session.map_err(Error::cannot("start a session"))?;
            }
        }
        let supervisor = Supervisor::new(options.stall_timeout);
        let runtime = Builder::new_current_thread().enable_all().build();
        let runtime = Some(runtime.map_err(Error::cannot("start"))?);
        Ok(Self { mode, options, tls: None, supervisor, runtime, trace: logging::Guard::default() })
    }

    fn start_logging(&mut self, role: &str, address: Option<String>) -> Result<(), Error> {
        if let ProcessMode::Service { log, .. } = &self.mode {
            self.trace = logging::start(role, address, log)?;
        }
        Ok(())
    }

    #[must_use]
    pub fn tls(&self) -> Option<Arc<Tls>> {
        self.tls.clone()
    }

    #[must_use]
    pub fn progress(&self) -> ThreadProgress {
        self.supervisor.progress()
    }

    /// Opens a gateway's port, with the same TLS requirement as the main port. In a child of `quorate up`, returns
    /// `None` if the port is in use. `up` has just found it free, but another user's `up` may be checking it at this
    /// moment, and that must not stop the cluster.
    pub fn open_gateway_port(&self, address: &str, flag: &str) -> Result<Option<Port>, Error> {
        Exposure::check(&self.options, address)?.warn(address);
        match (Port::open(address, flag), &self.mode) {
            (Err(error), ProcessMode::Service { child, .. }) if child.announce => {
                print_message(&error.to_string());
                Ok(None)
            }
            (opened, _) => opened.map(Some),
        }
    }

    /// Starts a supervised thread: see [`Supervisor::spawn`].
    pub fn spawn<Task: Future<Output = Result<(), TaskError>>>(
        &self,
        name: &'static str,
        task: impl FnOnce() -> Task + Send + 'static,
    ) -> Result<(), Error> {
        self.supervisor.spawn(name, task).map_err(Error::cannot("start a thread"))
    }

    /// Prints a message for the operator. An embedded role logs it instead.
    pub fn say(&self, text: &str) {
        self.messenger()(text);
    }

    /// Returns [`say`](Self::say) as a function, for a task that cannot borrow the process.
    #[must_use]
    pub fn messenger(&self) -> fn(&str) {
        match self.mode {
            ProcessMode::Service { .. } => print_message,
            ProcessMode::Embedded { .. } => |text| tracing::info!("{text}"),
        }
    }

    /// Sets the text that `systemctl status` shows.
    pub fn set_status(&self, text: &str) {
        if matches!(self.mode, ProcessMode::Service { .. }) {
            notify(&format!("STATUS={text}"));
        }
    }

    /// Performs steps 6 and 7, and then calls [`run`](Self::run). The future that `role` returns must complete soon
    /// after the [`Stop`].
    ///
    /// The process reports readiness without waiting for a majority, because otherwise the first machine of a cluster
    /// would never become ready.
    pub fn serve<Work: Future<Output = Result<(), Error>>>(
        &mut self,
        name: &str,
        bound: SocketAddr,
        role: impl FnOnce(Stop) -> Work,
    ) -> Result<(), Error> {
        let stop = self.enter(|| self.stop())?;
        self.say(&format!("quorate {name} is listening on {bound}"));
        self.report_ready(bound)?;
        match self.run(async { role(stop).await }) {
            Err(Error::Fault(Fault::Failed { error, .. })) if error.is::<Restart>() => {
                Err(Error::Restart(bound))
            }
            Err(Error::Fault(Fault::Failed { error, .. }))
                if matches!(error.downcast_ref(), Some(Error::Config(_))) =>
            {
                Err(Error::config(error))
            }
            ended => ended?,
        }
    }

    /// Calls `prepare` inside the main runtime, so that it can spawn tasks and install signal handlers.
    pub fn enter<T>(&self, prepare: impl FnOnce() -> T) -> T {
        let _entered = self.runtime.as_ref().expect("the role has not run yet").enter();
        prepare()
    }

    /// Runs a short step of the start on this thread.
    pub fn wait_for<T>(&self, step: impl Future<Output = T>) -> T {
        self.runtime.as_ref().expect("the role has not run yet").block_on(step)
    }

    /// Runs `work` on this thread until it completes, or until a supervised thread exits. `work` must handle signals
    /// itself.
    pub fn run<T>(&mut self, work: impl Future<Output = T>) -> Result<T, Error> {
        let runtime = self.runtime.take().expect("a process runs one role");
        let ended = runtime.block_on(self.supervisor.watch(work));
        // Shutting down closes the role's sockets. Do not wait for blocking tasks, because they might never finish
        // after a fault.
        runtime.shutdown_background();
        Ok(ended?)
    }

    fn stop(&self) -> Result<Stop, Error> {
        match &self.mode {
            ProcessMode::Service { child, .. } => stop::on_signal(*child),
            ProcessMode::Embedded { stop, .. } => {
                let mut stop = stop.clone();
                Ok(Box::pin(async move { while stop.changed().await.is_ok() {} }))
            }
        }
    }

    fn report_ready(&self, bound: SocketAddr) -> Result<(), Error> {
        match &self.mode {
            ProcessMode::Service { child, .. } => {
                notify("READY=1");
                if child.announce && restarted_on().is_none() {
                    print_address(bound)?;
                }
            }
            // If the receiver is gone, the embedding program has also requested a stop, so ignore the error.
            ProcessMode::Embedded { ready, .. } => drop(ready.send(())),
        }
        Ok(())
    }
}

/// Replaces this process with a new run of the same command, after [`Error::Restart`]. The process id stays, so a service
/// manager notices nothing. Returns only if that fails.
#[must_use]
pub fn exec_again(bound: SocketAddr) -> Error {
    Error::cannot("start again")(same_command().env(RESTARTED_ON, bound.to_string()).exec())
}

/// Returns the command that has started this process.
#[must_use]
pub fn same_command() -> Command {
    let mut arguments = std::env::args_os();
    // If an upgrade has replaced the file, Linux can still run the old one.
    let program = std::env::current_exe().ok().filter(|path| path.exists());
    let mut command = Command::new(program.unwrap_or_else(|| "/proc/self/exe".into()));
    command.arg0(arguments.next().unwrap_or_default()).args(arguments);
    command
}

fn restarted_on() -> Option<String> {
    std::env::var(RESTARTED_ON).ok()
}

fn print_address(bound: SocketAddr) -> Result<(), Error> {
    let mut out = io::stdout().lock();
    writeln!(out, "{bound}").and_then(|()| out.flush()).map_err(|error| match error.kind() {
        io::ErrorKind::BrokenPipe => Error::StdoutClosed,
        _ => Error::cannot("write to standard output")(error),
    })
}

/// Raises the soft limit of open files to the hard limit, because each connection needs one.
pub fn raise_open_files() {
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    // macOS reports no hard limit, but may refuse a soft limit above its `OPEN_MAX`.
    let current = maximum.or(Some(10_240));
    // If this fails, the connections above the limit fail with an error.
    let _ = setrlimit(Resource::Nofile, Rlimit { current, maximum });
}
