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
    let is_allowed = |origin: &&HeaderValue| gateway.config.origins.iter().any(|it| it == *origin);
    let is_api = request.uri().path().starts_with("/v1/");
    let allowed = request.headers().get(ORIGIN).filter(|_| is_api).filter(is_allowed).cloned();
    let mut response = match check_page(&gateway, &request, allowed.is_some()) {
        Err(why) => Problem::new(Code::Forbidden, why).into_response(),
        Ok(()) if allowed.is_some() && request.method() == Method::OPTIONS => preflight(),
        Ok(()) => next.run(request).await,
    };
    if is_api {
        *gateway.responses.lock().entry(response.status().as_u16()).or_default() += 1;
    }
    let headers = response.headers_mut();
    headers.entry(CONTENT_SECURITY_POLICY).or_insert(HeaderValue::from_static(DATA_POLICY));
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    if let Some(origin) = allowed {
        // Omit `Access-Control-Allow-Credentials`, so that the page must supply its own login and cannot reuse the
        // dashboard's.
        headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        headers
            .insert(ACCESS_CONTROL_EXPOSE_HEADERS, HeaderValue::from_static("ETag, Retry-After"));
    }
    response
}

fn check_page(gateway: &Gateway, request: &Request, is_allowed: bool) -> Result<(), String> {
    let header = |name| request.headers().get(name).map(|it| it.to_str().unwrap_or_default());
    let host = header(HOST).or(request.uri().authority().map(Authority::as_str));
    if browser::check(host, header(ORIGIN).filter(|_| !is_allowed), false).is_err() {
        return Err(
            "cross-origin requests are not allowed; to allow an origin, start the machine with \
             --http-origin"
                .to_owned(),
        );
    }
    // Without TLS, this check is the only protection against DNS rebinding. In that attack, a web page makes its own
    // host name resolve to this machine.
    let is_plaintext_write = !gateway.has_tls() && !request.method().is_safe();
    let is_exposed = gateway.is_loopback || is_plaintext_write;
    let name = host.and_then(|host| parse_host(host).ok());
    let is_known = name.is_some_and(|name| gateway.config.hosts.contains(&name));
    if is_exposed && !is_known && browser::check(host, None, true).is_err() {
        return Err(
            "this host name is not allowed, to prevent DNS rebinding attacks; use localhost or an \
             IP address, or start the machine with --http-host NAME"
                .to_owned(),
        );
    }
    Ok(())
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
