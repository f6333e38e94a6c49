//! `quorate certs`: creates an authority, and issues, renews and revokes certificates.

use std::path::Path;
use std::time::Duration;

use quorate_admin::certificates::{AUTHORITY_KEY, CertificateHolder, Issued};
use quorate_admin::users::{change_access, revoke_at_servers};
use quorate_admin::{Access, certificates};
use quorate_cli_io::connect::ClusterTarget;
use quorate_cli_io::exit::{Code, Failure};
use quorate_cli_io::output::{Terminal, print_message};
use quorate_client::router::{ReadOptions, Router};
use quorate_protocol::access::{AccessChange, Name, Serial};
use quorate_protocol::metrics::now_ms;
use quorate_protocol::time::Timestamp;
use quorate_protocol::units::{self, TIMES};
use quorate_transport::tls::{CERTIFICATE, Tls, read_certificate};

use crate::args::{Issue, Renew, Revoke};

pub(crate) fn init(directory: &Path) -> Result<Code, Failure> {
    certificates::init(directory)?;
    print_message(&format!(
        "created a certificate authority in {}. Anyone who has its {AUTHORITY_KEY} can impersonate any \
         machine, so do not copy that file to the cluster's machines. Next, run `quorate certs issue` \
         with the host name or address of each machine",
        directory.display()
    ));
    Ok(Code::Done)
}

pub(crate) fn issue(args: &Issue) -> Result<Code, Failure> {
    let holder = match (args.client, args.observer) {
        (true, _) => CertificateHolder::User,
        (false, true) => CertificateHolder::Observer,
        (false, false) => CertificateHolder::Machine,
    };
    for name in &args.names {
        let Issued { directory, owner, serial } =
            certificates::issue(&args.authority.authority, name, &args.also, holder, args.ttl)?;
        let directory = directory.display();
        print_message(&format!(
            "issued {directory} for {owner}; use it with --tls. Its serial is {serial}"
        ));
    }
    Ok(Code::Done)
}

pub(crate) fn renew(args: &Renew) -> Result<Code, Failure> {
    for directory in &args.directories {
        let ttl = certificates::renew(&args.authority.authority, directory, args.ttl)?;
        print_message(&format!(
            "renewed {}; it is valid for {}",
            directory.display(),
            units::format(ttl.as_millis() as u64, TIMES)
        ));
    }
    Ok(Code::Done)
}

/// Revokes a certificate. The servers store the revoked certificates of machines, observers and root. For any other
/// user, the revocation is stored in that user's record.
pub(crate) async fn revoke(args: &Revoke) -> Result<Code, Failure> {
    let timeout = args.operator.timeout;
    let target = ClusterTarget::with_login(&args.operator.connect)?;
    let Some(tls) = &target.credentials.tls else {
        return Err(Failure::usage(
            "revoking a certificate requires TLS; pass the certificate of root or of a machine with \
             --tls DIR",
        ));
    };
    let own = "cannot revoke the certificate that this command is using; issue another one with \
        `quorate certs issue`, and pass it with --tls";
    if let Some(user) = &args.all_of {
        if !user.is_root() && tls.owner().name() == Some(user) {
            return Err(Failure::usage(own));
        }
        let client = target.connect(timeout).await?;
        warn_if_unknown(&client, user, timeout).await?;
        let change = AccessChange::RevokeAll { user: user.clone(), now: Timestamp(now_ms()) };
        change_access(&client, vec![change], timeout, &Terminal).await?;
        print_message(&format!("all certificates issued to user {user} so far are revoked"));
        return Ok(Code::Done);
    }
    let (user, serial) = to_revoke(args, tls)?;
    if tls.serial() == Some(serial) {
        return Err(Failure::usage(own));
    }
    let client = target.connect(timeout).await?;
    // A serial number does not tell its owner.
    let condition = match (&args.of, args.certificate.as_ref().is_some_and(|it| it.exists())) {
        (_, true) => String::new(),
        (Some(user), _) => format!(", but only if it belongs to {user}"),
        (None, _) => ", but only if this cluster's authority has issued it to a machine, an observer or root; \
            for another user, pass the serial from the audit log with --of USER"
            .to_owned(),
    };
    match user.filter(|user| !user.is_root()) {
        Some(user) => {
            warn_if_unknown(&client, &user, timeout).await?;
            change_access(&client, vec![AccessChange::Revoke { user, serial }], timeout, &Terminal)
                .await?;
        }
        None => revoke_at_servers(&client, serial, timeout, &Terminal).await?,
    }
    print_message(&format!(
        "certificate {serial} is revoked, including all renewals with this serial{condition}"
    ));
    Ok(Code::Done)
}

/// Warns if the user does not exist. A certificate can be revoked before its user is added, but a misspelled name is
/// more likely.
async fn warn_if_unknown(client: &Router, user: &Name, timeout: Duration) -> Result<(), Failure> {
    if Access::new(client).user(user, ReadOptions::default().timeout(timeout)).await?.is_none() {
        print_message(&format!("warning: user {user} does not exist; see `quorate user list`"));
    }
    Ok(())
}

/// The serial of the certificate to revoke, and its user if that is known.
fn to_revoke(args: &Revoke, tls: &Tls) -> Result<(Option<Name>, Serial), Failure> {
    let given = args.certificate.clone().unwrap_or_default();
    if let Some(serial) = given.to_str().and_then(|text| text.parse::<Serial>().ok()) {
        let is_ours = |it: Serial| it.issued() != Timestamp(0);
        // An external authority issues only machine certificates. DER puts a zero byte before a serial whose highest bit
        // is set, so such a serial never matches in the form that OpenSSL prints.
        let may_be_foreign =
            !tls.serial().is_some_and(is_ours) && args.of.is_none() && serial.0[0] < 0x80;
        if !is_ours(serial) && !may_be_foreign {
            return Err(Failure::usage(format!(
                "Quorate has not assigned the serial {serial}; for a certificate of a client authority, pass \
                 its serial from the audit log. For one of this cluster's authority, pass its file"
            )));
        }
        return Ok((args.of.clone(), serial));
    }
    if !given.exists() {
        return Err(Failure::usage(format!(
            "{} does not exist; specify a certificate's directory, its {CERTIFICATE} file, or its \
             serial number (the first 32 hexadecimal digits)",
            given.display()
        )));
    }
    let file = if given.is_dir() { given.join(CERTIFICATE) } else { given };
    let read = read_certificate(&file);
    if file.exists() && (read.is_err() || !tls.is_issuer_of(&file)) {
        return Err(Failure::usage(format!(
            "{} is not a certificate of this cluster's authority, or lacks its intermediate certificates; to revoke \
             one of a client authority, pass its serial from the audit log with --of USER, or use --all-of USER",
            file.display()
        )));
    }
    let (owner, serial) = read.map_err(Failure::usage)?;
    Ok((owner.name().cloned(), serial))
}
