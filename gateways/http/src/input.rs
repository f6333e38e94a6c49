//! Parses the parameters and the body of a request. An unknown or repeated parameter or field is an error,
//! because ignoring a mistyped condition would change data.

use std::time::Duration;

use axum::body::{Body, HttpBody as _};
use axum::extract::{FromRequest, FromRequestParts, Request};
use axum::http::header::{CONTENT_ENCODING, CONTENT_RANGE, CONTENT_TYPE, IF_MATCH, IF_NONE_MATCH};
use axum::http::request::Parts;
use axum::http::{Method, StatusCode, Uri};
use axum::middleware::Next;
use axum::response::Response;
use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt as _;
use percent_encoding::percent_decode_str;
use quorate_protocol::command::COMMAND_BYTES_MAX;
use quorate_protocol::units::{self, TIMES};
use quorate_transport::admission::limits::UPLOAD_WAIT_MAX;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value as Json};
use tokio::time::timeout;

use crate::caller::HttpCaller;
use crate::problem::{Code, Problem};

/// The timeout for receiving the whole body.
const BODY_TIMEOUT: Duration = Duration::from_secs(60);

/// The maximum number of keys or changes in one response.
const LIMIT_MAX: u32 = 10_000;

/// The maximum time to live, the same as on the command line.
const TIME_MAX: Duration = Duration::from_secs(3_650 * 24 * 3_600);

/// The query parameters. Fields of the type [`Bytes`] also accept values that are not UTF-8.
pub(crate) struct Query<T>(pub(crate) T);

/// The query of a route that accepts no parameters.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct NoParameters {}

impl<T: DeserializeOwned, S: Sync> FromRequestParts<S> for Query<T> {
    type Rejection = Problem;

    async fn from_request_parts(request: &mut Parts, _: &S) -> Result<Self, Problem> {
        let decode = |text: &str| percent_decode_str(&text.replace('+', " ")).collect::<Vec<u8>>();
        let mut fields = Map::new();
        for pair in request.uri.query().unwrap_or_default().split('&').filter(|it| !it.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let name = String::from_utf8_lossy(&decode(name)).into_owned();
            let value = String::from_utf8(decode(value))
                .map_or_else(|it| it.into_bytes().into(), Json::String);
            if fields.insert(name.clone(), value).is_some() {
                return Err(Problem::malformed(format!(
                    "the parameter {name} is repeated; specify it only once"
                )));
            }
        }
        let parsed = serde_json::from_value(fields.into());
        parsed
            .map(Self)
            .map_err(|why| Problem::malformed(format!("invalid query parameters: {why}")))
    }
}

/// Returns the decoded path after its first two segments, such as the key in `/v1/kv/KEY`, or
/// `None` if that part is empty.
pub(crate) fn path_rest(uri: &Uri) -> Option<Bytes> {
    let rest = uri.path().splitn(4, '/').nth(3).filter(|rest| !rest.is_empty())?;
    Some(percent_decode_str(rest).collect())
}

/// The middleware that refuses the parts of a request that its handler would silently ignore.
pub(crate) async fn refuse_unused(request: Request, next: Next) -> Result<Response, Problem> {
    if !request.method().is_safe() && request.headers().contains_key("idempotency-key") {
        return Err(Problem::malformed(
            "Idempotency-Key is not supported, so a repeated request would be applied twice; remove the header, and \
             give the change a condition, with If-Match or with `if` in a transaction",
        ));
    }
    let path = request.uri().path();
    let has_condition =
        [IF_MATCH, IF_NONE_MATCH].iter().any(|name| request.headers().contains_key(name));
    let has_no_key =
        matches!(path.split('/').nth(2), Some("txn" | "leases" | "locks" | "elections" | "token"));
    if has_condition && has_no_key && !request.method().is_safe() {
        return Err(Problem::malformed(
            "If-Match and If-None-Match apply only to the change of one key; use `if` in a transaction",
        ));
    }
    let takes_body = match *request.method() {
        Method::POST => {
            matches!(path, "/v1/txn" | "/v1/leases" | "/v1/token")
                || path.starts_with("/v1/publish/")
        }
        Method::PUT => true,
        _ => false,
    };
    if takes_body || request.body().is_end_stream() {
        return Ok(next.run(request).await);
    }
    let (head, body) = request.into_parts();
    let Upload(body) = Upload::from_request(Request::from_parts(head.clone(), body), &()).await?;
    // Some clients send an empty object with every POST.
    if !matches!(body.trim_ascii(), b"" | b"{}") {
        let why = "this request takes no body; put its parameters into the URL, as in ?ttl=30s or ?amount=5";
        return Err(Problem::malformed(why));
    }
    Ok(next.run(Request::from_parts(head, Body::empty())).await)
}

