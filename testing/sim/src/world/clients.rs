//! Wakes the clients, sends their requests, and delivers the answers.

use quorate_node::driver;
use quorate_protocol::ids::NodeId;
use quorate_protocol::rpc::registry::RegistryRequest;

use super::{CLIENT_TIMEOUT_MS, Due, World};
use crate::client::{Client, Env};
use crate::message::{Caller, Endpoint, Purpose, Request, Response};
use crate::rng::RngExt;

impl World {
    pub(super) fn wake(&mut self, client: usize, ms: u64) {
        self.wakes[client] += 1;
        let wake = self.wakes[client];
        self.after_ms(ms, Due::Client { client, wake });
    }

    pub(super) fn with_client<T>(
        &mut self,
        client: usize,
        act: impl FnOnce(&mut Client, &mut Env<'_>) -> T,
    ) -> T {
        self.stamp += 1;
        let mut env = Env {
            now: self.now,
            stamp: self.stamp,
            keys: self.plan.keys,
            hosts: self.hosts.len() as u32,
            rng: &mut self.rng,
            checks: &mut self.checks,
            figures: &mut self.figures,
        };
        act(&mut self.clients[client], &mut env)
    }

    /// Lets a user log in at any node, if it needs to.
    fn log_in(&mut self, client: usize) {
        let host = self.rng.between(1, self.hosts.len() as u64) as u32;
        let process = self.hosts[&host].process.as_ref();
        if let Some(store) = process.and_then(|it| it.driver.caught_up_store()) {
            self.clients[client].actor.log_in(store);
        }
    }

    pub(super) fn client_acts(&mut self, client: usize) {
        self.log_in(client);
        let Some(ask) = self.with_client(client, Client::act) else {
            return self.wake(client, 50);
        };
        // Sometimes it retries before an answer can have arrived.
        let retry_ms = if self.rng.percent(15) { 40 } else { CLIENT_TIMEOUT_MS };
        self.wake(client, retry_ms);
        let caller = Caller { end: Endpoint::Client(client), life: 0 };
        let then = Purpose::Client(ask.attempt);
        match ask.to {
            Some(host) => {
                let to = crate::address::address(host);
                let request = Request::Node(Box::new(driver::Request::Kv(ask.author, ask.request)));
                self.call_node(caller, &to, NodeId(0), request, then, CLIENT_TIMEOUT_MS);
            }
            None => {
                let request = RegistryRequest::Coordinator {};
                self.call_server(caller, request, then);
            }
        }
    }

    pub(super) fn client_receives(
        &mut self,
        client: usize,
        attempt: u64,
        response: Option<Response>,
    ) {
        let failed = response.is_none();
        self.with_client(client, |client, env| client.receive(attempt, response, env));
        let think_ms = self.plan.think_ms;
        let pause =
            if failed { 25 } else { self.clients[client].pause_ms(think_ms, &mut self.rng) };
        self.wake(client, pause);
    }
}
