//! The certificate of a gateway's port: the machine's, or a separate one, for example from Let's Encrypt or kubeadm.
//!
//! The files can have any names, and can be replaced while the port is open. A change is detected by the contents, so
//! it does not matter whether a tool overwrites the files or swaps symbolic links.

mod authority;

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use quorate_protocol::access::{Name, Principal};
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_rustls::rustls::version::{TLS12, TLS13};
use tokio_rustls::rustls::{self, CommonState, RootCertStore, ServerConfig};
use x509_cert::Certificate;
use x509_cert::der::Decode as _;

pub use self::authority::Issuer;
use self::authority::{Authorities, identify_client, public_key};
use crate::sync::Mutex;
use crate::tls::record_stream::RecordStream;
use crate::tls::session::Session;
use crate::tls::socket::certificate_of;
use crate::tls::{self, Audience, Socket, Tls, is_open_to_others, provider};

pub(crate) const REVOKED: &str = "the peer's certificate is revoked";

/// The certificate that a port presents.
#[derive(Clone, Debug)]
pub enum PortTls {
    /// The machine's certificate from the cluster's authority.
    Cluster(Arc<Tls>),
    Own(Arc<PortCertificate>),
}

impl PortTls {
    /// Starts TLS, and identifies the client by its certificate. On an error, returns the socket and the reason, which
    /// is `None` if the client has hung up.
    pub(super) async fn accept(
        &self,
        stream: TcpStream,
        audience: Audience,
    ) -> Result<Secured, (TcpStream, Option<String>)> {
        let cluster = match self {
            Self::Own(own) => return own.accept(stream, audience).await,
            Self::Cluster(cluster) => cluster,
        };
        match cluster.accept(stream, audience).await {
            Ok((socket, Some(principal))) => Ok(Secured::by_cluster(socket, principal)),
            Ok((socket, None)) => {
                let serial = certificate_of(&socket).map(|it| format!(" (serial {it})"));
                Err((tls::into_tcp(socket), Some(REVOKED.to_owned() + &serial.unwrap_or_default())))
            }
            Err((error, stream)) => Err((stream, tls::explain(&error))),
        }
    }
}

/// A connection after its TLS handshake, if the port uses TLS.
pub(crate) struct Secured {
    pub(crate) socket: Socket,
    pub(crate) principal: Principal,
    pub(crate) issuer: Option<Issuer>,
}

impl Secured {
    /// A connection that has no TLS, or the cluster's.
    pub(crate) fn by_cluster(socket: Socket, principal: Principal) -> Self {
        let is_known = !matches!(principal, Principal::Unknown | Principal::Unauthenticated);
        Self { socket, principal, issuer: is_known.then_some(Issuer::Cluster) }
    }
}

/// The PEM files of a port.
#[derive(Clone, Debug)]
pub struct CertificateFiles {
    /// The port's certificate, followed by any intermediate certificates.
    pub chain: PathBuf,
    pub key: PathBuf,
    /// The certificates of a client authority, whose client certificates the port accepts.
    pub authority: Option<PathBuf>,
}

/// The reason why the files cannot be used. Each variant has the file's path and a description of the problem.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CertificateFileError {
    #[error("{}: {}", .0.display(), .1)]
    Chain(PathBuf, String),
    #[error("{}: {}", .0.display(), .1)]
    Key(PathBuf, String),
    #[error("{}: {}", .0.display(), .1)]
    Authority(PathBuf, String),
}

/// The result of a successful [reload](PortCertificate::reload).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reload {
    Unchanged,
    Replaced,
}

/// The TLS configuration of a port that has its own certificate.
pub struct PortCertificate {
    files: CertificateFiles,
    cluster: Option<Arc<Tls>>,
    user_of: fn(&str) -> Name,
    loaded: Mutex<Arc<Loaded>>,
}

/// The contents of the files.
#[derive(PartialEq, Eq)]
struct Contents {
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    authority: Vec<CertificateDer<'static>>,
}

struct Loaded {
    contents: Arc<Contents>,
    cluster_authority: Option<Arc<RootCertStore>>,
    authorities: Arc<Authorities>,
    programs: TlsAcceptor,
    devices: TlsAcceptor,
    expires: SystemTime,
}

