//! TLS: certificates, and the identities in them.
//!
//! Each cluster has its own certificate authority. A *machine* certificate identifies a process of the
//! cluster, a *user* certificate a client. Certificates contain no addresses, so a machine keeps its own when
//! it moves. A dialer accepts any machine of its authority; the hello that follows tells them apart.
//!
//! One directory has all files: [`AUTHORITY`], [`CERTIFICATE`] and its [`KEY`]. They are loaded again when they
//! change. A client that logs in with a password needs only the authority.

use std::fmt;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime};

use tokio::net::TcpStream;
use tokio_rustls::rustls::client::WebPkiServerVerifier;
use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::crypto::ring::{self, cipher_suite, kx_group};
use tokio_rustls::rustls::pki_types::pem::{self, PemObject};
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::version::TLS13;
use tokio_rustls::rustls::{
    self, AlertDescription, CertificateError, ClientConfig, RootCertStore, ServerConfig,
};
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};
use tokio_util::either::Either;

use crate::record_stream::RecordStream;
use quorate_protocol::access::Principal;

/// The certificate of the cluster's authority.
pub const AUTHORITY: &str = "ca.pem";

/// The certificate of a machine or a user.
pub const CERTIFICATE: &str = "cert.pem";

/// The private key of that certificate.
pub const KEY: &str = "key.pem";

/// The name in every machine certificate.
pub const MACHINE_NAME: &str = "machine.quorate.internal";

/// The suffix of the name in a user certificate. The user's name comes before it.
pub const USER_SUFFIX: &str = ".user.quorate.internal";

/// A socket, with or without TLS.
pub type Socket = Either<TcpStream, Box<TlsStream<RecordStream>>>;

/// Why certificates cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file is missing or cannot be read.
    #[error("cannot read {}: {why}; `quorate certs` makes it", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        why: String,
    },
    /// Other users of this machine can read the private key.
    #[error("{} can be read by other users; run `chmod 600` on it", path.display())]
    KeyIsOpen {
        /// The file.
        path: PathBuf,
    },
    /// The files do not match, or TLS cannot use them.
    #[error("the certificates in {} cannot be used: {why}", directory.display())]
    Unusable {
        /// Their directory.
        directory: PathBuf,
        /// What is wrong.
        why: String,
    },
}

/// The certificates in one directory.
pub struct Tls {
    directory: PathBuf,
    loaded: Mutex<Arc<Loaded>>,
}

/// The files' contents.
struct Loaded {
    /// The latest modification time of the files.
    modified: SystemTime,
    connector: TlsConnector,
    /// `None` if there is no certificate. Then the process can dial, but not accept.
    acceptor: Option<TlsAcceptor>,
    /// The owner of the certificate.
    owner: Principal,
    expires: Option<SystemTime>,
}

impl Tls {
    /// Loads the certificates in a directory.
    ///
    /// # Errors
    /// If a file is missing, does not match the others, or others can read the key.
    pub fn open(directory: &Path) -> Result<Arc<Self>, TlsError> {
        let loaded = Mutex::new(Arc::new(Loaded::read(directory)?));
        Ok(Arc::new(Self { directory: directory.to_owned(), loaded }))
    }

    /// The owner of the certificate.
    #[must_use]
    pub fn owner(&self) -> Principal {
        self.current().owner.clone()
    }

    /// How many seconds the certificate is still valid.
    #[must_use]
    pub fn valid_s(&self) -> Option<u64> {
        let left = self.current().expires?.duration_since(SystemTime::now());
        Some(left.map_or(0, |left| left.as_secs()))
    }

    /// The current files. If new ones are invalid, the old ones stay in use.
    fn current(&self) -> Arc<Loaded> {
        let mut loaded = self.loaded.lock().unwrap_or_else(PoisonError::into_inner);
        if last_modified(&self.directory) != Some(loaded.modified) {
            // They may be only half written. The next connection tries again.
            if let Ok(read) = Loaded::read(&self.directory) {
                *loaded = Arc::new(read);
            }
        }
        Arc::clone(&loaded)
    }

