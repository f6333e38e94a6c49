//! The certificate authority of a cluster, and the certificates of its machines and users.
//!
//! All machine certificates share one DNS name. Quorate checks only that name, so a certificate stays valid when an
//! address changes. Each certificate also contains the machine's own name, which browsers and etcd clients check. The
//! transport's `tls` module describes what a certificate allows.

use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use quorate_protocol::access::{Name, Principal, Proof, Serial};
use quorate_protocol::metrics::now_ms;
use quorate_protocol::time::Timestamp;
use quorate_transport::tls::{
    AUTHORITY, CERTIFICATE, KEY, MACHINE_NAME, OBSERVER_NAME, dns_name_of, read_certificate,
};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, SerialNumber,
};
use x509_cert::Certificate;
use x509_cert::ext::pkix::name::GeneralName;
use x509_cert::ext::pkix::{AuthorityKeyIdentifier, SubjectAltName};

use crate::AdminError;

/// The file with the private key of the authority.
pub const AUTHORITY_KEY: &str = "ca-key.pem";

const AUTHORITY_TTL: Duration = Duration::from_secs(3_650 * 24 * 3_600);

/// Certificates are valid from an hour ago, because the clocks of machines differ.
const BACKDATED: Duration = Duration::from_secs(3_600);

/// Generates a P-256 key. With P-384, the default of `rcgen`, each handshake takes milliseconds at both ends.
fn new_key() -> Result<KeyPair, AdminError> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(AdminError::unavailable)
}

/// The holder of a new certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CertificateHolder {
    Machine,
    Observer,
    User,
}

/// A certificate that [`issue`] has written.
#[derive(Debug)]
pub struct Issued {
    /// The directory to use with `--tls`.
    pub directory: PathBuf,
    pub owner: Principal,
    pub serial: Serial,
}

/// Creates a certificate authority in `directory`. Fails if one exists there.
pub fn init(directory: &Path) -> Result<(), AdminError> {
    if directory.join(AUTHORITY_KEY).exists() {
        return Err(AdminError::invalid(format!(
            "{} already contains a certificate authority; choose another directory with --authority",
            directory.display()
        )));
    }
    create_directory(directory)?;
    let key = new_key()?;
    let mut params = authority()?;
    valid_for(&mut params, AUTHORITY_TTL);
    let certificate = params.self_signed(&key).map_err(AdminError::unavailable)?;
    write(directory, AUTHORITY_KEY, &key.serialize_pem())?;
    write(directory, AUTHORITY, &certificate.pem())
}

/// Writes a new key and certificate to the subdirectory `name` of the authority. The certificate of a machine or an
/// observer is also valid for the host names and addresses in `also`.
pub fn issue(
    authority: &Path,
    name: &str,
    also: &[String],
    holder: CertificateHolder,
    ttl: Duration,
) -> Result<Issued, AdminError> {
    let serial = Serial::new(Timestamp(now_ms()), random()?);
    let owner = match holder {
        CertificateHolder::Machine => Principal::Machine,
        CertificateHolder::Observer => Principal::Observer,
        CertificateHolder::User => {
            let user: Name = name.parse().map_err(AdminError::invalid)?;
            Principal::user(user, Proof::Certificate(serial))
        }
    };
    let is_name = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    // An empty name would put the certificate next to the key of the authority.
    let has_valid_bytes = holder == CertificateHolder::User || name.bytes().all(is_name);
    if name.is_empty() || name.starts_with('.') || !has_valid_bytes {
        return Err(AdminError::invalid(format!(
            "'{name}' is not a valid name; use letters, digits, -, _ and ."
        )));
    }
    let is_host = |host: &str| !host.is_empty() && host.bytes().all(is_name) && !is_reserved(host);
    let is_valid =
        |it: &&String| it.parse::<IpAddr>().is_ok() || is_host(it.strip_prefix("*.").unwrap_or(it));
    if let Some(wrong) = also.iter().find(|it| !is_valid(it)) {
        return Err(AdminError::invalid(format!(
            "'{wrong}' cannot be used in a certificate; specify an IP address or a host name, without \
             a port"
        )));
    }
    let directory = authority.join(name);
    if directory.join(CERTIFICATE).exists() {
        return Err(AdminError::invalid(format!(
            "{0} already contains a certificate; renew it with `quorate certs renew {0}`. To \
             replace it, move the directory aside first. The old certificate stays valid until you revoke it with \
             `quorate certs revoke`",
            directory.display()
        )));
    }
    let key = authority_key(authority)?;
    create_directory(&directory)?;
    write(&directory, AUTHORITY, &read_authority(authority, AUTHORITY)?)?;
    sign(key, &directory, (&owner, serial), also, ttl)?;
    Ok(Issued { directory, owner, serial })
}

