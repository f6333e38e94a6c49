//! One request to the coordinator, with all its attempts.
//!
//! The rules, which are the client's half of "Answers" in `docs/protocol.md`:
//!
//! * An attempt that could not be sent was certainly not applied. An attempt that was sent but never
//!   answered may have been applied: from then on the request is `unanswered`.
//! * A slow attempt is not repeated at the same coordinator. Only if there is a new coordinator, the request is sent
//!   again, to that one. If the first attempt was applied, the token gets its answer.
//! * A connection can lose its other end without notice: a host crashes, or a gateway forgets the
//!   connection. So while a request waits, the client probes the connection with a cheap call. If
//!   nothing at all comes back, the request is sent again on a new connection.

use std::time::Duration;

use futures::FutureExt;
use futures::future::select_all;
use quorate_protocol::ids::{Epoch, NodeId};
use quorate_protocol::rpc::kv::{ChangeReply, KvRequest, KvResponse, Refused};
use quorate_transport::CallError;
use quorate_transport::boxed;
use tokio::time::{Instant, sleep, timeout};

use crate::backoff::Backoff;
use crate::calls::{explain, had_no_time, refused_login};
use crate::error::Error;
use crate::finder::{Finder, Target};

/// How often a waiting attempt checks for a new coordinator, and probes its connection.
const CHECK_INTERVAL: Duration = Duration::from_millis(150);

/// The most copies of a request under way at one coordinator.
const COPIES_MAX: usize = 3;

/// If a coordinator refuses a request this close to the deadline, it saw the request too late.
const DEADLINE_MARGIN: Duration = Duration::from_millis(5);

/// A request to the coordinator.
#[derive(Debug)]
pub(crate) struct CoordinatorCall<'a> {
    pub(crate) finder: &'a Finder,
    pub(crate) deadline: Instant,
    pub(crate) request: KvRequest,
}

impl CoordinatorCall<'_> {
    /// Tries until there is an answer or the deadline has passed. Returns the answer and the node that gave it.
    ///
    /// `unanswered` becomes true once an attempt was sent and got no definite answer. An error is about the last
    /// attempt only: `Refused` if another one would be refused, too, otherwise `Unavailable`.
    #[boxed]
    pub(crate) async fn run(&self, unanswered: &mut bool) -> Result<(NodeId, KvResponse), Error> {
        let mut backoff = Backoff::new();
        let mut newest = Epoch::default();
        let mut is_first_hint = true;
        let mut why = None;
        while let Some(target) = self.finder.target(self.deadline).await {
            if target.epoch > newest {
                newest = target.epoch;
                is_first_hint = true;
                backoff = Backoff::new();
            }
            let generation = target.generation;
            match self.attempt(&target, unanswered).await {
                None => {
                    *unanswered = true;
                    self.finder.preferences.silent(target.node);
                    why = Some(format!("no answer from {} at {}", target.node, target.address));
                }
                Some(Err(CallError::Unsendable(why))) => {
                    return Err(Error::Refused(Refused::Invalid { why: why.to_string() }));
                }
                Some(Err(error)) => {
                    if let Some(refused) = refused_login(&error) {
                        return Err(Error::Refused(refused));
                    }
                    *unanswered |= !error.is_undelivered();
                    if why.is_none() || !had_no_time(&error) {
                        why = Some(explain(&error));
                    }
                    self.finder.doubt(generation);
                    self.pause(&mut backoff, generation).await;
                }
                Some(Ok(KvResponse::Change(ChangeReply::Unknown))) => {
                    *unanswered = true;
                    why = Some(format!("{} does not know the outcome", target.node));
                    self.pause(&mut backoff, generation).await;
                }
                Some(Ok(response)) => {
                    let Some(refused) = response.refused() else {
                        return Ok((target.node, response));
                    };
                    why = Some(self.explain_refusal(&target, refused));
                    match refused {
                        Refused::NotCoordinator { hint } => {
                            match hint {
                                Some(hint) => self.finder.suggest(generation, hint.clone()),
                                None => self.finder.doubt(generation),
                            }
                            // Follows the first hint of an epoch at once. Two nodes may point at each
                            // other, so later hints wait.
                            if !std::mem::take(&mut is_first_hint) {
                                sleep(backoff.wait()).await;
                            }
                        }
                        Refused::NotServing
                        | Refused::Busy
                        | Refused::Damaged
                        | Refused::CutOff => {
                            self.finder.doubt(generation);
                            self.pause(&mut backoff, generation).await;
                        }
                        refused => return Err(Error::Refused(refused.clone())),
                    }
                }
            }
            if Instant::now() >= self.deadline {
                break;
            }
        }
        Err(Error::Unavailable { why: why.unwrap_or_else(|| self.finder.why_unavailable()) })
    }

    fn explain_refusal(&self, target: &Target, refused: &Refused) -> String {
        let time_left = self.deadline.saturating_duration_since(Instant::now());
        match refused {
            // A coordinator also says this to a request whose deadline has passed.
            Refused::NotServing if time_left <= DEADLINE_MARGIN => {
                let Target { node, address, .. } = target;
                format!("{node} at {address} did not get to it in the time given")
            }
            _ => refused.to_string(),
        }
    }

    /// Makes one attempt. `None`: there is a new coordinator. If the connection seems dead, the request is sent again
    /// on a new one. The old one may only be slow, so its answer counts, too.
    async fn attempt(
        &self,
        target: &Target,
        unanswered: &mut bool,
    ) -> Option<Result<KvResponse, CallError>> {
        let link = self.finder.links.node(&target.address);
        let mut dead_connections = link.dead_connections();
        let ask = || {
            let left = self.deadline.saturating_duration_since(Instant::now());
            Box::pin(link.call(self.request.clone(), left))
        };
        let mut calls = vec![ask()];
        let mut lost_copy = false;
        loop {
            tokio::select! {
                biased;
                (answer, nth) = select_all(&mut calls).map(|(answer, nth, _)| (answer, nth)) => {
                    if answer.is_ok() || calls.len() == 1 {
                        return Some(answer);
                    }
                    // Another copy may still get its answer.
                    drop(calls.swap_remove(nth));
                    lost_copy = true;
                    self.finder.doubt(target.generation);
                }
                () = self.finder.changed(target.generation) => return None,
                () = sleep(CHECK_INTERVAL) => {
                    let dead = link.dead_connections();
                    if (lost_copy || dead != dead_connections) && calls.len() < COPIES_MAX {
                        (lost_copy, dead_connections) = (false, dead);
                        // A refusal of one copy says nothing about the others.
                        *unanswered = true;
                        calls.push(ask());
                    }
                    self.finder.refresh();
                    self.finder.probe(&target.address);
                }
            }
        }
    }

    /// Waits for the backoff, or until the finder has another target than that of `generation`.
    async fn pause(&self, backoff: &mut Backoff, generation: u64) {
        let _ = timeout(backoff.wait(), self.finder.changed(generation)).await;
    }
}
