//! TLS: certificates, and the identities in them.
//!
//! Each cluster has its own certificate authority. A *machine* certificate identifies a process of the cluster, and a
//! *user* certificate identifies a client. Certificates contain no addresses, so a machine keeps its certificate when
//! it moves. A dialer accepts any machine certificate from its authority, and then uses the hello to check which
//! machine it has reached. A client of the key-value service also accepts an *observer* certificate. No other dialer
//! does.
//!
//! One directory holds all files: [`AUTHORITY`], [`CERTIFICATE`] and its [`KEY`]. They are reloaded when they change. A
//! client that logs in with a password needs only the authority's certificate.
//!
//! A certificate keeps its [`Serial`] when it is renewed, so revoking it revokes all its renewals. This module refuses
//! the revoked certificates of machines, observers and root. The store refuses those of other users, on every request,
//! and their open connections end at the next read or write.

mod issuer;
mod revocations;
pub(crate) mod record_stream;
pub(crate) mod session;
#[cfg(feature = "server")]
pub(crate) mod socket;

use std::fmt;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use socket2::SockRef;
use tokio::net::TcpStream;
use tokio_rustls::rustls::client::WebPkiServerVerifier;
use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::crypto::ring::{self, cipher_suite, kx_group};
use tokio_rustls::rustls::pki_types::pem::{self, PemObject};
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::version::{TLS12, TLS13};
use tokio_rustls::rustls::{
    self, AlertDescription, CertificateError, ClientConfig, CommonState, RootCertStore,
    ServerConfig,
};
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};
use tokio_util::either::Either;

use crate::sync::{Mutex, MutexGuard};
use crate::tls::record_stream::RecordStream;
use crate::tls::revocations::Revocations;
use crate::tls::session::Session;
use quorate_protocol::access::{Name, Principal, Proof, Serial};
use quorate_protocol::settings::REVOKED_MAX;

/// The certificate of the cluster's authority.
pub const AUTHORITY: &str = "ca.pem";

/// The certificate of a machine or a user.
pub const CERTIFICATE: &str = "cert.pem";

/// The private key of that certificate.
pub const KEY: &str = "key.pem";

/// The name in every machine certificate.
pub const MACHINE_NAME: &str = "machine.quorate.internal";

/// The name in every observer certificate. Such a certificate also contains [`MACHINE_NAME`], which clients check.
pub const OBSERVER_NAME: &str = "observer.quorate.internal";

/// The suffix of the name in a user certificate. The user's name comes before it.
pub const USER_SUFFIX: &str = ".user.quorate.internal";

/// The error for a process whose own certificate is revoked.
pub const OURS_IS_REVOKED: &str = "this process's certificate is revoked, either by an operator \
    or because its machine was removed; get a new one with `quorate certs issue`";

/// A socket, with or without TLS.
pub type Socket = Either<TcpStream, Box<Session>>;

/// Drops the TLS session without closing it, and returns the connection below. No input or output may be pending.
pub(crate) fn into_tcp(socket: Socket) -> TcpStream {
    match socket {
        Either::Left(tcp) => tcp,
        Either::Right(tls) => match tls.stream {
            TlsStream::Client(tls) => tls.into_inner().0.tcp,
            TlsStream::Server(tls) => tls.into_inner().0.tcp,
        },
    }
}

/// The reason why certificates cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file is missing or cannot be read.
    #[error("cannot read {}: {why}; create the certificate files with `quorate certs`", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The reason why the file cannot be read.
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
        /// The directory that contains the files.
        directory: PathBuf,
        /// A description of the problem.
        why: String,
    },
}

/// A function that returns the owner of what a peer presented in place of a certificate.
pub type Identify = Box<dyn Fn(&CertificateDer<'_>) -> Principal + Send + Sync>;

/// The source of peer identities.
enum IdentitySource {
    Directory(PathBuf),
    Custom(Identify),
}

/// A TLS configuration, from the certificates in one directory or from its user's own rustls configurations.
pub struct Tls {
    source: IdentitySource,
    loaded: Mutex<Arc<Loaded>>,
    revocations: Arc<Mutex<Revocations>>,
}

/// The kind of clients that connect to a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Audience {
    /// Ordinary programs, which must use TLS 1.3.
    Programs,
    /// Clients of the HTTP port, which speaks only HTTP/1.1.
    Web,
    /// Devices. Many support only TLS 1.2, and some request a vendor-specific application protocol (ALPN).
    Devices,
}

