//! Calls between processes over the simulated network, and their responses, failures and timeouts.

use quorate_node::core::event::Event;
use quorate_node::driver::{self, CallPurpose, Input};
use quorate_protocol::ids::{ClusterId, DiskId, NodeId};
use quorate_protocol::rpc::appoint::{AppointeeRequest, AppointeeResponse};
use quorate_protocol::rpc::registry::RegistryRequest;
use quorate_protocol::rpc::source::SourceRequest;
use quorate_protocol::time::{Millis, Moment};
use quorate_server::core::event::{Event as ServerEvent, NotAppointed, Silence};
use quorate_server::member::Event as RegistryMemberEvent;

use super::{Context, Due, World};
use crate::address;
use crate::host::process::CALL_MS;
use crate::message::{CallId, Caller, CommandError, Endpoint, Purpose, Request, Response};
use crate::server::Server;

/// The timeout of a call to one server.
const SERVER_CALL_MS: u64 = 1_000;

/// The interval at which a node learns of the progress of a slow call.
const PROGRESS_INTERVAL: Millis = Millis(100);

impl World {
    /// Whether the process that made a call still runs.
    pub(super) fn is_running(&self, caller: Caller) -> bool {
        match caller.end {
            Endpoint::Client(_) => true,
            Endpoint::ServerHost(server_id) => {
                let server = &self.servers[&server_id];
                server.is_up() && server.life == caller.life
            }
            Endpoint::Host(host) => {
                let host = &self.hosts[&host];
                host.process.is_some() && host.life == caller.life
            }
            Endpoint::Observer(observer) => {
                let observer = &self.observers[&observer];
                observer.driver.is_some() && observer.life == caller.life
            }
        }
    }

    pub(super) fn call_node(
        &mut self,
        caller: Caller,
        address: &str,
        node: NodeId,
        request: Request,
        then: Purpose,
        timeout_ms: u64,
    ) {
        // No machine has the number 0: calls to an unknown address are refused.
        let host = address::host_of(address).filter(|host| self.hosts.contains_key(host));
        self.call(caller, (Endpoint::Host(host.unwrap_or(0)), node), request, then, timeout_ms);
    }

    pub(super) fn call_server(&mut self, caller: Caller, request: RegistryRequest, then: Purpose) {
        self.ask_server(caller, request, then, self.servers.len() - 1);
    }

    /// Calls the preferred server. If that server is not the leader, tries up to `more` other servers.
    fn ask_server(&mut self, caller: Caller, request: RegistryRequest, then: Purpose, more: usize) {
        let server_id = self.preferred_server.get(&caller.end).copied().unwrap_or(1);
        // `call` below takes this id.
        self.server_calls.insert(CallId(self.next_call), (request.clone(), more));
        let request = Request::Registry(Box::new(request));
        self.call(
            caller,
            (Endpoint::ServerHost(server_id), NodeId(0)),
            request,
            then,
            SERVER_CALL_MS,
        );
    }

    pub(super) fn call_registry_member(
        &mut self,
        caller: Caller,
        address: &str,
        request: Request,
        then: Purpose,
        timeout_ms: u64,
    ) {
        let server_id = crate::server::server_id_of(address).unwrap_or(0);
        self.call(caller, (Endpoint::ServerHost(server_id), NodeId(0)), request, then, timeout_ms);
    }

    pub(super) fn call(
        &mut self,
        caller: Caller,
        to: (Endpoint, NodeId),
        request: Request,
        then: Purpose,
        timeout_ms: u64,
    ) {
        self.call_until(caller, to, request, then, self.scheduler.now() + Millis(timeout_ms));
    }