impl PortCertificate {
    /// Loads the files. The port also accepts the client certificates of `cluster`. `user_of` maps the common name in a
    /// certificate of the client authority to a user.
    ///
    /// # Errors
    /// Fails if a file cannot be read, if the key does not match the certificate, or if other users can read the key.
    pub fn open(
        files: CertificateFiles,
        cluster: Option<Arc<Tls>>,
        user_of: fn(&str) -> Name,
    ) -> Result<Arc<Self>, CertificateFileError> {
        let contents = Arc::new(Contents::read(&files)?);
        let loaded = Loaded::new(&files, contents, cluster.as_deref().and_then(Tls::authority))?;
        Ok(Arc::new(Self { files, cluster, user_of, loaded: Mutex::new(Arc::new(loaded)) }))
    }

    /// Reads the files again. New connections then use the new contents. This function blocks.
    ///
    /// # Errors
    /// Fails like [`open`](Self::open), for example while the files are being replaced. The old contents stay in use.
    pub fn reload(&self) -> Result<Reload, CertificateFileError> {
        let contents = Arc::new(Contents::read(&self.files)?);
        let old = self.loaded.lock().clone();
        if contents == old.contents {
            return Ok(Reload::Unchanged);
        }
        let new = Loaded::new(&self.files, contents, old.cluster_authority.clone())?;
        *self.loaded.lock() = Arc::new(new);
        Ok(Reload::Replaced)
    }

    /// Returns the number of seconds until the certificate expires.
    #[must_use]
    pub fn valid_s(&self) -> u64 {
        let left = self.loaded.lock().expires.duration_since(SystemTime::now());
        left.map_or(0, |left| left.as_secs())
    }

    /// Returns the configuration for a new connection, with the cluster's current authority.
    fn current(&self) -> Result<Arc<Loaded>, CertificateFileError> {
        let authority = self.cluster.as_deref().and_then(Tls::authority);
        let mut loaded = self.loaded.lock();
        let address_of = |it: &Option<Arc<RootCertStore>>| it.as_ref().map(Arc::as_ptr);
        if address_of(&authority) != address_of(&loaded.cluster_authority) {
            *loaded = Arc::new(Loaded::new(&self.files, loaded.contents.clone(), authority)?);
        }
        Ok(loaded.clone())
    }

    /// Starts TLS on an accepted connection, and identifies the client. On an error, returns the socket and the reason,
    /// which is `None` if the client has hung up.
    async fn accept(
        &self,
        stream: TcpStream,
        audience: Audience,
    ) -> Result<Secured, (TcpStream, Option<String>)> {
        let loaded = match self.current() {
            Ok(loaded) => loaded,
            Err(error) => return Err((stream, Some(error.to_string()))),
        };
        let acceptor = match audience {
            Audience::Programs | Audience::Web => &loaded.programs,
            Audience::Devices => &loaded.devices,
        };
        let accepted = acceptor.accept(RecordStream::new(stream)).into_fallible().await;
        let mut stream = accepted.map_err(|(error, stream)| (stream.tcp, explain(&error)))?;
        let (socket, peer) = stream.get_mut();
        match self.identify(&loaded.authorities, socket, peer) {
            Ok((principal, issuer)) => {
                let socket = Socket::Right(Session::new(stream));
                Ok(Secured { socket, principal, issuer })
            }
            Err(why) => Err((stream.into_inner().0.tcp, Some(why))),
        }
    }

    fn identify(
        &self,
        authorities: &Authorities,
        socket: &mut RecordStream,
        peer: &CommonState,
    ) -> Result<(Principal, Option<Issuer>), String> {
        let Some([certificate, intermediates @ ..]) = peer.peer_certificates() else {
            return Ok((Principal::Unauthenticated, None));
        };
        // The handshake does not record which authority it relied on, so verify the certificate again.
        let issuer = authorities.issuer_of(certificate, intermediates, UnixTime::now());
        let issuer = issuer.map_err(|error| error.to_string())?;
        let principal = match issuer {
            Issuer::Cluster => {
                let cluster =
                    self.cluster.as_ref().expect("the cluster's authority has verified it");
                cluster.admit(socket, peer).map_err(|error| error.to_string())?.ok_or(REVOKED)?
            }
            Issuer::ClientAuthority => {
                let (principal, expires) = identify_client(certificate, self.user_of)?;
                socket.expires = Some(expires);
                match self.cluster.as_ref().zip(principal.certificate()) {
                    Some((cluster, serial)) => cluster
                        .admit_serial(socket, principal, serial)
                        .map_err(|error| error.to_string())?
                        .ok_or(REVOKED)?,
                    None => principal,
                }
            }
        };
        Ok((principal, Some(issuer)))
    }
}

