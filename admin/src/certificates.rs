//! `quorate certs`: the certificate authority of a cluster, and the certificates of its machines and users.
//!
//! All machine certificates share one DNS name, which Quorate checks, so that they stay valid when an address changes.
//! They also have the name of the machine, which browsers and etcd's clients check. The transport's `tls` module says
//! what a certificate allows.

use std::fs;
use std::path::Path;
use std::time::{Duration, SystemTime};

use quorate_client::{Client, ReadOptions};
use quorate_protocol::access::{AccessChange, Name, Principal, Proof, Serial};
use quorate_protocol::metrics::now_ms;
use quorate_protocol::rpc::registry::AdminCommand;
use quorate_protocol::time::Timestamp;
use quorate_transport::tls::{
    AUTHORITY, CERTIFICATE, KEY, MACHINE_NAME, OBSERVER_NAME, USER_SUFFIX, read_certificate,
};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, SerialNumber,
};

use crate::args::{Issue, Renew, Revoke};
use crate::data::shards;
use quorate_cli_common::connect::Target;
use quorate_cli_common::exit::{Code, Failure};
use quorate_cli_common::output::print_message;

/// The file with the private key of the authority.
const AUTHORITY_KEY: &str = "ca-key.pem";

const AUTHORITY_DAYS: u32 = 3_650;

/// Certificates are valid from an hour ago, because the clocks of machines differ.
const BACKDATED: Duration = Duration::from_secs(3_600);

/// On the curve P-256: with the default of `rcgen`, P-384, a connection costs both ends milliseconds.
fn new_key() -> Result<KeyPair, Failure> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(Failure::unavailable)
}

pub(crate) fn init(directory: &Path) -> Result<Code, Failure> {
    if directory.join(AUTHORITY_KEY).exists() {
        return Err(Failure::usage(format!(
            "{} already has an authority; name another directory with --authority",
            directory.display()
        )));
    }
    create_directory(directory)?;
    let key = new_key()?;
    let mut params = authority()?;
    valid_for(&mut params, AUTHORITY_DAYS);
    let certificate = params.self_signed(&key).map_err(Failure::unavailable)?;
    write(directory, AUTHORITY_KEY, &key.serialize_pem())?;
    write(directory, AUTHORITY, &certificate.pem())?;
    print_message(&format!(
        "{} is the authority of a cluster. Anyone with its {AUTHORITY_KEY} can act as any machine: keep \
         it off the machines. Next: `quorate certs issue`, with the address or host name of each machine",
        directory.display()
    ));
    Ok(Code::Done)
}

pub(crate) fn issue(args: &Issue) -> Result<Code, Failure> {
    let authority = &args.authority.authority;
    for name in &args.names {
        let user = args.client.then(|| name.parse::<Name>()).transpose().map_err(Failure::usage)?;
        let is_name = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        // An empty name would put the certificate next to the key of the authority.
        if name.is_empty() || name.starts_with('.') || !name.bytes().all(is_name) {
            return Err(Failure::usage(format!(
                "'{name}' is not a valid name; use letters, digits, -, _ and ."
            )));
        }
        let directory = authority.join(name);
        if directory.join(CERTIFICATE).exists() {
            return Err(Failure::usage(format!(
                "{0} has a certificate already; replace it with `quorate certs renew {0}`. If it is \
                 revoked, remove the directory first",
                directory.display()
            )));
        }
        create_directory(&directory)?;
        let serial = Serial::new(Timestamp(now_ms()), random()?);
        let whom = match user {
            Some(user) => Principal::user(user, Proof::Certificate(serial)),
            None if args.observer => Principal::Observer,
            None => Principal::Machine,
        };
        sign(authority, &directory, &whom, serial, args.days)?;
        let directory = directory.display();
        print_message(&format!(
            "{directory} is for {whom}: use it with --tls. Its serial is {serial}"
        ));
    }
    Ok(Code::Done)
}

/// Keeps the serial, so that revoking a certificate also revokes the copies from before its renewal.
pub(crate) fn renew(args: &Renew) -> Result<Code, Failure> {
    for directory in &args.directories {
        let (owner, serial) =
            read_certificate(&directory.join(CERTIFICATE)).map_err(Failure::usage)?;
        sign(&args.authority.authority, directory, &owner, serial, args.days)?;
        print_message(&format!("{} is valid for {} days", directory.display(), args.days));
    }
    Ok(Code::Done)
}

