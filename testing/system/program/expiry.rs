//! Certificates that expire while they are in use.

use std::hash::{BuildHasher as _, RandomState};
use std::path::Path;
use std::time::{Duration, SystemTime};

use quorate_client::router::{Credentials, Tls};
use quorate_harness::{
    Fleet, TIMEOUT, connect_as, free_address, run_ok, stderr, stdout, wait_until,
};
use quorate_transport::tls::{MACHINE_NAME, USER_SUFFIX};
use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose, Issuer, KeyPair};

use super::http::get;

/// Writes a certificate of this authority into a directory. It has this DNS name, and expires at `end`.
pub(crate) fn issue_until(authority: &Path, directory: &Path, name: &str, end: SystemTime) {
    let read = |name: &str| std::fs::read_to_string(authority.join(name)).unwrap();
    let mut of_authority = CertificateParams::new([]).unwrap();
    of_authority.distinguished_name.push(DnType::CommonName, "Quorate cluster authority");
    let issuer = Issuer::new(of_authority, KeyPair::from_pem(&read("ca-key.pem")).unwrap());
    let mut params = CertificateParams::new([name.to_owned()]).unwrap();
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ClientAuth, ExtendedKeyUsagePurpose::ServerAuth];
    params.not_before = (SystemTime::now() - Duration::from_secs(7_200)).into();
    params.not_after = end.into();
    // A random serial of another tool can begin with the same byte as Quorate's own.
    let serial = format!("Q{:015x}", RandomState::new().hash_one(name) >> 4);
    params.serial_number = Some(serial.into_bytes().into());
    let key = KeyPair::generate().unwrap();
    let certificate = params.signed_by(&key, &issuer).unwrap();
    std::fs::create_dir_all(directory).unwrap();
    std::fs::copy(authority.join("ca.pem"), directory.join("ca.pem")).unwrap();
    std::fs::write(directory.join("key.pem"), key.serialize_pem()).unwrap();
    let mode = std::os::unix::fs::PermissionsExt::from_mode(0o600);
    std::fs::set_permissions(directory.join("key.pem"), mode).unwrap();
    std::fs::write(directory.join("cert.pem"), certificate.pem()).unwrap();
}

/// Machines with a certificate each, and the address of the first one's HTTP port.
fn start(machines: usize) -> (Fleet, String) {
    let mut fleet = Fleet::new(machines);
    let http = free_address();
    run_ok(fleet.dir(), &["certs", "init"]);
    run_ok(fleet.dir(), &["certs", "issue", "--client", "root"]);
    for machine in 0..machines {
        run_ok(fleet.dir(), &["certs", "issue", &format!("m{machine}")]);
        let args = ["--tls", &format!("quorate-certs/m{machine}"), "--http", &http];
        fleet.start(machine, machines, &args[..if machine == 0 { 4 } else { 2 }]);
    }
    wait_until("it is ready", || {
        fleet.run(&["status", "--tls", "quorate-certs/root"]).status.success()
    });
    (fleet, http)
}

#[tokio::test]
async fn a_connection_ends_with_the_certificate_of_its_user() {
    let (fleet, _) = start(1);
    fleet.run_ok(&["auth", "disable", "--tls", "quorate-certs/root"]);
    let authority = fleet.dir().join("quorate-certs");
    let directory = fleet.dir().join("ann");
    let end = SystemTime::now() + Duration::from_secs(8);
    issue_until(&authority, &directory, &format!("ann{USER_SUFFIX}"), end);
    let credentials =
        Credentials { tls: Some(Tls::open(&directory).unwrap()), ..Credentials::default() };
    let client = connect_as(&fleet.addresses, credentials).await.unwrap();
    client.write("k", "v").await.unwrap();
    let client = client.with_timeout(Duration::from_secs(2));
    while client.read("k").await.is_ok() {
        assert!(SystemTime::now() < end + TIMEOUT, "it still reads");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

#[test]
fn an_expired_machine_is_not_ready_and_doctor_suggests_no_recovery() {
    let (mut fleet, http) = start(3);
    let authority = fleet.dir().join("quorate-certs");
    let past = SystemTime::now() - Duration::from_secs(60);
    issue_until(&authority, &authority.join("m0"), MACHINE_NAME, past);
    let ready = get(&http, "/readyz");
    assert!(ready.contains("certificate has expired"), "{ready}");
    assert!(!ready.contains("certs renew"), "Quorate has not issued this certificate: {ready}");

    assert!(get(&http, "/healthz").contains("200 OK"), "a restart would not help");

    // On another machine, its own address is enough to learn that the first one is running.
    wait_until("the machine is reported as rejected", || {
        let args = ["status", "--tls", "quorate-certs/root", "--server", &fleet.addresses[1]];
        stdout(&fleet.run(&args)).contains("[machine_rejected]")
    });

    // Expire a second certificate. Clients can then reach only one machine, which has no majority.
    issue_until(&authority, &authority.join("m1"), MACHINE_NAME, past);
    fleet.kill(2);
    fleet.start(2, 3, &["--tls", "quorate-certs/m2"]);
    wait_until("doctor reaches the last machine", || {
        let output = fleet.run(&["doctor", "--tls", "quorate-certs/root"]);
        let said = stdout(&output) + &stderr(&output);
        assert!(!said.contains("quorate recover"), "{said}");
        said.contains("the registry has no leader") && said.contains("from its issuer")
    });

    // All machines are still running, so `doctor` must not suggest starting them.
    issue_until(&authority, &authority.join("m2"), MACHINE_NAME, past);
    wait_until("doctor blames only the certificates", || {
        let said = stdout(&fleet.run(&["doctor", "--tls", "quorate-certs/root"]));
        said.contains("no server answers") && said.contains("expired") && !said.contains("start ")
    });
}