struct Acceptors {
    programs: TlsAcceptor,
    web: TlsAcceptor,
    devices: TlsAcceptor,
}

/// The files' contents.
struct Loaded {
    /// The latest modification time of the files.
    modified: Modified,
    /// `None` with raw public keys.
    authority: Option<Arc<RootCertStore>>,
    connector: TlsConnector,
    /// `None` if there is no certificate. Then the process can dial, but not accept.
    acceptors: Option<Acceptors>,
    /// The owner of the certificate.
    owner: Principal,
    serial: Option<Serial>,
    expires: Option<SystemTime>,
}

impl Tls {
    /// Loads the certificates in a directory.
    ///
    /// # Errors
    /// Fails if a file is missing or does not match the other files, or if other users can read the key.
    pub fn open(directory: &Path) -> Result<Arc<Self>, TlsError> {
        let loaded = Mutex::new(Arc::new(Loaded::read(directory)?));
        Ok(Arc::new(Self {
            source: IdentitySource::Directory(directory.to_owned()),
            loaded,
            revocations: Arc::default(),
        }))
    }

    /// Creates a configuration without a certificate authority. `client` and `server` verify the peers themselves.
    #[must_use]
    pub fn custom(client: ClientConfig, server: ServerConfig, identify: Identify) -> Arc<Self> {
        let acceptor = TlsAcceptor::from(Arc::new(server));
        let loaded = Loaded {
            modified: Modified::default(),
            authority: None,
            connector: TlsConnector::from(Arc::new(client)),
            acceptors: Some(Acceptors {
                programs: acceptor.clone(),
                web: acceptor.clone(),
                devices: acceptor,
            }),
            owner: Principal::Unauthenticated,
            serial: None,
            expires: None,
        };
        let loaded = Mutex::new(Arc::new(loaded));
        Arc::new(Self {
            source: IdentitySource::Custom(identify),
            loaded,
            revocations: Arc::default(),
        })
    }

    /// The owner of the certificate.
    #[must_use]
    pub fn owner(&self) -> Principal {
        self.current().owner.clone()
    }

    /// The serial of the certificate.
    #[must_use]
    pub fn serial(&self) -> Option<Serial> {
        self.current().serial
    }

    /// The certificates of the cluster's authority. The result is the same allocation until the files change.
    #[cfg(feature = "server")]
    pub(crate) fn authority(&self) -> Option<Arc<RootCertStore>> {
        self.current().authority.clone()
    }

    /// Refuses these certificates from now on, and closes both incoming and outgoing connections that use them.
    pub fn revoke(&self, serials: &[Serial]) {
        self.revocations().add(serials);
    }

    /// The certificates that are refused.
    #[must_use]
    pub fn revoked(&self) -> Vec<Serial> {
        self.revocations().serials.iter().copied().take(REVOKED_MAX).collect()
    }

    /// Returns the number of [revoked certificates](Self::revoked).
    #[must_use]
    pub fn revoked_count(&self) -> usize {
        self.revocations().serials.len().min(REVOKED_MAX)
    }

