//! gRPC status codes and error messages.

use quorate_protocol::access::Denial;

/// The gRPC status codes that this gateway uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Code {
    Unknown = 2,
    InvalidArgument = 3,
    DeadlineExceeded = 4,
    NotFound = 5,
    PermissionDenied = 7,
    ResourceExhausted = 8,
    FailedPrecondition = 9,
    OutOfRange = 11,
    Unimplemented = 12,
    Internal = 13,
    Unavailable = 14,
    Unauthenticated = 16,
}

/// The maximum length of an error message. Longer messages are truncated, because they may quote the request.
const MESSAGE_CHARS_MAX: usize = 500;

/// The gRPC status of a failed call.
#[derive(Clone, Debug)]
pub(crate) struct Status {
    pub(crate) code: Code,
    pub(crate) message: String,
    /// The reason for the audit log, if the store has denied the call.
    pub(crate) denial: Option<Box<Denial>>,
}

impl Status {
    pub(crate) fn new(code: Code, message: impl Into<String>) -> Self {
        let message: String = message.into();
        Self { code, message: format!("{message:.MESSAGE_CHARS_MAX$}"), denial: None }
    }
}

pub(crate) fn bad_request(why: &dyn std::fmt::Display) -> Status {
    Status::new(Code::InvalidArgument, format!("malformed request: {why}"))
}
