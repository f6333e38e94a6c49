//! An observer's part of the shell: the main loop and the calls around its [driver](crate::observer).
//!
//! ```text
//! DIR/observer                the observer's identity, in the same format as a node's
//! DIR/cluster                 the last known nodes and settings
//! DIR/lock, DIR/revoked       as for a node
//! DIR/checkpoint*             the state: see `checkpoint.rs`
//! ```

use std::collections::BTreeMap;
use std::pin::Pin;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use futures::future::join_all;
use quorate_disk::DirectoryOwner;
use quorate_protocol::access::{Author, Principal};
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::NodeId;
use quorate_protocol::rpc::kv::{KvRequest, KvResponse, Refused};
use quorate_protocol::rpc::registry::{RegistryRequest, RegistryResponse};
use quorate_protocol::rpc::source::{News, SourceRequest, SourceResponse};
use quorate_protocol::settings::Settings;
use quorate_protocol::time::{Millis, Moment};
use quorate_protocol::view::{Directory, Registration, View};
use quorate_store::Store;
use quorate_transport::admission::limits::limits;
use quorate_transport::dial::leader::RegistryLink;
use quorate_transport::listen::recording;
use quorate_transport::sync::essential;
use quorate_transport::tls::OURS_IS_REVOKED;
use quorate_transport::{
    Accepted, CallError, ConnectError, Link, OwnNode, Responder, Service, boxed,
};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep};

use super::clients::{ClientCall, Host, ReplyTo};
use super::directory::{DataDirectory, OBSERVER};
use super::inbox::{Inbox, Input};
use super::process::{self, Process, Shell};
use super::{BURST_MAX, Config, Error, gateways, open};
use crate::driver::PART_BYTES;
use crate::observer::{self, CallFailed, Driver, InitialState, Output, Purpose};

/// The interval between ticks. No timeout of an observer needs more precision.
const TICK: Duration = Duration::from_millis(50);

/// The timeout for asking a configured address for the list of nodes.
const FIND_TIMEOUT: Duration = Duration::from_secs(3);

/// The interval at which an observer checks that it reaches the coordinator, and the interval after a failed check.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const RECHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The maximum number of cached links. A limit is needed because nodes come and go.
const LINKS_MAX: usize = 64;

/// Runs an observer until `stop` completes, then saves its state. The observer follows the cluster of `config.servers`.
///
/// Must be called on a current-thread runtime.
#[boxed]
pub async fn run(
    config: Config,
    listener: TcpListener,
    stop: BoxFuture<'static, ()>,
) -> Result<(), Error> {
    process::run::<Observer>(config, listener, stop).await
}

/// The observer's driver, together with the view and directory that its gateways see. Both list the observer as the
/// cluster's only node.
struct Observing {
    driver: Driver,
    view: Option<View>,
    nodes: Directory,
    /// The result of [`check_forwarding`].
    cannot_forward: watch::Sender<Option<String>>,
}

impl Host for Observing {
    fn id(&self) -> Option<NodeId> {
        Some(self.driver.id())
    }

    fn view(&self) -> Option<&View> {
        self.view.as_ref()
    }

    fn nodes(&self) -> &Directory {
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

    fn cannot_forward(&self) -> Option<String> {
        self.cannot_forward.borrow().clone()
    }
}

/// One running observer.
struct Observer {
    host: Observing,
    /// The links, keyed by address and by whether they carry client calls. Client calls have separate links, so that
    /// they do not wait behind entries.
    links: BTreeMap<(String, bool), Link<SourceRequest, SourceResponse>>,
    shell: Shell<Self>,
}

impl Process for Observer {
    type Input = observer::Input;
    type PendingCall = ClientCall;

    const OWNER: DirectoryOwner = OBSERVER;
    const SERVICES: &[Service] = Service::OF_OBSERVER;

    async fn open(
        config: &Config,
        directory: DataDirectory,
        inbox: Inbox<observer::Input>,
    ) -> Result<Self, Error> {
        let outlook = "the observer has no data until it reaches its cluster";
        let store = open::load_checkpoint(&directory, outlook)?;
        let news = directory.identity.map(|(cluster, _)| News { cluster, ..directory.news() });
        if let Some(news) = &news {
            config.cluster.set_id(news.cluster);
            config.cluster.apply_settings(&news.settings);
        }
        let disk_id = directory.disk_id;
        let id = NodeId::of_observer(disk_id);
        let revision = store.revision();
        tracing::info!(observer = %id, %revision, "opened");
        let initial = InitialState {
            disk_id,
            address: config
                .public_address
                .clone()
                .unwrap_or_else(|| config.own.address().to_owned()),
            news,
            store,
            state_bytes_max: limits().state_bytes,
            part_bytes: PART_BYTES,
            supported_version: config.supported_version,
        };
        let registration = Registration {
            address: config.own.address().to_owned(),
            public_address: config.public_address.clone(),
            disk_id,
            ..Registration::default()
        };
        let mut opened = Self {
            shell: Shell::start(config, directory, inbox, observer::Input::CheckpointReply)?,
            host: Observing {
                driver: Driver::new(Moment::default(), initial),
                view: None,
                nodes: [(id, registration)].into_iter().collect(),
                cannot_forward: watch::Sender::default(),
            },
            links: BTreeMap::new(),
        };
        opened.note_news();
        Ok(opened)
    }

