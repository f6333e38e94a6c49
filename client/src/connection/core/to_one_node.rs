//! Sends a message to one specific node or observer: the gateway's own, or the one that the user specified.

use quorate_protocol::ids::NodeId;
use quorate_protocol::rpc::kv::{KvRequest, Refused};
use quorate_protocol::view::node_beside;

use super::backoff::Backoff;
use super::context::{Context, Input, Reply};
use super::message::{Address, Failure};
use crate::error::Error;

#[derive(Debug)]
pub(super) struct ToOneNode {
    request: KvRequest,
    address: Address,
    may_be_server: bool,
    backoff: Backoff,
    /// The reason why the last attempt failed.
    why: Option<String>,
}

impl ToOneNode {
    pub(super) fn new(request: KvRequest, address: Address) -> Self {
        Self { request, address, may_be_server: true, backoff: Backoff::default(), why: None }
    }

    /// Handles an input, and returns the reply once the exchange has finished. The reply has no real node id, because
    /// only the address is known.
    pub(super) fn handle(&mut self, input: Input, cx: &mut Context<'_>) -> Option<Reply> {
        let why = match input {
            Input::Cancel => return Some(self.give_up(cx)),
            Input::Wake | Input::Discovered => return self.send(cx),
            Input::Stalled(_) | Input::Rerouted(_) | Input::Unreachable | Input::NewCoordinator => {
                return None;
            }
            Input::Answered(_, Ok(response)) => match response.refused() {
                None => return Some(Ok((NodeId::default(), response))),
                Some(refused) if is_final(refused) => {
                    return Some(Err(Error::Refused(refused.clone())));
                }
                Some(refused) => refused.to_string(),
            },
            Input::Answered(_, Err(Failure::Refused(refused))) => {
                return Some(Err(Error::Refused(refused)));
            }
            Input::Answered(_, Err(failure)) => {
                if matches!(failure, Failure::NotNode(_))
                    && std::mem::take(&mut self.may_be_server)
                    && let Some(node) = node_beside(&self.address)
                {
                    self.address = node.into();
                    return self.send(cx);
                }
                self.why.take().filter(|_| cx.had_no_time()).unwrap_or_else(|| failure.explain())
            }
        };
        self.why = Some(why);
        if cx.is_late() {
            return Some(self.give_up(cx));
        }
        let end = self.backoff.next(cx.now, &mut cx.shared.rng);
        cx.wake_at(end);
        None
    }

    fn send(&mut self, cx: &mut Context<'_>) -> Option<Reply> {
        cx.reset();
        let may_call = cx.shared.discovery.may_call(&self.address);
        let is_first_attempt = may_call && self.why.is_none();
        if cx.is_late() && !is_first_attempt {
            return Some(self.give_up(cx));
        }
        match may_call {
            true => cx.call(&self.address, &self.request, None, false),
            false => cx.await_round(),
        }
        None
    }

    fn give_up(&mut self, cx: &Context<'_>) -> Reply {
        let why = self.why.take().unwrap_or_else(|| cx.shared.discovery.why_unavailable());
        Err(Error::Unavailable { why })
    }
}

/// Returns whether a refusal is final, so that waiting for the node would not help.
pub(super) fn is_final(refused: &Refused) -> bool {
    refused.is_permanent() || matches!(refused, Refused::NoMajority { .. } | Refused::Denied(_))
}
