//! The address of etcd, and the certificates for connecting to it.

use std::fmt;
use std::path::Path;
use std::sync::Arc;

use hyper::Uri;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::pem::{self, PemObject as _};
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::{ClientConfig, Error, RootCertStore};

/// etcd's default client port.
const PORT_DEFAULT: u16 = 2_379;

/// The PEM files for HTTPS.
#[derive(Clone, Copy, Debug)]
pub struct Certificates<'a> {
    /// The certificate authority that signed the server's certificate.
    pub authority: &'a Path,
    /// The client certificate and its key, if the server requires one.
    pub client: Option<(&'a Path, &'a Path)>,
}

/// The address of an etcd server, displayed as a URL.
pub struct Endpoint {
    /// The host name or IP address. An IPv6 address is enclosed in brackets.
    host: String,
    port: u16,
    pub(super) tls: Option<TlsConnector>,
}

impl Endpoint {
    /// Parses `url`. A URL without a scheme uses HTTPS if `certificates` are given.
    ///
    /// # Errors
    /// Fails if the URL or a file is invalid, with a message that says how to fix it. The message never quotes the URL,
    /// which may contain a password.
    pub fn new(url: &str, certificates: Option<Certificates<'_>>) -> Result<Self, String> {
        if url.contains('@') {
            return Err("the URL must not contain a user or a password; use --etcd-user".to_owned());
        }
        let malformed = || "specify one URL of etcd, such as http://10.0.0.1:2379".to_owned();
        let uri: Uri = url.parse().map_err(|_| malformed())?;
        let address = uri.authority().ok_or_else(malformed)?;
        let has_bad_port = address.port().is_none() && address.as_str() != address.host();
        if url.contains(',') || has_bad_port || !matches!(uri.path(), "" | "/") {
            return Err(malformed());
        }
        let tls = match (uri.scheme_str(), certificates) {
            (None | Some("http"), None) => None,
            (None | Some("https"), Some(certificates)) => Some(connector(certificates)?),
            (Some("https"), None) => {
                return Err(
                    "an https URL needs --etcd-cacert with the CA certificate of the etcd cluster"
                        .to_owned(),
                );
            }
            (Some("http"), Some(_)) => {
                return Err("certificates need a URL that starts with https://".to_owned());
            }
            _ => return Err(malformed()),
        };
        let port = address.port_u16().unwrap_or(PORT_DEFAULT);
        Ok(Self { host: address.host().to_owned(), port, tls })
    }

    /// The host, without brackets, and the port.
    pub(super) fn address(&self) -> (&str, u16) {
        (self.host.trim_matches(['[', ']']), self.port)
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        write!(f, "{scheme}://{}:{}", self.host, self.port)
    }
}

#[expect(deprecated, reason = "the alternative to `ring` needs another C library")]
fn connector(Certificates { authority, client }: Certificates<'_>) -> Result<TlsConnector, String> {
    let mut roots = RootCertStore::empty();
    if roots.add_parsable_certificates(read_certificates(authority)?).0 == 0 {
        return Err(format!("{} contains no usable certificate", authority.display()));
    }
    let builder = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()))
        .with_safe_default_protocol_versions()
        .expect("ring has cipher suites for them")
        .with_root_certificates(roots);
    let mut config = match client {
        None => builder.with_no_client_auth(),
        Some((certificate, key)) => {
            let secret = PrivateKeyDer::from_pem_file(key)
                .map_err(|error| unreadable(key, "private key", &error))?;
            builder.with_client_auth_cert(read_certificates(certificate)?, secret).map_err(
                |why| match why {
                    Error::InvalidCertificate(_) => format!(
                        "cannot use {}: it must be an X.509 certificate of version 3, and `openssl x509 -text -in FILE` \
                         shows its version. OpenSSL issues version 1 if there is no extension, so sign it again with \
                         `-extfile <(echo extendedKeyUsage=clientAuth)`",
                        certificate.display()
                    ),
                    _ => format!("cannot use {} with {}: {why}", certificate.display(), key.display()),
                },
            )?
        }
    };
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(Arc::new(config).into())
}

fn read_certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let all = CertificateDer::pem_file_iter(file).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    let all = all.and_then(|all| match all.is_empty() {
        true => Err(pem::Error::NoItemsFound),
        false => Ok(all),
    });
    all.map_err(|error| unreadable(file, "certificate", &error))
}

/// Describes an unreadable PEM file. The parser's own error is omitted, because it may quote the file, which may
/// contain a private key.
fn unreadable(file: &Path, what: &str, error: &pem::Error) -> String {
    match error {
        pem::Error::Io(why) => format!("cannot read {}: {why}", file.display()),
        _ => format!("{} contains no {what} in PEM format", file.display()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_may_lack_its_scheme_and_port() {
        for (url, full) in [
            ("db", "http://db:2379"),
            ("db:1", "http://db:1"),
            ("http://db/", "http://db:2379"),
            ("http://[::1]:2", "http://[::1]:2"),
        ] {
            assert_eq!(Endpoint::new(url, None).unwrap().to_string(), full);
        }
        for url in ["", "a,b", "db:x", "db:99999", "ftp://db", "http://db/v3", "https://db"] {
            assert!(Endpoint::new(url, None).is_err(), "{url}");
        }
    }
}
