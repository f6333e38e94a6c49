//! Tests of the MQTT port's own certificate and of a device authority, with `openssl` and `mosquitto_pub`.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::process::Command;
use std::time::{Duration, SystemTime};

use quorate_harness::attacks::web;
use quorate_harness::{
    Fleet, assert_frozen_metrics, free_address, free_pair, run_ok, stderr, succeeds, wait_until,
};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use serde_json::Value as Json;

const OWN: &str = "--mqtt-cert live/chain.pem --mqtt-key live/key.pem";
const MACHINE: &str = "--tls quorate-certs/machine";
const RSA: &str = "rsa:2048";
const ECDSA: &str = "ec -pkeyopt ec_paramgen_curve:P-256";

/// One machine, and a directory with certificates. The directory `live` has symbolic links, like that of certbot.
struct Site {
    fleet: Fleet,
    port: u16,
    http: String,
    /// The options with which the operator's commands log in.
    operator: &'static str,
}

impl Site {
    /// Creates the certificate `rsa` for the port.
    fn new() -> Self {
        let fleet = Fleet::new(1);
        let site = Self { fleet, port: free_pair(), http: free_address(), operator: "" };
        site.shell("mkdir live");
        site.issue_chain("rsa", RSA);
        site.link("chain", "rsa");
        site.link("key", "rsa");
        site
    }

    fn shell(&self, script: &str) {
        succeeds(Command::new("sh").args(["-ec", script]).current_dir(self.fleet.dir()));
    }

    /// Creates `NAME-key.pem`, and `NAME-chain.pem` with an intermediate certificate. Clients trust `NAME-root.pem`.
    fn issue_chain(&self, name: &str, key: &str) {
        let new = format!("openssl req -x509 -nodes -days 90 -newkey {key}");
        self.shell(&format!(
            "{new} -subj /CN={name}-root -keyout root.key -out {name}-root.pem
            {new} -subj /CN=middle -CA {name}-root.pem -CAkey root.key \
                -keyout middle.key -out middle.pem
            {new} -subj /CN=broker -CA middle.pem -CAkey middle.key \
                -addext subjectAltName=IP:127.0.0.1 -keyout {name}-key.pem -out leaf.pem
            cat leaf.pem middle.pem > {name}-chain.pem"
        ));
    }

    /// Atomically points `live/PART.pem` at `NAME-PART.pem`.
    fn link(&self, part: &str, name: &str) {
        let live = self.fleet.dir().join("live");
        symlink(format!("../{name}-{part}.pem"), live.join("new")).unwrap();
        fs::rename(live.join("new"), live.join(format!("{part}.pem"))).unwrap();
    }

    fn start(&mut self, options: &str) {
        // Without TLS, this form of the loopback address would need --insecure.
        let mqtt = format!("[::ffff:127.0.0.1]:{}", self.port);
        let all = format!("--mqtt {mqtt} --http {} {OWN} {options}", self.http);
        self.fleet.start(0, 1, &words(&all));
        let status = format!("status {}", self.operator);
        wait_until("it is available", || self.fleet.run(&words(&status)).status.success());
    }

    /// Starts the machine with the cluster's TLS, access control, and the device authority in `devices.pem`.
    fn start_with_both_authorities(&mut self) {
        for command in ["certs init", "certs issue machine", "certs issue --client root alice"] {
            run_ok(self.fleet.dir(), &words(command));
        }
        self.operator = MACHINE;
        self.start(&format!("{MACHINE} --mqtt-ca devices.pem"));
        self.run("user add root --certificate");
    }

    #[track_caller]
    fn run(&self, command: &str) -> String {
        self.fleet.run_ok(&words(&format!("{command} {}", self.operator)))
    }

    /// Returns whether `mosquitto_pub` can store a retained message with these options.
    fn publishes(&self, topic: &str, options: &str) -> bool {
        let payload = format!("{:?}", SystemTime::now());
        let mut publish = Command::new("mosquitto_pub");
        publish.args(words(&format!("-h 127.0.0.1 -p {} -q 1 -r -t {topic} {options}", self.port)));
        publish.args(["-m", &payload]).current_dir(self.fleet.dir()).output().unwrap();
        let stored = self.fleet.run(&words(&format!("read mqtt/{topic} {}", self.operator)));
        stored.stdout.starts_with(payload.as_bytes())
    }

    /// Like [`publishes`](Self::publishes), with the client certificate `NAME.pem`.
    fn publishes_with(&self, name: &str, topic: &str) -> bool {
        self.publishes(topic, &format!("--cafile rsa-root.pem --cert {name}.pem --key {name}.key"))
    }

    fn wait_for_log(&self, text: &str) {
        wait_until(text, || self.fleet.log(0).contains(text));
    }

