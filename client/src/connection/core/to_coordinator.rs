//! Sends a message to the coordinator, and retries until it is answered.
//!
//! * An attempt that could not be sent was definitely not applied. An attempt that was sent but not answered may have
//!   been applied, and from then on the exchange is *uncertain*.
//! * A slow attempt is not repeated at the same coordinator. The message is sent again only if there is a new
//!   coordinator.
//! * A connection can become half-open without notice. If it appears to be dead, a copy of the message is sent on a new
//!   connection. The old connection may only be slow, so its response is still accepted.

use quorate_protocol::ids::Epoch;
use quorate_protocol::rpc::kv::{ChangeReply, KvRequest, KvResponse, Refused};
use quorate_protocol::time::Millis;

use super::backoff::Backoff;
use super::context::{Context, Input, Reply};
use super::discovery::CoordinatorTarget;
use super::message::Failure;
use crate::error::Error;

/// The maximum number of copies of a message in flight to one coordinator.
const COPIES_MAX: usize = 3;

/// The delay before a lost copy is replaced while other copies are still in flight.
const COPY_DELAY: Millis = Millis(100);

/// A refusal that arrives this close to the deadline is taken to mean that the coordinator received the request too
/// late.
const DEADLINE_MARGIN: Millis = Millis(5);

#[derive(Debug)]
pub(super) struct ToCoordinator {
    request: KvRequest,
    /// The target of the last attempt.
    target: Option<CoordinatorTarget>,
    /// The newest epoch of any target. The backoff resets with each new epoch.
    epoch: Epoch,
    backoff: Backoff,
    has_followed_hint: bool,
    is_uncertain: bool,
    /// The reason why the last attempt failed.
    why: Option<String>,
}

impl ToCoordinator {
    pub(super) fn new(request: KvRequest) -> Self {
        Self {
            request,
            target: None,
            epoch: Epoch::default(),
            backoff: Backoff::default(),
            has_followed_hint: false,
            is_uncertain: false,
            why: None,
        }
    }

    /// Returns whether an attempt that got no response might have been executed. Call this after the exchange has
    /// finished.
    pub(super) fn is_uncertain(&self) -> bool {
        self.is_uncertain
    }

    /// Handles an input, and returns the reply once the exchange has finished. An error describes only the last
    /// attempt. It is `Refused` if a retry would also be refused, and `Unavailable` otherwise.
    pub(super) fn handle(&mut self, input: Input, cx: &mut Context<'_>) -> Option<Reply> {
        let is_in_flight = !cx.waiting.attempts.is_empty();
        let reply = match input {
            Input::Cancel => {
                // The calls of an impatient caller never last long enough to count as slow.
                if is_in_flight {
                    cx.shared.discovery.ask_all_but_target(cx.now, cx.effects);
                }
                Some(self.give_up(cx))
            }
            Input::Answered(_, Ok(response)) => {
                // Even if this copy of the message was refused, the other copies might still be executed.
                self.abandon_calls(cx);
                self.take_response(response, cx)
            }
            Input::Answered(_, Err(failure)) => self.take_failure(&failure, cx),
            Input::Wake | Input::Stalled(_) | Input::Rerouted(_) if is_in_flight => {
                self.send_copy(cx);
                None
            }
            Input::NewCoordinator if is_in_flight => {
                let CoordinatorTarget { node, address, .. } = self.last_target();
                cx.shared.preferences.note_failure(cx.now, node, true);
                self.why = Some(format!("no response from {node} at {address}"));
                self.abandon_calls(cx);
                self.send(cx)
            }
            Input::Wake | Input::Discovered | Input::NewCoordinator => self.send(cx),
            Input::Stalled(_) | Input::Rerouted(_) | Input::Unreachable => None,
        };
        if reply.is_some() {
            self.abandon_calls(cx);
        }
        reply
    }