    fn revocations(&self) -> MutexGuard<'_, Revocations> {
        self.revocations.lock()
    }

    /// Identifies the peer of a new connection by its certificate. Returns `None` if the certificate is revoked.
    pub(crate) fn admit(
        &self,
        stream: &mut RecordStream,
        peer: &CommonState,
    ) -> io::Result<Option<Principal>> {
        let theirs = peer.peer_certificates().and_then(<[_]>::first);
        if let IdentitySource::Custom(identify) = &self.source {
            return Ok(Some(theirs.map_or(Principal::Unauthenticated, identify)));
        }
        let Some((owner, serial)) = theirs.and_then(identify) else {
            return Ok(Some(Principal::Unauthenticated));
        };
        // A user's connection closes when the user's certificate expires. A machine's connections stay open, so that a
        // late renewal does not make the cluster unavailable.
        if owner.name().is_some() {
            stream.expires = theirs.and_then(expiry);
        }
        self.admit_serial(stream, owner, serial)
    }

    /// Returns `None` if the certificate is revoked. Otherwise, a later revocation ends the connection.
    pub(crate) fn admit_serial(
        &self,
        stream: &mut RecordStream,
        owner: Principal,
        serial: Serial,
    ) -> io::Result<Option<Principal>> {
        let mut revocations = self.revocations();
        if revocations.serials.contains(&serial) {
            return Ok(None);
        }
        if owner.is_limited() {
            // There can be too many such connections for a second file descriptor each.
            stream.revocable = Some((serial, self.revocations.clone()));
        } else {
            let handle = Arc::new(SockRef::from(&stream.tcp).try_clone()?);
            revocations.open.retain(|(_, socket)| socket.strong_count() > 0);
            revocations.open.push((serial, Arc::downgrade(&handle)));
            stream.handle = Some(handle);
        }
        Ok(Some(owner))
    }

    /// Returns the number of seconds until the certificate expires.
    #[must_use]
    pub fn valid_s(&self) -> Option<u64> {
        let left = self.current().expires?.duration_since(SystemTime::now());
        Some(left.map_or(0, |left| left.as_secs()))
    }

    /// Returns the loaded files, reloading them if they have changed. If the new files are invalid, the old ones stay
    /// in use.
    fn current(&self) -> Arc<Loaded> {
        let mut loaded = self.loaded.lock();
        if let IdentitySource::Directory(directory) = &self.source
            && last_modified(directory) != loaded.modified
        {
            // The new files may be only partly written. The next connection tries again.
            if let Ok(read) = Loaded::read(directory) {
                *loaded = Arc::new(read);
            }
        }
        Arc::clone(&loaded)
    }

    /// Starts TLS on a dialed connection, and identifies the peer. It must be a machine or an observer of the same
    /// authority.
    pub async fn connect(&self, stream: TcpStream) -> io::Result<(Socket, Principal)> {
        let connector = self.current().connector.clone();
        let name = ServerName::try_from(MACHINE_NAME).expect("a name");
        let mut stream = connector.connect(name, RecordStream::new(stream)).await?;
        let (socket, peer) = stream.get_mut();
        // Report a revoked peer as a temporary failure, because the operator may give that machine a new certificate.
        let peer = self.admit(socket, peer)?;
        let peer = peer.ok_or_else(|| io::Error::other("the peer's certificate is revoked"))?;
        Ok((Either::Right(Session::new(stream)), peer))
    }

    /// Starts TLS on an accepted connection, and identifies the peer by its certificate. The principal is `None` if the
    /// certificate is revoked. On an error, the socket is returned to the caller.
    pub(crate) async fn accept(
        &self,
        stream: TcpStream,
        audience: Audience,
    ) -> Result<(Socket, Option<Principal>), (io::Error, TcpStream)> {
        let acceptor = self.current().acceptors.as_ref().map(|it| match audience {
            Audience::Programs => it.programs.clone(),
            Audience::Web => it.web.clone(),
            Audience::Devices => it.devices.clone(),
        });
        let Some(acceptor) = acceptor else {
            let error = io::Error::other(
                "this process has no certificate, so it cannot accept TLS connections",
            );
            return Err((error, stream));
        };
        let accepted = acceptor.accept(RecordStream::new(stream)).into_fallible().await;
        let mut stream = accepted.map_err(|(error, stream)| (error, stream.tcp))?;
        let (socket, peer) = stream.get_mut();
        match self.admit(socket, peer) {
            Ok(peer) => Ok((Either::Right(Session::new(stream)), peer)),
            Err(error) => Err((error, stream.into_inner().0.tcp)),
        }
    }
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tls").finish_non_exhaustive()
    }
}

impl Loaded {
    fn read(directory: &Path) -> Result<Self, TlsError> {
        let unusable = |why: String| TlsError::Unusable { directory: directory.to_owned(), why };
        let wrong = |error: rustls::Error| unusable(error.to_string());
        let modified = last_modified(directory);
        let mut authority = RootCertStore::empty();
        for certificate in certificates(&directory.join(AUTHORITY))? {
            authority.add(certificate).map_err(wrong)?;
        }
        let authority = Arc::new(authority);
        let provider = provider();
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
                authority: Some(authority),
                connector: TlsConnector::from(Arc::new(client.with_no_client_auth())),
                acceptors: None,
                owner: Principal::Unauthenticated,
                serial: None,
                expires: None,
            });
        }
        let chain = certificates(&directory.join(CERTIFICATE))?;
        let key = private_key(&directory.join(KEY))?;
        let first = chain.first().ok_or_else(|| unusable(format!("{CERTIFICATE} is empty")))?;
        let (owner, serial) = identify(first).unzip();
        let owner = owner.unwrap_or(Principal::Unauthenticated);
        let expires = expiry(first);
        let acceptor = |audience| {
            let own = (chain.clone(), key.clone_key());
            acceptor(audience, provider.clone(), authority.clone(), own).map_err(unusable)
        };
        let acceptors = Acceptors {
            programs: acceptor(Audience::Programs)?,
            web: acceptor(Audience::Web)?,
            devices: acceptor(Audience::Devices)?,
        };
        Ok(Self {
            modified,
            authority: Some(authority),
            acceptors: Some(acceptors),
            connector: TlsConnector::from(Arc::new(
                client.with_client_auth_cert(chain, key).map_err(wrong)?,
            )),
            owner,
            serial,
            expires,
        })
    }
}

