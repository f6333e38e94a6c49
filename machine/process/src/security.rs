//! Loads certificates, and decides which ports are allowed to be open without TLS.

use std::sync::Arc;

use quorate_protocol::access::Principal;
use quorate_transport::Tls;

use crate::error::Error;
use crate::options::Options;
use crate::port::is_loopback;

/// Whether a port is protected against unauthorized access.
#[derive(Clone, Copy)]
pub(crate) enum Exposure {
    Protected,
    /// Anyone who can connect can use the port. The operator has allowed this.
    Insecure,
}

impl Exposure {
    /// Checks that the process is allowed to listen at `listen`. Without certificates, only loopback addresses are
    /// allowed, unless `insecure` is set.
    pub(crate) fn check(options: &Options, listen: &str) -> Result<Self, Error> {
        if options.tls.is_some() || is_loopback(listen) {
            return Ok(Self::Protected);
        }
        if options.insecure {
            return Ok(Self::Insecure);
        }
        Err(Error::Config(format!(
            "{listen} is reachable from other machines, but TLS is not enabled; use --tls DIR \
             (see `quorate certs`), or add --insecure if the network is private"
        )))
    }

    pub(crate) fn warn(self, listen: &str) {
        if matches!(self, Self::Insecure) {
            tracing::warn!(
                listen,
                "not secure: anyone who can connect can read and change all data"
            );
        }
    }
}

/// Loads the certificates of a machine or an observer.
pub(crate) fn load_tls(options: &Options, owner: &Principal) -> Result<Option<Arc<Tls>>, Error> {
    let Some(directory) = &options.tls else { return Ok(None) };
    let tls = Tls::open(directory).map_err(Error::config)?;
    if tls.owner() != *owner {
        let (kind, flag) = match owner {
            Principal::Observer => ("observer", " --observer"),
            _ => ("machine", ""),
        };
        return Err(Error::Config(format!(
            "{} contains no {kind} certificate; create one with `quorate certs issue{flag} NAME`. \
             A certificate from your own certificate authority needs the DNS name \
             {kind}.quorate.internal",
            directory.display()
        )));
    }
    Ok(Some(tls))
}