/// Replaces the key and certificate in `directory`. Refuses a certificate that another authority issued. The new
/// certificate keeps the serial, so revoking it also revokes the versions from before the renewal. Without `ttl`,
/// it is valid for as long as the old one was. Returns that time.
pub fn renew(
    authority: &Path,
    directory: &Path,
    ttl: Option<Duration>,
) -> Result<Duration, AdminError> {
    let (owner, serial) =
        read_certificate(&directory.join(CERTIFICATE)).map_err(AdminError::invalid)?;
    let key = authority_key(authority)?;
    let ours = read_authority(authority, AUTHORITY)?;
    let trusted = fs::read_to_string(directory.join(AUTHORITY)).unwrap_or_default();
    let is_ours = match issuer_key_id(directory)? {
        Some(id) => id == self::authority()?.key_identifier(&key),
        // The certificate does not identify its issuer, so go by the authority that its directory trusts.
        None => trusted.trim() == ours.trim(),
    };
    if !is_ours {
        return Err(AdminError::invalid(format!(
            "cannot renew {}: the certificate authority in {} did not issue this certificate. Specify \
             the directory of its issuer with --authority, or create a new certificate with `quorate \
             certs issue`",
            directory.display(),
            authority.display()
        )));
    }
    let also = other_names(directory)?;
    let validity =
        *read_chain(directory)?.first().expect("it was read above").tbs_certificate().validity();
    let lasted = validity
        .not_after
        .to_unix_duration()
        .saturating_sub(validity.not_before.to_unix_duration());
    let ttl = ttl.unwrap_or(lasted.saturating_sub(BACKDATED));
    // While the authority is being rotated, the file also contains a second authority. Do not overwrite the file then,
    // because both must stay trusted.
    if !trusted.contains(ours.trim()) {
        write(directory, AUTHORITY, &ours)?;
    }
    sign(key, directory, (&owner, serial), &also, ttl).map(|()| ttl)
}

/// The identifier of the key that signed the certificate in `directory`, if the certificate includes one.
fn issuer_key_id(directory: &Path) -> Result<Option<Vec<u8>>, AdminError> {
    let chain = read_chain(directory)?;
    let extension = chain
        .first()
        .and_then(|it| it.tbs_certificate().get_extension::<AuthorityKeyIdentifier>().ok()?);
    Ok(extension.and_then(|(_, it)| it.key_identifier).map(|id| id.as_bytes().to_vec()))
}

fn read_chain(directory: &Path) -> Result<Vec<Certificate>, AdminError> {
    let text = fs::read(directory.join(CERTIFICATE)).map_err(AdminError::invalid)?;
    Certificate::load_pem_chain(&text).map_err(AdminError::invalid)
}

fn authority_key(authority: &Path) -> Result<KeyPair, AdminError> {
    KeyPair::from_pem(&read_authority(authority, AUTHORITY_KEY)?).map_err(AdminError::invalid)
}

/// Reads a file in the directory of an authority.
fn read_authority(authority: &Path, name: &str) -> Result<String, AdminError> {
    let path = authority.join(name);
    fs::read_to_string(&path).map_err(|error| {
        AdminError::invalid(format!(
            "cannot read {}: {error}; create a certificate authority with `quorate certs init`, or \
             specify its directory with --authority",
            path.display()
        ))
    })
}

