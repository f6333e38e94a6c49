//! Errors, classified by what the caller must do.

use quorate_protocol::command::{CommandError, LimitError, ShardError};
use quorate_protocol::ids::Revision;
use quorate_protocol::record::Key;
use quorate_protocol::rpc::kv::Refused;
use quorate_transport::dial::stub::{RpcError, unwrap_error};

use crate::address::BadAddress;
use crate::token::Token;

/// The error of a failed request. [`kind`](Self::kind) classifies errors by what the caller can do about them.
///
/// Only [`Unknown`](Self::Unknown) and [`Expired`](Self::Expired) mean that a change may have been applied. After any
/// other error, it was definitely not applied.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The cluster refused the request. It was definitely not applied.
    #[error("refused: {0}")]
    Refused(Refused),
    /// The current state of the store does not allow the request, for example because a lease does not exist.
    #[error(transparent)]
    Failed(CommandError),
    /// A conditional write or delete found the key at a different revision.
    #[error("the condition was not met: {}", describe_revision(*.current))]
    Conflict {
        /// The revision of the key's last change; `None` if there is no such key.
        current: Option<Revision>,
    },
    /// A transaction required a lock that is no longer held.
    #[error("not applied: the lock was lost")]
    LockLost,
    /// A value cannot be converted from or to JSON.
    #[error("the value of {key} is not the expected JSON: {why}")]
    Json {
        /// The key of the value.
        key: Key,
        /// The message of `serde_json`.
        why: String,
    },
    /// The history no longer has the changes that the watch needs next.
    #[error(
        "the requested history was compacted, and the oldest available revision is {oldest}; read \
         the range again, then watch from the revision of that read"
    )]
    Compacted {
        /// The oldest revision that is kept.
        oldest: Revision,
    },
    /// No response arrived in time, and nothing was changed.
    #[error("unavailable: {why}")]
    Unavailable {
        /// The reason why the last attempt failed.
        why: String,
    },
    /// The change may or may not have been applied. Pass the token to [`Client::settle`](crate::Client::settle) to find
    /// out.
    #[error("outcome unknown, the request may or may not have been applied: {why}")]
    Unknown {
        /// Identifies the request.
        token: Token,
        /// The reason why the last attempt failed.
        why: String,
    },
    /// The change may or may not have been applied, and the cluster no longer remembers the outcome.
    #[error(
        "outcome unknown: the cluster no longer remembers whether the request was applied, \
         because of a recovery, or of too many changes since it was first sent"
    )]
    Expired {
        /// Identifies the request.
        token: Token,
    },
}

/// The message for a response whose results do not match the transaction's operations. Only a faulty node sends one.
pub(crate) const MISMATCH: &str = "the response does not match the request; check that the client \
    and the cluster run compatible releases";

/// The category of an [`Error`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The request or a value is invalid, or exceeds a limit. Repeating it does not help.
    Invalid,
    /// The login is wrong, or the user lacks a permission.
    PermissionDenied,
    /// The store has reached its memory limit, or a key prefix has reached its quota. Deletes still work.
    StoreFull,
    /// The condition of a write or a delete does not hold. Read the key again.
    Conflict,
    /// A lease has expired or was revoked, or a lock was lost.
    LeaseEnded,
    /// The history no longer has the revision that a watch or a list needs. List the keys again.
    Compacted,
    /// The cluster is unavailable, and nothing was changed. Try again later.
    Unavailable,
    /// A change may or may not have been applied. Settle it with its token, or read the key.
    OutcomeUnknown,
}

fn describe_revision(current: Option<Revision>) -> String {
    match current {
        Some(revision) => format!("the key is at revision {revision}"),
        None => "the key does not exist".to_owned(),
    }
}

impl Error {
    /// The category of this error.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Refused(Refused::Denied(_)) => ErrorKind::PermissionDenied,
            Self::Refused(Refused::Full { .. }) => ErrorKind::StoreFull,
            Self::Refused(refused) if refused.is_permanent() => ErrorKind::Invalid,
            Self::Json { .. } => ErrorKind::Invalid,
            Self::Refused(_) | Self::Unavailable { .. } => ErrorKind::Unavailable,
            Self::Conflict { .. } => ErrorKind::Conflict,
            Self::Failed(CommandError::NoLease { .. }) | Self::LockLost => ErrorKind::LeaseEnded,
            Self::Failed(CommandError::Compacted { .. }) | Self::Compacted { .. } => {
                ErrorKind::Compacted
            }
            Self::Failed(CommandError::Locked | CommandError::Moved(_)) => ErrorKind::Unavailable,
            Self::Failed(CommandError::Shard(why))
                if matches!(**why, ShardError::Suspended(_) | ShardError::TooLate) =>
            {
                ErrorKind::Unavailable
            }
            Self::Failed(CommandError::Limit(why)) if matches!(**why, LimitError::Quota { .. }) => {
                ErrorKind::StoreFull
            }
            Self::Failed(_) => ErrorKind::Invalid,
            Self::Unknown { .. } | Self::Expired { .. } => ErrorKind::OutcomeUnknown,
        }
    }

    pub(crate) fn invalid(why: impl Into<String>) -> Self {
        Self::Refused(Refused::Invalid { why: why.into() })
    }

    pub(crate) fn unavailable(why: impl Into<String>) -> Self {
        Self::Unavailable { why: why.into() }
    }

    pub(crate) fn mismatch() -> Self {
        Self::unavailable(MISMATCH)
    }
}

/// Recovers the error of a typed call on a connection, which tarpc wraps in an `RpcError`.
impl From<RpcError> for Error {
    fn from(error: RpcError) -> Self {
        unwrap_error(error)
    }
}

/// The maximum number of addresses that a client accepts.
pub const ADDRESSES_MAX: usize = 64;

/// The error of a failed attempt to connect.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    /// An address is malformed.
    #[error(transparent)]
    BadAddress(#[from] BadAddress),
    /// No address was given, or far too many.
    #[error("expected 1 to {ADDRESSES_MAX} addresses of servers or nodes, but got {0}")]
    AddressCount(usize),
    /// No process answered.
    #[error("cannot reach the cluster: {why}")]
    Unavailable {
        /// The reason why each address failed.
        why: String,
    },
    /// The certificates cannot be read.
    #[error("{0}")]
    Tls(String),
    /// The cluster refuses our certificate.
    #[error("{}", quorate_transport::tls::OURS_IS_REVOKED)]
    CertificateRevoked,
}