    /// Starts TLS on a dialed connection. The peer must have a machine certificate of the same authority.
    pub(crate) async fn connect(&self, stream: TcpStream) -> io::Result<Socket> {
        let connector = self.current().connector.clone();
        let name = ServerName::try_from(MACHINE_NAME).expect("a name");
        let stream = connector.connect(name, RecordStream(stream)).await?;
        Ok(Either::Right(Box::new(TlsStream::Client(stream))))
    }

    /// Starts TLS on an accepted connection, and identifies the peer by its certificate. On an error, it returns
    /// the socket.
    pub(crate) async fn accept(
        &self,
        stream: TcpStream,
    ) -> Result<(Socket, Principal), (io::Error, TcpStream)> {
        let Some(acceptor) = self.current().acceptor.clone() else {
            let error = io::Error::other("there is no certificate to accept connections with");
            return Err((error, stream));
        };
        match acceptor.accept(RecordStream(stream)).into_fallible().await {
            Ok(stream) => {
                let theirs = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
                let peer = theirs.map(owner).unwrap_or_default();
                Ok((Either::Right(Box::new(TlsStream::Server(stream))), peer))
            }
            Err((error, RecordStream(stream))) => Err((error, stream)),
        }
    }
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tls").field("directory", &self.directory).finish_non_exhaustive()
    }
}

impl Loaded {
    fn read(directory: &Path) -> Result<Self, TlsError> {
        let unusable = |why: String| TlsError::Unusable { directory: directory.to_owned(), why };
        let wrong = |error: rustls::Error| unusable(error.to_string());
        let modified = last_modified(directory).unwrap_or(SystemTime::UNIX_EPOCH);
        let mut authority = RootCertStore::empty();
        for certificate in certificates(&directory.join(AUTHORITY))? {
            authority.add(certificate).map_err(wrong)?;
        }
        let (authority, provider) = (Arc::new(authority), provider());
        let verifier =
            WebPkiServerVerifier::builder_with_provider(authority.clone(), provider.clone());
        let verifier = verifier.build().map_err(|error| unusable(error.to_string()))?;
        let client = ClientConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&TLS13])
            .map_err(wrong)?
            .with_webpki_verifier(verifier);
        if !directory.join(CERTIFICATE).exists() {
            return Ok(Self {
                modified,
                connector: TlsConnector::from(Arc::new(client.with_no_client_auth())),
                acceptor: None,
                owner: Principal::Unknown,
                expires: None,
            });
        }
        let chain = certificates(&directory.join(CERTIFICATE))?;
        let key = private_key(&directory.join(KEY))?;
        let first = chain.first().ok_or_else(|| unusable(format!("{CERTIFICATE} is empty")))?;
        let (owner, expires) = (owner(first), expiry(first));
        let acceptor = acceptor(provider, authority, chain.clone(), key.clone_key());
        Ok(Self {
            modified,
            acceptor: Some(acceptor.map_err(unusable)?),
            connector: TlsConnector::from(Arc::new(
                client.with_client_auth_cert(chain, key).map_err(wrong)?,
            )),
            owner,
            expires,
        })
    }
}

/// `ring` lacks post-quantum key exchange, but the alternative, `aws-lc-rs`, takes minutes to build.
#[expect(deprecated, reason = "the replacement needs a C library of its own")]
fn provider() -> Arc<CryptoProvider> {
    let mut provider = ring::default_provider();
    // Without P-384: it would be preferred, and costs both ends milliseconds for each connection.
    provider.kx_groups = vec![kx_group::X25519, kx_group::SECP256R1];
    // The order of browsers. AES-128 is the fastest, and as strong as these curves.
    provider.cipher_suites = vec![
        cipher_suite::TLS13_AES_128_GCM_SHA256,
        cipher_suite::TLS13_AES_256_GCM_SHA384,
        cipher_suite::TLS13_CHACHA20_POLY1305_SHA256,
    ];
    Arc::new(provider)
}

