//! The shell of an observer: sockets, a thread and files around its [driver](crate::observer).
//!
//! ```text
//! DIR/observer                its identity, in the format of a node's
//! DIR/cluster                 what it last knew of the nodes and the settings
//! DIR/lock, DIR/revoked       as for a node
//! DIR/checkpoint*             the state: see `checkpoint.rs`
//! ```

use std::collections::BTreeMap;
use std::pin::Pin;
use std::time::{Duration, Instant};

use futures::future::join_all;
use quorate_protocol::access::{Author, Principal};
use quorate_protocol::ids::{DiskId, NodeId};
use quorate_protocol::rpc::kv::{KvRequest, KvResponse};
use quorate_protocol::rpc::registry::{RegistryRequest, RegistryResponse};
use quorate_protocol::rpc::source::{News, SourceRequest, SourceResponse};
use quorate_protocol::settings::Settings;
use quorate_protocol::time::{Millis, Moment};
use quorate_protocol::view::{Directory as Nodes, Registration, View};
use quorate_store::Store;
use quorate_transport::leader::RegistryLink;
use quorate_transport::own_node::FromGateway;
use quorate_transport::tls::OURS_IS_REVOKED;
use quorate_transport::{
    CallError, ConnectError, Link, Listener, Responder, Service, trace_context,
};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, interval};

use super::clients::{Caller, ClientCall, Clients, Host};
use super::directory::{Directory, OBSERVER};
use super::inbox::{Inbox, Input};
use super::job_thread::JobThread;
use super::trace::Timeline;
use super::{BURST_MAX, Config, Error, OpenFailed};
use super::{checkpoint_thread, gateways, memory, moment, open, random_u128, serve};
use crate::driver::{CallId, CheckpointStep, PART_BYTES};
use crate::observer::{self, CallFailed, Driver, InitialState, Output, Purpose};

/// No timeout of an observer needs to be more exact.
const TICK: Duration = Duration::from_millis(50);

/// How long a given address may take to name the nodes.
const FIND_TIMEOUT: Duration = Duration::from_secs(3);

/// The most links that are kept. Nodes come and go.
const LINKS_MAX: usize = 64;

/// Runs an observer until `stop` completes, then saves its state. It follows the cluster of `config.servers`.
///
/// Must be called on a current-thread runtime.
pub async fn run(
    config: Config,
    listener: TcpListener,
    stop: impl Future<Output = ()>,
) -> Result<(), Error> {
    let port = listener.into_std()?;
    tokio::pin!(stop);
    loop {
        let listener = TcpListener::from_std(port.try_clone()?)?;
        match run_once(&config, listener, stop.as_mut()).await {
            Err(Error::Damaged(why)) => {
                tracing::error!(%why, "damaged; it begins again at its checkpoint");
            }
            outcome => return outcome,
        }
    }
}

async fn run_once(
    config: &Config,
    listener: TcpListener,
    stop: Pin<&mut impl Future<Output = ()>>,
) -> Result<(), Error> {
    let directory = Directory::open_as(OBSERVER, &config.data, DiskId(random_u128()));
    let directory = directory.map_err(OpenFailed::from)?;
    let cluster = config.cluster.clone();
    if let Some(tls) = &cluster.credentials().tls {
        tls.revoke(&directory.revoked);
    }
    let outlook = "the observer has no data until its cluster answers";
    let store = open::load_checkpoint(&directory, outlook)?;
    let news = directory.identity.map(|(cluster, _)| News { cluster, ..directory.news() });
    if let Some(news) = &news {
        cluster.set_id(news.cluster);
        cluster.apply_settings(&news.settings);
    }
    let (disk_id, dir) = (directory.disk_id, directory.path().to_owned());
    let (id, revision) = (NodeId::of_observer(disk_id), store.revision());
    tracing::info!(observer = %id, %revision, "opened");
    let initial = InitialState {
        disk_id,
        address: config.public_address.clone().unwrap_or_else(|| config.own.address().to_owned()),
        news,
        store,
        state_bytes_max: memory::state_bytes_max(),
        part_bytes: PART_BYTES,
        rules_known: config.rules_known,
    };
    let (inbox, inputs) = Inbox::new();
    let registration = Registration {
        address: config.own.address().to_owned(),
        public_address: config.public_address.clone(),
        disk_id,
        ..Registration::default()
    };
    let mut shell = Shell {
        started: Instant::now(),
        host: Observing {
            driver: Driver::new(Moment::default(), initial),
            view: None,
            nodes: [(id, registration)].into_iter().collect(),
        },
        checkpoint_thread: JobThread::start("checkpoint", inbox.clone(), move |steps, inbox| {
            checkpoint_thread::run(steps, &dir, disk_id, inbox, observer::Input::CheckpointReply);
        })?,
        clients: Clients::new(config),
        config: config.clone(),
        inbox,
        directory,
        links: BTreeMap::new(),
        pending_calls: BTreeMap::new(),
        next_call: 1,
        timeline: Timeline::start(),
        failed: None,
    };
    shell.note_news();
    let listener = Listener::from_tcp(listener, Service::OF_OBSERVER, cluster, disk_id)
        .with_users(shell.inbox.users());
    let (sentinel, accepting) = (
        shell.inbox.sentinel("the task that accepts connections"),
        serve::accept(listener, shell.inbox.clone(), drop),
    );
    let connections = tokio::spawn(async move {
        let _sentinel = sentinel;
        accepting.await;
    });
    let inbox = shell.inbox.clone();
    config.own.open(move |message| {
        if let FromGateway::Call(request, responder) = message {
            inbox.put(Input::Kv(Principal::Machine, request, responder));
        }
    });
    let outcome = shell.run(inputs, stop).await;
    config.own.close();
    connections.abort();
    shell.checkpoint_thread.close();
    outcome
}