/// The servers revoke the certificates of machines, of observers and of root. Those of other users are revoked in their records.
pub(crate) async fn revoke(args: &Revoke) -> Result<Code, Failure> {
    let timeout = args.operator.timeout;
    let target = Target::with_login(&args.operator.connect)?;
    let Some(tls) = &target.credentials.tls else {
        return Err(Failure::usage("give the certificate of root or of a machine with --tls DIR"));
    };
    let own = "that would revoke the certificate that this command uses; issue another one with \
               `quorate certs issue`, and give that with --tls";
    if let Some(user) = &args.all_of {
        if !user.is_root() && tls.owner().name() == Some(user) {
            return Err(Failure::usage(own));
        }
        let client = target.connect(timeout).await?;
        warn_if_unknown(&client, user, timeout).await?;
        let change = AccessChange::RevokeAll { user: user.clone(), now: Timestamp(now_ms()) };
        shards::change_access(&client, vec![change], timeout).await?;
        print_message(&format!(
            "all certificates that were issued for user {user} so far are revoked"
        ));
        return Ok(Code::Done);
    }
    let (user, serial) = to_revoke(args)?;
    if tls.serial() == Some(serial) {
        return Err(Failure::usage(own));
    }
    let client = target.connect(timeout).await?;
    match user.filter(|user| !user.is_root()) {
        Some(user) => {
            warn_if_unknown(&client, &user, timeout).await?;
            if args.of.is_some() {
                print_message(&format!(
                    "a serial does not name its user: this has no effect unless it is that of {user}"
                ));
            }
            shards::change_access(&client, vec![AccessChange::Revoke { user, serial }], timeout)
                .await?;
        }
        None => revoke_at_servers(&client, serial, timeout).await?,
    }
    print_message(&format!("certificate {serial} is revoked, with all its renewals"));
    Ok(Code::Done)
}

/// Each shard has a registry of its own. Ours comes first, because that needs no node.
pub(super) async fn revoke_at_servers(
    client: &Client,
    serial: Serial,
    timeout: Duration,
) -> Result<(), Failure> {
    client.admin(AdminCommand::Revoke { serial }, timeout).await?;
    let all = client.shards(timeout).await.unwrap_or_else(|why| {
        print_message(&format!(
            "warning: no node says whether this cluster has other shards; if it has, run this again later: {why}"
        ));
        Vec::new()
    });
    let mut missed = Vec::new();
    for (id, shard) in all {
        if let Err(why) = shard.admin(AdminCommand::Revoke { serial }, timeout).await {
            missed.push(format!("{id} may still accept certificate {serial}: {why}"));
        }
    }
    match missed.is_empty() {
        true => Ok(()),
        false => Err(Failure::new(Code::Unknown, missed.join("\n"))
            .hint("the other shards have revoked it; run this again when all shards serve")),
    }
}

/// A certificate may be revoked before its user is added. More often the name is misspelt.
async fn warn_if_unknown(client: &Client, user: &Name, timeout: Duration) -> Result<(), Failure> {
    if client.user(user, ReadOptions::default().timeout(timeout)).await?.is_none() {
        print_message(&format!("warning: there is no user {user}; see `quorate user list`"));
    }
    Ok(())
}

/// The serial of the certificate to revoke, and its user if that is known.
fn to_revoke(args: &Revoke) -> Result<(Option<Name>, Serial), Failure> {
    let given = args.certificate.clone().unwrap_or_default();
    if let Some(serial) = given.to_str().and_then(|text| text.parse().ok()) {
        if args.of.is_none() {
            print_message(
                "this takes it for the certificate of a machine, an observer or root; if it is another user's, \
                 run it again with --of USER",
            );
        }
        return Ok((args.of.clone(), serial));
    }
    if !given.exists() {
        return Err(Failure::usage(format!(
            "{} does not exist; name the directory of a certificate, its {CERTIFICATE}, or its serial of \
             32 hexadecimal digits",
            given.display()
        )));
    }
    let file = if given.is_dir() { given.join(CERTIFICATE) } else { given };
    let (owner, serial) = read_certificate(&file).map_err(Failure::usage)?;
    Ok((owner.name().cloned(), serial))
}

fn random<const N: usize>() -> Result<[u8; N], Failure> {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).map_err(Failure::cannot("get random numbers"))?;
    Ok(bytes)
}

