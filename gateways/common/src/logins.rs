//! Logs the clients of a gateway in, and checks their permissions.

use std::net::IpAddr;
use std::time::Duration;

use quorate_admin::Access;
use quorate_client::Error;
use quorate_client::router::{ReadOptions, Router};
use quorate_protocol::access::{Denial, Name, Principal, User};
use quorate_protocol::rpc::kv::{Level, Principals, RightsReply};
use quorate_transport::audit;
use quorate_transport::password::{PasswordKey, WRONG_PASSWORD_DELAY};
use quorate_transport::stub::within;

/// A gateway's questions about its users. The router must be a machine's.
#[derive(Clone, Copy, Debug)]
pub struct Logins<'a>(&'a Router);

impl<'a> Logins<'a> {
    #[must_use]
    pub fn new(router: &'a Router) -> Self {
        Self(router)
    }

    /// Fails unless the store takes this client for an administrator.
    pub async fn check_administrator(self, options: ReadOptions) -> Result<(), Error> {
        // It may read what an administrator may, so the store would say yes.
        if self.0.acts_for() == Some(Principal::Observer) {
            let denial = Denial::Observer { what: "do what only root may".to_owned() };
            // No node sees this request, so none logs it.
            audit::refusal(&Principal::Observer, format_args!("denied: {}", denial.brief()));
            return Err(Error::Refused(denial.into()));
        }
        Access::new(self.0).is_on(options).await.map(drop)
    }

    /// Checks a password that came from an address. Returns whom it logs in, with the user's record and
    /// the password's key.
    pub async fn log_in(
        self,
        (name, password): (&str, &str),
        from: IpAddr,
        options: ReadOptions,
    ) -> Result<Option<(Principal, User, PasswordKey)>, Error> {
        let name = name.parse::<Name>().ok();
        if let Some(name) = &name
            && let Some(user) = Access::new(self.0).user(name, options).await?
            && let Some(stored) = user.password
        {
            let key =
                PasswordKey::derive_in_turn(stored.salt, name.as_str(), password, Some(from)).await;
            if let Some(who) = key.log_in(name.clone(), &user) {
                return Ok(Some((who, user, key)));
            }
        }
        let name = name.as_ref().map_or("with an invalid name", Name::as_str);
        audit::refusal(
            &Principal::Stranger,
            format_args!("turned {from} away: wrong password for user {name}"),
        );
        tokio::time::sleep(WRONG_PASSWORD_DELAY).await;
        Ok(None)
    }

    /// The permissions of some users, by the state of the gateway's node.
    pub async fn rights(self, of: Vec<Principal>, timeout: Duration) -> Result<RightsReply, Error> {
        let node = self.0.calls(Level::Weak);
        node.rights(within(timeout), Principals(of)).await?.map_err(Error::Refused)
    }
}
