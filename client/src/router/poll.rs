//! Sends one long poll of a watch to the shard at a router's addresses.

use std::time::Duration;

use quorate_protocol::command::{KeyChange, ShardError, WatchPosition};
use quorate_protocol::ids::Revision;
use quorate_protocol::rpc::kv::{Watch, WatchReply};
use quorate_transport::boxed;
use quorate_transport::dial::stub::within;

use super::handle::Router;
use crate::connection::core::Route;
use crate::error::Error;
use crate::time::millis;

/// The timeout of a long poll. The node answers by then, even if nothing has changed.
pub const POLL_TIMEOUT: Duration = Duration::from_secs(20);

/// The answer to one poll: see [`WatchReply::Changes`].
#[derive(Clone, Debug)]
pub struct Polled {
    pub changes: Vec<KeyChange>,
    pub up_to: WatchPosition,
    pub access_changed: Revision,
}

/// Sends one long poll, for a reader that tracks its own position. Each node gets `timeout` to respond.
pub async fn poll(router: &Router, watch: Watch, timeout: Duration) -> Result<Polled, Error> {
    match poll_reply(router, watch, timeout).await? {
        WatchReply::Changes { changes, up_to, access_changed } => {
            Ok(Polled { changes, up_to, access_changed })
        }
        WatchReply::Compacted { oldest } => Err(Error::Compacted { oldest }),
        WatchReply::Refused(why) => Err(Error::Refused(why)),
        WatchReply::Tenures { .. } => {
            let why = "some of the watched keys have moved to another shard".to_owned();
            Err(Error::Failed(ShardError::Invalid(why).into()))
        }
    }
}

/// Like [`poll`], but returns the node's raw reply. Use this for a watch that requests tenures.
pub async fn poll_reply(
    router: &Router,
    watch: Watch,
    timeout: Duration,
) -> Result<WatchReply, Error> {
    let route = match router.own_shard().own_node() {
        Some(address) => Route::OneNode { address, max_age: None },
        None => Route::AnyNode { timeout: millis(timeout), max_age: None },
    };
    let node = router.connection().calls(route);
    Ok(node.watch(within(timeout.saturating_mul(2)), watch, router.acts_for()).await?)
}

/// Polls the nodes until one of them responds. The response can contain no changes.
#[boxed]
pub(super) async fn poll_until_answered(
    router: &Router,
    watch: &Watch,
    mut timeout: Duration,
) -> Result<WatchReply, Error> {
    loop {
        match poll_reply(router, watch.clone(), timeout).await {
            // The nodes are down, or they need more time for the answer.
            Err(Error::Unavailable { .. }) => timeout = (timeout * 2).min(POLL_TIMEOUT),
            answer => return answer,
        }
        router.check_not_replaced().await?;
    }
}
