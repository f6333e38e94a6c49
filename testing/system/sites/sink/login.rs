//! Passwords and TLS.

use std::os::unix::fs::PermissionsExt as _;

use quorate_harness::stderr;

use super::site::Site;

const RULES: &str =
    "host all postgres 127.0.0.1/32 trust\nhostssl all sink 127.0.0.1/32 scram-sha-256\n";

#[test]
fn a_sink_logs_in_over_tls_with_a_password_that_is_no_argument() {
    let mut site = Site::start();
    let dir = site.fleet.dir().to_owned();
    let authority = |name: &str| {
        let mut params = rcgen::CertificateParams::default();
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        params.distinguished_name.push(rcgen::DnType::CommonName, name);
        let issuer =
            rcgen::CertifiedIssuer::self_signed(params, rcgen::KeyPair::generate().unwrap())
                .unwrap();
        std::fs::write(dir.join(name), issuer.pem()).unwrap();
        issuer
    };
    authority("other.pem");
    let key = rcgen::KeyPair::generate().unwrap();
    let params = rcgen::CertificateParams::new(["localhost".to_owned()]).unwrap();
    let certificate = params.signed_by(&key, &authority("ca.pem")).unwrap();
    site.postgres.query("CREATE ROLE sink LOGIN SUPERUSER PASSWORD 'hunter2'");
    site.postgres.write_file("server.crt", &certificate.pem());
    site.postgres.write_file("server.key", &key.serialize_pem());
    site.postgres.write_file("pg_hba.conf", RULES);
    site.postgres.write_file("postgresql.auto.conf", "ssl = on\n");
    site.postgres.kill();
    site.postgres.restart();

    let port = site.postgres.port;
    for (name, mode) in [("private", 0o600), ("public", 0o644)] {
        std::fs::write(dir.join(name), format!("*:1:*:*:no\nlocalhost:{port}:*:sink:hunter2\n"))
            .unwrap();
        std::fs::set_permissions(dir.join(name), std::fs::Permissions::from_mode(mode)).unwrap();
    }
    let password = ("PGPASSWORD", "hunter2");
    let table = [
        ("sink@localhost", "sslrootcert=ca.pem", password, 0, "caught up"),
        ("sink@localhost", "", ("PGPASSFILE", "private"), 0, "caught up"),
        ("sink@127.0.0.1", "sslmode=verify-ca&sslrootcert=ca.pem", password, 0, "caught up"),
        ("sink@127.0.0.1", "sslrootcert=ca.pem", password, 3, "not valid for name"),
        (
            "sink@localhost",
            "sslmode=require&sslrootcert=other.pem",
            password,
            3,
            "sslrootcert=FILE",
        ),
        ("sink@localhost", "sslmode=disable", password, 3, "no encryption"),
        ("sink@localhost", "", ("PGPASSWORD", "wrong"), 3, "PGPASSFILE"),
        ("sink@localhost", "", ("PGPASSWORD", ""), 3, "requires a password"),
        ("sink@localhost", "", ("PGPASSFILE", "public"), 2, "chmod"),
        ("sink:hunter2@localhost", "", password, 2, "the URL contains a password"),
        (
            "sink@localhost",
            "",
            ("QUORATE_FILL_FROM", "postgres://a:hunter2@b/c"),
            2,
            "--fill-from: the URL contains",
        ),
    ];
    for (login, query, (variable, value), code, text) in table {
        let url = format!("postgres://{login}:{port}/postgres?{query}");
        let output = site.sink(&url, &["--once"]).env(variable, value).output().unwrap();
        let said = stderr(&output);
        assert_eq!(output.status.code(), Some(code), "{url}: {said}");
        assert!(said.contains(text) && !said.contains("hunter2"), "{url}: {said}");
    }
}
