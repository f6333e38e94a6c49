//! Wakes the clients, sends their requests, and delivers the answers.

use quorate_node::core::event::Event;
use quorate_node::driver::{self, Input};
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::NodeId;
use quorate_protocol::rpc::kv::{ChangeReply, KvResponse};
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
            now: self.scheduler.now(),
            stamp: self.stamp,
            keys: self.plan.keys,
            hosts: self.hosts.len() as u32,
            observers: self.plan.observers,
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
            Some(to) => {
                let request = Request::Node(Box::new(driver::Request::Kv(ask.author, ask.request)));
                self.call(caller, (to, NodeId(0)), request, then, CLIENT_TIMEOUT_MS);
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
        if let Some(Response::Node(response)) = &response
            && let driver::Response::Kv(KvResponse::Change(reply)) = &**response
            && let ChangeReply::Applied { entry_id, .. } = *reply
            && self.rng.percent(50)
        {
            let host = self.rng.between(1, self.hosts.len() as u64) as u32;
            let delay_ms = if self.rng.percent(70) { 0 } else { self.rng.below(2_000) };
            self.after_ms(delay_ms, Due::Committed { host, entry_id });
        }
        self.with_client(client, |client, env| client.receive(attempt, response, env));
        let think_ms = self.plan.think_ms;
        let pause =
            if failed { 25 } else { self.clients[client].pause_ms(think_ms, &mut self.rng) };
        self.wake(client, pause);
    }

    /// Does what a gateway does with an acknowledged change. It is harsher than a real one: the word may be late, and
    /// even reach a later process of the machine.
    pub(super) fn tell_committed(&mut self, host: u32, entry_id: EntryId) {
        let applied = |world: &Self| {
            let process = world.hosts.get(&host)?.process.as_ref()?;
            Some(process.driver.node().replica().applied())
        };
        let Some(before) = applied(self) else { return };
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