    #[expect(clippy::needless_pass_by_value, reason = "a message is handed over when it is sent")]
    pub(super) fn call_until(
        &mut self,
        caller: Caller,
        (to, node): (Endpoint, NodeId),
        request: Request,
        then: Purpose,
        deadline: Moment,
    ) {
        let call = CallId(self.next_call);
        self.next_call += 1;
        // An unanswered heartbeat needs no timeout, because another heartbeat follows anyway.
        let is_awaited = !matches!(then, Purpose::Nothing | Purpose::Beat(_));
        let cluster = match caller.end {
            Endpoint::Client(client) => self.connections.get(client).and_then(|it| it.cluster),
            end @ Endpoint::Observer(_) => self.cluster_at(end),
            // The processes of a predecessor have ended.
            Endpoint::Host(_) | Endpoint::ServerHost(_) => None,
        };
        let context = Context { call, caller, then, cluster, is_awaited };
        if is_awaited {
            self.open.insert(call, (context.clone(), to));
            let failure = CommandError::TimedOut;
            self.scheduler.schedule(deadline, Due::Fails { context: context.clone(), to, failure });
        }
        // A connection between peers specifies the disk id that it expects (INV-9).
        let disk_id = self.disk_of(&context.caller, node).filter(|_| !is_for_any_disk(&request));
        let life = self.life(to);
        let generation = self.net.generation(caller.end, to);
        let mut arrivals = self.net.arrivals(self.scheduler.now(), caller.end, to, &mut self.rng);
        // Do not duplicate these calls, because a real connection never repeats a call. Clients and observers rely on
        // this when they report that a request was not executed.
        if is_forwarded(&request) || matches!(caller.end, Endpoint::Client(_)) {
            arrivals.truncate(1);
        }
        let time = self.transmit(&context, (caller.end, to), request.replicated_bytes());
        for at in arrivals {
            let context = context.clone();
            let request = request.clone();
            let due = Due::Request { context, to, life, disk_id, generation, request };
            self.scheduler.schedule(at + time, due);
        }
    }

    /// Returns the time that a message of a call needs on a narrow link.
    fn transmit(
        &mut self,
        context: &Context,
        link: (Endpoint, Endpoint),
        bytes: Option<usize>,
    ) -> Millis {
        let now = self.scheduler.now();
        let time = bytes.map_or(Millis(0), |bytes| self.net.transmit(now, link, bytes));
        if time > PROGRESS_INTERVAL {
            self.progresses_until.insert(context.call, now + time);
            if bytes > Some(0) {
                let due = Due::Progress { context: context.clone(), until: now + time };
                self.scheduler.schedule(now + PROGRESS_INTERVAL, due);
            }
        }
        time
    }

    /// Tells a node of the progress of its slow call, as the real shell does.
    pub(super) fn call_progresses(&mut self, context: Context, until: Moment) {
        let Some((_, to)) = self.open.get(&context.call) else { return };
        let (from, now) = (context.caller.end, self.scheduler.now());
        if now >= until {
            return;
        }
        if self.net.is_cut(from, *to) || self.net.is_cut(*to, from) {
            self.progresses_until.remove(&context.call);
            return;
        }
        let input = match context.then {
            Purpose::Driver(CallPurpose::Appended(node, ..) | CallPurpose::Pulled(node, _)) => {
                Input::Transferring(node)
            }
            _ => Input::PageArriving,
        };
        if let Endpoint::Host(host) = from
            && self.is_running(context.caller)
            && self.paused_until(from).is_none()
        {
            self.with(host, |process, checks, now, _| process.take(now, input, checks));
        }
        self.scheduler.schedule(now + PROGRESS_INTERVAL, Due::Progress { context, until });
    }

    /// Returns the disk id of `node` according to the caller's directory.
    fn disk_of(&self, caller: &Caller, node: NodeId) -> Option<DiskId> {
        let directory = match caller.end {
            Endpoint::ServerHost(server_id) => &self.servers[&server_id].state()?.directory,
            Endpoint::Host(host) => self.hosts[&host].process.as_ref()?.driver.node().nodes(),
            Endpoint::Observer(_) | Endpoint::Client(_) => return None,
        };
        directory.get(&node).map(|known| known.disk_id)
    }

    /// Returns the cluster that a process says it belongs to. An empty observer has none.
    pub(super) fn cluster_at(&self, end: Endpoint) -> Option<ClusterId> {
        match end {
            Endpoint::Observer(observer) => self.observers[&observer].driver.as_ref()?.cluster(),
            _ => Some(self.plan.cluster),
        }
    }

