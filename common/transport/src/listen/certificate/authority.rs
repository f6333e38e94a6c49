//! Verifies the certificates of clients, which come from the cluster's authority or from a separate client authority.
//!
//! A client authority is less trusted than the cluster's. Its certificates identify only ordinary users, by the common
//! name (CN). The names that identify machines, observers and root in the cluster's certificates mean nothing in them.
//!
//! Many existing devices have X.509 version 1 certificates, because `openssl x509 -req` created those until OpenSSL
//! 3.2. The TLS library rejects that version, so this module verifies it. Such a certificate has no extensions, and
//! must be signed directly by one of the client authority's certificates.

use std::sync::Arc;
use std::time::SystemTime;

use quorate_protocol::access::{Name, Principal, Proof, Serial};
use quorate_protocol::time::Timestamp;
use ring::digest::{SHA256, digest};
use tokio_rustls::rustls::client::danger::HandshakeSignatureValid;
use tokio_rustls::rustls::crypto::{
    CryptoProvider, WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key,
};
use tokio_rustls::rustls::pki_types::{
    CertificateDer, SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer, UnixTime,
};
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore,
    SignatureScheme,
};
use x509_cert::der::oid::db::rfc4519::COMMON_NAME;
use x509_cert::der::{Decode as _, Encode as _};
use x509_cert::{Certificate, Version};

use crate::tls::identify;

/// The authority that has issued a client's certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Issuer {
    Cluster,
    ClientAuthority,
}

