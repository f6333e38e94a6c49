//! Rejects cross-origin requests from web pages, unless the operator has allowed their origin. See [`browser`].

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN,
    ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE, CACHE_CONTROL, CONTENT_SECURITY_POLICY,
    HOST, ORIGIN, X_CONTENT_TYPE_OPTIONS,
};
use axum::http::uri::Authority;
use axum::http::{HeaderValue, Method, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use quorate_transport::listen::browser;

use crate::gateway::Gateway;
use crate::health;
use crate::problem::{Code, Problem};

/// The content security policy for responses that contain stored values. Any user who can write keys can store HTML, so
/// a browser must never run a value as a page of this origin.
const DATA_POLICY: &str = "sandbox; default-src 'none'; frame-ancestors 'none'";

/// Parses a value of `--http-origin`, and returns it as browsers send it.
///
/// # Errors
/// Fails unless the text is a scheme and a host, with an optional port.
pub fn parse_origin(text: &str) -> Result<String, &'static str> {
    let origin = text.trim().trim_end_matches('/').to_ascii_lowercase();
    let (default_port, host) = match origin.split_once("://") {
        Some(("http", host)) => (":80", host),
        Some(("https", host)) => (":443", host),
        _ => ("", ""),
    };
    if host.parse::<Authority>().is_err() || host.contains(['*', '@']) {
        return Err("specify each origin in full, such as https://app.example.com");
    }
    Ok(origin.strip_suffix(default_port).unwrap_or(&origin).to_owned())
}

/// Parses a value of `--http-host`, and returns the host name without its port.
///
/// # Errors
/// Fails if the text is not a host name.
pub fn parse_host(text: &str) -> Result<String, &'static str> {
    let authority = text.trim().parse::<Authority>().ok().filter(|_| !text.contains(['*', '@']));
    let authority =
        authority.ok_or("specify each host name in full, such as quorate.example.com")?;
    Ok(authority.host().to_ascii_lowercase())
}

/// The middleware that checks the host and origin of every request.
pub(crate) async fn check(
    State(gateway): State<Arc<Gateway>>,
    request: Request,
    next: Next,
) -> Response {
    let is_allowed = allowed_origin(&gateway, &request).is_some();
    let mut head = Request::new(());
    *head.uri_mut() = request.uri().clone();
    head.headers_mut().extend(request.headers().get(ORIGIN).map(|origin| (ORIGIN, origin.clone())));
    let response = match check_page(&gateway, &request, is_allowed) {
        Err(why) => Problem::new(Code::Forbidden, why).into_response(),
        Ok(()) if is_allowed && request.method() == Method::OPTIONS => preflight(),
        Ok(()) => next.run(request).await,
    };
    finish(&gateway, &head, response)
}

fn is_api<B>(request: &Request<B>) -> bool {
    request.uri().path().starts_with("/v1/")
}

/// Returns the origin of a request to the API, if the operator has allowed it.
fn allowed_origin<'a, B>(gateway: &Gateway, request: &'a Request<B>) -> Option<&'a HeaderValue> {
    let origin = request.headers().get(ORIGIN).filter(|_| is_api(request))?;
    gateway.config.origins.iter().any(|it| it == origin).then_some(origin)
}

/// Counts a response, and adds the headers that every response has.
pub(crate) fn finish<B>(
    gateway: &Gateway,
    request: &Request<B>,
    mut response: Response,
) -> Response {
    if is_api(request) {
        *gateway.responses.lock().entry(response.status().as_u16()).or_default() += 1;
    }
    let headers = response.headers_mut();
    headers.entry(CONTENT_SECURITY_POLICY).or_insert(HeaderValue::from_static(DATA_POLICY));
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    if let Some(origin) = allowed_origin(gateway, request).cloned() {
        // Omit `Access-Control-Allow-Credentials`, so that the page must supply its own login and cannot reuse the
        // dashboard's.
        headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        headers
            .insert(ACCESS_CONTROL_EXPOSE_HEADERS, HeaderValue::from_static("ETag, Retry-After"));
    }
    response
}

fn check_page(gateway: &Gateway, request: &Request, is_allowed: bool) -> Result<(), &'static str> {
    let header = |name| request.headers().get(name).map(|it| it.to_str().unwrap_or_default());
    let host = header(HOST).or(request.uri().authority().map(Authority::as_str));
    if !is_allowed && browser::is_cross_origin(host, header(ORIGIN)) {
        return Err(
            "cross-origin requests are not allowed; to allow an origin, start the machine \
                    with --http-origin",
        );
    }
    // A load balancer may check the health under any name.
    if health::is_probe(request.uri().path()) { Ok(()) } else { gateway.hosts.check(host) }
}

fn preflight() -> Response {
    let headers = [
        (ACCESS_CONTROL_ALLOW_METHODS, "GET, HEAD, PUT, POST, DELETE"),
        (
            ACCESS_CONTROL_ALLOW_HEADERS,
            "Authorization, Content-Type, If-Match, If-None-Match, Last-Event-ID",
        ),
        (ACCESS_CONTROL_MAX_AGE, "600"),
    ];
    (StatusCode::NO_CONTENT, headers).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_origin_is_one_site() {
        for (text, origin) in [
            ("https://App.example.com/", "https://app.example.com"),
            ("https://example.com:443", "https://example.com"),
            ("http://localhost:8080", "http://localhost:8080"),
        ] {
            assert_eq!(parse_origin(text).as_deref(), Ok(origin));
        }
        for text in ["*", "null", "example.com", "https://*.example.com", "https://example.com/app"]
        {
            assert!(parse_origin(text).is_err(), "{text}");
        }
    }
}
