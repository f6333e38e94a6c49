//! The information that a process has about its cluster: the id, and the process's own credentials.

use std::fmt;
use std::sync::Arc;

use crate::password::PasswordKey;
use crate::service::Service;
use crate::sync::Mutex;
use crate::tls::Tls;
use quorate_protocol::access::Principal;
use quorate_protocol::ids::ClusterId;
use quorate_protocol::settings::Settings;

/// The credentials of a process.
#[derive(Clone, Debug, Default)]
pub struct Credentials {
    /// The certificates. Without them, connections are not encrypted.
    pub tls: Option<Arc<Tls>>,
    /// A user's name and password.
    pub login: Option<Arc<Login>>,
    /// Whether this is a process of the cluster. With TLS, peers rely on its certificate instead.
    pub is_machine: bool,
    /// Whether the keeper of an observer is accepted. Its answers must not be taken for those of a machine.
    pub reads_observer: bool,
}

impl Credentials {
    /// The credentials of a process of the cluster.
    #[must_use]
    pub fn machine(tls: Option<Arc<Tls>>) -> Self {
        Self { tls, is_machine: true, ..Self::default() }
    }
}

/// A user's name and password.
pub struct Login {
    user: String,
    password: String,
    /// The derived key, and its salt.
    key: tokio::sync::Mutex<Option<(ClusterId, PasswordKey)>>,
}

impl fmt::Debug for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Login").field("user", &self.user).finish_non_exhaustive()
    }
}

impl Login {
    /// A login with a password.
    #[must_use]
    pub fn new(user: String, password: String) -> Arc<Self> {
        Arc::new(Self { user, password, key: None.into() })
    }

    /// The user.
    #[must_use]
    pub fn user(&self) -> &str {
        &self.user
    }

    /// The key to send instead of the password. The first call takes tens of milliseconds.
    pub(crate) async fn key(&self, salt: ClusterId) -> PasswordKey {
        let mut known = self.key.lock().await;
        match *known {
            Some((of, key)) if of == salt => key,
            _ => {
                let key = PasswordKey::derive_in_turn(salt, &self.user, &self.password).await;
                *known = Some((salt, key));
                key
            }
        }
    }
}

/// The cluster of this process, once it is known. All links and listeners of the process share it.
#[derive(Clone, Debug, Default)]
pub struct KnownCluster(Arc<Inner>);

#[derive(Debug, Default)]
struct Inner {
    id: Mutex<ClusterId>,
    credentials: Credentials,
}

impl KnownCluster {
    /// Creates the value for a process of this cluster. An id of zero means that the cluster is unknown.
    #[must_use]
    pub fn new(cluster: ClusterId) -> Self {
        Self(Arc::new(Inner { id: Mutex::new(cluster), ..Inner::default() }))
    }

    /// Creates the value for a process that does not know its cluster yet.
    #[must_use]
    pub fn with_credentials(credentials: Credentials) -> Self {
        Self(Arc::new(Inner { credentials, ..Inner::default() }))
    }

    /// The cluster's id; zero while it is unknown.
    #[must_use]
    pub fn id(&self) -> ClusterId {
        *self.0.id.lock()
    }

    /// Sets the cluster's id. Open connections are not affected.
    pub fn set_id(&self, cluster: ClusterId) {
        *self.0.id.lock() = cluster;
    }

    /// The credentials of this process.
    #[must_use]
    pub fn credentials(&self) -> &Credentials {
        &self.0.credentials
    }

    /// Applies the revoked certificates of these settings.
    pub fn apply_settings(&self, settings: &Settings) {
        if let Some(tls) = &self.0.credentials.tls {
            tls.revoke(&settings.revoked);
        }
    }

    /// Returns whether a peer's certificate allows it to use a service. Without TLS, the network is trusted.
    pub(crate) fn admits(&self, service: Service, peer: &Principal) -> bool {
        match service {
            Service::Relayed => *peer == Principal::Machine,
            _ if self.is_machine(peer) => true,
            Service::Source => *peer == Principal::Observer,
            _ => !service.is_for_peers() && service != Service::RegistryMember,
        }
    }

    /// Identifies a dialer that does not log in. Without TLS the network is trusted, and so is the dialer's claim to
    /// be a machine.
    pub(crate) fn identify(&self, claims_machine: bool, who: Principal) -> Principal {
        if claims_machine && self.0.credentials.tls.is_none() { Principal::Machine } else { who }
    }

    /// Returns whether the peer is allowed to make calls that are reserved for the cluster's own processes. Without
    /// TLS, the network is trusted, so this is true for every peer. Callers must exclude relayed connections
    /// separately.
    #[must_use]
    pub fn is_machine(&self, peer: &Principal) -> bool {
        *peer == Principal::Machine || self.0.credentials.tls.is_none()
    }
}
