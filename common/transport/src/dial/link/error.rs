//! The outcomes of a call without a response.

use crate::dial::ConnectError;
use crate::wire::frame::FrameError;

/// The reason why a call failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// The request was not sent, because there was no connection, or the peer had stopped reading requests.
    #[error(transparent)]
    NotSent(ConnectError),
    /// A process responded and refused the connection. The request was not sent. Retries fail until an operator
    /// intervenes.
    #[error(transparent)]
    Rejected(ConnectError),
    /// The request cannot be encoded. It was not sent.
    #[error("the request cannot be sent: {0}")]
    Unsendable(FrameError),
    /// There was no answer in time. The request may have been executed.
    #[error(
        "no response from {address} within {after_ms} ms; the request may or may not have been \
         applied"
    )]
    TimedOut {
        /// The address of the process.
        address: String,
        /// The timeout.
        after_ms: u64,
    },
    /// The connection broke, or the peer gave up. The request may have been executed.
    #[error("{address} did not respond ({why}); the request may or may not have been applied")]
    Lost {
        /// The address of the process.
        address: String,
        /// A description of the failure.
        why: String,
    },
}

impl CallError {
    pub(crate) fn lost(address: &str, why: impl Into<String>) -> Self {
        Self::Lost { address: address.to_owned(), why: why.into() }
    }

    /// Whether the peer is alive, but has not accepted the connection.
    #[must_use]
    pub fn is_busy(&self) -> bool {
        matches!(self, Self::NotSent(ConnectError::Busy(_)))
    }

    /// Whether the request was certainly not sent.
    #[must_use]
    pub fn is_undelivered(&self) -> bool {
        matches!(self, Self::NotSent(_) | Self::Rejected(_) | Self::Unsendable(_))
    }
}

impl From<ConnectError> for CallError {
    fn from(error: ConnectError) -> Self {
        if error.is_rejection() { Self::Rejected(error) } else { Self::NotSent(error) }
    }
}
