//! Why an etcd cannot be read.

use quorate_client::Revision;

/// Why an etcd cannot be read. The texts follow "cannot read the etcd at URL: ".
#[derive(Debug, thiserror::Error)]
pub enum SourceError {
    /// There is no connection, or it is silent.
    #[error("{0}")]
    Unreachable(String),
    /// One side does not accept the other's certificate, or the server has no TLS.
    #[error("TLS failed: {0}")]
    Tls(String),
    /// Something answers, but not in gRPC, or it ends the connection.
    #[error("the endpoint does not respond like etcd: {0}")]
    NotEtcd(String),
    /// It answers that it cannot serve now.
    #[error("{0}")]
    Unavailable(String),
    /// It answers with any other error.
    #[error("{0}")]
    Refused(String),
    #[error("a value is too large to be read")]
    TooLarge,
    #[error("etcd compacted revision {revision} while it was being read")]
    Compacted { revision: Revision },
}

impl SourceError {
    /// Whether etcd wants another user, or any.
    #[must_use]
    pub fn is_about_login(&self) -> bool {
        let texts = ["user name is empty", "permission denied", "authentication failed"];
        texts.iter().any(|text| self.says(text))
    }

    /// Only the text tells etcd's errors apart: many have the same code.
    pub(super) fn says(&self, text: &str) -> bool {
        matches!(self, Self::Refused(message) if message.contains(text))
    }
}
