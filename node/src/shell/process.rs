//! The shell that a node and an observer share: the data directory, the listener, the gateways, the checkpoint thread
//! and the pending calls, and the order in which they start and stop.
//!
//! Each [`Process`] adds its driver and its main loop. The loops differ: a node registers, exchanges heartbeats and
//! skips ticks while it is idle, and an observer does none of these.

use std::collections::BTreeMap;
use std::pin::{Pin, pin};
use std::time::Instant;

use quorate_disk::DirectoryOwner;
use quorate_protocol::access::Principal;
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{ClusterId, DiskId, NodeId};
use quorate_protocol::rpc::source::News;
use quorate_protocol::time::Moment;
use quorate_transport::listen::own_node::FromGateway;
use quorate_transport::sync::essential;
use quorate_transport::{Accepted, Listener, Service};
use tokio::net::TcpListener;
use tokio::sync::mpsc::UnboundedReceiver;

use super::clients::Clients;
use super::directory::DataDirectory;
use super::inbox::{Inbox, Input};
use super::job_thread::JobThread;
use super::trace::Timeline;
use super::{Config, Error, OpenFailed, checkpoint_thread, random_u128, serve};
use crate::core::Core;
use crate::driver::{CallId, CheckpointReply, CheckpointStep};

/// The parts that a node or an observer adds to the [`Shell`].
pub(super) trait Process: Sized {
    /// The input type of the process's driver.
    type Input: Send + 'static;
    /// The destination of the response to a call.
    type PendingCall;

    /// The kind of the process's data directory.
    const OWNER: DirectoryOwner;
    /// The services that the process's listener accepts.
    const SERVICES: &[Service];

    /// Loads the data, and starts the threads.
    async fn open(
        config: &Config,
        directory: DataDirectory,
        inbox: Inbox<Self::Input>,
    ) -> Result<Self, Error>;

    fn shell(&self) -> &Shell<Self>;

    /// Returns the handler for connections that carry heartbeats.
    fn heartbeat_handler(&self) -> Box<dyn Fn(Accepted) + Send>;

    /// Returns the input for a commit that a gateway reports, or `None` if the driver has no use for it.
    fn committed(entry_id: EntryId) -> Option<Self::Input>;

    /// The main loop. Returns when a planned stop is over, or the process cannot continue.
    async fn serve(
        &mut self,
        inputs: UnboundedReceiver<Input<Self::Input>>,
        stop: Pin<&mut impl Future<Output = ()>>,
    ) -> Result<(), Error>;

    /// Waits until the threads have written everything.
    fn close(self);
}

/// Runs a process until `stop` completes. After [`Error::Reopen`], the process restarts from its files, on the same port.
pub(super) async fn run<P: Process>(
    config: Config,
    listener: TcpListener,
    stop: impl Future<Output = ()>,
) -> Result<(), Error> {
    let port = listener.into_std()?;
    let mut stop = pin!(stop);
    loop {
        let listener = TcpListener::from_std(port.try_clone()?)?;
        match run_once::<P>(&config, listener, stop.as_mut()).await {
            Err(Error::Reopen(why)) => tracing::error!(%why, "reopening the data files"),
            outcome => return outcome,
        }
    }
}

/// Runs a process until it is told to stop or cannot continue.
async fn run_once<P: Process>(
    config: &Config,
    listener: TcpListener,
    stop: Pin<&mut impl Future<Output = ()>>,
) -> Result<(), Error> {
    let directory = DataDirectory::open(P::OWNER, &config.data, DiskId(random_u128()));
    let directory = directory.map_err(OpenFailed::from)?;
    if let Some(tls) = &config.cluster.credentials().tls {
        tls.revoke(&directory.revoked);
    }
    let (inbox, inputs) = Inbox::new();
    let mut process = P::open(config, directory, inbox.clone()).await?;

    let disk_id = process.shell().directory.disk_id;
    let listener = Listener::from_tcp(listener, P::SERVICES, config.cluster.clone(), disk_id)
        .with_users(inbox.users())
        .with_relay(config.relay.clone())
        .with_keeper(config.keeper.clone());
    let accepting = serve::accept(listener, inbox.clone(), process.heartbeat_handler());
    let connections = tokio::spawn(essential("the task that accepts connections", accepting));
    let committed: fn(EntryId) -> Option<P::Input> = P::committed;
    config.own.open(move |message| match message {
        FromGateway::Call(request, responder) => {
            inbox.put(Input::Kv(Principal::Machine, request, responder));
        }
        FromGateway::Committed(entry_id) => {
            if let Some(input) = committed(entry_id) {
                inbox.drive(input);
            }
        }
    });

    let outcome = process.serve(inputs, stop).await;
    config.own.close();
    connections.abort();
    process.close();
    outcome
}