    fn life(&self, end: Endpoint) -> u64 {
        match end {
            Endpoint::Client(_) => 0,
            Endpoint::ServerHost(server_id) => {
                self.servers.get(&server_id).map_or(0, |server| server.life)
            }
            Endpoint::Host(host) => self.hosts.get(&host).map_or(0, |host| host.life),
            Endpoint::Observer(observer) => self.observers[&observer].life,
        }
    }

    pub(super) fn request_arrives(
        &mut self,
        context: Context,
        to: Endpoint,
        life: u64,
        disk_id: Option<DiskId>,
        generation: u64,
        request: Request,
    ) {
        let from = context.caller.end;
        if self.net.is_cut(from, to)
            || self.net.is_deaf(to)
            || self.net.generation(from, to) != generation
        {
            return;
        }
        let (is_up, is_off) = match to {
            Endpoint::ServerHost(server_id) => {
                (self.servers.get(&server_id).is_some_and(Server::is_up), false)
            }
            Endpoint::Host(host) => match self.hosts.get(&host) {
                Some(host) => (host.process.is_some(), host.is_off),
                None => (false, false),
            },
            Endpoint::Observer(observer) => {
                let observer = &self.observers[&observer];
                (observer.driver.is_some(), observer.is_off)
            }
            Endpoint::Client(_) => return,
        };
        if is_off {
            return;
        }
        if !is_up || self.life(to) != life {
            // If no process is running, the machine refuses the connection. If the connection belongs to an earlier
            // process, the machine resets it.
            let failure = if is_up { CommandError::Lost } else { CommandError::Refused };
            return self.send_failure(context, to, failure);
        }
        if let Some(until) = self.paused_until(to) {
            let due = Due::Request { context, to, life, disk_id, generation, request };
            return self.scheduler.schedule(until, due);
        }
        if let Endpoint::Host(host) = to
            && disk_id.is_some_and(|disk_id| disk_id != self.hosts[&host].disk_id())
        {
            return self.send_failure(context, to, CommandError::Lost);
        }
        if context.cluster.zip(self.cluster_at(to)).is_some_and(|(ours, theirs)| ours != theirs) {
            return self.send_failure(context, to, CommandError::OtherCluster);
        }
        // Assign a new id, because a real shell numbers calls as they arrive. A duplicated request therefore becomes a
        // separate call.
        let call = CallId(self.next_call);
        self.next_call += 1;
        self.inbound.insert(call, context);
        match (to, request) {
            (Endpoint::ServerHost(server_id), request) => {
                let now = self.scheduler.now();
                self.checks
                    .trace
                    .log(|| format!("{now} server{server_id} <- {request:?} from {from:?}"));
                let server = self.servers.get_mut(&server_id).expect("it is up");
                let out = match request {
                    Request::Registry(request) => server.call(now, call, *request),
                    Request::RegistryMember(to, question) => server.asked(now, call, to, *question),
                    _ => return,
                };
                self.carry_out_server(server_id, out);
            }
            (Endpoint::Host(host), request) => {
                self.with(host, |process, checks, now, _| {
                    process.request(now, call, request, checks);
                });
            }
            (Endpoint::Observer(observer), request) => {
                self.observer_is_called(observer, call, request);
            }
            _ => {}
        }
    }

    /// Notifies the caller of a failed call, unless the network drops the notification.
    fn send_failure(&mut self, context: Context, to: Endpoint, failure: CommandError) {
        let caller = context.caller.end;
        if self.net.is_cut(to, caller) {
            return;
        }
        let arrivals = self.net.arrivals(self.scheduler.now(), to, caller, &mut self.rng);
        if let Some(at) = arrivals.first() {
            self.scheduler.schedule(*at, Due::Fails { context, to, failure });
        }
    }

