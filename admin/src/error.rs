//! The error of an operator's procedure.

use std::fmt::Display;

use quorate_client::{ConnectError, Error, OperatorError};

/// Why a procedure failed, and what the operator can do about it.
#[derive(Debug, thiserror::Error)]
#[error("{kind}{}", hints.iter().map(|hint| format!("\n{hint}")).collect::<String>())]
pub struct AdminError {
    pub kind: Box<ErrorKind>,
    /// Advice for the operator, such as how to resume the procedure.
    pub hints: Vec<String>,
}

/// The step that failed. Earlier steps of the procedure may have been applied.
#[derive(Debug, thiserror::Error)]
pub enum ErrorKind {
    /// An argument or a file is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The step would be unsafe, and was not applied.
    #[error("{0}")]
    Refused(String),
    /// A process or a resource of this machine is unavailable.
    #[error("{0}")]
    Unavailable(String),
    /// The step may or may not have been applied.
    #[error("{0}")]
    Unknown(String),
    /// The caller's lock was lost, so the step was not applied.
    #[error("not done: the lock is lost")]
    LockLost,
    #[error(transparent)]
    Request(#[from] Error),
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error(transparent)]
    Registry(#[from] OperatorError),
}

impl AdminError {
    pub(crate) fn invalid(why: impl Display) -> Self {
        ErrorKind::Invalid(why.to_string()).into()
    }

    pub(crate) fn refused(why: impl Display) -> Self {
        ErrorKind::Refused(why.to_string()).into()
    }

    pub(crate) fn unavailable(why: impl Display) -> Self {
        ErrorKind::Unavailable(why.to_string()).into()
    }

    pub(crate) fn hint(mut self, hint: impl Display) -> Self {
        self.hints.push(hint.to_string());
        self
    }
}

impl<E: Into<ErrorKind>> From<E> for AdminError {
    fn from(error: E) -> Self {
        Self { kind: Box::new(error.into()), hints: Vec::new() }
    }
}