/// Client certificates are optional: clients may log in with a password instead.
fn acceptor(
    provider: Arc<CryptoProvider>,
    authority: Arc<RootCertStore>,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<TlsAcceptor, String> {
    let verifier = WebPkiClientVerifier::builder_with_provider(authority, provider.clone())
        .allow_unauthenticated()
        .build()
        .map_err(|error| error.to_string())?;
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&TLS13])
        .map_err(|error| error.to_string())?
        .with_client_cert_verifier(verifier)
        .with_single_cert(chain, key)
        .map_err(|error| error.to_string())?;
    // For browsers and gRPC. Quorate's own processes do not negotiate a protocol.
    config.alpn_protocols = ["h2", "http/1.1"].map(Into::into).to_vec();
    Ok(TlsAcceptor::from(Arc::new(config)))
}

/// The latest modification time of the files in a directory.
fn last_modified(directory: &Path) -> Option<SystemTime> {
    let files = [AUTHORITY, CERTIFICATE, KEY];
    let changed = files.iter().map(|name| fs::metadata(directory.join(name))?.modified());
    changed.filter_map(Result::ok).max()
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let read = CertificateDer::pem_file_iter(path).and_then(Iterator::collect);
    read.map_err(|error| unreadable(path, &error))
}

fn private_key(path: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    let key = PrivateKeyDer::from_pem_file(path).map_err(|error| unreadable(path, &error))?;
    #[cfg(unix)]
    {
        use std::os::unix::fs::PermissionsExt as _;
        let mode = fs::metadata(path).map_or(0, |found| found.permissions().mode());
        if mode & 0o077 != 0 {
            return Err(TlsError::KeyIsOpen { path: path.to_owned() });
        }
    }
    Ok(key)
}

fn unreadable(path: &Path, error: &pem::Error) -> TlsError {
    let why = match error {
        pem::Error::Io(error) => error.to_string(),
        error => error.to_string(),
    };
    TlsError::Read { path: path.to_owned(), why }
}

/// The owner of a certificate.
fn owner(certificate: &CertificateDer<'_>) -> Principal {
    let Ok(certificate) = webpki::EndEntityCert::try_from(certificate) else {
        return Principal::Unknown;
    };
    let mut names = certificate.valid_dns_names();
    let owner = names.find_map(|name| match name.strip_suffix(USER_SUFFIX) {
        Some(user) => Some(Principal::User(user.to_owned())),
        None => (name == MACHINE_NAME).then_some(Principal::Machine),
    });
    owner.unwrap_or_default()
}

/// Explains a failed handshake, if TLS is the reason.
pub(crate) fn explain(error: &io::Error) -> Option<String> {
    let error = error.get_ref()?.downcast_ref::<rustls::Error>()?;
    let text = match error {
        rustls::Error::InvalidCertificate(why) => match why {
            CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
                "its certificate has expired; renew it with `quorate certs renew`"
            }
            CertificateError::UnknownIssuer | CertificateError::BadSignature => {
                "its certificate is of another authority; both ends need the same ca.pem"
            }
            CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
                "its certificate is not that of a machine"
            }
            _ => return Some(format!("its certificate is not valid: {error}")),
        },
        rustls::Error::AlertReceived(alert) => match alert {
            AlertDescription::CertificateExpired => {
                "our certificate has expired; renew it with `quorate certs renew`"
            }
            AlertDescription::UnknownCA | AlertDescription::DecryptError => {
                "our certificate is of another authority; both ends need the same ca.pem"
            }
            _ => return Some(format!("the other end refused: {error}")),
        },
        rustls::Error::InvalidMessage(_) => "the other end does not use TLS",
        error => return Some(error.to_string()),
    };
    Some(text.to_owned())
}

/// When a certificate expires. The library tells this date only in its error for an expired certificate, so we verify
/// at the end of time.
fn expiry(certificate: &CertificateDer<'_>) -> Option<SystemTime> {
    let certificate = webpki::EndEntityCert::try_from(certificate).ok()?;
    let never = UnixTime::since_unix_epoch(Duration::from_secs(u64::MAX));
    let usage = webpki::KeyUsage::client_auth();
    let judged = certificate.verify_for_usage(&[], &[], &[], never, usage, None, None);
    match judged.err()? {
        webpki::Error::CertExpired { not_after, .. } => {
            Some(SystemTime::UNIX_EPOCH + Duration::from_secs(not_after.as_secs()))
        }
        _ => None,
    }
}
