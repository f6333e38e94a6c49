//! Exit codes, and the error type that carries one.

use std::fmt;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;

use quorate_admin::{AdminError, ErrorKind, NoServer, OperatorError};
use quorate_client::{ConnectError, Error};

/// The exit codes. Scripts rely on them, so they never change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Code {
    Done = 0,
    /// There is no such key.
    Missing = 1,
    /// The command line is wrong. clap uses the same code.
    Usage = 2,
    /// The cluster refused the request, so it was definitely not applied.
    Refused = 3,
    /// The request may or may not have been applied.
    Unknown = 4,
    /// No process responded, and the request was definitely not applied.
    Unavailable = 5,
    /// A condition was false, so the request was definitely not applied.
    Unmet = 6,
    /// For `status`: the cluster is available, but a machine is missing and it cannot tolerate another failure. For
    /// `doctor`: the cluster is available, but something needs attention.
    Degraded = 7,
}

/// The reason why the process, or one step of a script, exits early.
#[derive(Debug)]
pub enum Failure {
    Error {
        code: Code,
        why: String,
        /// The exit status of a command that `lock`, `elect` or `register` ran. This process exits with the same
        /// status.
        status: Option<u8>,
    },
    /// The reader of standard output closed the pipe, as `head` does. The process exits without a message.
    StdoutClosed,
}

impl Failure {
    pub fn new(code: Code, why: impl fmt::Display) -> Self {
        assert_ne!(code, Code::Done, "success is not a failure");
        Self::Error { code, why: why.to_string(), status: None }
    }

    /// Creates an error that the user must fix by changing the command line or a file.
    pub fn usage(why: impl fmt::Display) -> Self {
        Self::new(Code::Usage, why)
    }

    /// Creates an error for an unavailable process or local resource.
    pub fn unavailable(why: impl fmt::Display) -> Self {
        Self::new(Code::Unavailable, why)
    }

    /// Returns a function that converts an operating system error to the failure "cannot `what`: error".
    pub fn cannot<E: fmt::Display>(what: impl fmt::Display) -> impl FnOnce(E) -> Self {
        move |error| Self::unavailable(format!("cannot {what}: {error}"))
    }

    /// Creates an error for a request that was refused, and so definitely not applied.
    pub fn refused(why: impl fmt::Display) -> Self {
        Self::new(Code::Refused, why)
    }

    /// Creates an error for a failed child command of `lock`, `elect` or `register`.
    pub fn command_failed(status: ExitStatus) -> Self {
        let number = status.code().or(status.signal().map(|signal| 128 + signal));
        let number = number.and_then(|number| u8::try_from(number).ok()).unwrap_or(1);
        // As in a shell, 126 and 127 mean that the command could not be started.
        let code = if matches!(number, 126 | 127) { Code::Usage } else { Code::Refused };
        Self::Error { code, why: format!("the command failed with {status}"), status: Some(number) }
    }

    /// Creates an error for a command that could not be started, with the exit status that a shell would use.
    pub fn cannot_run(program: &str, error: &std::io::Error) -> Self {
        let status = if error.kind() == std::io::ErrorKind::NotFound { 127 } else { 126 };
        Self::Error {
            code: Code::Usage,
            why: format!("cannot run {program}: {error}"),
            status: Some(status),
        }
    }

    /// Whether this is an error with this code.
    pub fn is(&self, wanted: Code) -> bool {
        matches!(self, Self::Error { code, .. } if *code == wanted)
    }

    /// Adds a line that says what to do.
    pub fn hint(mut self, hint: impl fmt::Display) -> Self {
        if let Self::Error { why, .. } = &mut self {
            *why = format!("{why}\n{hint}");
        }
        self
    }

    /// Adds the hint only to an error with this code.
    pub fn hint_if(self, code: Code, hint: impl fmt::Display) -> Self {
        if self.is(code) { self.hint(hint) } else { self }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Error { why, .. } => why,
            Self::StdoutClosed => "standard output is closed",
        })
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        match error {
            Error::Failed(quorate_client::router::command::CommandError::NoKey { .. }) => {
                Self::new(Code::Missing, error)
            }
            Error::Conflict { .. } | Error::LockLost => Self::new(Code::Unmet, error),
            Error::Unavailable { .. } => Self::unavailable(error),
            Error::Unknown { .. } | Error::Expired { .. } => Self::new(Code::Unknown, error)
                .hint("the change may still be applied later, so retry it only with a condition"),
            _ => Self::refused(error),
        }
    }
}

impl From<quorate_process::Error> for Failure {
    fn from(error: quorate_process::Error) -> Self {
        use quorate_process::Error;
        match error {
            Error::Config(_) => Self::usage(error),
            Error::Refused(_) => Self::refused(error),
            Error::Unavailable(_) | Error::Fault(_) | Error::Restart(_) => Self::unavailable(error),
            Error::StdoutClosed => Self::StdoutClosed,
        }
    }
}

impl From<ConnectError> for Failure {
    fn from(error: ConnectError) -> Self {
        match error {
            ConnectError::Unavailable { .. } => Self::unavailable(error),
            ConnectError::CertificateRevoked => Self::refused(error),
            _ => Self::usage(error),
        }
    }
}

impl From<NoServer> for Failure {
    fn from(why: NoServer) -> Self {
        AdminError::from(why).into()
    }
}

impl From<OperatorError> for Failure {
    fn from(error: OperatorError) -> Self {
        match error {
            OperatorError::Refused(_) => Self::refused(error),
            OperatorError::Unavailable { .. } => Self::unavailable(error),
            OperatorError::Unknown { .. } => Self::new(Code::Unknown, error),
        }
    }
}

impl From<AdminError> for Failure {
    fn from(error: AdminError) -> Self {
        let failure = match *error.kind {
            ErrorKind::Invalid(why) => Self::usage(why),
            ErrorKind::Refused(why) => Self::refused(why),
            ErrorKind::Unavailable(why) => Self::unavailable(why),
            ErrorKind::Unknown(why) => Self::new(Code::Unknown, why),
            ErrorKind::LockLost => Self::new(Code::Unmet, ErrorKind::LockLost),
            ErrorKind::Request(error) => error.into(),
            ErrorKind::Connect(error) => error.into(),
            ErrorKind::Registry(error) => error.into(),
        };
        error.hints.into_iter().fold(failure, Self::hint)
    }
}
