//! Loads the certificate files of a port, and reloads them when they change.

use std::sync::Arc;
use std::time::Duration;

use quorate_process::Error;
use quorate_protocol::access::Name;
use quorate_protocol::finding::{expiry, kinds};
use quorate_transport::listen::certificate::{
    CertificateFileError, CertificateFiles, PortCertificate, Reload,
};

use crate::layer::Assembly;

/// The interval at which the files are read again.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

const DAY_S: u64 = 24 * 3_600;

/// Loads the files, keeps them current, and reports their expiry as a finding. `flag` is the port's option, such as
/// `--etcd`. `user_of` maps the common name in a client's certificate to a user.
///
/// # Errors
/// Fails if a file cannot be used.
pub fn open_certificate(
    assembly: &Assembly<'_>,
    flag: &'static str,
    files: CertificateFiles,
    user_of: fn(&str) -> Name,
) -> Result<Arc<PortCertificate>, Error> {
    let certificate = PortCertificate::open(files, assembly.process.tls(), user_of)
        .map_err(|error| Error::Config(describe(flag, &error)))?;
    let reported = certificate.clone();
    assembly.node.add_status_hook(move |status| {
        let what =
            expiry(reported.valid_s()).map(|when| format!("the certificate of {flag}-cert {when}"));
        status.findings.extend(what.map(|what| kinds::PORT_CERTIFICATE_EXPIRING.found(what)));
    });
    let reloaded = certificate.clone();
    assembly
        .process
        .spawn("certificate", move || async move { match keep_current(flag, reloaded).await {} })?;
    Ok(certificate)
}

/// Reloads the files. Logs each change, each new problem, and the expiry of the certificate.
async fn keep_current(flag: &str, certificate: Arc<PortCertificate>) -> ! {
    let mut logged_error = None;
    let mut was_expired = false;
    loop {
        let is_expired = certificate.valid_s() == 0;
        if is_expired && !was_expired {
            tracing::error!(
                "the certificate of {flag}-cert has expired, so clients will refuse to connect; \
                 replace the file with a renewed certificate. No restart is needed"
            );
        }
        was_expired = is_expired;
        tokio::time::sleep(RELOAD_INTERVAL).await;

        // A slow file system must not count as a hung thread.
        let reloading = certificate.clone();
        let reloaded = tokio::task::spawn_blocking(move || reloading.reload()).await;
        // The task fails only if the runtime is shutting down.
        let Ok(reloaded) = reloaded else { continue };
        match &reloaded {
            Ok(Reload::Replaced) => {
                let valid_days = certificate.valid_s() / DAY_S;
                tracing::info!(valid_days, "the {flag} port has reloaded its certificate files");
            }
            Err(error) if logged_error.as_ref() != Some(error) => {
                tracing::warn!(
                    "the {flag} port keeps its old certificate: {}",
                    describe(flag, error)
                );
            }
            Ok(Reload::Unchanged) | Err(_) => {}
        }
        logged_error = reloaded.err();
    }
}

fn describe(flag: &str, error: &CertificateFileError) -> String {
    let file = match error {
        CertificateFileError::Chain(..) => "cert",
        CertificateFileError::Key(..) => "key",
        CertificateFileError::Authority(..) => "ca",
    };
    format!("cannot use {flag}-{file} {error}")
}
