//! The errors of calls to etcd.

use quorate_admin::AdminError;
use quorate_client::Revision;

/// The reason why a call has failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum EtcdError {
    /// The connection could not be established, or the server did not respond in time.
    #[error("{0}")]
    Unreachable(String),
    /// One side rejected the other's certificate, or the server does not use TLS.
    #[error("TLS failed: {0}")]
    Tls(String),
    /// The server responded with something other than gRPC, or closed the connection.
    #[error("the endpoint does not respond like etcd: {0}")]
    NotEtcd(String),
    /// The server reported that it is currently unavailable.
    #[error("{0}")]
    Unavailable(String),
    /// The server returned any other error.
    #[error("{0}")]
    Refused(String),
    #[error("a value is too large")]
    TooLarge,
    #[error("etcd compacted revision {revision} while it was being read")]
    Compacted { revision: Revision },
}

impl EtcdError {
    /// Adds advice for the operator.
    pub(super) fn explain(&self, url: &str) -> AdminError {
        let why = format!("a call to etcd at {url} has failed: {self}");
        match self {
            Self::Unreachable(_) | Self::Unavailable(_) => AdminError::unavailable(why)
                .hint("check that the URL is correct and that etcd is available; if etcd is slow, raise --timeout"),
            Self::NotEtcd(_) => AdminError::unavailable(why).hint(
                "check that etcd is running, that this is its client port, and whether it requires \
                 https with --etcd-cacert, --etcd-cert and --etcd-key",
            ),
            Self::Tls(_) => AdminError::unavailable(why).hint(
                "check that etcd serves https, that --etcd-cacert signed its certificate for this host \
                 name, and whether it requires --etcd-cert and --etcd-key",
            ),
            Self::Compacted { .. } => AdminError::refused(why).hint(
                "run the command again; if it fails again, stop the program that compacts etcd, such as \
                 kube-apiserver",
            ),
            _ if self.is_about_login() => AdminError::refused(why)
                .hint("specify a user who may use these keys with --etcd-user, and check the password"),
_ if self.says("database space exceeded") => AdminError::refused(why).hint("raise etcd's --quota-backend-bytes, and run `etcdctl alarm disarm`"),
            Self::TooLarge => AdminError::refused(why).hint("raise etcd's --max-request-bytes"),
            Self::Refused(_) => AdminError::refused(why),
        }
    }

    /// Returns whether etcd requires a login, or a login as a different user.
    fn is_about_login(&self) -> bool {
        let texts = ["user name is empty", "permission denied", "authentication failed"];
        texts.iter().any(|text| self.says(text))
    }

    /// Returns whether etcd's error message contains `text`. Many etcd errors share a code, so only the text
    /// distinguishes them.
    pub(super) fn says(&self, text: &str) -> bool {
        matches!(self, Self::Refused(message) if message.contains(text))
    }
}