/// The raw request body.
pub(crate) struct Upload(pub(crate) Bytes);

impl<S: Sync> FromRequest<S> for Upload {
    type Rejection = Problem;

    async fn from_request(request: Request, _: &S) -> Result<Self, Problem> {
        let (head, body) = request.into_parts();
        if [CONTENT_ENCODING, CONTENT_RANGE].iter().any(|name| head.headers.contains_key(name)) {
            let why = "Content-Encoding and Content-Range are not supported; send the whole body \
                 unencoded";
            return Err(Problem::malformed(why).with_status(StatusCode::UNSUPPORTED_MEDIA_TYPE));
        }
        let caller = HttpCaller::of(&head.extensions);
        let late = |_| {
            let why = format!("the body did not arrive within {BODY_TIMEOUT:?}; send it again");
            Problem::malformed(why).with_status(StatusCode::REQUEST_TIMEOUT)
        };
        timeout(BODY_TIMEOUT, read_body(body, &caller)).await.map_err(late)?.map(Self)
    }
}

async fn read_body(mut body: Body, caller: &HttpCaller) -> Result<Bytes, Problem> {
    let announced = body.size_hint().exact().and_then(|it| usize::try_from(it).ok());
    let announced = announced.filter(|it| *it <= COMMAND_BYTES_MAX);
    let mut bytes = BytesMut::new();
    loop {
        let rest = announced.map(|length| length.saturating_sub(bytes.len()));
        let has_room = caller.ticket.reserve_body(bytes.len(), rest, UPLOAD_WAIT_MAX).await;
        if !has_room || !caller.ticket.hold_body(bytes.len()) {
            return Err(Problem::over_budget());
        }
        bytes.reserve(rest.unwrap_or(0));
        let Some(frame) = body.frame().await else { break };
        let frame =
            frame.map_err(|_| Problem::malformed("the body is incomplete; send it again"))?;
        bytes.extend_from_slice(&frame.into_data().unwrap_or_default());
        if bytes.len() > COMMAND_BYTES_MAX {
            let why = format!("the body is larger than {} MiB; split it", COMMAND_BYTES_MAX >> 20);
            return Err(Problem::new(Code::Invalid, why).with_status(StatusCode::PAYLOAD_TOO_LARGE));
        }
    }
    caller.ticket.end_body(bytes.len());
    Ok(bytes.freeze())
}

/// A body that is a JSON object.
pub(crate) struct JsonBody<T>(pub(crate) T);

impl<T: DeserializeOwned + Send + 'static, S: Sync> FromRequest<S> for JsonBody<T> {
    type Rejection = Problem;

    async fn from_request(request: Request, state: &S) -> Result<Self, Problem> {
        // This prevents cross-site request forgery: an HTML form cannot send this content type, and
        // a script from another origin needs a CORS preflight for it.
        let kind = request.headers().get(CONTENT_TYPE).and_then(|it| it.to_str().ok());
        let kind = kind.and_then(|kind| kind.split(';').next()).unwrap_or_default();
        if !kind.trim().eq_ignore_ascii_case("application/json") {
            let why = "send the header Content-Type: application/json, as `curl --json` does";
            return Err(Problem::malformed(why).with_status(StatusCode::UNSUPPORTED_MEDIA_TYPE));
        }
        let caller = HttpCaller::of(request.extensions());
        let Upload(bytes) = Upload::from_request(request, state).await?;
        if !bytes.trim_ascii_start().starts_with(b"{") {
            return Err(Problem::malformed("the body must be a JSON object"));
        }
        let parsed = caller.convert(bytes.len(), move || serde_json::from_slice(&bytes)).await;
        parsed.map(Self).map_err(|why| Problem::malformed(format!("invalid body: {why}")))
    }
}

