//! Protects the HTTP ports against cross-site requests from web pages.
//!
//! A browser sends requests on behalf of any page that it shows, even to 127.0.0.1, where no certificate is required.
//! The `Origin` header identifies that page. A page can also point its own host name at 127.0.0.1 (DNS rebinding),
//! which the `Host` header reveals.

use std::net::IpAddr;

/// Checks the `Host` and `Origin` headers of a request. `is_loopback` is true if only this machine can reach the port.
///
/// # Errors
/// Fails with the reason if the request may come from a foreign web page.
pub fn check(
    host: Option<&str>,
    origin: Option<&str>,
    is_loopback: bool,
) -> Result<(), &'static str> {
    if is_loopback && !host.is_none_or(is_local) {
        return Err(
            "this port accepts only local requests; use localhost or an IP address as the host \
             name",
        );
    }
    let page = origin.map(|origin| origin.split_once("://").map(|(_, page)| page));
    match page {
        Some(page) if page.is_none() || page != host => {
            Err("cross-origin requests are not allowed")
        }
        _ => Ok(()),
    }
}

/// Returns whether the host is `localhost`, a subdomain of it, or an IP address. Nobody on the internet can own such a
/// name.
fn is_local(host: &str) -> bool {
    let name = match host.strip_prefix('[') {
        Some(bracketed) => bracketed.split(']').next(),
        None => host.split(':').next(),
    };
    let name = name.unwrap_or_default().to_ascii_lowercase();
    name == "localhost" || name.ends_with(".localhost") || name.parse::<IpAddr>().is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_ports_own_page_may_call_it() {
        for host in ["localhost", "LOCALHOST:4780", "127.0.0.1:2379", "[::1]:2379"] {
            assert_eq!(check(Some(host), None, true), Ok(()), "{host}");
            assert_eq!(check(Some(host), Some(&format!("http://{host}")), true), Ok(()), "{host}");
        }
        for host in ["evil.example", "localhost.evil.example:2379", "127.0.0.1.evil.example"] {
            assert!(check(Some(host), None, true).is_err(), "{host}");
            assert_eq!(check(Some(host), None, false), Ok(()), "{host}");
        }
        for origin in ["http://evil.example", "null", "http://localhost:1"] {
            assert!(check(Some("localhost:2"), Some(origin), false).is_err(), "{origin}");
            assert!(check(None, Some(origin), true).is_err(), "{origin}");
        }
    }
}
