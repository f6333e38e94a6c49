//! Lets another simulation embed a cluster. That simulation has its own clients, and its own network up to the
//! cluster's machines. It runs the cluster's events in step with its own clock, and decides when faults are injected.

use quorate_client::connection::core::Address;
use quorate_node::driver;
use quorate_protocol::ids::NodeId;
use quorate_protocol::rpc::kv::KvRequest;
use quorate_protocol::time::{Millis, Moment};

use super::World;
use super::clients::{failure, kv_response};
use crate::address;
use crate::check::applied::ChangeId;
use crate::host::process::REQUEST_MS;
use crate::message::{
    CallId, Caller, CommandError, Endpoint, OutsideOutcome, OutsideRequest, OutsideResponse,
    Purpose, Request, Response,
};

/// All calls from outside come from this endpoint, which no fault cuts off.
const OUTSIDE: Caller = Caller { end: Endpoint::Client(0), life: 0 };

/// The time after which a call from outside fails if its process has not responded.
const OUTSIDE_TIMEOUT: Millis = Millis(2 * REQUEST_MS);

impl World {
    /// Returns the time of the event that [`step`](Self::step) handles next.
    pub(crate) fn next_event_at(&self) -> Option<Moment> {
        self.scheduler.next_at()
    }

    /// Advances the clock. No event must be due before `now`.
    pub(crate) fn advance_to(&mut self, now: Moment) {
        self.scheduler.advance_to(now);
        self.checks.now = now;
    }

    /// Returns the addresses of all servers.
    pub(crate) fn server_addresses(&self) -> Vec<Address> {
        self.servers
            .keys()
            .map(|server_id| address::for_clients(Endpoint::ServerHost(*server_id)))
            .collect()
    }

    /// Returns the addresses of all nodes.
    pub(crate) fn node_addresses(&self) -> Vec<Address> {
        self.hosts.keys().map(|host| address::for_clients(Endpoint::Host(*host))).collect()
    }

    /// Calls a process. Exactly one outcome follows in [`take_outside_outcomes`](Self::take_outside_outcomes).
    pub(crate) fn call_from_outside(&mut self, to: &str, request: OutsideRequest) -> CallId {
        let ((end, request), then) = match request {
            OutsideRequest::Find => (self.discovery_request(to), Purpose::OutsideDiscovery),
            OutsideRequest::Kv(author, request) => {
                self.note_outside_change(&request);
                let end = address::end_of(to).expect("all addresses are those of processes");
                let request = Request::Node(Box::new(driver::Request::Kv(author, *request)));
                ((end, request), Purpose::OutsideCall)
            }
        };
        // `call` below takes this id.
        let call = CallId(self.next_call);
        self.call(OUTSIDE, (end, NodeId(0)), request, then, OUTSIDE_TIMEOUT.0);
        call
    }

    /// Lets the checkers verify that a token is executed at most once. The embedding simulation checks the outcome.
    fn note_outside_change(&mut self, request: &KvRequest) {
        let KvRequest::Change { change, .. } = request else { return };
        let token = change.token.id();
        let change = ChangeId { client: token.client.0 as usize, number: token.request.0 };
        self.checks.applied.sent(change, token);
        self.checks.applied.given_up(change);
    }

    pub(super) fn outside_receives(
        &mut self,
        call: CallId,
        from: Endpoint,
        then: &Purpose,
        outcome: Result<Response, CommandError>,
    ) {
        let outcome = outcome.map_err(|error| failure(error, false));
        let outcome = outcome.and_then(|response| match then {
            Purpose::OutsideDiscovery => self.found(from, response).map(OutsideResponse::Found),
            _ => Ok(OutsideResponse::Kv(Box::new(kv_response(response)))),
        });
        self.outside_outcomes.push((call, outcome));
    }

    pub(crate) fn take_outside_outcomes(&mut self) -> Vec<(CallId, OutsideOutcome)> {
        std::mem::take(&mut self.outside_outcomes)
    }

    /// Switches all machines off permanently.
    pub(crate) fn switch_off(&mut self) {
        for host in 1..=self.plan.nodes {
            self.kept_down.insert(Endpoint::Host(host));
            self.kill_for(host, true, 1);
        }
        for server_id in 1..=self.plan.server_count {
            self.kept_down.insert(Endpoint::ServerHost(server_id));
            self.kill_server(server_id, 1);
        }
    }
}
