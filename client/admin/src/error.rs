//! The errors of administrative procedures.

use std::fmt::Display;

use quorate_client::connection::failure_of;
use quorate_client::{ConnectError, Error};
use quorate_protocol::rpc::registry::RegistryError;
use quorate_transport::CallError;

/// The reason why a procedure failed, with hints for the operator.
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
    #[error("not done: the lock was lost")]
    LockLost,
    #[error(transparent)]
    Request(#[from] Error),
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error(transparent)]
    Registry(#[from] OperatorError),
}

/// The reason why an [`Operator`](crate::Operator) call failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OperatorError {
    /// The server refused the call.
    #[error("{0}")]
    Refused(String),
    /// No process answered, and nothing was changed.
    #[error("unavailable: {why}")]
    Unavailable { why: String },
    /// The call was sent, but no response arrived. It is safe to retry.
    #[error("no response, so the operation may or may not have been applied: {why}")]
    Unknown { why: String },
}

impl From<RegistryError> for OperatorError {
    fn from(error: RegistryError) -> Self {
        Self::Refused(error.to_string())
    }
}

/// The reason why no server status is available.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NoServer {
    #[error(transparent)]
    Unreachable(ConnectError),
    /// Only nodes were given, and none of them has named a server.
    #[error("the given addresses belong to nodes, not to servers")]
    OnlyNodes,
    /// Only observers were given, and they do not know the addresses of other processes.
    #[error(
        "this command requires a machine of the cluster, not an observer; specify a machine's address \
         with --server"
    )]
    OnlyObservers,
}

impl From<NoServer> for ErrorKind {
    fn from(why: NoServer) -> Self {
        match why {
            NoServer::Unreachable(error) => Self::Connect(error),
            NoServer::OnlyNodes | NoServer::OnlyObservers => Self::Unavailable(why.to_string()),
        }
    }
}

impl AdminError {
    #[must_use]
    pub fn invalid(why: impl Display) -> Self {
        ErrorKind::Invalid(why.to_string()).into()
    }

    #[must_use]
    pub fn refused(why: impl Display) -> Self {
        ErrorKind::Refused(why.to_string()).into()
    }

    #[must_use]
    pub fn unavailable(why: impl Display) -> Self {
        ErrorKind::Unavailable(why.to_string()).into()
    }

    #[must_use]
    pub fn hint(mut self, hint: impl Display) -> Self {
        self.hints.push(hint.to_string());
        self
    }
}

impl<E: Into<ErrorKind>> From<E> for AdminError {
    fn from(error: E) -> Self {
        Self { kind: Box::new(error.into()), hints: Vec::new() }
    }
}

/// The reason why the status of a process is unknown.
#[derive(Clone, Debug, thiserror::Error)]
pub enum NoStatus {
    #[error("{}", failure_of(.0).explain())]
    Call(CallError),
    #[error("no reachable process knows this node's address")]
    NoAddress,
}

impl NoStatus {
    /// Returns the message without the advice to start a process, for a finding that has its own remedy.
    pub(crate) fn without_advice(&self) -> String {
        use quorate_transport::ConnectError::{NoListener, OtherDisk};
        match self {
            Self::Call(
                CallError::NotSent(why @ NoListener { .. })
                | CallError::Rejected(why @ OtherDisk { .. }),
            ) => why.without_advice(),
            other => other.to_string(),
        }
    }
}
