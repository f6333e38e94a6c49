//! Changes users and roles in a cluster that may have shards.

use std::time::Duration;

use quorate_client::{ChangeOptions, Client, Error};
use quorate_protocol::access::AccessChange;

use crate::output::print_message;

/// How long a change of users waits for the other shards.
const USERS_WAIT: Duration = Duration::from_secs(2);

/// Changes users and roles, and warns of the shards that do not have the change soon.
pub async fn change_access(
    client: &Client,
    changes: Vec<AccessChange>,
    timeout: Duration,
) -> Result<(), Error> {
    let options = ChangeOptions::default().timeout(timeout);
    for shard in client.change_access_everywhere(changes, options, USERS_WAIT).await? {
        print_message(&format!(
            "warning: {shard} does not have this change yet, and goes by the old rights until it \
             gets it from the first shard; see `quorate status`"
        ));
    }
    Ok(())
}
