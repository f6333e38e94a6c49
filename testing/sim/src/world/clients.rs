//! The shell around each client's real state machine: it carries out the effects on the simulated network.
//!
//! Connections are not simulated, but their failures are. A call may appear broken or stalled while its request is
//! still in flight, so the state machine's retries arrive late and out of order.

use std::collections::BTreeMap;

use quorate_client::connection::core::{
    self as connection, Address, CallId, Config, Core, Effect, Failure, FindAnswer, RequestId,
};
use quorate_node::core::event::Event;
use quorate_node::driver::{self, Input};
use quorate_protocol::access::Author;
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{ClientId, ClusterId, NodeId};
use quorate_protocol::rpc::kv::{ChangeReply, KvRequest, KvResponse};
use quorate_protocol::rpc::registry::{RegistryRequest, RegistryResponse};
use quorate_protocol::seeded::SeededRng;
use quorate_protocol::time::{Millis, Moment};

use super::{Due, World};
use crate::address;
use crate::client::{Begin, Client, Env};
use crate::message::{Caller, CommandError, Endpoint, Purpose, Request, Response};
use crate::rng::RngExt;

/// The maximum time before an unanswered call counts as stalled. A healthy node responds within a second.
const STALLED_AFTER: Millis = Millis(1_100);

/// A scheduled event of a client.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ClientDue {
    Act { lane: usize },
    Cancel(RequestId),
    Timer,
}

/// A client's state machine, and the state of its shell.
pub(super) struct Connection {
    core: Core,
    given: Vec<Address>,
    /// The cluster that the state machine has identified.
    pub(super) cluster: Option<ClusterId>,
    /// The earliest timer that is scheduled.
    timer_at: Option<Moment>,
    calls: BTreeMap<CallId, Call>,
    /// The percentage of calls that lose their connection while faults are injected.
    break_percent: u64,
}

/// A call that the state machine waits for.
struct Call {
    to: Address,
    deadline: Moment,
    /// The time after which a liveness check reports the call's connection as dead, or `None` if it was already
    /// reported.
    stalls_at: Option<Moment>,
}

impl Connection {
    fn new(client: usize, given: Vec<Address>, rng: &mut SeededRng) -> Self {
        let core = Core::new(Config {
            given: given.clone(),
            cluster: None,
            own_node: None,
            client: ClientId(client as u128 + 1),
            rng: SeededRng::new(rng.next_u64()),
        });
        let break_percent = rng.one_of(&[0, 3, 15]);
        Self { core, given, cluster: None, timer_at: None, calls: BTreeMap::new(), break_percent }
    }

    /// Returns whether the client can find `cluster` at any process besides these. It follows a recovery only at the
    /// addresses that it was given.
    pub(super) fn knows_other_than(&self, cluster: ClusterId, ends: &[Endpoint]) -> bool {
        let learnt = self.core.nodes().values().filter(|_| self.cluster == Some(cluster));
        let known = self.given.iter().chain(learnt);
        known.filter_map(|at| address::end_of(at)).any(|end| !ends.contains(&end))
    }
}

impl World {
    pub(super) fn start_client(&mut self, number: usize) {
        let client = Client::new(number, &self.plan, &mut self.rng);
        let given = client.draw_addresses(&self.plan, &mut self.rng);
        self.checks.trace.log(|| format!("client{number} is given {given:?}"));
        for lane in 0..client.lanes() {
            self.wake(number, lane, 150);
        }
        self.clients.push(client);
        self.connections.push(Connection::new(number, given, &mut self.rng));
    }

    fn wake(&mut self, client: usize, lane: usize, ms: u64) {
        self.after_ms(ms, Due::Client { client, due: ClientDue::Act { lane } });
    }