/// Returns whether `name` is in Quorate's own domain. Such names are reserved because they identify the holder.
fn is_reserved(name: &str) -> bool {
    format!(".{}", name.to_ascii_lowercase()).ends_with(".quorate.internal")
}

/// Returns the additional host names and addresses of the certificate in `directory`. In the certificate, they are
/// listed after the holder's own name.
fn other_names(directory: &Path) -> Result<Vec<String>, AdminError> {
    let chain = read_chain(directory)?;
    let names =
        chain.first().and_then(|it| it.tbs_certificate().get_extension::<SubjectAltName>().ok()?);
    let names = names.into_iter().flat_map(|(_, names)| names.0).filter_map(|name| match name {
        GeneralName::DnsName(name) => Some(name.to_string()).filter(|it| !is_reserved(it)),
        GeneralName::IpAddress(bytes) => {
            let ipv4 = <[u8; 4]>::try_from(bytes.as_bytes()).map(IpAddr::from);
            let ip = ipv4.or_else(|_| <[u8; 16]>::try_from(bytes.as_bytes()).map(IpAddr::from));
            Some(ip.ok()?.to_string())
        }
        _ => None,
    });
    Ok(names.skip(1).collect())
}

fn random<const N: usize>() -> Result<[u8; N], AdminError> {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes)
        .map_err(|error| AdminError::unavailable(format!("cannot get random numbers: {error}")))?;
    Ok(bytes)
}

/// Writes a new key and certificate for a user, an observer or a machine.
fn sign(
    authority_key: KeyPair,
    directory: &Path,
    (owner, serial): (&Principal, Serial),
    also: &[String],
    ttl: Duration,
) -> Result<(), AdminError> {
    let issuer = Issuer::new(authority()?, authority_key);
    let name = name_of(directory)?;
    let names = match owner.name() {
        Some(user) => vec![dns_name_of(user)],
        None if *owner == Principal::Observer => {
            vec![OBSERVER_NAME.to_owned(), MACHINE_NAME.to_owned(), name.clone()]
        }
        // Browsers and etcd's clients check the host name or address that they connect to.
        None => vec![MACHINE_NAME.to_owned(), name.clone()],
    };
    let mut params =
        CertificateParams::new([&names, also].concat()).map_err(AdminError::invalid)?;
    params.distinguished_name.push(DnType::CommonName, name);
    // All authorities have the same name. OpenSSL needs this extension to pick the right one, and requires it in strict
    // mode.
    params.use_authority_key_identifier_extension = true;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    if owner.name().is_none() {
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
    }
    // Serial numbers must be unique within an authority, so each renewal appends four random bytes.
    let number = [&serial.0[..], &random::<4>()?].concat();
    params.serial_number = Some(SerialNumber::from(number));
    valid_for(&mut params, ttl);
    let key = new_key()?;
    let certificate = params.signed_by(&key, &issuer).map_err(AdminError::unavailable)?;
    // Write the certificate last: running processes reload when it changes, and need the new key by then.
    write(directory, KEY, &key.serialize_pem())?;
    write(directory, CERTIFICATE, &certificate.pem())
}

/// Returns the name of a directory, which may be given as `.` or `..`.
fn name_of(directory: &Path) -> Result<String, AdminError> {
    let path = directory.canonicalize().unwrap_or_default();
    let name = directory.file_name().or(path.file_name());
    let name = name.ok_or_else(|| {
        let shown = directory.display();
        AdminError::invalid(format!(
            "cannot derive a certificate name from the path {shown}; use another directory"
        ))
    })?;
    Ok(name.to_string_lossy().into_owned())
}

/// Returns the parameters for a certificate authority's own certificate.
fn authority() -> Result<CertificateParams, AdminError> {
    let mut params = CertificateParams::new([]).map_err(AdminError::unavailable)?;
    params.distinguished_name.push(DnType::CommonName, "Quorate cluster authority");
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(params)
}

