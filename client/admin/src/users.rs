//! Changes users and roles, and revokes certificates, on all shards.

use std::time::Duration;

use quorate_client::Error;
use quorate_client::router::{ChangeOptions, Router};
use quorate_protocol::access::{AccessChange, Serial};
use quorate_protocol::rpc::registry::AdminCommand;

use crate::{Access, Operator};
use crate::{AdminError, ErrorKind, Progress};

/// The maximum time to wait for a change of users to reach the other shards.
const USERS_WAIT: Duration = Duration::from_secs(2);

/// Changes users and roles, and warns about shards that do not receive the change in time.
pub async fn change_access(
    client: &Router,
    changes: Vec<AccessChange>,
    timeout: Duration,
    progress: &dyn Progress,
) -> Result<(), Error> {
    let options = ChangeOptions::default().timeout(timeout);
    for shard in Access::new(client).change_everywhere(changes, options, USERS_WAIT).await? {
        progress.message(&format!(
            "warning: {shard} has not received this change yet, and applies the old permissions until \
             it gets the change from the first shard; see `quorate status`"
        ));
    }
    Ok(())
}

/// Revokes the certificate of a machine, an observer or root.
///
/// Each shard has its own registry, so each must be updated. The client's own shard comes first, because its registry
/// can be reached even if no node is running.
pub async fn revoke_at_servers(
    client: &Router,
    serial: Serial,
    timeout: Duration,
    progress: &dyn Progress,
) -> Result<(), AdminError> {
    Operator::new(client).admin(AdminCommand::Revoke { serial }, timeout).await?;
    let all = client.shards(timeout).await.unwrap_or_else(|why| {
        progress.message(&format!(
            "warning: cannot determine whether this cluster has other shards; if it does, run this \
             command again later: {why}"
        ));
        Vec::new()
    });
    let mut missed = Vec::new();
    for (id, shard) in all {
        if let Err(why) =
            Operator::new(&shard).admin(AdminCommand::Revoke { serial }, timeout).await
        {
            missed.push(format!("{id} may still accept certificate {serial}: {why}"));
        }
    }
    match missed.is_empty() {
        true => Ok(()),
        false => Err(AdminError::from(ErrorKind::Unknown(missed.join("\n"))).hint(
            "the other shards have revoked the certificate; run this command again when all shards are \
             available",
        )),
    }
}