/// The authorities whose client certificates a port accepts. Clients may also log in without a certificate.
#[derive(Debug)]
pub(super) struct Authorities {
    cluster: Option<Arc<dyn ClientCertVerifier>>,
    clients: Option<Arc<dyn ClientCertVerifier>>,
    /// The certificates of the client authority.
    issuers: Vec<Certificate>,
    subjects: Vec<DistinguishedName>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Authorities {
    /// `clients` is empty if there is no client authority.
    pub(super) fn new(
        cluster: Option<Arc<RootCertStore>>,
        clients: &[CertificateDer<'static>],
        provider: &Arc<CryptoProvider>,
    ) -> Result<Self, String> {
        let mut roots = RootCertStore::empty();
        let mut issuers = Vec::new();
        for certificate in clients {
            roots.add(certificate.clone()).map_err(|error| error.to_string())?;
            issuers.push(Certificate::from_der(certificate).map_err(|error| error.to_string())?);
        }
        let mut subjects = roots.subjects();
        subjects.extend(cluster.iter().flat_map(|roots| roots.subjects()));
        let verifier = |roots| {
            let builder = WebPkiClientVerifier::builder_with_provider(roots, provider.clone());
            builder.build().map_err(|error| error.to_string())
        };
        Ok(Self {
            cluster: cluster.map(verifier).transpose()?,
            clients: (!roots.is_empty()).then(|| verifier(Arc::new(roots))).transpose()?,
            issuers,
            subjects,
            algorithms: provider.signature_verification_algorithms,
        })
    }

    /// Verifies a certificate, and returns the authority that vouches for it.
    pub(super) fn issuer_of(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<Issuer, Error> {
        let mut refusal = CertificateError::UnknownIssuer.into();
        // One authority may have both roles. Its certificates with the cluster's names then keep their meaning.
        if let Some(cluster) = self.cluster.as_ref().filter(|_| identify(certificate).is_some()) {
            match cluster.verify_client_cert(certificate, intermediates, now) {
                Ok(_) => return Ok(Issuer::Cluster),
                Err(error) => refusal = error,
            }
        }
        let Some(clients) = &self.clients else { return Err(refusal) };
        let verified = match version_1(certificate) {
            Some(old) => self.verify_version_1(&old, now).map_err(Error::from),
            None => clients.verify_client_cert(certificate, intermediates, now).map(drop),
        };
        match verified {
            Ok(()) => Ok(Issuer::ClientAuthority),
            Err(Error::InvalidCertificate(CertificateError::UnknownIssuer)) => Err(refusal),
            Err(error) => Err(error),
        }
    }

    fn verify_version_1(&self, old: &Certificate, now: UnixTime) -> Result<(), CertificateError> {
        let content = old.tbs_certificate();
        if now.as_secs() < content.validity().not_before.to_unix_duration().as_secs() {
            return Err(CertificateError::NotValidYet);
        }
        if now.as_secs() > content.validity().not_after.to_unix_duration().as_secs() {
            return Err(CertificateError::Expired);
        }
        let signed = content.to_der().map_err(|_| CertificateError::BadEncoding)?;
        let signature = old.signature().as_bytes().ok_or(CertificateError::BadEncoding)?;
        let mut refusal = CertificateError::UnknownIssuer;
        for issuer in
            self.issuers.iter().filter(|it| it.tbs_certificate().subject() == content.issuer())
        {
            if is_signed(&public_key(issuer)?, self.algorithms.all, &signed, signature) {
                return Ok(());
            }
            refusal = CertificateError::BadSignature;
        }
        Err(refusal)
    }
}

impl ClientCertVerifier for Authorities {
    fn offer_client_auth(&self) -> bool {
        !self.subjects.is_empty()
    }

    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.subjects
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.issuer_of(certificate, intermediates, now).map(|_| ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let Some(old) = version_1(certificate) else {
            let verify = tokio_rustls::rustls::crypto::verify_tls12_signature;
            return verify(message, certificate, signature, &self.algorithms);
        };
        let scheme = self.algorithms.mapping.iter().find(|(it, _)| *it == signature.scheme);
        let algorithms = scheme.map_or(&[][..], |(_, algorithms)| algorithms);
        match is_signed(&public_key(&old)?, algorithms, message, signature.signature()) {
            true => Ok(HandshakeSignatureValid::assertion()),
            false => Err(CertificateError::BadSignature.into()),
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let Some(old) = version_1(certificate) else {
            let verify = tokio_rustls::rustls::crypto::verify_tls13_signature;
            return verify(message, certificate, signature, &self.algorithms);
        };
        let key = public_key(&old)?;
        verify_tls13_signature_with_raw_key(message, &key, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Returns the user that a verified certificate of the client authority identifies, and the certificate's expiry time.
///
/// # Errors
/// Fails with the reason why the certificate identifies no user.
pub(super) fn identify_client(
    certificate: &CertificateDer<'_>,
    user_of: fn(&str) -> Name,
) -> Result<(Principal, SystemTime), &'static str> {
    let unreadable = |_| "the certificate cannot be parsed";
    let parsed = Certificate::from_der(certificate).map_err(unreadable)?;
    let content = parsed.tbs_certificate();
    let attributes = content.subject().iter();
    let names: Vec<_> = attributes.filter(|attribute| attribute.oid == COMMON_NAME).collect();
    let [name] = names[..] else { return Err("the certificate needs exactly one common name") };
    let name = std::str::from_utf8(name.value.value())
        .map_err(|_| "the certificate's common name is not UTF-8")?;
    let user = user_of(name);
    if user.is_root() || user == Name::observer() {
        return Err("the certificate's common name is reserved");
    }
    // Removing a user revokes the certificates that were issued until then, and reads that time from the serial. The
    // authority's own serial numbers do not contain it, so derive a serial from the start of the validity period.
    let issued = Timestamp(content.validity().not_before.to_unix_duration().as_millis() as u64);
    let hash = digest(&SHA256, &content.to_der().map_err(unreadable)?);
    let serial = Serial::new(issued, *hash.as_ref().first_chunk().expect("SHA-256 has 32 bytes"));
    let expires = content.validity().not_after.to_system_time();
    Ok((Principal::user(user, Proof::Certificate(serial)), expires))
}

/// Parses a certificate if it has version 1.
fn version_1(certificate: &CertificateDer<'_>) -> Option<Certificate> {
    let parsed = Certificate::from_der(certificate).ok()?;
    let content = parsed.tbs_certificate();
    (content.version() == Version::V1 && content.extensions().is_none()).then_some(parsed)
}

pub(super) fn public_key(
    certificate: &Certificate,
) -> Result<SubjectPublicKeyInfoDer<'static>, CertificateError> {
    let key = certificate.tbs_certificate().subject_public_key_info().to_der();
    key.map(Into::into).map_err(|_| CertificateError::BadEncoding)
}

/// Returns whether `key` has signed `message` with one of these algorithms.
fn is_signed(
    key: &SubjectPublicKeyInfoDer<'_>,
    algorithms: &[&dyn SignatureVerificationAlgorithm],
    message: &[u8],
    signature: &[u8],
) -> bool {
    let Ok(key) = webpki::RawPublicKeyEntity::try_from(key) else { return false };
    algorithms.iter().any(|algorithm| key.verify_signature(*algorithm, message, signature).is_ok())
}
