//! Sends a message that any node can answer: a stale read, a nearby read or a watch.
//!
//! A client keeps using one node for as long as that node responds. It moves to the next node if the current one is
//! unresponsive, refuses the request, or has a stale state. A *pass* tries each node once. If all responses in a pass
//! are stale, the freshest one is returned.

use quorate_protocol::ids::NodeId;
use quorate_protocol::rpc::kv::{KvRequest, KvResponse, ReadReply, Refused};
use quorate_protocol::time::Millis;

use super::backoff::Backoff;
use super::context::{Context, Input, Reply};
use super::message::{Effect, Failure};
use super::preferences::Candidate;
use crate::error::Error;

/// The maximum age of the state behind a stale read. If a node's state might be older, the client tries the other nodes.
const AGE_MAX: Millis = Millis(1_000);

#[derive(Debug)]
pub(super) struct ToAnyNode {
    request: KvRequest,
    /// The timeout for each node.
    timeout: Millis,
    max_age: Millis,
    backoff: Backoff,
    pass: Pass,
    /// The reason why the last attempt failed.
    why: Option<String>,
}

#[derive(Debug, Default)]
struct Pass {
    /// The nodes that were not asked yet, the best one last.
    remaining: Vec<Candidate>,
    current: Option<Candidate>,
    has_answer: bool,
    freshest: Option<(NodeId, KvResponse)>,
    /// A permission error from one node. A lagging node may not know a new user or permission yet, so the other nodes
    /// are tried too.
    denied: Option<Refused>,
}

impl ToAnyNode {
    pub(super) fn new(request: KvRequest, timeout: Millis, max_age: Option<Millis>) -> Self {
        let max_age = max_age.map_or(AGE_MAX, |max_age| max_age.min(AGE_MAX));
        let backoff = Backoff::default();
        let pass = Pass::default();
        Self { request, timeout, max_age, backoff, pass, why: None }
    }

    pub(super) fn handle(&mut self, input: Input, cx: &mut Context<'_>) -> Option<Reply> {
        match input {
            Input::Cancel => Some(self.give_up(cx)),
            Input::Wake | Input::Discovered => self.begin_pass(cx),
            Input::Answered(_, Ok(response)) => self.take_response(response, cx),
            Input::Answered(_, Err(Failure::Refused(refused))) => self.take_refusal(&refused, cx),
            Input::Answered(_, Err(failure)) => self.move_on(&failure.explain(), true, cx),
            Input::Stalled(_) | Input::Unreachable => {
                self.move_on("the node is not responding", true, cx)
            }
            Input::Rerouted(_) => {
                cx.abandon_calls();
                cx.call(&self.current().address, &self.request, Some(self.timeout), true);
                None
            }
            Input::NewCoordinator => None,
        }
    }

    fn begin_pass(&mut self, cx: &mut Context<'_>) -> Option<Reply> {
        cx.reset();
        let shared = &mut *cx.shared;
        shared.discovery.refresh_if_old(cx.now);
        let remaining = shared.preferences.order(cx.now, shared.discovery.nodes(), &mut shared.rng);
        if remaining.is_empty() && !cx.is_late() {
            cx.await_round();
            return None;
        }
        self.pass = Pass { remaining, ..Pass::default() };
        self.ask_next(cx)
    }

    fn ask_next(&mut self, cx: &mut Context<'_>) -> Option<Reply> {
        let is_late = self.why.is_some() && cx.is_late();
        let is_worth_asking = |next: &Candidate| !(self.pass.has_answer && next.is_silent);
        if let Some(next) = self.pass.remaining.pop().filter(|it| !is_late && is_worth_asking(it)) {
            cx.call(&next.address, &self.request, Some(self.timeout), true);
            self.pass.current = Some(next);
            return None;
        }
        cx.shared.discovery.refresh();
        if let Some(freshest) = self.pass.freshest.take() {
            return Some(Ok(freshest));
        }
        if let Some(denied) = self.pass.denied.take() {
            return Some(Err(Error::Refused(denied)));
        }
        if cx.is_late() {
            return Some(self.give_up(cx));
        }
        let end = self.backoff.next(cx.now, &mut cx.shared.rng);
        cx.wake_at(end);
        None
    }

    fn take_response(&mut self, response: KvResponse, cx: &mut Context<'_>) -> Option<Reply> {
        if let Some(refused) = response.refused() {
            return self.take_refusal(refused, cx);
        }
        let answer = (self.current().node, response);
        if age(&answer.1) <= self.max_age {
            return Some(Ok(answer));
        }
        // During an outage every read is stale, and must not cause new connections.
        if age(&answer.1) > AGE_MAX && !self.current().has_just_failed {
            self.suspect_relay(cx);
        }
        let both = self.pass.freshest.take().into_iter().chain([answer]);
        self.pass.freshest = both.min_by_key(|(_, response)| age(response));
        self.move_on("the node's data is too stale", false, cx)
    }

    fn take_refusal(&mut self, refused: &Refused, cx: &mut Context<'_>) -> Option<Reply> {
        match refused {
            _ if refused.is_permanent() || matches!(refused, Refused::NoMajority { .. }) => {
                Some(Err(Error::Refused(refused.clone())))
            }
            Refused::Denied(_) => {
                self.pass.denied = Some(refused.clone());
                self.pass.has_answer = true;
                self.ask_next(cx)
            }
            Refused::Behind => {
                self.suspect_relay(cx);
                self.move_on(&refused.to_string(), false, cx)
            }
            _ => self.move_on(&refused.to_string(), false, cx),
        }
    }

    /// Reports that the current node is behind, so its machine may be cut off from the others. Only the first failure of
    /// a request counts, so that an outage does not cause new connections for every retry.
    fn suspect_relay(&self, cx: &mut Context<'_>) {
        if self.why.is_none() {
            cx.effects.push(Effect::SuspectRelay(self.current().address.clone()));
        }
    }

    fn move_on(&mut self, why: &str, is_silent: bool, cx: &mut Context<'_>) -> Option<Reply> {
        let Candidate { node, address, .. } = self.current().clone();
        cx.abandon_calls();
        cx.shared.preferences.note_failure(cx.now, node, is_silent);
        if is_silent {
            // The connections to other nodes may use the same broken route. A discovery round checks all of them at
            // once.
            cx.shared.discovery.ask_everyone();
        }
        if self.why.is_none() || !cx.had_no_time() {
            self.why = Some(format!("{node} at {address}: {why}"));
        }
        self.pass.has_answer |= !is_silent;
        self.ask_next(cx)
    }

    fn give_up(&mut self, cx: &Context<'_>) -> Reply {
        let why = self.why.take().unwrap_or_else(|| cx.shared.discovery.why_unavailable());
        Err(Error::Unavailable { why })
    }

    fn current(&self) -> &Candidate {
        self.pass.current.as_ref().expect("a node was asked")
    }
}

/// Returns an upper bound on the age of the state behind a response. The age is zero except for stale reads.
fn age(response: &KvResponse) -> Millis {
    match response {
        KvResponse::Read(ReadReply::Served { heard_ms_ago, .. }) => {
            Millis(heard_ms_ago.unwrap_or(0))
        }
        _ => Millis(0),
    }
}