    fn shell(&self) -> &Shell<Self> {
        &self.shell
    }

    fn heartbeat_handler(&self) -> Box<dyn Fn(Accepted) + Send> {
        Box::new(drop)
    }

    fn committed(_: EntryId) -> Option<observer::Input> {
        None
    }

    async fn serve(
        &mut self,
        mut inputs: mpsc::UnboundedReceiver<Input<observer::Input>>,
        mut stop: Pin<&mut impl Future<Output = ()>>,
    ) -> Result<(), Error> {
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut burst = Vec::new();
        let mut checking = JoinSet::new();
        let check =
            check_forwarding(self.shell.config.own.clone(), self.host.cannot_forward.clone());
        checking.spawn(essential("the check of the coordinator", check));
        loop {
            tokio::select! {
                biased;
                () = stop.as_mut(), if !self.host.driver.is_stopping() => {
                    tracing::info!("stopping");
                    self.host.driver.stop(self.shell.now());
                    self.drive(observer::Input::Tick);
                }
                _ = ticks.tick() => {
                    self.drive(observer::Input::Tick);
                    self.shell.follow_revocations();
                }
                1.. = inputs.recv_many(&mut burst, BURST_MAX) => {
                    burst.drain(..).for_each(|input| self.take(input));
                }
            }
            self.host.driver.worked_until(self.shell.now());
            self.host.driver.settle();
            gateways::publish_standing(&self.shell.config.own, &self.host);
            if let Some(outcome) = self.shell.take_failure(self.host.driver.is_stopping()) {
                return outcome;
            }
            if self.host.driver.may_end() {
                return Ok(());
            }
        }
    }

    fn close(self) {
        self.shell.checkpoint_thread.close();
    }
}

impl Observer {
    fn take(&mut self, input: Input<observer::Input>) {
        match input {
            Input::Kv(peer, request, responder) => self.client_call(peer, request, responder),
            Input::Login(name, found) => {
                if let Some(store) = self.host.caught_up_store() {
                    let _ = found.send(store.user(&name));
                }
            }
            Input::Driver(input) => self.drive(input),
            Input::Failed(error) => self.shell.failed = Some(error),
            // An observer's listener accepts only clients.
            Input::Call(..) | Input::Source(..) => {}
        }
    }

    fn client_call(
        &mut self,
        peer: Principal,
        mut request: KvRequest,
        responder: Responder<KvResponse>,
    ) {
        // This observer's own gateways have an observer certificate, and call on behalf of their users. The coordinator
        // limits what such calls may do.
        let peer = if peer == Principal::Observer { Principal::Machine } else { peer };
        let author = Author::of(&peer, request.take_user());
        let deadline = self.shell.at(responder.deadline());
        let meter = &mut self.shell.timeline.meter;
        let Some(pending) =
            self.shell.clients.admit(&author, &request, ReplyTo::Client(responder), meter)
        else {
            return;
        };
        let call = self.shell.add_call(pending);
        self.drive(observer::Input::Request { call, author, request, deadline });
    }

    fn drive(&mut self, input: observer::Input) {
        self.host.driver.take(self.shell.now(), input, &mut self.shell.timeline);
        for output in self.host.driver.outputs() {
            if self.shell.failed.is_none() {
                self.carry_out(output);
            }
        }
    }

    fn carry_out(&mut self, output: Output) {
        match output {
            Output::Answer { call, response } => {
                let call =
                    self.shell.pending_calls.remove(&call).expect("each call is answered once");
                self.shell.clients.answer(
                    call,
                    response,
                    &self.host,
                    &mut self.shell.timeline.meter,
                );
            }
            Output::Call { address, mut request, purpose, timeout } => {
                if let SourceRequest::CheckIn { report } = &mut request {
                    report.retired.clone_from(&self.shell.config.retired.borrow());
                }
                self.call(address, request, purpose, timeout);
            }
            Output::Find => self.find(),
            Output::Remember(news) => self.remember(&news),
            Output::CheckpointStep(number, step) => {
                self.shell.checkpoint_thread.take((number, step));
            }
            Output::ApplyMore => self.shell.inbox.drive_after_sockets(observer::Input::ApplyMore),
            Output::Fail(why) => self.shell.fail(Error::Failed(why)),
            Output::Reopen(why) => self.shell.fail(Error::Reopen(why)),
        }
    }