impl std::fmt::Debug for PortCertificate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PortCertificate").field("files", &self.files).finish_non_exhaustive()
    }
}

impl Contents {
    fn read(files: &CertificateFiles) -> Result<Self, CertificateFileError> {
        let chain = read_certificates(&files.chain)
            .map_err(|why| CertificateFileError::Chain(files.chain.clone(), why))?;
        let key = read_key(&files.key)
            .map_err(|why| CertificateFileError::Key(files.key.clone(), why))?;
        let authority = match &files.authority {
            Some(path) => read_certificates(path)
                .map_err(|why| CertificateFileError::Authority(path.clone(), why))?,
            None => Vec::new(),
        };
        Ok(Self { chain, key, authority })
    }
}

impl Loaded {
    fn new(
        files: &CertificateFiles,
        contents: Arc<Contents>,
        cluster_authority: Option<Arc<RootCertStore>>,
    ) -> Result<Self, CertificateFileError> {
        let bad_key = |why: String| CertificateFileError::Key(files.key.clone(), why);
        let provider = provider();
        let certificate = Certificate::from_der(&contents.chain[0]).map_err(|error| {
            let why = format!("the first certificate is not valid: {error}");
            CertificateFileError::Chain(files.chain.clone(), why)
        })?;
        let key =
            provider.key_provider.load_private_key(contents.key.clone_key()).map_err(|_| {
                bad_key(
                    "use an RSA key of 2,048 to 4,096 bits, or an ECDSA P-256 or P-384 key".into(),
                )
            })?;
        // The library's own comparison rejects certificates of version 1.
        if key.public_key() != public_key(&certificate).ok() {
            return Err(bad_key(format!(
                "the key does not belong to the first certificate in {}; use the key that was \
                 created with that certificate, and put intermediate certificates after it",
                files.chain.display()
            )));
        }
        let authorities =
            Authorities::new(cluster_authority.clone(), &contents.authority, &provider);
        let authorities = Arc::new(authorities.map_err(|why| {
            let path = files.authority.clone().unwrap_or_default();
            CertificateFileError::Authority(path, format!("a certificate is not valid: {why}"))
        })?);
        let own = SingleCertAndKey::from(CertifiedKey::new(contents.chain.clone(), key));
        let config = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13, &TLS12])
            .expect("the provider has cipher suites for both versions")
            .with_client_cert_verifier(authorities.clone())
            .with_cert_resolver(Arc::new(own));
        let mut with_http = config.clone();
        with_http.alpn_protocols = ["h2", "http/1.1"].map(Into::into).to_vec();
        Ok(Self {
            contents,
            cluster_authority,
            authorities,
            programs: TlsAcceptor::from(Arc::new(with_http)),
            devices: TlsAcceptor::from(Arc::new(config)),
            expires: certificate.tbs_certificate().validity().not_after.to_system_time(),
        })
    }
}

fn read_file(path: &Path) -> Result<Vec<u8>, String> {
    fs::read(path).map_err(|error| {
        format!("{error}; check the path, and that the user who runs Quorate may read the file")
    })
}

/// Returns at least one certificate.
fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    match CertificateDer::pem_slice_iter(&read_file(path)?).collect::<Result<Vec<_>, _>>() {
        Ok(certificates) if !certificates.is_empty() => Ok(certificates),
        Ok(_) => Err("the file contains no certificate; it must be in PEM format".to_owned()),
        Err(_) => Err("the file is incomplete or damaged; it must be in PEM format".to_owned()),
    }
}

fn read_key(path: &Path) -> Result<PrivateKeyDer<'static>, String> {
    let key = PrivateKeyDer::from_pem_slice(&read_file(path)?).map_err(|_| {
        "the file contains no complete private key; it must be in PEM format, without a passphrase"
    })?;
    if is_open_to_others(path) {
        return Err("other users can read the key; run `chmod 600` on it".to_owned());
    }
    Ok(key)
}

/// Like [`tls::explain`], but without the advice that applies only to the cluster's certificates.
fn explain(error: &io::Error) -> Option<String> {
    match error.get_ref()?.downcast_ref()? {
        rustls::Error::InvalidCertificate(why) => {
            Some(format!("the client's certificate is not accepted: {why}"))
        }
        rustls::Error::AlertReceived(alert) => Some(format!(
            "the client sent the alert {alert:?}; check that it trusts this port's certificate, \
             and that the certificate file includes all intermediate certificates"
        )),
        _ => tls::explain(error),
    }
}