    fn with_client<T>(
        &mut self,
        client: usize,
        act: impl FnOnce(&mut Client, &mut Env<'_>) -> T,
    ) -> T {
        self.stamp += 1;
        let mut env = Env {
            now: self.scheduler.now(),
            stamp: self.stamp,
            keys: self.plan.keys,
            value_bytes: self.plan.value_bytes,
            hosts: self.hosts.len() as u32,
            observers: self.plan.observers,
            rng: &mut self.rng,
            checks: &mut self.checks,
            figures: &mut self.figures,
        };
        act(&mut self.clients[client], &mut env)
    }

    /// Logs in the client's user at a random node, if the user has no login.
    fn log_in(&mut self, client: usize) {
        let host = self.rng.between(1, self.hosts.len() as u64) as u32;
        let process = self.hosts[&host].process.as_ref();
        if let Some(store) = process.and_then(|it| it.driver.caught_up_store()) {
            self.clients[client].actor.log_in(store);
        }
    }

    pub(super) fn client_due(&mut self, client: usize, due: ClientDue) {
        match due {
            ClientDue::Act { lane } => self.client_acts(client, lane),
            ClientDue::Cancel(id) => {
                self.with_client(client, |client, env| client.cancel(id, env));
                self.client_step(client, connection::Event::Cancel(id));
            }
            ClientDue::Timer => {
                let now = self.scheduler.now();
                if self.connections[client].timer_at.take_if(|at| *at <= now).is_some() {
                    self.client_step(client, connection::Event::Timer);
                }
            }
        }
    }

    fn client_acts(&mut self, client: usize, lane: usize) {
        self.log_in(client);
        let begin = self.with_client(client, |client, env| client.act(lane, env));
        // The client has nothing left to do.
        let Some(Begin { id, request, deadline }) = begin else { return };
        if self.rng.percent(3) {
            let after_ms = self.rng.one_of(&[0, 5, 200]);
            self.after_ms(after_ms, Due::Client { client, due: ClientDue::Cancel(id) });
        }
        self.client_step(client, connection::Event::Begin { id, request, deadline });
    }

    fn client_step(&mut self, client: usize, event: connection::Event) {
        let now = self.scheduler.now();
        if !matches!(event, connection::Event::Timer) {
            self.checks.trace.log(|| format!("{now} client{client} <- {event:?}"));
        }
        let connection = &mut self.connections[client];
        let mut effects = Vec::new();
        connection.core.step(now, event, &mut effects);
        if let Some(at) = connection.core.next_timer()
            && connection.timer_at.is_none_or(|scheduled| at < scheduled)
        {
            connection.timer_at = Some(at);
            self.scheduler.schedule(at, Due::Client { client, due: ClientDue::Timer });
        }
        let mut slow = Vec::new();
        for effect in effects {
            self.checks.trace.log(|| format!("{now} client{client} -> {effect:?}"));
            match effect {
                Effect::Call { call, to, request, deadline } => {
                    self.client_calls(client, call, to, request, deadline);
                }
                Effect::Abandon(call) => drop(self.connections[client].calls.remove(&call)),
                Effect::Check(address) => slow.push(address),
                // Simulated connections are direct.
                Effect::SuspectRelay(_) => {}
                Effect::Find { to, deadline, .. } => self.client_finds(client, to, deadline),
                Effect::Identify(cluster) => self.connections[client].cluster = Some(cluster),
                Effect::Finish(id, outcome) => {
                    let lane = self.with_client(client, |it, env| it.receive(id, outcome, env));
                    let think_ms = self.plan.think_ms;
                    let pause_ms = self.clients[client].pause_ms(lane, think_ms, &mut self.rng);
                    self.wake(client, lane, pause_ms);
                }
            }
        }
        for address in slow {
            self.check_connection(client, address);
        }
    }

    fn client_calls(
        &mut self,
        client: usize,
        call: CallId,
        to: Address,
        request: KvRequest,
        deadline: Moment,
    ) {
        let now = self.scheduler.now();
        let author = self.clients[client].note_call(call.request, &request, &mut self.checks);
        let connection = &mut self.connections[client];
        let is_change = matches!(request, KvRequest::Change { .. });
        if is_change && connection.calls.keys().any(|other| other.request == call.request) {
            self.figures.count("copy of a stalled change");
        }
        let breaks = !self.healed && self.rng.percent(connection.break_percent);
        let fails_at = match breaks {
            true => deadline.min(Moment(now.0 + self.rng.one_of(&[300, 3_000, 40_000]))),
            false => deadline,
        };
        let is_hasty = self.rng.percent(if is_change { 50 } else { 15 });
        let stalls_at = Some(if is_hasty { now } else { now + STALLED_AFTER });
        let end = address::end_of(&to).expect("all addresses are those of processes");
        connection.calls.insert(call, Call { to, deadline, stalls_at });
        let request = Request::Node(Box::new(driver::Request::Kv(author, request)));
        let caller = Caller { end: Endpoint::Client(client), life: 0 };
        self.call_until(caller, (end, NodeId(0)), request, Purpose::Client(call), fails_at);
    }

    fn client_finds(&mut self, client: usize, to: Address, deadline: Moment) {
        let (end, request) = self.discovery_request(&to);
        let caller = Caller { end: Endpoint::Client(client), life: 0 };
        self.call_until(caller, (end, NodeId(0)), request, Purpose::Discovery(to), deadline);
    }

    /// Returns the request that asks the process at an address for the coordinator, and the process that handles it.
    pub(super) fn discovery_request(&self, to: &str) -> (Endpoint, Request) {
        match address::end_of(to).expect("it is a process's address") {
            Endpoint::ServerHost(server_id) => {
                let request = Request::Registry(Box::new(RegistryRequest::Coordinator {}));
                (Endpoint::ServerHost(self.server_that_answers(server_id)), request)
            }
            end => {
                let request = driver::Request::Kv(Author::default(), KvRequest::Coordinator {});
                (end, Request::Node(Box::new(request)))
            }
        }
    }

    /// Returns the server that handles a call to `asked`. A running server that is not the leader forwards the call to
    /// a leader that it can reach.
    fn server_that_answers(&self, asked: u32) -> u32 {
        let server = &self.servers[&asked];
        if !server.is_up() || server.state().is_some() {
            return asked;
        }
        let is_cut = |server_id: u32| {
            self.net.is_cut(Endpoint::ServerHost(asked), Endpoint::ServerHost(server_id))
        };
        let mut leaders = self.servers.iter().filter(|(_, server)| server.state().is_some());
        leaders
            .find(|(server_id, _)| !is_cut(**server_id))
            .map_or(asked, |(server_id, _)| *server_id)
    }

    fn check_connection(&mut self, client: usize, address: Address) {
        let now = self.scheduler.now();
        let mut stalled = Vec::new();
        for (id, call) in &mut self.connections[client].calls {
            if call.to == address && call.stalls_at.take_if(|at| *at <= now).is_some() {
                stalled.push(*id);
            }
        }
        for call in stalled {
            self.client_step(client, connection::Event::Stalled(call));
        }
        let is_off = match address::end_of(&address) {
            Some(Endpoint::Host(host)) => self.hosts[&host].is_off,
            Some(Endpoint::Observer(observer)) => self.observers[&observer].is_off,
            _ => false,
        };
        if is_off {
            self.client_step(client, connection::Event::Unreachable(address));
        }
    }

    /// Handles the response to a client's call, or the call's failure.
    pub(super) fn client_receives(
        &mut self,
        client: usize,
        from: Endpoint,
        then: Purpose,
        outcome: Result<Response, CommandError>,
    ) {
        let event = match then {
            Purpose::Client(call) => {
                let Some(Call { deadline, .. }) = self.connections[client].calls.remove(&call)
                else {
                    return;
                };
                let is_late = self.scheduler.now() >= deadline;
                let answer = outcome.map(kv_response).map_err(|error| failure(error, is_late));
                if let Ok(response) = &answer {
                    self.clients[client].note_response(call.request, response);
                    self.spread_commit(response);
                }
                connection::Event::Answered(call, answer)
            }
            Purpose::Discovery(address) => {
                // If nothing was left of the client's cluster, this stands for a restart of the application.
                let is_successor = self.connections[client].given.contains(&address)
                    && self.cluster_at(from) == Some(self.plan.cluster)
                    && self.connections[client].cluster != Some(self.plan.cluster);
                let outcome = outcome.map_err(|error| match error {
                    CommandError::OtherCluster if is_successor => {
                        Failure::Succeeded(self.plan.cluster, Vec::new())
                    }
                    error => failure(error, true),
                });
                connection::Event::Found(address, outcome.and_then(|it| self.found(from, it)))
            }
            other => unreachable!("no client calls for {other:?}"),
        };
        self.client_step(client, event);
    }

    pub(super) fn found(&self, from: Endpoint, response: Response) -> Result<FindAnswer, Failure> {
        if let Response::Registry(response) = response {
            let RegistryResponse::Coordinator(info) = *response else {
                return Err(Failure::NotSent("no server leads".to_owned()));
            };
            return Ok(FindAnswer {
                cluster: self.plan.cluster,
                is_node: false,
                info,
                lineages: Vec::new(),
            });
        }
        let KvResponse::Coordinator(info) = kv_response(response) else {
            unreachable!("a node always says who coordinates")
        };
        let cluster = match from {
            Endpoint::Host(host) if self.hosts[&host].node().is_none() => ClusterId::default(),
            _ => self.cluster_at(from).unwrap_or_default(),
        };
        Ok(FindAnswer { cluster, is_node: true, info, lineages: Vec::new() })
    }

    /// Sometimes tells a node that a change is committed.
    fn spread_commit(&mut self, response: &KvResponse) {
        if let KvResponse::Change(ChangeReply::Applied { entry_id, .. }) = *response
            && self.rng.percent(50)
        {
            let host = self.rng.between(1, self.hosts.len() as u64) as u32;
            let delay_ms = if self.rng.percent(70) { 0 } else { self.rng.below(2_000) };
            self.after_ms(delay_ms, Due::Committed { host, entry_id });
        }
    }

    /// Notifies a node that an entry is committed, as a gateway does after an acknowledged change. This is harsher than
    /// a real gateway: the notification may be late, and may even reach a later process on the machine.
    pub(super) fn tell_committed(&mut self, host: u32, entry_id: EntryId) {
        let applied = |world: &Self| {
            let process = world.hosts.get(&host)?.process.as_ref()?;
            Some(process.driver.node().replica().applied())
        };
        // A recovery has restarted the gateway too.
        let is_current = entry_id.index > self.checks.applied.current().first.index;
        let Some(before) = applied(self).filter(|_| is_current) else { return };
        let life = self.hosts[&host].life;
        self.when_awake(host, life, Due::Committed { host, entry_id }, |world| {
            world.with(host, |process, checks, now, _| {
                process.take(now, Input::Heard(Event::Committed(entry_id)), checks);
            });
        });
        if applied(self) > Some(before) {
            self.figures.count("applied at a gateway's word");
        }
    }
}

pub(super) fn kv_response(response: Response) -> KvResponse {
    if let Response::Node(response) = response
        && let driver::Response::Kv(response) = *response
    {
        return response;
    }
    unreachable!("a node answers a client in kind")
}

/// Converts a network error to the client's failure type. Only a call that found no listener was certainly not
/// executed.
pub(super) fn failure(error: CommandError, is_late: bool) -> Failure {
    match error {
        CommandError::Refused => Failure::NotSent("refused".to_owned()),
        CommandError::OtherCluster => Failure::Rejected("another cluster".to_owned()),
        CommandError::TimedOut if is_late => Failure::TimedOut("timed out".to_owned()),
        CommandError::TimedOut | CommandError::Lost => Failure::Lost("lost".to_owned()),
    }
}
