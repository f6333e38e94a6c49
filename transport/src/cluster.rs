//! What a process knows about its cluster: the id, the access rules, and its own credentials.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use crate::password::PasswordKey;
use crate::service::Service;
use crate::tls::Tls;
use quorate_protocol::access::{Access, Principal};
use quorate_protocol::ids::ClusterId;
use quorate_protocol::settings::Settings;

/// The credentials of a process.
#[derive(Clone, Debug, Default)]
pub struct Credentials {
    /// The certificates. Without them, connections are not encrypted.
    pub tls: Option<Arc<Tls>>,
    /// A user's name and password.
    pub login: Option<Arc<Login>>,
    /// Whether this is a process of the cluster. With TLS, others go by its certificate instead.
    pub is_machine: bool,
}

impl Credentials {
    /// The credentials of a process of the cluster.
    #[must_use]
    pub fn machine(tls: Option<Arc<Tls>>) -> Self {
        Self { tls, login: None, is_machine: true }
    }
}

/// A user's name and password.
#[derive(Debug)]
pub struct Login {
    user: String,
    password: String,
    /// The derived key, and the cluster it is for.
    key: Mutex<Option<(ClusterId, PasswordKey)>>,
}

impl Login {
    /// A login with a password.
    #[must_use]
    pub fn new(user: String, password: String) -> Arc<Self> {
        Arc::new(Self { user, password, key: Mutex::new(None) })
    }

    /// The user.
    #[must_use]
    pub fn user(&self) -> &str {
        &self.user
    }

    /// The key to send instead of the password. The first call takes tens of milliseconds.
    pub(crate) fn key(&self, cluster: ClusterId) -> PasswordKey {
        let mut known = self.key.lock().unwrap_or_else(PoisonError::into_inner);
        match *known {
            Some((of, key)) if of == cluster => key,
            _ => {
                let key = PasswordKey::derive(cluster, &self.user, &self.password);
                *known = Some((cluster, key));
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
    /// The access rules; `None` until the registry has sent them.
    access: Mutex<Option<Arc<Access>>>,
    client_rate: AtomicU32,
}

impl KnownCluster {
    /// For a process of this cluster; the zero id stands for an unknown one.
    #[must_use]
    pub fn new(cluster: ClusterId) -> Self {
        Self(Arc::new(Inner { id: Mutex::new(cluster), ..Inner::default() }))
    }

    /// For a process that does not know its cluster yet.
    #[must_use]
    pub fn with_credentials(credentials: Credentials) -> Self {
        Self(Arc::new(Inner { credentials, ..Inner::default() }))
    }

    /// The cluster's id; zero while it is unknown.
    #[must_use]
    pub fn id(&self) -> ClusterId {
        *self.0.id.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets the cluster's id. Open connections are not affected.
    pub fn set_id(&self, cluster: ClusterId) {
        *self.0.id.lock().unwrap_or_else(PoisonError::into_inner) = cluster;
    }

    /// The credentials of this process.
    #[must_use]
    pub fn credentials(&self) -> &Credentials {
        &self.0.credentials
    }

    /// The access rules; `None` until the registry has sent them.
    #[must_use]
    pub fn access(&self) -> Option<Arc<Access>> {
        self.0.access.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// The most requests per second of one client connection; zero is no limit.
    pub(crate) fn client_rate(&self) -> u32 {
        self.0.client_rate.load(Ordering::Relaxed)
    }

    /// Applies the access rules and the rate limit of these settings.
    pub fn apply_settings(&self, settings: &Settings) {
        self.0.client_rate.store(settings.client_rate, Ordering::Relaxed);
        let mut known = self.0.access.lock().unwrap_or_else(PoisonError::into_inner);
        // The version does not identify the rules: a server can learn settings that never get a majority.
        if known.as_deref() != Some(&settings.access) {
            *known = Some(Arc::new(settings.access.clone()));
        }
    }

    /// Whether callers of this service need a machine certificate.
    pub(crate) fn wants_machine(&self, service: Service) -> bool {
        self.0.credentials.tls.is_some() && (service.is_for_peers() || service == Service::Seat)
    }

    /// Whether the peer must log in first.
    pub(crate) fn must_log_in(&self, peer: &Principal) -> bool {
        self.0.credentials.tls.is_some() && *peer == Principal::Unknown
    }

    /// Identifies a dialer that does not log in. Without TLS the network is trusted, and so is the dialer's claim to
    /// be a machine.
    pub(crate) fn identify(&self, claims_machine: bool, who: Principal) -> Principal {
        if claims_machine && self.0.credentials.tls.is_none() { Principal::Machine } else { who }
    }

    /// Whether the peer may make calls that are reserved for processes of the cluster. Without TLS the network
    /// is trusted, and every peer may.
    #[must_use]
    pub fn is_machine(&self, peer: &Principal) -> bool {
        *peer == Principal::Machine || self.0.credentials.tls.is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_protocol::access::{AccessChange, ROOT};

    #[test]
    fn other_rules_of_the_same_version_replace_the_old_ones() {
        let (known, mut lost) = (KnownCluster::default(), Settings::default());
        let user = ROOT.to_owned();
        lost.change_access(AccessChange::SetUser { user, password: None }).unwrap();
        known.apply_settings(&lost);
        assert!(known.access().unwrap().is_on());
        known.apply_settings(&Settings { version: lost.version, ..Settings::default() });
        assert!(!known.access().unwrap().is_on());
    }
}
