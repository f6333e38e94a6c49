//! TLS without a certificate authority: each end presents a raw Ed25519 public key (RFC 7250), and a dialer accepts
//! only the key that it expects.

use std::sync::Arc;

use quorate_protocol::access::Principal;
use quorate_transport::tls::{Tls, provider};
use tokio_rustls::rustls::client::AlwaysResolvesClientRawPublicKeys;
use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::crypto::{
    CryptoProvider, WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key,
};
use tokio_rustls::rustls::pki_types::{
    CertificateDer, PrivatePkcs8KeyDer, ServerName, SubjectPublicKeyInfoDer, UnixTime,
};
use tokio_rustls::rustls::server::AlwaysResolvesServerRawPublicKeys;
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::sign::CertifiedKey;
use tokio_rustls::rustls::version::TLS13;
use tokio_rustls::rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, Error, ServerConfig,
    SignatureScheme,
};

/// The DER encodings of Ed25519 keys (RFC 8410), up to the 32 bytes of the key.
const SECRET_PREFIX: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";
const PUBLIC_PREFIX: &[u8] = b"\x30\x2a\x30\x05\x06\x03\x2b\x65\x70\x03\x21\x00";

/// Creates a configuration that presents the key of this seed. When dialing, it accepts only the key `expected`. When
/// accepting, it allows any key, and `owner` identifies the peer.
#[must_use]
pub fn tls(
    seed: &[u8; 32],
    expected: Option<[u8; 32]>,
    owner: impl Fn(&[u8; 32]) -> Principal + Send + Sync + 'static,
) -> Arc<Tls> {
    let (client, server) =
        configs(provider(), seed, expected).expect("the provider has Ed25519 and TLS 1.3");
    let identify = move |shown: &CertificateDer<'_>| {
        key_of(shown).map_or(Principal::Unauthenticated, |key| owner(&key))
    };
    Tls::custom(client, server, Box::new(identify))
}

/// Returns the raw public key that a peer presented instead of a certificate.
fn key_of(shown: &CertificateDer<'_>) -> Option<[u8; 32]> {
    shown.strip_prefix(PUBLIC_PREFIX)?.try_into().ok()
}

/// Returns a client configuration that accepts only the key `expected`, and a server configuration that accepts any
/// key.
fn configs(
    provider: Arc<CryptoProvider>,
    seed: &[u8; 32],
    expected: Option<[u8; 32]>,
) -> Result<(ClientConfig, ServerConfig), Error> {
    let secret = PrivatePkcs8KeyDer::from([SECRET_PREFIX, seed].concat());
    let secret = provider.key_provider.load_private_key(secret.into())?;
    let public = secret.public_key().ok_or(Error::NoCertificatesPresented)?.to_vec();
    let own = Arc::new(CertifiedKey::new(vec![public.into()], secret));
    let algorithms = provider.signature_verification_algorithms;
    let verifier = Arc::new(Verifier { expected, algorithms });
    let client = ClientConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(&[&TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(verifier.clone())
        .with_client_cert_resolver(Arc::new(AlwaysResolvesClientRawPublicKeys::new(own.clone())));
    let server = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&TLS13])?
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(Arc::new(AlwaysResolvesServerRawPublicKeys::new(own)));
    Ok((client, server))
}

#[derive(Debug)]
struct Verifier {
    expected: Option<[u8; 32]>,
    algorithms: WebPkiSupportedAlgorithms,
}

/// Defines the methods that the client and server verifier traits of rustls have in common.
macro_rules! signature_checks {
    () => {
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            Err(Error::General("TLS 1.2 is not supported".to_owned()))
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            shown: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            let key = SubjectPublicKeyInfoDer::from(shown.as_ref());
            verify_tls13_signature_with_raw_key(message, &key, signature, &self.algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            vec![SignatureScheme::ED25519]
        }

        fn requires_raw_public_keys(&self) -> bool {
            true
        }
    };
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        shown: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        match self.expected {
            Some(expected) if key_of(shown) == Some(expected) => {
                Ok(ServerCertVerified::assertion())
            }
            _ => Err(CertificateError::ApplicationVerificationFailure.into()),
        }
    }

    signature_checks!();
}

impl ClientCertVerifier for Verifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        shown: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        key_of(shown).ok_or(CertificateError::BadEncoding)?;
        Ok(ClientCertVerified::assertion())
    }

    signature_checks!();
}
