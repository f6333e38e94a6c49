//! The errors of a ledger request, grouped by what the caller must do about them.

use quorate_protocol::command::CommandError;

use crate::caller::CallError;
use crate::format::{Failure, Receipt, Request};

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The request was not applied, and never will be. The reason is never [`CallError::Unknown`] or
    /// [`CallError::Forgotten`].
    #[error(transparent)]
    NotApplied(CallError),
    /// The transaction is invalid, and was not sent.
    #[error("{0}")]
    Invalid(String),
    /// The transaction was included in a block, but failed and changed nothing. The receipt proves the failure.
    #[error("{failure}")]
    Failed { failure: Failure, receipt: Box<Receipt> },
    /// The store cannot answer a read or a watch, for example because the revision is no longer in the history.
    #[error(transparent)]
    Unreadable(CommandError),
    /// The request may have been applied, or may be applied later. To find out, pass it to
    /// [`Ledger::resend`](super::Ledger::resend). Calling the original method again would sign a second request.
    #[error("outcome unknown, the request may or may not have been applied: {why}")]
    Unknown { request: Request, why: String },
}

pub(super) const MISMATCH: &str =
    "the response does not match the request; check that all machines run this release";

impl Error {
    /// Converts the error of a call. `request` is the signed request that was in flight when the call ended.
    pub(super) fn of_call(error: CallError, request: Option<&Request>) -> Self {
        let why = error.to_string();
        match (error, request) {
            (CallError::Unknown(_) | CallError::Forgotten(_), Some(request)) => {
                Self::Unknown { request: request.clone(), why }
            }
            // No request was sent, so nothing was applied. Only lying machines can cause these errors in that case.
            (CallError::Unknown(_) | CallError::Forgotten(_), None) => {
                Self::NotApplied(CallError::Unavailable(why))
            }
            (error, _) => Self::NotApplied(error),
        }
    }

    /// Returns the error for a reply that does not match a read-only question.
    pub(super) fn mismatch() -> Self {
        Self::NotApplied(CallError::Unavailable(MISMATCH.to_owned()))
    }
}
