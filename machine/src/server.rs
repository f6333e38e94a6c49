//! Runs a server, alone or beside a node.

use std::thread::JoinHandle;

use quorate_process::port::Port;
use quorate_process::{Error, Process};
use quorate_server::{Config, Server};
use tokio::sync::oneshot;

/// Runs a server as the only role of this process.
pub(crate) fn run_alone(mut process: Process, config: &Config, port: Port) -> Result<(), Error> {
    let server = open(config)?;
    process.serve("server", port.bound, |stop| run(server, port, stop))
}

/// A server on its own thread, so that it never delays the node.
pub(crate) struct ServerThread {
    /// The server stops when this is dropped.
    running: oneshot::Sender<()>,
    thread: JoinHandle<Result<(), Error>>,
}

impl ServerThread {
    /// Starts the server, and also returns a channel that closes when the server exits. This thread is not supervised,
    /// because a server can exit on its own, for example after its machine was removed. The node must then stop
    /// gracefully.
    pub(crate) fn start(
        process: &Process,
        config: &Config,
        port: Port,
    ) -> Result<(Self, oneshot::Receiver<()>), Error> {
        let server = open(config)?;
        let (running, stopped) = oneshot::channel::<()>();
        let (alive, ended) = oneshot::channel::<()>();
        let progress = process.progress();
        let thread = std::thread::Builder::new().name("server".to_owned()).spawn(move || {
            let _alive = alive;
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let serving = run(server, port, Box::pin(async { drop(stopped.await) }));
            runtime.map_err(Error::cannot("start"))?.block_on(progress.track("server", serving))
        });
        Ok((Self { running, thread: thread.map_err(Error::cannot("start a thread"))? }, ended))
    }

    pub(crate) fn stop(self) -> Result<(), Error> {
        drop(self.running);
        self.thread.join().unwrap_or_else(|panicked| std::panic::resume_unwind(panicked))
    }
}

/// Opens the server. A problem with its directory at startup is a configuration error for the user to fix. Later
/// problems are outages.
fn open(config: &Config) -> Result<Server, Error> {
    Server::open(config).map_err(|error| match error {
        quorate_server::Error::StateFile(error) => Error::config(error),
        error => Error::unavailable(error),
    })
}

async fn run(server: Server, port: Port, stop: quorate_process::Stop) -> Result<(), Error> {
    server.run(port.into_listener()?, stop).await.map_err(|error| match error {
        quorate_server::Error::Incompatible(error) => Error::config(error),
        error => Error::unavailable(error),
    })
}