fn valid_for(params: &mut CertificateParams, ttl: Duration) {
    let now = SystemTime::now();
    params.not_before = (now - BACKDATED).into();
    params.not_after = (now + ttl).into();
}

fn create_directory(path: &Path) -> Result<(), AdminError> {
    quorate_disk::make(path)
        .map_err(|error| AdminError::invalid(format!("cannot create {}: {error}", path.display())))
}

fn write(directory: &Path, name: &str, text: &str) -> Result<(), AdminError> {
    quorate_disk::replace(directory, name, text.as_bytes()).map_err(|error| {
        AdminError::invalid(format!("cannot write {}: {error}", directory.join(name).display()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: Duration = Duration::from_secs(24 * 3_600);

    #[test]
    fn a_renewed_certificate_keeps_its_owner_its_serial_and_its_ttl() {
        let dir = tempfile::tempdir().unwrap();
        let issued = |name: &str, client| {
            issue(
                dir.path(),
                name,
                &[],
                if client { CertificateHolder::User } else { CertificateHolder::Machine },
                DAY,
            )
        };
        init(dir.path()).unwrap();
        assert!(issued("Ann.B", true).unwrap_err().to_string().contains("not a valid name"));
        for (name, client) in [("ann", true), ("Machine.1", false)] {
            issued(name, client).unwrap();
            let directory = dir.path().join(name);
            let file = dir.path().join(name).join(CERTIFICATE);
            let text = fs::read(&file).unwrap();
            let first = read_certificate(&file).unwrap();
            assert_eq!(first.0.name().map(Name::as_str), client.then_some(name));
            assert_ne!(first.1.issued(), Timestamp(0));
            assert_eq!(renew(dir.path(), &directory, None).unwrap(), DAY);
            assert_ne!(fs::read(&file).unwrap(), text);
            assert_eq!(read_certificate(&file).unwrap(), first);
        }
    }

    #[test]
    fn more_names_survive_a_renewal_and_cannot_change_the_holder() {
        let dir = tempfile::tempdir().unwrap();
        init(dir.path()).unwrap();
        let also = ["*.db.example", "10.0.0.1", "::1"].map(String::from);
        let issued = issue(dir.path(), "db", &also, CertificateHolder::Machine, DAY).unwrap();
        renew(dir.path(), &issued.directory, Some(DAY)).unwrap();
        assert_eq!(other_names(&issued.directory).unwrap(), also);
        for wrong in ["root.user.quorate.internal", "*.quorate.internal", "db:4747", ""] {
            assert!(
                issue(dir.path(), "other", &[wrong.to_owned()], CertificateHolder::Observer, DAY)
                    .is_err(),
                "{wrong}"
            );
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

    #[test]
    fn only_the_issuer_renews_a_certificate_and_a_second_authority_stays_trusted() {
        let dir = tempfile::tempdir().unwrap();
        let [old, new] = ["old", "new"].map(|name| dir.path().join(name));
        init(&old).unwrap();
        init(&new).unwrap();
        // The certificate expires immediately.
        let directory =
            issue(&new, "db", &[], CertificateHolder::Machine, Duration::ZERO).unwrap().directory;
        let files =
            || [AUTHORITY, KEY, CERTIFICATE].map(|name| fs::read(directory.join(name)).unwrap());
        let both = [&old, &new].map(|it| read_authority(it, AUTHORITY).unwrap()).concat();
        fs::write(directory.join(AUTHORITY), &both).unwrap();
        let before = files();

        let refusal = renew(&old, &directory, Some(DAY)).unwrap_err().to_string();
        assert!(refusal.contains("--authority"), "{refusal}");
        assert_eq!(files(), before);

        renew(&new, &directory, Some(DAY)).unwrap();
        let [trusted, _, certificate] = files();
        assert_eq!(trusted, both.as_bytes());
        assert_ne!(certificate, before[2]);
    }
}