/// The driver, and the cluster of one node that its gateways see.
struct Observing {
    driver: Driver,
    view: Option<View>,
    nodes: Nodes,
}

impl Host for Observing {
    fn id(&self) -> Option<NodeId> {
        Some(self.driver.id())
    }

    fn view(&self) -> Option<&View> {
        self.view.as_ref()
    }

    fn nodes(&self) -> &Nodes {
        &self.nodes
    }

    fn settings(&self) -> &Settings {
        self.driver.settings()
    }

    fn store(&self) -> Option<&Store> {
        Some(self.driver.store())
    }

    fn caught_up_store(&self) -> Option<&Store> {
        self.driver.age().map(|_| self.driver.store())
    }

    fn is_behind(&self) -> bool {
        self.driver.is_behind()
    }

    fn watchers(&self) -> usize {
        self.driver.watchers()
    }

    fn state_room(&self) -> u64 {
        self.driver.state_room()
    }
}

/// One running observer.
struct Shell {
    started: Instant,
    host: Observing,
    checkpoint_thread: JobThread<(u64, CheckpointStep)>,
    clients: Clients,
    config: Config,
    inbox: Inbox<observer::Input>,
    directory: Directory,
    /// By address, and whether it is for the calls of clients. Those must not wait behind entries.
    links: BTreeMap<(String, bool), Link<SourceRequest, SourceResponse>>,
    pending_calls: BTreeMap<CallId, ClientCall>,
    next_call: u64,
    timeline: Timeline,
    failed: Option<Error>,
}

impl Shell {
    async fn run(
        &mut self,
        mut inputs: mpsc::UnboundedReceiver<Input<observer::Input>>,
        mut stop: Pin<&mut impl Future<Output = ()>>,
    ) -> Result<(), Error> {
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut burst = Vec::new();
        loop {
            tokio::select! {
                biased;
                () = stop.as_mut(), if !self.host.driver.is_stopping() => {
                    tracing::info!("stopping");
                    self.host.driver.stop(moment(self.started, Instant::now()));
                    self.drive(observer::Input::Tick);
                }
                _ = ticks.tick() => {
                    self.drive(observer::Input::Tick);
                    let tls = self.config.cluster.credentials().tls.as_deref();
                    if let Err(why) = self.directory.follow_revocations(tls) {
                        self.failed.get_or_insert(Error::Failed(why));
                    }
                }
                1.. = inputs.recv_many(&mut burst, BURST_MAX) => {
                    burst.drain(..).for_each(|input| self.take(input));
                }
            }
            self.host.driver.settle();
            gateways::publish_standing(&self.config.own, &self.host);
            match self.failed.take() {
                Some(Error::Damaged(_)) if self.host.driver.is_stopping() => return Ok(()),
                Some(error) => return Err(error),
                None if self.host.driver.may_end() => return Ok(()),
                None => {}
            }
        }
    }

    fn take(&mut self, input: Input<observer::Input>) {
        match input {
            Input::Kv(peer, request, responder) => self.client_call(peer, request, responder),
            Input::Login(name, found) => {
                if let Some(store) = self.host.caught_up_store() {
                    let _ = found.send(store.user(&name));
                }
            }
            Input::Driver(input) => self.drive(input),
            Input::Failed(error) => self.failed = Some(error),
            // Its listener accepts only clients.
            Input::Call(..) | Input::Source(..) => {}
        }
    }

    fn client_call(
        &mut self,
        peer: Principal,
        mut request: KvRequest,
        responder: Responder<KvResponse>,
    ) {
        // Our own gateways have such a certificate, and call for their users. The coordinator limits what passes.
        let peer = if peer == Principal::Observer { Principal::Machine } else { peer };
        let author = Author::of(&peer, request.take_user());
        let deadline = moment(self.started, responder.deadline());
        let meter = &mut self.timeline.meter;
        let Some(pending) = self.clients.admit(&author, &request, Caller::Client(responder), meter)
        else {
            return;
        };
        let call = CallId(self.next_call);
        self.next_call += 1;
        self.pending_calls.insert(call, pending);
        self.drive(observer::Input::Request { call, author, request, deadline });
    }

