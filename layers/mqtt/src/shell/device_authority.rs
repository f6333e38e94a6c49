//! Restricts the logins with certificates of the device authority (`--mqtt-ca`).
//!
//! The cluster's administrator may not control that authority, so its certificates log in only as users that exist and
//! are not administrators. This rule also applies while access control is off.

use quorate_admin::Access;
use quorate_client::router::{ReadOptions, Router};
use quorate_protocol::access::{Name, Principal, Proof};
use quorate_transport::admission::audit;
use quorate_transport::listen::certificate::Issuer;
use quorate_transport::listen::port::Visitor;
use rmqtt_codec::v5::ConnectAckReason as Reason;

use super::calls::TIMEOUT;

/// Checks a device that has logged in as `who`. Accepts every login that does not rely on the device authority.
///
/// # Errors
/// Fails with the reason code to send to the device.
pub(super) async fn check_login(
    client: &Router,
    visitor: &Visitor,
    who: &Principal,
) -> Result<(), Reason> {
    let Principal::User(identity) = who else { return Ok(()) };
    let Proof::Certificate(serial) = identity.proof else { return Ok(()) };
    if visitor.issuer != Some(Issuer::ClientAuthority) {
        return Ok(());
    }
    let name = &identity.name;
    let user = Access::new(client).user(name, ReadOptions::default().timeout(TIMEOUT)).await;
    let why = match user.map_err(|_| Reason::ServerUnavailable)? {
        None => format!("which does not exist; run `quorate device add {name}`"),
        Some(user) if user.roles.iter().any(Name::is_root) => {
            "which is an administrator; use a certificate from `quorate certs issue`".to_owned()
        }
        // The store refuses this login too, but does not explain it.
        Some(user) if serial.issued() < user.revoked_before => {
            "whose certificates were revoked after this one became valid; issue a new one"
                .to_owned()
        }
        Some(_) => return Ok(()),
    };
    audit::refusal(
        &visitor.origin,
        &Principal::Unauthenticated,
        format_args!("rejected a login: its certificate names the user {name}, {why}"),
    );
    Err(Reason::NotAuthorized)
}