/// Returns the algorithms of all TLS connections.
///
/// `ring` lacks post-quantum key exchange, but the alternative, `aws-lc-rs`, takes minutes to build.
#[expect(deprecated, reason = "the alternative to `ring` needs another C library")]
#[must_use]
pub fn provider() -> Arc<CryptoProvider> {
    let mut provider = ring::default_provider();
    // Omit P-384, which would be preferred, and costs both ends milliseconds for each connection.
    provider.kx_groups = vec![kx_group::X25519, kx_group::SECP256R1];
    // Use the same order as browsers. AES-128 is the fastest, and is as strong as these curves.
    provider.cipher_suites = vec![
        cipher_suite::TLS13_AES_128_GCM_SHA256,
        cipher_suite::TLS13_AES_256_GCM_SHA384,
        cipher_suite::TLS13_CHACHA20_POLY1305_SHA256,
        // The TLS 1.2 suites, which only devices use.
        cipher_suite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,
        cipher_suite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256,
        cipher_suite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,
    ];
    Arc::new(provider)
}

/// Client certificates are optional: clients may log in with a password instead.
fn acceptor(
    audience: Audience,
    provider: Arc<CryptoProvider>,
    authority: Arc<RootCertStore>,
    (chain, key): (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>),
) -> Result<TlsAcceptor, String> {
    // Quorate's own processes do not negotiate a protocol.
    let (versions, protocols): (&[_], &[&str]) = match audience {
        Audience::Programs => (&[&TLS13], &["h2", "http/1.1"]),
        Audience::Web => (&[&TLS13], &["http/1.1"]),
        Audience::Devices => (&[&TLS13, &TLS12], &[]),
    };
    let verifier = WebPkiClientVerifier::builder_with_provider(authority, provider.clone())
        .allow_unauthenticated()
        .build()
        .map_err(|error| error.to_string())?;
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(versions)
        .map_err(|error| error.to_string())?
        .with_client_cert_verifier(verifier)
        .with_single_cert(chain, key)
        .map_err(|error| error.to_string())?;
    config.alpn_protocols = protocols.iter().copied().map(Into::into).collect();
    Ok(TlsAcceptor::from(Arc::new(config)))
}

/// The modification time of each file in a directory. A copy may keep a time that is older than that of another file.
type Modified = [Option<SystemTime>; 3];

fn last_modified(directory: &Path) -> Modified {
    [AUTHORITY, CERTIFICATE, KEY]
        .map(|name| fs::metadata(directory.join(name)).ok()?.modified().ok())
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let read = CertificateDer::pem_file_iter(path).and_then(Iterator::collect);
    read.map_err(|error| unreadable(path, &error))
}

fn private_key(path: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    let key = PrivateKeyDer::from_pem_file(path).map_err(|error| unreadable(path, &error))?;
    if is_open_to_others(path) {
        return Err(TlsError::KeyIsOpen { path: path.to_owned() });
    }
    Ok(key)
}

/// Returns whether other users of this machine have access to a private key.
#[cfg(unix)]
pub(crate) fn is_open_to_others(key: &Path) -> bool {
    use std::os::unix::fs::MetadataExt as _;
    // A key owned by root may be readable by the service's group, as with a Kubernetes Secret.
    let forbidden = |owner| if owner == 0 { 0o037 } else { 0o077 };
    fs::metadata(key).is_ok_and(|found| found.mode() & forbidden(found.uid()) != 0)
}

#[cfg(not(unix))]
pub(crate) fn is_open_to_others(_: &Path) -> bool {
    false
}

fn unreadable(path: &Path, error: &pem::Error) -> TlsError {
    let why = match error {
        pem::Error::Io(error) => error.to_string(),
        error => error.to_string(),
    };
    TlsError::Read { path: path.to_owned(), why }
}