    fn send(&mut self, cx: &mut Context<'_>) -> Option<Reply> {
        cx.reset();
        cx.shared.discovery.refresh_if_old(cx.now);
        self.target = cx.shared.discovery.target().cloned();
        let is_first_attempt = self.target.is_some() && self.why.is_none();
        if cx.is_late() && !is_first_attempt {
            return Some(self.give_up(cx));
        }
        let Some(target) = &self.target else {
            cx.await_round();
            return None;
        };
        if target.epoch > self.epoch {
            self.epoch = target.epoch;
            self.has_followed_hint = false;
            self.backoff = Backoff::default();
        }
        cx.waiting.follows = Some(target.generation);
        cx.call(&target.address, &self.request, None, true);
        None
    }

    fn send_copy(&mut self, cx: &mut Context<'_>) {
        if cx.waiting.attempts.len() < COPIES_MAX && !cx.is_late() {
            cx.call(&self.last_target().address, &self.request, None, true);
        }
    }

    fn take_failure(&mut self, failure: &Failure, cx: &mut Context<'_>) -> Option<Reply> {
        if let Failure::Refused(refused) = failure {
            return Some(Err(Error::Refused(refused.clone())));
        }
        self.is_uncertain |= failure.was_sent();
        if self.why.is_none() || !cx.had_no_time() {
            self.why = Some(failure.explain());
        }
        cx.shared.discovery.doubt(&self.last_target());
        if cx.waiting.attempts.is_empty() {
            return self.pause(cx);
        }
        cx.wake_at(cx.now + COPY_DELAY);
        None
    }

    fn take_response(&mut self, response: KvResponse, cx: &mut Context<'_>) -> Option<Reply> {
        let target = self.last_target();
        if matches!(response, KvResponse::Change(ChangeReply::Unknown)) {
            self.is_uncertain = true;
            self.why =
                Some(format!("{} does not know whether the request was applied", target.node));
            return self.pause(cx);
        }
        let Some(refused) = response.refused() else { return Some(Ok((target.node, response))) };
        self.why = Some(match refused {
            // A coordinator also returns this refusal for a request whose deadline has passed.
            Refused::NotServing if cx.now + DEADLINE_MARGIN >= cx.waiting.deadline => {
                format!(
                    "{} at {} did not process the request before the timeout",
                    target.node, target.address
                )
            }
            _ => refused.to_string(),
        });
        match refused {
            Refused::NotCoordinator { hint } => {
                match hint {
                    Some((node, at)) => cx.shared.discovery.follow_hint(&target, *node, at),
                    None => cx.shared.discovery.doubt(&target),
                }
                if !std::mem::replace(&mut self.has_followed_hint, true) {
                    return self.send(cx);
                }
                // Two nodes may redirect to each other, so back off after the first hint even though the target has
                // changed.
                cx.waiting.follows = None;
                self.pause(cx)
            }
            Refused::NotServing
            | Refused::Busy
            | Refused::Damaged
            | Refused::CutOff
            | Refused::NotShard(_) => {
                cx.shared.discovery.doubt(&target);
                self.pause(cx)
            }
            refused => Some(Err(Error::Refused(refused.clone()))),
        }
    }

    fn pause(&mut self, cx: &mut Context<'_>) -> Option<Reply> {
        if cx.is_late() {
            return Some(self.give_up(cx));
        }
        let end = self.backoff.next(cx.now, &mut cx.shared.rng);
        cx.wake_at(end);
        None
    }

    fn abandon_calls(&mut self, cx: &mut Context<'_>) {
        self.is_uncertain |= !cx.waiting.attempts.is_empty();
        cx.abandon_calls();
    }

    fn give_up(&mut self, cx: &Context<'_>) -> Reply {
        let why = self.why.take().unwrap_or_else(|| cx.shared.discovery.why_unavailable());
        Err(Error::Unavailable { why })
    }

    fn last_target(&self) -> CoordinatorTarget {
        self.target.clone().expect("an attempt was made")
    }
}
