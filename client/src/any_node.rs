//! Requests that any node can answer: weak and nearby reads, and watches.
//!
//! A client stays with one node for as long as that answers. It moves on if the node is silent, refuses, or has an old
//! state. Each client begins with a random node, so many clients spread their load. A gateway's client asks only the
//! node of its own process.

use std::time::Duration;

use quorate_protocol::rpc::kv::{KvRequest, KvResponse, ReadReply, Refused};
use quorate_protocol::view::node_beside;
use quorate_transport::boxed;
use tokio::time::{Instant, sleep_until};

use crate::backoff::Backoff;
use crate::calls::{Links, explain, had_no_time, is_other_role, refused_login};
use crate::error::Error;
use crate::finder::Finder;

/// If the state behind a weak read may be older than this, the other nodes are asked for a newer one.
const AGE_MS_MAX: u64 = 1_000;

/// Asks one node after the other, each for at most `timeout`, until one answers or the deadline has passed. If all
/// answers are older than `max_age`, it returns the freshest.
#[boxed]
pub(crate) async fn ask_any(
    finder: &Finder,
    request: KvRequest,
    deadline: Instant,
    timeout: Duration,
    max_age: Option<Duration>,
) -> Result<KvResponse, Error> {
    let is_fresh =
        |ms| ms <= AGE_MS_MAX && max_age.is_none_or(|max| Duration::from_millis(ms) <= max);
    let mut backoff = Backoff::new();
    let mut why = None;
    loop {
        let mut freshest: Option<KvResponse> = None;
        let mut has_answer = false;
        // A node that lags may not know of a new user or right yet, so the others are asked too.
        let mut denied = None;
        for (node, address, preference) in finder.preferences.order(finder.nodes()) {
            let is_late = why.is_some() && Instant::now() >= deadline;
            if is_late || (has_answer && preference.is_silent()) {
                break;
            }
            let link = finder.links.node(&address);
            let left = deadline.saturating_duration_since(Instant::now()).min(timeout);
            let answer = tokio::select! {
                biased;
                answer = link.call(request.clone(), left) => answer.or_else(|error| {
                    let refusal = refused_login(&error).and_then(|why| request.refusal(why));
                    refusal.ok_or_else(|| explain(&error))
                }),
                () = preference.probe.fails(&link) => Err("it does not answer".to_owned()),
            };
            let is_silent = answer.is_err();
            let reason = match answer {
                Err(reason) => reason,
                Ok(response) => match response.refused() {
                    None if is_fresh(age_ms(&response)) => return Ok(response),
                    None => {
                        freshest = freshest.into_iter().chain([response]).min_by_key(age_ms);
                        "its state is old".to_owned()
                    }
                    Some(refused @ (Refused::Invalid { .. } | Refused::NoMajority { .. })) => {
                        return Err(Error::Refused(refused.clone()));
                    }
                    Some(refused @ Refused::Denied(_)) => {
                        (denied, has_answer) = (Some(refused.clone()), true);
                        continue;
                    }
                    Some(refused) => refused.to_string(),
                },
            };
            finder.preferences.failed(node, is_silent);
            has_answer |= !is_silent;
            why = Some(format!("{node} at {address}: {reason}"));
        }
        finder.refresh();
        if let Some(response) = freshest {
            return Ok(response);
        }
        if let Some(denied) = denied {
            return Err(Error::Refused(denied));
        }
        sleep_until(deadline.min(Instant::now() + backoff.wait())).await;
        if Instant::now() >= deadline {
            return Err(Error::Unavailable {
                why: why.unwrap_or_else(|| finder.why_unavailable()),
            });
        }
    }
}

/// Asks one node until it answers or the deadline has passed. The address of a server stands for the node beside it.
#[boxed]
pub(crate) async fn ask_one(
    links: &Links,
    address: &str,
    request: KvRequest,
    deadline: Instant,
) -> Result<KvResponse, Error> {
    let mut backoff = Backoff::new();
    let (mut link, mut may_be_server) = (links.node(address), true);
    let mut earlier = None;
    loop {
        let left = deadline.saturating_duration_since(Instant::now());
        let why = match link.call(request.clone(), left).await {
            Err(error) => {
                if let Some(refused) = refused_login(&error) {
                    return Err(Error::Refused(refused));
                }
                if may_be_server
                    && is_other_role(&error)
                    && let Some(node) = node_beside(address)
                {
                    (link, may_be_server) = (links.node(&node), false);
                    continue;
                }
                earlier.take().filter(|_| had_no_time(&error)).unwrap_or_else(|| explain(&error))
            }
            Ok(response) => match response.refused() {
                None => return Ok(response),
                Some(
                    refused @ (Refused::Invalid { .. }
                    | Refused::NoMajority { .. }
                    | Refused::Denied(_)),
                ) => return Err(Error::Refused(refused.clone())),
                Some(refused) => refused.to_string(),
            },
        };
        sleep_until(deadline.min(Instant::now() + backoff.wait())).await;
        if Instant::now() >= deadline {
            return Err(Error::Unavailable { why });
        }
        earlier = Some(why);
    }
}

/// How old the state behind an answer may be. Only weak reads have an age.
fn age_ms(response: &KvResponse) -> u64 {
    match response {
        KvResponse::Read(ReadReply::Served { heard_ms_ago, .. }) => heard_ms_ago.unwrap_or(0),
        _ => 0,
    }
}