/// The state that every running process has besides its driver.
pub(super) struct Shell<P: Process> {
    /// The origin of the driver's clock.
    started: Instant,
    pub(super) config: Config,
    pub(super) clients: Clients,
    pub(super) checkpoint_thread: JobThread<(u64, CheckpointStep)>,
    pub(super) inbox: Inbox<P::Input>,
    pub(super) directory: DataDirectory,
    /// The calls that wait for a response. Their number is bounded, because each connection limits its outstanding
    /// requests.
    pub(super) pending_calls: BTreeMap<CallId, P::PendingCall>,
    next_call: u64,
    pub(super) timeline: Timeline,
    /// The reason why the main loop must end.
    pub(super) failed: Option<Error>,
    /// The version of the settings that a node has saved, and the number of nodes at that time.
    saved: (u64, usize),
}

impl<P: Process> Shell<P> {
    /// Starts the clock and the checkpoint thread. `checkpoint_reply` turns that thread's answers into inputs.
    pub(super) fn start(
        config: &Config,
        directory: DataDirectory,
        inbox: Inbox<P::Input>,
        checkpoint_reply: fn(u64, CheckpointReply) -> P::Input,
    ) -> Result<Self, Error> {
        let disk_id = directory.disk_id;
        let dir = directory.path().to_owned();
        Ok(Self {
            started: Instant::now(),
            config: config.clone(),
            clients: Clients::new(config),
            checkpoint_thread: JobThread::start(
                "checkpoint",
                inbox.clone(),
                config.own.progress(),
                move |steps, inbox| {
                    checkpoint_thread::run(steps, &dir, disk_id, inbox, checkpoint_reply);
                },
            )?,
            inbox,
            directory,
            pending_calls: BTreeMap::new(),
            next_call: 1,
            timeline: Timeline::default(),
            failed: None,
            saved: (0, 0),
        })
    }

    /// Converts an instant to the driver's time.
    pub(super) fn at(&self, instant: Instant) -> Moment {
        let micros = instant.saturating_duration_since(self.started).as_micros();
        Moment(u64::try_from(micros).unwrap_or(u64::MAX))
    }

    pub(super) fn now(&self) -> Moment {
        self.at(Instant::now())
    }

    /// Keeps a call until the driver answers it under the returned id.
    pub(super) fn add_call(&mut self, pending: P::PendingCall) -> CallId {
        let call = CallId(self.next_call);
        self.next_call += 1;
        self.pending_calls.insert(call, pending);
        call
    }

    /// Ends the main loop after this turn. An earlier failure takes precedence.
    pub(super) fn fail(&mut self, error: Error) {
        self.failed.get_or_insert(error);
    }

    /// The result of the main loop, if a failure ends it.
    pub(super) fn take_failure(&mut self, is_stopping: bool) -> Option<Result<(), Error>> {
        match self.failed.take()? {
            // Do not open the files again just to stop.
            Error::Reopen(_) if is_stopping => Some(Ok(())),
            error => Some(Err(error)),
        }
    }

    /// Records the cluster id and node id in the data directory.
    pub(super) fn identify(&mut self, cluster: ClusterId, node: NodeId) {
        if let Err(error) = self.directory.identify(cluster, node) {
            self.failed = Some(Error::Failed(error.to_string()));
        }
    }

    /// Saves a registered node's settings when they have changed, so that they survive the loss of the registry.
    pub(super) fn keep_settings(&mut self, core: &Core) {
        let Some((cluster, node)) = core.myself().identity else { return };
        let now = (core.settings().version, core.nodes().len());
        if std::mem::replace(&mut self.saved, now) == now {
            return;
        }
        let (nodes, settings) = (core.nodes().clone(), core.settings().clone());
        if let Err(error) =
            self.directory.save_news(&News { cluster, node, view: None, nodes, settings })
        {
            tracing::warn!(%error, "cannot save a copy of the settings");
        }
    }

    /// Saves the list of revoked certificates, and fails if ours is one of them.
    pub(super) fn follow_revocations(&mut self) {
        let tls = self.config.cluster.credentials().tls.as_deref();
        if let Err(why) = self.directory.follow_revocations(tls) {
            self.fail(Error::Failed(why));
        }
    }
}
