//! Errors from reading the source etcd.

use quorate_client::Revision;

/// An error from reading the source etcd. The messages are printed after "cannot read the etcd at URL: ".
#[derive(Debug, thiserror::Error)]
pub enum SourceError {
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
    #[error("a value is too large to be read")]
    TooLarge,
    #[error("etcd compacted revision {revision} while it was being read")]
    Compacted { revision: Revision },
}

impl SourceError {
    /// Returns whether etcd requires a login, or a login as a different user.
    #[must_use]
    pub fn is_about_login(&self) -> bool {
        let texts = ["user name is empty", "permission denied", "authentication failed"];
        texts.iter().any(|text| self.says(text))
    }

    /// Returns whether etcd's error message contains `text`. Many etcd errors share a code, so only the text
    /// distinguishes them.
    pub(super) fn says(&self, text: &str) -> bool {
        matches!(self, Self::Refused(message) if message.contains(text))
    }
}
