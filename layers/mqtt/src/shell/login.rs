//! Authenticates a device. Whether the store accepts the device is decided later, by its CONNECT transaction.

use std::net::IpAddr;

use quorate_admin::Access;
use quorate_client::Error;
use quorate_client::router::{ReadOptions, Router};
use quorate_gateway::Logins;
use quorate_protocol::access::{Name, Principal};
use quorate_transport::audit;
use rmqtt_codec::v5::{Connect, ConnectAckReason as Reason};

use super::calls::TIMEOUT;

/// Returns the device's principal. If the device sends no password, the result is `peer`, which is either the owner of
/// its certificate or an anonymous principal.
///
/// # Errors
/// Fails with the reason code to send to the device.
pub(super) async fn log_in(
    client: &Router,
    connect: &Connect,
    peer: Principal,
    from: IpAddr,
) -> Result<Principal, Reason> {
    let options = ReadOptions::default().timeout(TIMEOUT);
    let unavailable = |_: Error| Reason::ServerUnavailable;
    let (Some(name), Some(password)) = (&connect.username, &connect.password) else {
        if peer == Principal::Stranger {
            audit::refusal(
                &peer,
                format_args!("rejected a connection from {from}: the MQTT client did not log in"),
            );
            return Err(Reason::NotAuthorized);
        }
        return Ok(peer);
    };
    if peer == Principal::Unknown
        && !Access::new(client).is_on(options).await.map_err(unavailable)?
    {
        // Many devices send a user name even if none is needed. Ignore it unless such a user exists.
        let Ok(name) = name.parse::<Name>() else { return Ok(peer) };
        if Access::new(client).user(&name, options).await.map_err(unavailable)?.is_none() {
            return Ok(peer);
        }
    }
    let password = std::str::from_utf8(password).map_err(|_| Reason::BadUserNameOrPassword)?;
    match Logins::new(client).log_in((name, password), from, options).await.map_err(unavailable)? {
        Some((who, ..)) => Ok(who),
        None => Err(Reason::BadUserNameOrPassword),
    }
}
