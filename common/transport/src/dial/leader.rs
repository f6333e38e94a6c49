//! Calls to the server that is the registry's leader.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, sleep};

use crate::{CallError, ConnectError, Link};
use quorate_protocol::rpc::registry::{RegistryError, RegistryRequest, RegistryResponse};

/// A link to a server.
pub type RegistryLink = Link<RegistryRequest, RegistryResponse>;

/// The delay before asking a server again after it responded that it is not the leader.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// Sends a request to the leader, and returns the response together with the link to the leader. Asks all `given`
/// servers concurrently, because one dead server could otherwise use up the whole timeout. A server that is not the
/// leader responds with the leader's address, and the request is then sent there through a link from `link`. The leader
/// can therefore receive the request twice.
///
/// # Errors
/// Fails with `None` if there is no leader, and otherwise with the most important error. An error that leaves the
/// outcome unknown takes precedence over an error that shows that the request was never sent.
pub async fn ask_leader(
    given: impl IntoIterator<Item = RegistryLink>,
    link: impl Fn(&str) -> RegistryLink,
    request: RegistryRequest,
    timeout: Duration,
) -> Result<(RegistryLink, RegistryResponse), Option<CallError>> {
    let deadline = Instant::now() + timeout;
    let ask = |server: RegistryLink, delay: Duration| {
        let request = request.clone();
        async move {
            sleep(delay).await;
            let left = deadline.saturating_duration_since(Instant::now());
            let answer = server.call(request, left).await;
            (server, answer)
        }
    };
    let mut asked = BTreeSet::new();
    let mut asks = FuturesUnordered::new();
    for server in given {
        asked.insert(server.address().to_owned());
        asks.push(ask(server, Duration::ZERO));
    }
    let mut is_leaderless = false;
    let mut worst = None;
    while let Some((server, answer)) = asks.next().await {
        let answer = match answer {
            Ok(answer) => answer,
            Err(error) => {
                // Allow this server to be asked again if another server reports it as the leader.
                asked.remove(server.address());
                worst = worst.into_iter().chain([error]).max_by_key(weight);
                continue;
            }
        };
        let Some(RegistryError::NotLeading { leader }) = answer.error() else {
            // If an earlier attempt has an unknown outcome, report that instead of a refusal. The earlier attempt might
            // have been executed and caused the refusal.
            return match worst {
                Some(error) if answer.error().is_some() && !error.is_undelivered() => {
                    Err(Some(error))
                }
                _ => Ok((server, answer)),
            };
        };
        is_leaderless = true;
        if let Some(leader) = leader
            && asked.insert(leader.clone())
        {
            asks.push(ask(link(leader), Duration::ZERO));
        }
        // Ask this server again, because it might win an election that is in progress. Retry only if there is enough
        // time for the response, because a call that times out has an unknown outcome.
        if Instant::now() + RETRY_INTERVAL + timeout / 10 < deadline {
            asks.push(ask(server, RETRY_INTERVAL));
        }
    }
    Err(worst.filter(|error| !is_leaderless || !error.is_undelivered()))
}

/// Ranks an error by importance: see [`ask_leader`].
fn weight(error: &CallError) -> u8 {
    match error {
        // The address belongs to a node, not a server. Any other error is more useful.
        CallError::Rejected(ConnectError::NotServed { .. }) => 0,
        error if error.is_undelivered() => 1,
        _ => 2,
    }
}
