//! Errors, sorted by what the caller must do.

use quorate_protocol::command::CommandError;
use quorate_protocol::entry::Token;
use quorate_protocol::ids::Revision;
use quorate_protocol::rpc::kv::Refused;
use quorate_protocol::rpc::registry::RegistryError;
use quorate_transport::stub::{RpcError, unwrap_error};

use crate::address::BadAddress;

/// Why a request failed.
///
/// | kind | was it applied? | what to do |
/// | --- | --- | --- |
/// | `Refused` | certainly not | change the request |
/// | `Failed` | certainly not | fix the cause that it names |
/// | `Compacted` | only watches fail like this | read the range, and watch from that revision |
/// | `Unavailable` | certainly not | try again later |
/// | `Unknown` | perhaps | ask again with the same token, or read and see |
/// | `Expired` | perhaps, and the cluster no longer knows | read and see |
///
/// Requests that change nothing never fail with the last two.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The cluster does not accept this request. It was certainly not applied.
    #[error("refused: {0}")]
    Refused(Refused),
    /// The data does not allow the request: a lease is missing, for example.
    #[error(transparent)]
    Failed(CommandError),
    /// The history no longer has the changes that the watch needs next.
    #[error(
        "the history begins with revision {oldest}; read the range again, and watch from there"
    )]
    Compacted {
        /// The oldest revision that is kept.
        oldest: Revision,
    },
    /// No answer came in time, and nothing was changed.
    #[error("unavailable: {why}")]
    Unavailable {
        /// Why the last attempt failed.
        why: String,
    },
    /// The change may or may not have been applied. [`ChangeOptions::again`] with this token repeats
    /// it without the risk of applying it twice.
    ///
    /// [`ChangeOptions::again`]: crate::ChangeOptions::again
    #[error("outcome unknown, it may or may not have been applied: {why}")]
    Unknown {
        /// Identifies the request.
        token: Token,
        /// Why the last attempt failed.
        why: String,
    },
    /// The change may or may not have been applied, and the cluster has forgotten whether it was.
    #[error("outcome unknown for good: too many changes were made since it was first sent")]
    Expired {
        /// Identifies the request.
        token: Token,
    },
}

/// Only a faulty node answers a transaction with results that are not those of its operations.
pub(crate) const MISMATCH: &str =
    "the answer does not fit the request; do both ends run the same release?";

impl Error {
    pub(crate) fn unavailable(why: impl Into<String>) -> Self {
        Self::Unavailable { why: why.into() }
    }

    pub(crate) fn mismatch() -> Self {
        Self::unavailable(MISMATCH)
    }
}

/// For the stubs in `route`.
impl From<RpcError> for Error {
    fn from(error: RpcError) -> Self {
        unwrap_error(error)
    }
}

/// Why an operator's call failed. See the methods of [`Client`](crate::Client) that look at or
/// change the cluster itself.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OperatorError {
    /// The server refused the call.
    #[error("{0}")]
    Refused(String),
    /// No server answered, and nothing was changed.
    #[error("unavailable: {why}")]
    Unavailable {
        /// Why there was no answer.
        why: String,
    },
    /// The call was sent, but not answered. It is safe to repeat it.
    #[error("no answer, so it may or may not have been done: {why}")]
    Unknown {
        /// Why there was no answer.
        why: String,
    },
}

impl From<RegistryError> for OperatorError {
    fn from(error: RegistryError) -> Self {
        Self::Refused(error.to_string())
    }
}

/// The most addresses that a client takes.
pub const ADDRESSES_MAX: usize = 64;

/// Why a client could not connect.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConnectError {
    /// An address is malformed.
    #[error(transparent)]
    BadAddress(#[from] BadAddress),
    /// No address was given, or far too many.
    #[error("{0} addresses were given; give from 1 to {ADDRESSES_MAX}, of servers or nodes")]
    AddressCount(usize),
    /// No process answered.
    #[error("cannot reach the cluster: {why}")]
    Unavailable {
        /// Why each address failed.
        why: String,
    },
    /// The cluster refuses our certificate.
    #[error("{}", quorate_transport::tls::OURS_IS_REVOKED)]
    CertificateRevoked,
    /// From [`Client::status`](crate::Client::status): nodes do not know where the server is.
    #[error("only addresses of nodes were given")]
    OnlyNodes,
    /// From [`Client::status`](crate::Client::status): observers know only themselves.
    #[error(
        "this needs a machine of the cluster, not an observer; give the address of one with --server"
    )]
    OnlyObservers,
}