    /// Creates a certificate authority, and writes its certificate to `NAME.pem`.
    fn new_authority(&self, name: &str) -> Issuer<'static, KeyPair> {
        let mut params = CertificateParams::new([]).unwrap();
        params.distinguished_name.push(DnType::CommonName, "devices");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().unwrap();
        self.write_pair(name, &params.self_signed(&key).unwrap(), &key);
        Issuer::new(params, key)
    }

    fn issue(&self, name: &str, params: &CertificateParams, issuer: &Issuer<'_, KeyPair>) {
        let key = KeyPair::generate().unwrap();
        self.write_pair(name, &params.signed_by(&key, issuer).unwrap(), &key);
    }

    fn write_pair(&self, name: &str, certificate: &rcgen::Certificate, key: &KeyPair) {
        fs::write(self.fleet.dir().join(format!("{name}.pem")), certificate.pem()).unwrap();
        fs::write(self.fleet.dir().join(format!("{name}.key")), key.serialize_pem()).unwrap();
    }
}

fn words(text: &str) -> Vec<&str> {
    text.split_whitespace().collect()
}

/// The parameters of a client certificate that has been valid for many years.
fn client(common_name: &str, dns_names: &[&str]) -> CertificateParams {
    let dns_names: Vec<_> = dns_names.iter().map(|name| (*name).to_owned()).collect();
    let mut params = CertificateParams::new(dns_names).unwrap();
    params.distinguished_name.push(DnType::CommonName, common_name);
    params
}

#[test]
fn the_port_reloads_its_certificate_and_keeps_the_old_one_while_the_files_are_broken() {
    let mut site = Site::new();
    site.issue_chain("ecdsa", ECDSA);
    site.start("");
    let added: Json = serde_json::from_str(&site.run("device add lamp --json")).unwrap();
    let login = format!("-u lamp -P {}", added["password"].as_str().unwrap());
    let is_trusted_by =
        |name: &str| site.publishes("lamp/on", &format!("--cafile {name}-root.pem {login}"));
    assert!(is_trusted_by("rsa") && !is_trusted_by("ecdsa"));
    assert!(!site.publishes("lamp/on", "--cafile rsa-root.pem"), "the port requires a login");

    site.link("chain", "ecdsa");
    site.wait_for_log(
        "keeps its old certificate: cannot use --mqtt-key live/key.pem: the key does",
    );
    assert!(is_trusted_by("rsa"));

    site.shell("head -c -100 ecdsa-chain.pem > half-chain.pem");
    site.link("chain", "half");
    site.link("key", "ecdsa");
    site.wait_for_log("cannot use --mqtt-cert live/chain.pem: the file is incomplete");
    assert!(is_trusted_by("rsa"));

    site.link("chain", "ecdsa");
    site.wait_for_log("the --mqtt port has reloaded its certificate files");
    assert!(is_trusted_by("ecdsa") && !is_trusted_by("rsa"));

    let (_, metrics) = web::get(&site.http, "/metrics", "");
    assert_frozen_metrics(&metrics, "mqtt");
    let name = "quorate_mqtt_certificate_valid_seconds ";
    let valid_s = metrics.lines().find_map(|line| line.strip_prefix(name)?.parse::<u64>().ok());
    assert_eq!(valid_s.unwrap().div_ceil(24 * 3_600), 90);
}

#[test]
fn a_machine_does_not_start_with_unusable_files_and_names_the_fix() {
    let site = Site::new();
    site.shell("cp rsa-key.pem open.pem");
    fs::set_permissions(site.fleet.dir().join("open.pem"), fs::Permissions::from_mode(0o644))
        .unwrap();
    for (options, expected) in [
        ("--mqtt-cert rsa-chain.pem", "--mqtt-key <FILE>"),
        ("--mqtt-ca rsa-root.pem", "--mqtt-cert <FILE>"),
        ("--mqtt-cert none.pem --mqtt-key rsa-key.pem", "--mqtt-cert none.pem: No such file"),
        ("--mqtt-cert rsa-key.pem --mqtt-key rsa-chain.pem", "contains no certificate"),
        ("--mqtt-cert rsa-chain.pem --mqtt-key root.key", "does not belong to the first"),
        ("--mqtt-cert rsa-chain.pem --mqtt-key open.pem", "chmod 600"),
        (&format!("{OWN} --mqtt-ca root.key"), "--mqtt-ca root.key: the file contains no"),
    ] {
        let address = &site.fleet.addresses[0];
        let serve = format!("serve --cluster {address} --listen {address} --data data");
        let output = site.fleet.run(&words(&format!("{serve} --mqtt {} {options}", site.port)));
        assert!(!output.status.success() && stderr(&output).contains(expected), "{output:?}");
    }
}

