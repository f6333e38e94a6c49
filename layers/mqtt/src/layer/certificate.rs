//! Loads the files of `--mqtt-cert`, `--mqtt-key` and `--mqtt-ca`, and reloads them when they change.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use quorate_machine::Error;
use quorate_transport::Tls;
use quorate_transport::listen::devices::{
    CertificateFileError, CertificateFiles, PortCertificate, Reload,
};

use crate::login_name::user_of;

/// The interval at which the files are read again.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

const DAY_S: u64 = 24 * 3_600;

pub(super) fn open(
    files: CertificateFiles,
    cluster: Option<Arc<Tls>>,
) -> Result<Arc<PortCertificate>, Error> {
    PortCertificate::open(files, cluster, user_of).map_err(|error| Error::Config(describe(&error)))
}

/// Reloads the files. Logs each change, each new problem, and the expiry of the certificate.
pub(super) async fn keep_current(certificate: Option<Arc<PortCertificate>>) -> Infallible {
    let Some(certificate) = certificate else { return std::future::pending().await };
    let mut logged_error = None;
    let mut was_expired = false;
    loop {
        let is_expired = certificate.valid_s() == 0;
        if is_expired && !was_expired {
            tracing::error!(
                "the certificate of --mqtt-cert has expired, so devices will refuse to connect; \
                 replace the file with a renewed certificate. No restart is needed"
            );
        }
        was_expired = is_expired;
        tokio::time::sleep(RELOAD_INTERVAL).await;

        // A slow file system must not block the broker's thread.
        let reloading = certificate.clone();
        let reloaded = tokio::task::spawn_blocking(move || reloading.reload()).await;
        // The task fails only if the runtime is shutting down.
        let Ok(reloaded) = reloaded else { continue };
        match &reloaded {
            Ok(Reload::Replaced) => {
                let valid_days = certificate.valid_s() / DAY_S;
                tracing::info!(valid_days, "the MQTT port has reloaded its certificate files");
            }
            Err(error) if logged_error.as_ref() != Some(error) => {
                tracing::warn!("the MQTT port keeps its old certificate: {}", describe(error));
            }
            Ok(Reload::Unchanged) | Err(_) => {}
        }
        logged_error = reloaded.err();
    }
}

fn describe(error: &CertificateFileError) -> String {
    let flag = match error {
        CertificateFileError::Chain(..) => "--mqtt-cert",
        CertificateFileError::Key(..) => "--mqtt-key",
        CertificateFileError::Authority(..) => "--mqtt-ca",
    };
    format!("cannot use {flag} {error}")
}