/// The owner and serial of the certificate in a file.
///
/// # Errors
/// Fails if the file cannot be read, or if the certificate does not belong to a machine, an observer or a user.
pub fn read_certificate(path: &Path) -> Result<(Principal, Serial), TlsError> {
    let why = "the certificate is neither a machine certificate nor a user certificate".to_owned();
    certificates(path)?
        .first()
        .and_then(identify)
        .ok_or(TlsError::Read { path: path.to_owned(), why })
}

pub(crate) fn identify(certificate: &CertificateDer<'_>) -> Option<(Principal, Serial)> {
    let certificate = webpki::EndEntityCert::try_from(certificate).ok()?;
    let serial = serial_of(&certificate);
    if certificate.valid_dns_names().any(|name| name == OBSERVER_NAME) {
        return Some((Principal::Observer, serial));
    }
    let owner =
        certificate.valid_dns_names().find_map(|name| match name.strip_suffix(USER_SUFFIX) {
            Some(user) => Some(Principal::user(user_of_labels(user)?, Proof::Certificate(serial))),
            None => (name == MACHINE_NAME).then_some(Principal::Machine),
        });
    Some((owner?, serial))
}

/// Returns the DNS name that identifies a user in a certificate. A name with `.` or `@` may be no valid DNS name, so it
/// becomes one label of two hexadecimal digits for each byte.
#[must_use]
pub fn dns_name_of(user: &Name) -> String {
    if !user.as_str().contains(['.', '@']) {
        return format!("{user}{USER_SUFFIX}");
    }
    let labels: Vec<_> = user.as_str().bytes().map(|byte| format!("{byte:02x}")).collect();
    labels.join(".") + USER_SUFFIX
}

/// The inverse of [`dns_name_of`], for a DNS name without its suffix.
fn user_of_labels(labels: &str) -> Option<Name> {
    if !labels.contains('.') {
        return labels.parse().ok();
    }
    let letters = labels.split('.').map(|label| u8::from_str_radix(label, 16).ok().map(char::from));
    let name = letters.collect::<Option<String>>()?;
    name.parse().ok().filter(|_| name.contains(['.', '@']))
}

fn serial_of(certificate: &webpki::EndEntityCert<'_>) -> Serial {
    // Use only the first 16 bytes. Our serial numbers have four more bytes, which change with each renewal. Serial
    // numbers from other tools can be shorter.
    let mut serial = Serial([0; 16]);
    let number = &certificate.serial()[..certificate.serial().len().min(16)];
    serial.0[16 - number.len()..].copy_from_slice(number);
    serial
}

/// Whether a handshake failed because the answer was not TLS.
pub(crate) fn is_plain_answer(error: &io::Error) -> bool {
    let error = error.get_ref().and_then(|error| error.downcast_ref());
    matches!(error, Some(rustls::Error::InvalidMessage(_)))
}

/// Explains a failed handshake, if TLS is the reason.
pub(crate) fn explain(error: &io::Error) -> Option<String> {
    let error = error.get_ref()?.downcast_ref::<rustls::Error>()?;
    let text = match error {
        rustls::Error::InvalidCertificate(why) => match why {
            CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
                "the peer's certificate has expired; get a new one from its issuer (for Quorate's own, run `quorate certs renew`)"
            }
            CertificateError::UnknownIssuer | CertificateError::BadSignature => {
                "the peer's certificate was issued by another certificate authority; both ends \
                 need the same ca.pem"
            }
            CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
                "the peer's certificate is not a machine certificate"
            }
            CertificateError::ApplicationVerificationFailure => {
                "the peer's key does not match the key that is pinned for this address"
            }
            _ => return Some(format!("the peer's certificate is not valid: {error}")),
        },
        rustls::Error::AlertReceived(alert) => match alert {
            AlertDescription::CertificateExpired => {
                "this process's certificate has expired; get a new one from its issuer (for Quorate's own, run `quorate certs renew`)"
            }
            AlertDescription::UnknownCA | AlertDescription::DecryptError => {
                "this process's certificate was issued by another certificate authority; both \
                 ends need the same ca.pem"
            }
            AlertDescription::HandshakeFailure => {
                "the two ends have no TLS parameters in common; one may use certificates while \
                 the other uses a pinned key"
            }
            _ => return Some(format!("the peer refused the handshake: {error}")),
        },
        rustls::Error::InvalidMessage(_) => "the peer does not use TLS, or this is the wrong port",
        rustls::Error::General(why) => why,
        error => return Some(error.to_string()),
    };
    Some(text.to_owned())
}

/// Returns the expiry time of a certificate. The library exposes this date only in its error for an expired
/// certificate, so we verify the certificate at the latest possible time.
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
