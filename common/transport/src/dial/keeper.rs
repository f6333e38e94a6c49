//! Calls to the keeper of another process's data directory.

use std::time::Duration;

use futures::future::join_all;
use quorate_protocol::rpc::recovery::{
    Identity, RecoveryClient, RecoveryRequest, RecoveryResponse,
};

use super::link::Link;
use super::stub::within;
use crate::cluster::{Credentials, KnownCluster};
use crate::service::Service;

/// The time that a process has to identify itself, including the handshake.
pub const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(2);

pub type KeeperClient = RecoveryClient<Link<RecoveryRequest, RecoveryResponse>>;

/// Returns a client for the keeper at this address, whatever its cluster. It never sends a password.
#[must_use]
pub fn keeper_at(address: &str, credentials: &Credentials) -> KeeperClient {
    let any = KnownCluster::with_credentials(Credentials { login: None, ..credentials.clone() });
    Link::new(address, Service::Recovery, any).into()
}

/// Returns the identity of each process that answers at one of these addresses.
pub async fn identify_all<Address: AsRef<str>>(
    addresses: impl IntoIterator<Item = Address>,
    credentials: &Credentials,
) -> Vec<(String, Identity)> {
    let ask = |address: Address| {
        let address = address.as_ref().to_owned();
        let keeper = keeper_at(&address, credentials);
        async move { Some((address, *keeper.identify(within(IDENTIFY_TIMEOUT)).await.ok()?)) }
    };
    let asks: Vec<_> = addresses.into_iter().map(ask).collect();
    join_all(asks).await.into_iter().flatten().collect()
}