/// Writes a new key and its certificate: for a user, an observer or a machine.
fn sign(
    authority_dir: &Path,
    directory: &Path,
    owner: &Principal,
    serial: Serial,
    days: u32,
) -> Result<(), Failure> {
    let read = |name| {
        let path = authority_dir.join(name);
        fs::read_to_string(&path).map_err(|error| {
            Failure::usage(format!(
                "cannot read {}: {error}; make an authority with `quorate certs init`, or name its \
                 directory with --authority",
                path.display()
            ))
        })
    };
    let authority_key = KeyPair::from_pem(&read(AUTHORITY_KEY)?).map_err(Failure::usage)?;
    let issuer = Issuer::new(authority()?, authority_key);
    let name = name_of(directory)?;
    let names = match owner.name() {
        Some(user) => vec![format!("{user}{USER_SUFFIX}")],
        None if *owner == Principal::Observer => {
            vec![OBSERVER_NAME.to_owned(), MACHINE_NAME.to_owned(), name.clone()]
        }
        // Browsers and etcd's clients check the host name or address that they connect to.
        None => vec![MACHINE_NAME.to_owned(), name.clone()],
    };
    let mut params = CertificateParams::new(names).map_err(Failure::usage)?;
    params.distinguished_name.push(DnType::CommonName, name);
    // All authorities have the same name. OpenSSL needs this to pick the right one, and requires it in strict mode.
    params.use_authority_key_identifier_extension = true;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    if owner.name().is_none() {
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
    }
    // No two certificates of an authority may have the same number, so each renewal adds four bytes of its own.
    let number = [&serial.0[..], &random::<4>()?].concat();
    params.serial_number = Some(SerialNumber::from(number));
    valid_for(&mut params, days);
    let key = new_key()?;
    let certificate = params.signed_by(&key, &issuer).map_err(Failure::unavailable)?;
    // Write the certificate last: running processes reload when it changes, and need the new key by then.
    write(directory, AUTHORITY, &read(AUTHORITY)?)?;
    write(directory, KEY, &key.serialize_pem())?;
    write(directory, CERTIFICATE, &certificate.pem())
}

/// The name of a directory, which may be given as `.` or `..`.
fn name_of(directory: &Path) -> Result<String, Failure> {
    let path = directory.canonicalize().unwrap_or_default();
    let name = directory.file_name().or(path.file_name());
    let name = name.ok_or_else(|| {
        let shown = directory.display();
        Failure::usage(format!("{shown} has no name for a certificate; use another directory"))
    })?;
    Ok(name.to_string_lossy().into_owned())
}

/// The parameters of the certificate of an authority.
fn authority() -> Result<CertificateParams, Failure> {
    let mut params = CertificateParams::new([]).map_err(Failure::unavailable)?;
    params.distinguished_name.push(DnType::CommonName, "Quorate cluster authority");
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(params)
}

fn valid_for(params: &mut CertificateParams, days: u32) {
    let now = SystemTime::now();
    params.not_before = (now - BACKDATED).into();
    params.not_after = (now + Duration::from_secs(u64::from(days) * 24 * 3_600)).into();
}

fn create_directory(path: &Path) -> Result<(), Failure> {
    quorate_disk::make(path)
        .map_err(|error| Failure::usage(format!("cannot create {}: {error}", path.display())))
}

fn write(directory: &Path, name: &str, text: &str) -> Result<(), Failure> {
    quorate_disk::replace(directory, name, text.as_bytes()).map_err(|error| {
        Failure::usage(format!("cannot write {}: {error}", directory.join(name).display()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::AuthorityDir;

    #[test]
    fn a_renewed_certificate_keeps_its_owner_and_its_serial() {
        let dir = tempfile::tempdir().unwrap();
        let authority = || AuthorityDir { authority: dir.path().to_owned() };
        let issued = |name: &str, client| {
            issue(&Issue {
                observer: false,
                names: vec![name.to_owned()],
                client,
                days: 1,
                authority: authority(),
            })
        };
        init(dir.path()).unwrap();
        assert!(issued("Ann.B", true).unwrap_err().to_string().contains("not a valid name"));
        for (name, client) in [("ann", true), ("Machine.1", false)] {
            issued(name, client).unwrap();
            let (directory, file) =
                (dir.path().join(name), dir.path().join(name).join(CERTIFICATE));
            let (text, first) = (fs::read(&file).unwrap(), read_certificate(&file).unwrap());
            assert_eq!(first.0.name().map(Name::as_str), client.then_some(name));
            assert_ne!(first.1.issued(), Timestamp(0));
            renew(&Renew { directories: vec![directory], days: 2, authority: authority() })
                .unwrap();
            assert_ne!(fs::read(&file).unwrap(), text);
            assert_eq!(read_certificate(&file).unwrap(), first);
        }
    }

    #[test]
    fn a_directory_has_a_name_however_it_is_given() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("machine-1/old")).unwrap();
        for path in ["machine-1", "machine-1/.", "machine-1/old/.."] {
            assert_eq!(name_of(&dir.path().join(path)).unwrap(), "machine-1", "{path}");
        }
        assert!(name_of(Path::new("/")).is_err());
    }
}
