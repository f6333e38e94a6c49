//! Errors as `application/problem+json` (RFC 9457).

use axum::http::header::{CONTENT_TYPE, RETRY_AFTER, WWW_AUTHENTICATE};
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use quorate_admin::json::to_json;
use quorate_client::router::command::CommandError;
use quorate_client::router::{Denial, Refused};
use quorate_client::{Error, ErrorKind};
use quorate_gateway::LoginError;
use serde::Serialize;

pub(crate) const CONTENT_TYPE_PROBLEM: &str = "application/problem+json";

/// An error response (RFC 9457).
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Problem {
    /// The reason phrase of the HTTP status.
    title: &'static str,
    status: u16,
    /// A description of the error and how to fix it. The wording may change, so programs should
    /// check `code` instead.
    detail: String,
    code: Code,
    outcome: Outcome,
    /// Whether the store has denied the request, which the audit log must record.
    #[serde(skip)]
    denied: Option<Denied>,
}

/// Marks the response to a request that the store has denied, with the reason.
#[derive(Clone, Debug)]
pub(crate) struct Denied(pub(crate) String);

/// The machine-readable error code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub(crate) enum Code {
    Invalid,
    Unauthenticated,
    Forbidden,
    NotFound,
    ConditionFailed,
    LeaseEnded,
    LockHeld,
    Compacted,
    TooManyRequests,
    StoreFull,
    Unavailable,
    OutcomeUnknown,
}

/// Whether a failed request has changed anything.
#[derive(Clone, Copy, Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
enum Outcome {
    NotApplied,
    Unknown,
}

impl Code {
    fn status(self) -> StatusCode {
        match self {
            Self::Invalid => StatusCode::UNPROCESSABLE_ENTITY,
            Self::Unauthenticated => StatusCode::UNAUTHORIZED,
            Self::Forbidden => StatusCode::FORBIDDEN,
            Self::NotFound => StatusCode::NOT_FOUND,
            Self::ConditionFailed => StatusCode::PRECONDITION_FAILED,
            Self::LeaseEnded | Self::LockHeld => StatusCode::CONFLICT,
            Self::Compacted => StatusCode::GONE,
            Self::TooManyRequests => StatusCode::TOO_MANY_REQUESTS,
            Self::StoreFull => StatusCode::INSUFFICIENT_STORAGE,
            Self::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
            Self::OutcomeUnknown => StatusCode::GATEWAY_TIMEOUT,
        }
    }
}

impl Problem {
    pub(crate) fn new(code: Code, detail: impl Into<String>) -> Self {
        let outcome =
            if code == Code::OutcomeUnknown { Outcome::Unknown } else { Outcome::NotApplied };
        Self { title: "", status: 0, detail: detail.into(), code, outcome, denied: None }
            .with_status(code.status())
    }

    /// The 400 error for a request that does not match the OpenAPI document. A request that matches
    /// the document but is still invalid gets 422.
    pub(crate) fn malformed(detail: impl Into<String>) -> Self {
        Self::new(Code::Invalid, detail).with_status(StatusCode::BAD_REQUEST)
    }

    pub(crate) fn over_budget() -> Self {
        let why = "this user has too many open requests and watches on this machine, or reads the \
            responses too slowly; close some, and try again";
        Self::new(Code::TooManyRequests, why)
    }

    pub(crate) fn with_status(self, status: StatusCode) -> Self {
        Self {
            title: status.canonical_reason().unwrap_or_default(),
            status: status.as_u16(),
            ..self
        }
    }

    pub(crate) fn code(&self) -> Code {
        self.code
    }

    fn of_denial(denial: &Denial) -> Self {
        let why = denial.brief();
        match denial {
            Denial::NoPermission { user, what } => {
                Self::new(Code::Forbidden, format!("{why}; {}", what.remedy(user)))
            }
            Denial::Observer { .. } | Denial::Device { .. } => Self::new(Code::Forbidden, why),
            _ => Self::new(
                Code::Unauthenticated,
                format!(
                    "{why}; log in with a user name and password, a token, or a user's certificate"
                ),
            ),
        }
    }
}

impl From<Error> for Problem {
    fn from(error: Error) -> Self {
        if let Error::Refused(Refused::Denied(denial)) = &error {
            // A wrong password has been logged already.
            let denied = (*denial != Denial::WrongPassword).then(|| Denied(denial.brief()));
            return Self { denied, ..Self::of_denial(denial) };
        }
        let code = match error.kind() {
            ErrorKind::Invalid => Code::Invalid,
            ErrorKind::StoreFull => Code::StoreFull,
            ErrorKind::Conflict => Code::ConditionFailed,
            ErrorKind::LeaseEnded => Code::LeaseEnded,
            ErrorKind::Compacted => Code::Compacted,
            ErrorKind::OutcomeUnknown => Code::OutcomeUnknown,
            _ => Code::Unavailable,
        };
        match error {
            Error::Refused(Refused::InvalidValue { is_too_large: true, .. }) => {
                Self::new(code, error.to_string()).with_status(StatusCode::PAYLOAD_TOO_LARGE)
            }
            Error::Failed(CommandError::NoLease { .. }) => Self::new(
                code,
                format!(
                    "{error}. In a sharded cluster, create the lease with a key of the shard that \
                     will use it"
                ),
            ),
            Error::Failed(CommandError::NoKey { key }) => {
                Self::new(Code::NotFound, format!("the key {key} does not exist"))
            }
            _ => Self::new(code, error.to_string()),
        }
    }
}

impl From<LoginError> for Problem {
    fn from(error: LoginError) -> Self {
        match error {
            LoginError::Busy => Self::over_budget(),
            LoginError::Full => {
                let why =
                    "this machine has too many connections; try another, or see `quorate status`";
                Self::new(Code::TooManyRequests, why)
            }
            LoginError::InvalidToken => {
                let why = "the token is invalid or has expired; get a new one with POST /v1/token";
                Self::new(Code::Unauthenticated, why)
            }
            LoginError::Store(error) => error.into(),
        }
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let status = StatusCode::from_u16(self.status).expect("it was a status code");
        let body = format!("{}\n", to_json(&self));
        let mut response = (status, [(CONTENT_TYPE, CONTENT_TYPE_PROBLEM)], body).into_response();
        if let Some(denied) = self.denied {
            response.extensions_mut().insert(denied);
        }
        let (name, value) = match self.code {
            Code::Unauthenticated => (WWW_AUTHENTICATE, "Basic realm=\"Quorate\""),
            Code::Unavailable | Code::TooManyRequests => (RETRY_AFTER, "1"),
            _ => return response,
        };
        response.headers_mut().insert(name, HeaderValue::from_static(value));
        response
    }
}
