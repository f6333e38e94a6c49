//! Checks whether a certificate in a file belongs to this cluster, before it is revoked.

use std::path::Path;

use tokio_rustls::rustls::pki_types::UnixTime;
use webpki::Error::{CertExpired, InvalidSignatureForPublicKey, UnknownIssuer};

use super::{Tls, certificates, provider};

impl Tls {
    /// Returns whether our authority has signed a certificate of the chain in a file. All authorities of `quorate certs`
    /// have the same name.
    #[must_use]
    pub fn is_issuer_of(&self, file: &Path) -> bool {
        let Some(authority) = self.current().authority.clone() else { return false };
        let chain = certificates(file).unwrap_or_default();
        let parsed =
            Vec::from_iter(chain.iter().filter_map(|it| webpki::EndEntityCert::try_from(it).ok()));
        let is_named = |it: &webpki::EndEntityCert<'_>| {
            authority.roots.iter().any(|root| *root.subject == *it.issuer())
        };
        let is_signed = |it: &webpki::EndEntityCert<'_>| {
            let algorithms = provider().signature_verification_algorithms.all;
            let usage = webpki::KeyUsage::client_auth();
            let verify = |time| {
                it.verify_for_usage(
                    algorithms,
                    &authority.roots,
                    &chain[1..],
                    time,
                    usage,
                    None,
                    None,
                )
            };
            // A renewal has the serial of the expired certificate.
            let path = match verify(UnixTime::now()) {
                Err(CertExpired { not_after, .. }) => verify(not_after),
                path => path,
            };
            !matches!(path, Err(InvalidSignatureForPublicKey | UnknownIssuer))
        };
        parsed.iter().any(is_named) && parsed.first().is_some_and(is_signed)
    }
}