    #[expect(clippy::needless_pass_by_value, reason = "a message is handed over when it is sent")]
    pub(super) fn answer(&mut self, from: Endpoint, call: CallId, response: Response) {
        let Some(context) = self.inbound.remove(&call) else { return };
        let to = context.caller.end;
        let generation = self.net.generation(from, to);
        let time = self.transmit(&context, (from, to), response.replicated_bytes());
        for at in self.net.arrivals(self.scheduler.now(), from, to, &mut self.rng) {
            let context = context.clone();
            let response = response.clone();
            self.scheduler
                .schedule(at + time, Due::Response { context, from, generation, response });
        }
    }

    pub(super) fn response_arrives(
        &mut self,
        context: Context,
        from: Endpoint,
        generation: u64,
        response: Response,
    ) {
        let to = context.caller.end;
        if self.net.is_cut(from, to) || self.net.generation(from, to) != generation {
            return;
        }
        if !self.is_running(context.caller) {
            return;
        }
        if let Some(until) = self.paused_until(to) {
            return self
                .scheduler
                .schedule(until, Due::Response { context, from, generation, response });
        }
        if context.is_awaited && self.open.remove(&context.call).is_none() {
            return;
        }
        self.finish_call(context, from, Ok(response));
    }

    pub(super) fn call_fails(&mut self, context: Context, to: Endpoint, failure: CommandError) {
        if let Some(until) = self.progresses_until.remove(&context.call)
            && failure == CommandError::TimedOut
        {
            let at = (until + Millis(CALL_MS)).max(self.scheduler.now());
            return self.scheduler.schedule(at, Due::Fails { context, to, failure });
        }
        if context.is_awaited && self.open.remove(&context.call).is_none() {
            return;
        }
        if !self.is_running(context.caller) {
            return;
        }
        if let Some(until) = self.paused_until(context.caller.end) {
            if context.is_awaited {
                self.open.insert(context.call, (context.clone(), to));
            }
            return self.scheduler.schedule(until, Due::Fails { context, to, failure });
        }
        self.finish_call(context, to, Err(failure));
    }

    /// Closes the connections of a process that has exited. Its callers notice unless the network drops the
    /// notification.
    pub(super) fn connections_close(&mut self, end: Endpoint) {
        let waiting: Vec<Context> = self
            .open
            .values()
            .filter(|(context, to)| *to == end && context.caller.end != end)
            .map(|(context, _)| context.clone())
            .collect();
        for context in waiting {
            self.send_failure(context, end, CommandError::Lost);
        }
    }

    /// Resets the connections between two machines. Both ends notice.
    pub(crate) fn reset(&mut self, a: Endpoint, b: Endpoint) {
        self.net.reset(a, b);
        let waiting: Vec<(Context, Endpoint)> = self
            .open
            .values()
            .filter(|(context, to)| {
                let from = context.caller.end;
                (from, *to) == (a, b) || (from, *to) == (b, a)
            })
            .cloned()
            .collect();
        for (context, to) in waiting {
            let failure = CommandError::Lost;
            let at = self.scheduler.now() + Millis(1);
            self.scheduler.schedule(at, Due::Fails { context, to, failure });
        }
    }

    /// Hands the outcome of a call to its caller.
    fn finish_call(
        &mut self,
        context: Context,
        other: Endpoint,
        outcome: Result<Response, CommandError>,
    ) {
        let then = context.then;
        if let (Endpoint::ServerHost(server_id), Some((request, more))) =
            (other, self.server_calls.remove(&context.call))
            && !matches!(&outcome, Ok(response) if is_final(response))
        {
            let next = server_id % self.servers.len() as u32 + 1;
            self.preferred_server.insert(context.caller.end, next);
            if more > 0 {
                return self.ask_server(context.caller, request, then, more - 1);
            }
        }
        match context.caller.end {
            Endpoint::ServerHost(server_id) => self.server_receives(server_id, then, outcome),
            Endpoint::Observer(observer) => self.observer_receives(observer, &then, outcome),
            Endpoint::Client(_)
                if matches!(then, Purpose::OutsideCall | Purpose::OutsideDiscovery) =>
            {
                self.outside_receives(context.call, other, &then, outcome);
            }
            Endpoint::Client(client) => self.client_receives(client, other, then, outcome),
            Endpoint::Host(host) => {
                self.with(host, |process, checks, now, _| match (other, then) {
                    (Endpoint::ServerHost(_), then) => {
                        let answer = match outcome {
                            Ok(Response::Registry(answer)) if !answer.is_not_leading() => {
                                Some(*answer)
                            }
                            _ => None,
                        };
                        process.server_answered(now, then, answer, checks);
                    }
                    (_, Purpose::Beat(node)) if matches!(outcome, Err(CommandError::Refused)) => {
                        process.take(now, Input::Heard(Event::RefusedBy(node)), checks);
                    }
                    (_, then) => process.answered(now, then, outcome.ok(), checks),
                });
            }
        }
    }

