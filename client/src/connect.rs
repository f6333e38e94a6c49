//! Connection options: TLS, login and timeout.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use quorate_transport::{Credentials, Login, Tls};

use crate::error::ConnectError;
use crate::router::Router;
use crate::time::DEFAULT_TIMEOUT;

/// The default connect timeout if nothing listens at any address. It is long enough for a server to restart.
pub const REFUSALS_TIMEOUT: Duration = Duration::from_secs(2);

/// The options of [`Client::connect_with`](crate::Client::connect_with).
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct ConnectOptions {
    tls: Option<PathBuf>,
    login: Option<Arc<Login>>,
    timeout: Option<Duration>,
    is_lazy: bool,
}

impl ConnectOptions {
    /// Enables TLS with the files that `quorate certs` creates in `directory`: the cluster's `ca.pem`, and for mutual
    /// TLS (mTLS) a user's `cert.pem` and `key.pem`. The files are reloaded when they change.
    pub fn tls(mut self, directory: impl Into<PathBuf>) -> Self {
        self.tls = Some(directory.into());
        self
    }

    /// Logs in with a password. The password is not checked until the first request.
    pub fn login(mut self, user: impl Into<String>, password: impl Into<String>) -> Self {
        self.login = Some(Login::new(user.into(), password.into()));
        self
    }

    /// Sets the timeout for connecting and for each later request. See
    /// [`Client::with_timeout`](crate::Client::with_timeout).
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = Some(timeout);
        self
    }

    /// Does not wait for the cluster to answer, so that a program can start during an outage.
    pub fn lazy(mut self) -> Self {
        self.is_lazy = true;
        self
    }

    /// Returns the router, and the timeout of its requests.
    pub(crate) async fn connect(
        self,
        addresses: Vec<String>,
    ) -> Result<(Router, Duration), ConnectError> {
        let tls = self.tls.as_deref().map(Tls::open).transpose();
        let tls = tls.map_err(|error| ConnectError::Tls(error.to_string()))?;
        let router = Router::open(
            addresses,
            Credentials { tls, login: self.login, ..Credentials::default() },
        )?;
        let timeout = self.timeout.unwrap_or(DEFAULT_TIMEOUT);
        if !self.is_lazy {
            router.connection().discover(timeout, self.timeout.unwrap_or(REFUSALS_TIMEOUT)).await?;
        }
        Ok((router, timeout))
    }
}