/// A duration with a unit, such as `500ms`, `30s`, `5m`, `1h30m` or `7d`. A number without a unit
/// means seconds.
#[derive(Clone, Copy, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(try_from = "String")]
#[cfg_attr(test, schema(value_type = String, pattern = "^([0-9]+|([0-9]+ *(ms|s|m|h|d))+)$", example = "30s"))]
pub(crate) struct Time(pub(crate) Duration);

impl TryFrom<String> for Time {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let unit = if is_digits(&text) { "s" } else { "" };
        match units::parse(&format!("{text}{unit}"), TIMES).map(Duration::from_millis) {
            Some(time) => Ok(Self(time)),
            // The duration overflows. The handler's own range check reports the error.
            None if is_too_long(&text, unit) => Ok(Self(Duration::MAX)),
            None => {
                Err(format!("'{text}' is not a duration; use a value such as 500ms, 30s or 5m"))
            }
        }
    }
}

/// Returns whether a duration would be well-formed if its numbers were smaller.
fn is_too_long(text: &str, unit: &str) -> bool {
    let zeros = text.replace(|letter: char| letter.is_ascii_digit(), "0");
    units::parse(&format!("{zeros}{unit}"), TIMES).is_some()
}

impl Time {
    /// Validates this duration as the time to live of a lease.
    pub(crate) fn ttl(self) -> Result<Duration, Problem> {
        if self.0.is_zero() || self.0 > TIME_MAX {
            return Err(Problem::new(Code::Invalid, "`ttl` must be from 1ms to 3650d"));
        }
        Ok(self.0)
    }
}

/// Parses a number that has only digits.
pub(crate) fn number(text: &str) -> Option<u64> {
    text.parse().ok().filter(|_| is_digits(text))
}

/// Parses an ETag, with or without its quotes.
pub(crate) fn etag_revision(text: &str) -> Option<quorate_client::Revision> {
    // A proxy that compresses responses marks their tags as weak.
    let quoted = text.strip_prefix("W/").unwrap_or(text).strip_prefix('"');
    let digits = quoted.and_then(|it| it.strip_suffix('"')).unwrap_or(text);
    number(digits).filter(|_| digits.len() < 20).map(quorate_client::Revision)
}

fn is_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

/// A revision number. Revisions only increase, and fit in a JavaScript number.
#[derive(Clone, Copy, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(try_from = "String")]
#[cfg_attr(test, schema(as = Revision, value_type = u64, maximum = 9_007_199_254_740_991_u64))]
pub(crate) struct RevisionParameter(pub(crate) quorate_client::Revision);

impl TryFrom<String> for RevisionParameter {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let revision = number(&text).filter(|it| *it < 1 << 53).map(quorate_client::Revision);
        revision.map(Self).ok_or_else(|| {
            format!("'{text}' is not a revision; use a number, such as the one in an ETag")
        })
    }
}

/// The maximum number of results in a response.
#[derive(Clone, Copy, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(try_from = "String")]
#[cfg_attr(test, schema(minimum = 1, maximum = 10_000))]
pub(crate) struct Limit(pub(crate) u32);

impl TryFrom<String> for Limit {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let limit = number(&text).and_then(|it| u32::try_from(it).ok());
        let limit = limit.filter(|it| (1..=LIMIT_MAX).contains(it));
        limit.map(Self).ok_or_else(|| format!("`limit` must be a number from 1 to {LIMIT_MAX}"))
    }
}

#[derive(Clone, Copy, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(try_from = "String")]
pub(crate) struct Flag(bool);

impl TryFrom<String> for Flag {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let flag = text.to_ascii_lowercase().parse();
        flag.map(Self).map_err(|_| {
            format!("'{text}' is not a valid flag; use true or false, as in keys_only=true")
        })
    }
}

pub(crate) fn is_set(flag: Option<Flag>) -> bool {
    flag.is_some_and(|Flag(is_set)| is_set)
}