    fn remember(&mut self, news: &News) {
        if self.shell.directory.identity.is_none() {
            self.shell.identify(news.cluster, self.host.driver.id());
        }
        self.shell.config.cluster.set_id(news.cluster);
        self.shell.config.cluster.apply_settings(&news.settings);
        // The saved information is only useful after a restart, so a full disk need not stop the observer.
        if let Err(error) = self.shell.directory.save_news(news) {
            tracing::warn!(%error, "cannot save the list of nodes and the settings");
        }
        self.note_news();
    }

    fn note_news(&mut self) {
        let me = self.host.driver.id();
        let news = self.host.driver.news();
        let alone = |view: &View| View {
            coordinator: me,
            members: [me].into_iter().collect(),
            ..view.clone()
        };
        self.host.view = news.view.as_ref().map(alone);
        if let Some(cluster) = self.host.driver.cluster() {
            recording::set_name(Some(&me.to_string()), &cluster.to_string());
        }
    }

    fn call(&mut self, address: String, request: SourceRequest, purpose: Purpose, timeout: Millis) {
        if self.links.len() >= LINKS_MAX {
            self.links.clear();
        }
        let is_for_client = matches!(purpose, Purpose::Confirm(_) | Purpose::Forward(_));
        let link = self.links.entry((address, is_for_client)).or_insert_with_key(|(address, _)| {
            Link::new(address, Service::Source, self.shell.config.cluster.clone())
        });
        let answer = match purpose {
            Purpose::Follow(_) | Purpose::Copy(_) => link.transfer(request, timeout.into()).boxed(),
            _ => link.call(request, timeout.into()).boxed(),
        };
        let inbox = self.shell.inbox.clone();
        tokio::spawn(essential("a call to the source", async move {
            let answer = answer.await;
            // Stop, because the nodes reject this observer's revoked certificate. The observer would no longer receive
            // the revocation list, and would keep accepting certificates that are revoked later.
            if matches!(answer, Err(CallError::Rejected(ConnectError::Revoked))) {
                return inbox.put(Input::Failed(Error::Failed(OURS_IS_REVOKED.to_owned())));
            }
            let answer = answer.map_err(|error| failure(&error));
            inbox.drive(observer::Input::Answered(purpose, answer));
        }));
    }

    /// Looks up the nodes. A configured address may belong to a server, which lists the nodes, or to a node.
    fn find(&self) {
        let cluster = &self.shell.config.cluster;
        let inbox = self.shell.inbox.clone();
        let ask = |address: &String| {
            let server = RegistryLink::new(address, Service::Registry, cluster.clone());
            let address = address.clone();
            async move {
                match server.call(RegistryRequest::Nodes {}, FIND_TIMEOUT).await {
                    Ok(RegistryResponse::Nodes(nodes)) if !nodes.is_empty() => {
                        Ok(nodes.values().map(|known| known.for_clients().to_owned()).collect())
                    }
                    Ok(_) => Err(CallFailed::NotSent(format!(
                        "the server at {address} has no registered nodes yet"
                    ))),
                    Err(CallError::Rejected(ConnectError::NotServed { .. })) => Ok(vec![address]),
                    Err(error) => Err(failure(&error)),
                }
            }
        };
        let asks = join_all(self.shell.config.servers.iter().map(ask));
        tokio::spawn(essential("the search for a source", async move {
            let answers: Vec<Result<Vec<String>, _>> = asks.await;
            let found: Vec<_> = answers.iter().flatten().flatten().cloned().collect();
            let failed = answers.into_iter().filter_map(Result::err);
            let worst = failed.max_by_key(|failed| matches!(failed, CallFailed::Rejected(_)));
            let found = worst.filter(|_| found.is_empty()).map_or(Ok(found), Err);
            inbox.drive(observer::Input::Found(found));
        }));
    }
}

/// Keeps checking that calls reach the coordinator. An observer can follow another node without reaching that one.
async fn check_forwarding(own: OwnNode, cannot_forward: watch::Sender<Option<String>>) {
    let link = own.link();
    let mut has_failed = false;
    loop {
        drop(own.standing().wait_for(|it| it.is_current).await);
        let problem = match link.call(KvRequest::Committed {}, FIND_TIMEOUT).await {
            // A denial comes from the coordinator too.
            Ok(response) => response
                .refused()
                .filter(|it| !matches!(it, Refused::Denied(_)))
                .map(ToString::to_string),
            Err(_) => Some("the coordinator does not answer".to_owned()),
        };
        // A single failure may be due to an election.
        let is_repeated = std::mem::replace(&mut has_failed, problem.is_some());
        cannot_forward.send_replace(problem.filter(|_| is_repeated));
        sleep(if has_failed { RECHECK_INTERVAL } else { CHECK_INTERVAL }).await;
    }
}

fn failure(error: &CallError) -> CallFailed {
    let why = error.to_string().replace("; the request may or may not have been applied", "");
    match error {
        CallError::Rejected(_) => CallFailed::Rejected(why),
        error if error.is_undelivered() => CallFailed::NotSent(why),
        _ => CallFailed::Unanswered(why),
    }
}