#[test]
fn a_certificate_of_the_device_authority_logs_in_only_as_the_ordinary_user_that_it_names() {
    let mut site = Site::new();
    let authority = site.new_authority("devices");
    site.start_with_both_authorities();
    for command in
        ["device add lamp", "device add alice", "device add boss", "user grant boss root"]
    {
        site.run(command);
    }
    for (dns_names, case) in [
        (&[][..], "only a common name"),
        (&["machine.quorate.internal"], "a machine's name"),
        (&["observer.quorate.internal"], "an observer's name"),
        (&["root.user.quorate.internal"], "root's name"),
    ] {
        site.issue("lamp", &client("lamp", dns_names), &authority);
        assert!(site.publishes_with("lamp", "lamp/on"), "{case}");
        assert!(!site.publishes_with("lamp", "alice/on"), "{case}");
    }
    for name in ["root", "quorate-observer", "boss", "unknown"] {
        site.issue(name, &client(name, &[]), &authority);
        assert!(!site.publishes_with(name, &format!("{name}/on")), "{name}");
    }
    site.wait_for_log("names the user boss, which is an administrator");
    site.wait_for_log("run `quorate device add unknown`");
    site.issue("forged", &client("lamp", &[]), &site.new_authority("impostor"));
    assert!(!site.publishes_with("forged", "lamp/on"));

    // The cluster's certificates keep their meaning, and can still be revoked.
    let of_cluster = |user: &str, topic| {
        let dir = format!("quorate-certs/{user}");
        let options = format!("--cafile rsa-root.pem --cert {dir}/cert.pem --key {dir}/key.pem");
        site.publishes(topic, &options)
    };
    assert!(of_cluster("root", "lamp/on"));
    assert!(of_cluster("alice", "alice/on") && !of_cluster("alice", "lamp/on"));
    site.run("certs revoke quorate-certs/alice");
    assert!(!of_cluster("alice", "alice/on"));
}

#[test]
fn removing_a_device_revokes_its_certificate_even_if_the_device_is_added_again() {
    let mut site = Site::new();
    let authority = site.new_authority("devices");
    site.start("--mqtt-ca devices.pem");
    site.issue("old", &client("lamp", &[]), &authority);
    assert!(!site.publishes_with("old", "lamp/on"), "the user must exist");
    site.run("device add lamp");
    assert!(site.publishes_with("old", "lamp/on"));

    site.run("device remove lamp");
    let mut renewed = client("lamp", &[]);
    // Certificates have whole seconds.
    renewed.not_before = (SystemTime::now() + Duration::from_secs(1)).into();
    assert!(!site.publishes_with("old", "lamp/on"));
    site.run("device add lamp");
    site.issue("new", &renewed, &authority);
    wait_until("the new certificate is valid", || site.publishes_with("new", "lamp/on"));
    assert!(!site.publishes_with("old", "lamp/on"));
    site.wait_for_log("were revoked after this one became valid");
}

/// Mosquitto's manual creates certificates with these commands. Before OpenSSL 3.2, the results have X.509 version 1.
#[test]
fn certificates_from_the_commands_in_mosquittos_manual_work_with_both_versions_of_tls() {
    let mut site = Site::new();
    for name in ["devices", "impostor"] {
        site.shell(&format!(
            "openssl req -x509 -nodes -newkey {RSA} -subj /CN=ca -keyout {name}.key -out {name}.pem"
        ));
    }
    for (name, common_name, key, authority, days) in [
        ("broker", "127.0.0.1", RSA, "devices", 1),
        ("with-rsa", "lamp", RSA, "devices", 1),
        ("with-ecdsa", "lamp", ECDSA, "devices", 1),
        ("forged", "lamp", ECDSA, "impostor", 1),
        ("expired", "lamp", ECDSA, "devices", 0),
    ] {
        site.shell(&format!(
            "openssl req -new -nodes -newkey {key} -subj /O=Home/CN={common_name} -keyout {name}.key |
            openssl x509 -req -CA {authority}.pem -CAkey {authority}.key -days {days} -out {name}.pem"
        ));
    }
    site.shell("ln -sf ../broker.pem live/chain.pem; ln -sf ../broker.key live/key.pem");
    site.start("--mqtt-ca devices.pem");
    site.run("device add lamp");
    // The option --tls-version of mosquitto_pub sets only the lowest version, so use OpenSSL's client.
    let is_accepted = |name: &str, version: &str| {
        let connect_and_leave = r"\020\015\0\4MQTT\4\2\0\0\0\1c\340\0";
        let script = format!(
            "printf '{connect_and_leave}' | openssl s_client -quiet -{version} \
             -connect 127.0.0.1:{} -cert {name}.pem -key {name}.key",
            site.port
        );
        let mut shell = Command::new("sh");
        let output = shell.args(["-c", &script]).current_dir(site.fleet.dir()).output().unwrap();
        output.stdout.starts_with(b"\x20\x02\0\0")
    };
    for version in ["tls1_2", "tls1_3"] {
        assert!(
            is_accepted("with-rsa", version) && is_accepted("with-ecdsa", version),
            "{version}"
        );
        assert!(!is_accepted("forged", version), "{version}");
        wait_until("the certificate has expired", || !is_accepted("expired", version));
    }
    assert!(
        site.publishes("lamp/on", "--cafile devices.pem --cert with-rsa.pem --key with-rsa.key")
    );
}