    fn server_receives(
        &mut self,
        server_id: u32,
        then: Purpose,
        outcome: Result<Response, CommandError>,
    ) {
        let silence = |failure| match failure {
            CommandError::Refused => Silence::NoListener,
            CommandError::Lost | CommandError::TimedOut | CommandError::OtherCluster => {
                Silence::Timeout
            }
        };
        let event = match (then, outcome) {
            (Purpose::Asked(ask), outcome) => {
                let said = match outcome {
                    Ok(Response::RegistryMember(said)) => Ok(*said),
                    Ok(_) => Err(Silence::Timeout),
                    Err(failure) => Err(silence(failure)),
                };
                return self.server_step(server_id, RegistryMemberEvent::PeerResponse(ask, said));
            }
            (Purpose::Surveyed(round, node), outcome) => {
                let result = match outcome {
                    Ok(response) => match appointee_response(response) {
                        Some(AppointeeResponse::Survey(survey)) => Ok(survey),
                        _ => Err(Silence::Timeout),
                    },
                    Err(failure) => Err(silence(failure)),
                };
                ServerEvent::SurveyAnswer(round, node, result)
            }
            (Purpose::Appointed(epoch), outcome) => {
                let result = match outcome {
                    Ok(response) => match appointee_response(response) {
                        Some(AppointeeResponse::Appoint(it)) => it.map_err(NotAppointed::Refused),
                        _ => Err(NotAppointed::Unreachable(Silence::Timeout)),
                    },
                    Err(failure) => Err(NotAppointed::Unreachable(silence(failure))),
                };
                ServerEvent::AppointAnswer(epoch, result)
            }
            _ => return,
        };
        self.server_step(server_id, RegistryMemberEvent::Core(event));
    }

    /// The end of a machine's pause, if it is paused now.
    pub(super) fn paused_until(&self, end: Endpoint) -> Option<Moment> {
        let until = match end {
            Endpoint::ServerHost(server_id) => self.servers.get(&server_id)?.paused_until,
            Endpoint::Host(host) => self.hosts.get(&host)?.paused_until,
            Endpoint::Observer(observer) => Some(self.observers[&observer].paused_until),
            Endpoint::Client(_) => None,
        };
        until.filter(|until| *until > self.scheduler.now())
    }
}

/// Returns whether the response is final, so that no other server needs to be asked.
fn is_final(response: &Response) -> bool {
    !matches!(response, Response::Registry(answer) if answer.is_not_leading())
}

/// Extracts a node's response to a server.
fn appointee_response(response: Response) -> Option<AppointeeResponse> {
    match response {
        Response::Node(response) => match *response {
            driver::Response::Appoint(response) => Some(response),
            _ => None,
        },
        _ => None,
    }
}

fn is_forwarded(request: &Request) -> bool {
    let Request::Node(request) = request else { return false };
    matches!(**request, driver::Request::Source(SourceRequest::Forward { .. }))
}

/// Returns whether a request is valid regardless of the receiver's disk id.
fn is_for_any_disk(request: &Request) -> bool {
    let Request::Node(request) = request else { return false };
    match &**request {
        driver::Request::Kv(..) => true,
        driver::Request::Appoint(request) => matches!(**request, AppointeeRequest::Survey {}),
        _ => false,
    }
}
