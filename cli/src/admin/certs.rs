//! `quorate certs`: the certificate authority of a cluster, and the certificates of its machines and users.
//!
//! All machine certificates share one DNS name, which Quorate checks, so that they stay valid when an address changes.
//! They also have the name of the machine, which browsers and etcd's clients check. The transport's `tls` module says
//! what a certificate allows.

use std::fs;
use std::path::Path;
use std::time::{Duration, SystemTime};

use quorate_protocol::access::Principal;
use quorate_transport::Tls;
use quorate_transport::tls::{AUTHORITY, CERTIFICATE, KEY, MACHINE_NAME, USER_SUFFIX};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256,
};

use crate::args::{Certs, Issue, Renew};
use crate::common::exit::{Code, Failure};
use crate::common::output::print_message;

/// The file with the private key of the authority.
const AUTHORITY_KEY: &str = "ca-key.pem";

const AUTHORITY_DAYS: u32 = 3_650;

/// Certificates are valid from an hour ago, because the clocks of machines differ.
const BACKDATED: Duration = Duration::from_secs(3_600);

pub(crate) fn certs(args: Certs) -> Result<Code, Failure> {
    match args {
        Certs::Init(args) => init(&args.authority),
        Certs::Issue(args) => issue(&args),
        Certs::Renew(args) => renew(&args),
    }
}

/// On the curve P-256: with the default of `rcgen`, P-384, a connection costs both ends milliseconds.
fn new_key() -> Result<KeyPair, Failure> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(Failure::unavailable)
}

fn init(directory: &Path) -> Result<Code, Failure> {
    if directory.join(AUTHORITY_KEY).exists() {
        return Err(Failure::usage(format!(
            "{} has an authority already; name another directory with --authority",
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
         it off the machines. Next: quorate certs issue machine-1 machine-2 machine-3",
        directory.display()
    ));
    Ok(Code::Done)
}

fn issue(args: &Issue) -> Result<Code, Failure> {
    let authority = &args.authority.authority;
    for name in &args.names {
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
                "{0} has a certificate already; replace it with `quorate certs renew {0}`",
                directory.display()
            )));
        }
        create_directory(&directory)?;
        let owner = if args.client { Principal::User(name.clone()) } else { Principal::Machine };
        sign(authority, &directory, &owner, args.days)?;
        let whom = if args.client { format!("user {name}") } else { "a machine".to_owned() };
        print_message(&format!("{} is for {whom}: use it with --tls", directory.display()));
    }
    Ok(Code::Done)
}

fn renew(args: &Renew) -> Result<Code, Failure> {
    for directory in &args.directories {
        let owner = Tls::open(directory).map_err(Failure::usage)?.owner();
        if owner == Principal::Unknown {
            let why = format!("{} has no certificate of a machine or a user", directory.display());
            return Err(Failure::usage(why));
        }
        sign(&args.authority.authority, directory, &owner, args.days)?;
        print_message(&format!("{} is valid for {} days", directory.display(), args.days));
    }
    Ok(Code::Done)
}

/// Writes a new key and its certificate.
fn sign(
    authority_dir: &Path,
    directory: &Path,
    owner: &Principal,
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
    let names = match owner {
        Principal::User(user) => vec![format!("{user}{USER_SUFFIX}")],
        // Browsers and etcd's clients check the host name or address that they connect to.
        _ => vec![MACHINE_NAME.to_owned(), name.clone()],
    };
    let mut params = CertificateParams::new(names).map_err(Failure::usage)?;
    params.distinguished_name.push(DnType::CommonName, name);
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    if *owner == Principal::Machine {
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
    }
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