    fn drive(&mut self, input: observer::Input) {
        self.host.driver.take(moment(self.started, Instant::now()), input, &mut self.timeline);
        for output in self.host.driver.outputs() {
            if self.failed.is_none() {
                self.carry_out(output);
            }
        }
    }

    fn carry_out(&mut self, output: Output) {
        match output {
            Output::Answer { call, response } => {
                let call = self.pending_calls.remove(&call).expect("each call is answered once");
                self.clients.answer(call, response, &self.host, &mut self.timeline.meter);
            }
            Output::Call { address, request, purpose, timeout } => {
                self.call(address, request, purpose, timeout);
            }
            Output::Find => self.find(),
            Output::Remember(news) => self.remember(&news),
            Output::CheckpointStep(number, step) => self.checkpoint_thread.take((number, step)),
            Output::ApplyMore => self.inbox.drive(observer::Input::ApplyMore),
            Output::Fail(why) => self.failed = Some(Error::Failed(why)),
            Output::Reopen(why) => self.failed = Some(Error::Damaged(why)),
        }
    }

    fn remember(&mut self, news: &News) {
        if self.directory.identity.is_none()
            && let Err(error) = self.directory.identify(news.cluster, self.host.driver.id())
        {
            self.failed = Some(Error::Failed(error.to_string()));
        }
        self.config.cluster.set_id(news.cluster);
        self.config.cluster.apply_settings(&news.settings);
        // It only helps after a restart, so a full disk need not stop the observer.
        if let Err(error) = self.directory.save_news(news) {
            tracing::warn!(%error, "the nodes and settings cannot be saved");
        }
        self.note_news();
    }

    fn note_news(&mut self) {
        let (me, news) = (self.host.driver.id(), self.host.driver.news());
        let alone = |view: &View| View {
            coordinator: me,
            members: [me].into_iter().collect(),
            ..view.clone()
        };
        self.host.view = news.view.as_ref().map(alone);
        if let Some((recorder, cluster)) = trace_context::recorder().zip(self.host.driver.cluster())
        {
            recorder.record_identity(Some(&me.to_string()), &cluster.to_string());
        }
    }

    fn call(&mut self, address: String, request: SourceRequest, purpose: Purpose, timeout: Millis) {
        if self.links.len() >= LINKS_MAX {
            self.links.clear();
        }
        let is_for_client = matches!(purpose, Purpose::Confirm(_) | Purpose::Forward(_));
        let link = self.links.entry((address, is_for_client)).or_insert_with_key(|(address, _)| {
            Link::new(address, Service::Source, self.config.cluster.clone())
        });
        let (answer, inbox) = (link.call(request, timeout.into()), self.inbox.clone());
        tokio::spawn(async move {
            let answer = answer.await;
            // No source tells us the list any more, so we would never learn of other revocations either.
            if matches!(answer, Err(CallError::Rejected(ConnectError::Revoked))) {
                return inbox.put(Input::Failed(Error::Failed(OURS_IS_REVOKED.to_owned())));
            }
            let answer = answer.map_err(|error| failure(&error));
            inbox.drive(observer::Input::Answered(purpose, answer));
        });
    }

    /// A given address may be that of a server, which names the nodes, or of a node.
    fn find(&self) {
        let (cluster, inbox) = (&self.config.cluster, self.inbox.clone());
        let ask = |address: &String| {
            let (address, server) =
                (address.clone(), RegistryLink::new(address, Service::Registry, cluster.clone()));
            async move {
                match server.call(RegistryRequest::Nodes {}, FIND_TIMEOUT).await {
                    Ok(RegistryResponse::Nodes(nodes)) if !nodes.is_empty() => {
                        Ok(nodes.values().map(|known| known.for_clients().to_owned()).collect())
                    }
                    Ok(_) => Err(CallFailed::NotSent(format!(
                        "the server at {address} knows no node yet"
                    ))),
                    Err(CallError::Rejected(ConnectError::NotServed { .. })) => Ok(vec![address]),
                    Err(error) => Err(failure(&error)),
                }
            }
        };
        let asks = join_all(self.config.servers.iter().map(ask));
        tokio::spawn(async move {
            let answers: Vec<Result<Vec<String>, _>> = asks.await;
            let found: Vec<_> = answers.iter().flatten().flatten().cloned().collect();
            let failed = answers.into_iter().filter_map(Result::err);
            let worst = failed.max_by_key(|failed| matches!(failed, CallFailed::Rejected(_)));
            let found = worst.filter(|_| found.is_empty()).map_or(Ok(found), Err);
            inbox.drive(observer::Input::Found(found));
        });
    }
}

fn failure(error: &CallError) -> CallFailed {
    let why = error.to_string().replace("; the request may or may not have been done", "");
    match error {
        CallError::Rejected(_) => CallFailed::Rejected(why),
        error if error.is_undelivered() => CallFailed::NotSent(why),
        _ => CallFailed::Unanswered(why),
    }
}
