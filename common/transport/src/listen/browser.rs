//! Protects the HTTP ports against requests from foreign web pages.
//!
//! A browser sends requests on behalf of any page that it shows, even to a port that only the browser's machine or
//! network can reach. The `Origin` header identifies that page. A page can also point its own host name at the port
//! (DNS rebinding), which only the `Host` header reveals. No header reliably tells a browser from another client, so
//! the rule for host names applies to all of them.

use std::net::IpAddr;

/// The endings of names that nobody on the internet can own.
const PRIVATE_DOMAINS: [&str; 3] = [".svc", ".cluster.local", ".internal"];

/// The host names under which one port answers.
#[derive(Clone, Debug, Default)]
pub struct Hosts {
    /// The names that the operator has chosen, in lower case and without a port.
    pub names: Vec<String>,
    /// Whether only this machine can reach the port.
    pub is_loopback: bool,
    /// With TLS, a browser checks the host name itself.
    pub has_tls: bool,
}

impl Hosts {
    /// Checks the `Host` header of a request.
    ///
    /// # Errors
    /// Fails with the reason if a foreign web page may have sent the request.
    pub fn check(&self, host: Option<&str>) -> Result<(), &'static str> {
        let Some(host) = host.filter(|_| !self.has_tls) else { return Ok(()) };
        let name = match host.strip_prefix('[') {
            Some(bracketed) => bracketed.split(']').next(),
            None => host.split(':').next(),
        };
        let name = name.unwrap_or_default().to_ascii_lowercase();
        let is_local =
            name == "localhost" || name.ends_with(".localhost") || name.parse::<IpAddr>().is_ok();
        // These are the names of services in Compose and Kubernetes.
        let is_private =
            !name.contains('.') || PRIVATE_DOMAINS.iter().any(|domain| name.ends_with(domain));
        if is_local || self.names.contains(&name) || (is_private && !self.is_loopback) {
            return Ok(());
        }
        Err("this host name is not allowed, to prevent DNS rebinding attacks; use localhost or an \
             IP address, or start the machine with --http-host NAME")
    }
}

/// Returns whether a page of another site has sent the request with these `Host` and `Origin` headers.
#[must_use]
pub fn is_cross_origin(host: Option<&str>, origin: Option<&str>) -> bool {
    origin.is_some_and(|origin| origin.split_once("://").is_none_or(|(_, page)| Some(page) != host))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_tls_no_public_name_reaches_a_port() {
        let names = vec!["store.example.com".to_owned()];
        let open = Hosts { names, is_loopback: false, has_tls: false };
        let loopback = Hosts { is_loopback: true, ..open.clone() };
        let secure = Hosts { has_tls: true, ..open.clone() };
        let allowed = |host| [&loopback, &open, &secure].map(|it| it.check(Some(host)).is_ok());
        for host in ["localhost", "LOCALHOST:4780", "10.0.0.1:2379", "[::1]:2", "Store.example.com"]
        {
            assert_eq!(allowed(host), [true; 3], "{host}");
        }
        for host in ["quorate:4780", "quorate.prod.svc", "quorate.prod.svc.cluster.local:2379"] {
            assert_eq!(allowed(host), [false, true, true], "{host}");
        }
        for host in ["evil.example", "localhost.evil.example:2", "127.0.0.1.evil.example", "evil."]
        {
            assert_eq!(allowed(host), [false, false, true], "{host}");
        }
    }

    #[test]
    fn only_the_ports_own_page_has_its_origin() {
        assert!(!is_cross_origin(Some("localhost:2"), Some("http://localhost:2")));
        assert!(!is_cross_origin(Some("localhost:2"), None));
        for origin in ["http://evil.example", "null", "http://localhost:1"] {
            assert!(is_cross_origin(Some("localhost:2"), Some(origin)), "{origin}");
            assert!(is_cross_origin(None, Some(origin)), "{origin}");
        }
    }
}
