//! TLS, users and roles, against a real process.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use quorate_client::router::command::{Command, Get, Operation, OperationResult, Range, Txn};
use quorate_client::router::{Changes, Credentials, Denial, Login, ReadOptions, Refused, Tls};
use quorate_client::{Error, Revision};
use quorate_harness::{
    Fleet, assert_frozen_metrics, free_pair, quorate, run_ok, stderr, stdout, wait_until,
};
use quorate_protocol::entry_id::Promise;
use quorate_protocol::ids::{ClusterId, Epoch, NodeId};
use quorate_protocol::rpc::heartbeat::{HeartbeatRequest, HeartbeatResponse};
use quorate_protocol::rpc::kv::{Change, KvRequest, KvResponse};
use quorate_protocol::rpc::registry::{RegistryError, RegistryRequest, RegistryResponse};
use quorate_transport::admission::limits::HTTP_PORT;
use quorate_transport::admission::table::pool;
use quorate_transport::listen::port::Visitor;
use quorate_transport::tls::MACHINE_NAME;
use quorate_transport::wire::hello::HELLO_TIMEOUT_MS;
use quorate_transport::{ConnectError, Hello, KnownCluster, Link, Service, connect};
use rustix::process::{Resource, Rlimit, setrlimit};

use super::expiry::issue_until;

const TIMEOUT: Duration = Duration::from_secs(10);

/// A cluster of one machine, with TLS.
struct Machine {
    fleet: Fleet,
    server: String,
}

impl Machine {
    fn start() -> Self {
        let mut fleet = Fleet::new(1);
        run_ok(fleet.dir(), &["certs", "init"]);
        run_ok(fleet.dir(), &["certs", "issue", "machine"]);
        run_ok(fleet.dir(), &["certs", "issue", "--client", "root", "alice"]);
        let server = fleet.addresses[0].clone();
        let args = ["serve", "--cluster", &server, "--tls", "quorate-certs/machine"];
        fleet.start_command(0, &mut quorate(fleet.dir(), &args));
        let machine = Self { fleet, server };
        wait_until("it serves", || machine.run("machine", &["read", "k"]).status.code() == Some(1));
        machine
    }

    fn path(&self) -> &Path {
        self.fleet.dir()
    }

    fn log(&self) -> String {
        self.fleet.log(0)
    }

    /// Waits until the audit log has `count` lines with this text.
    #[track_caller]
    fn wait_for_audit(&self, text: &str, count: usize) {
        let is_it = |line: &&str| line.contains("quorate::audit") && line.contains(text);
        wait_until(text, || self.log().lines().filter(is_it).count() >= count);
    }

    /// Runs `quorate` with the certificate of `who`.
    fn run(&self, who: &str, args: &[&str]) -> std::process::Output {
        let tls = format!("quorate-certs/{who}");
        let secure = ["--server", &self.server, "--tls", &tls];
        quorate(self.path(), &[args, &secure].concat()).output().unwrap()
    }

    #[track_caller]
    fn run_ok(&self, who: &str, args: &[&str]) -> String {
        let output = self.run(who, args);
        assert!(output.status.success(), "{args:?}: {}", stderr(&output));
        stdout(&output)
    }

    /// Adds the user root, and the user alice with all permissions on the prefix `app/`.
    fn add_users(&self) {
        for args in [
            &["user", "add", "root", "--certificate"][..],
            &["user", "add", "alice", "--certificate"],
            &["role", "allow", "app", "app/"],
            &["user", "grant", "alice", "app"],
        ] {
            self.run_ok("machine", args);
        }
    }

    fn credentials(&self, who: &str) -> Credentials {
        let tls = Tls::open(&self.path().join("quorate-certs").join(who)).unwrap();
        Credentials { tls: Some(tls), ..Credentials::default() }
    }

    fn node(&self) -> String {
        let (host, port) = self.server.rsplit_once(':').unwrap();
        format!("{host}:{}", port.parse::<u16>().unwrap() + 1)
    }
}

/// Creates a directory with an expired certificate of this authority.
fn expired(authority: &Path, directory: &Path) {
    issue_until(authority, directory, MACHINE_NAME, SystemTime::now() - Duration::from_secs(3_600));
}

#[test]
fn without_a_certificate_of_the_cluster_nobody_gets_in() {
    let machine = Machine::start();
    let dir = machine.path();
    let certs = dir.join("quorate-certs");
    run_ok(dir, &["certs", "init", "--authority", "others"]);
    run_ok(dir, &["certs", "issue", "machine", "--authority", "others"]);
    // This client trusts the right authority, but has a certificate from another one.
    std::fs::create_dir(certs.join("foreign")).unwrap();
    std::fs::copy(certs.join("ca.pem"), certs.join("foreign/ca.pem")).unwrap();
    for name in ["cert.pem", "key.pem"] {
        std::fs::copy(dir.join("others/machine").join(name), certs.join("foreign").join(name))
            .unwrap();
    }
    std::fs::create_dir(certs.join("nothing")).unwrap();
    std::fs::copy(certs.join("ca.pem"), certs.join("nothing/ca.pem")).unwrap();
    expired(&certs, &certs.join("expired"));
    for (who, code, why) in [
        ("../others/machine", 5, "another certificate authority"),
        ("foreign", 5, "another certificate authority"),
        ("expired", 5, "expired"),
        ("nothing", 3, "this cluster requires a login; use --user NAME"),
    ] {
        let output = machine.run(who, &["read", "k", "--timeout", "2s"]);
        assert_eq!(output.status.code(), Some(code), "{who}");
        assert!(stderr(&output).contains(why), "{who}: {}", stderr(&output));
    }
    let plain = ["read", "k", "--timeout", "2s", "--server", &machine.server];
    let output = quorate(dir, &plain).output().unwrap();
    assert_eq!(output.status.code(), Some(5));
    assert!(stderr(&output).contains("it requires TLS"), "{}", stderr(&output));
    for why in [
        "this process's certificate was issued by another",
        "the peer's certificate was issued by another",
        "the peer's certificate has expired",
        "a client has not logged in",
        "the peer does not use TLS",
    ] {
        machine.wait_for_audit(why, 1);
    }
    machine.run_ok("machine", &["write", "k", "v"]);
}

#[test]
fn a_client_with_tls_is_told_that_a_machine_has_none() {
    let secured = Machine::start();
    let plain = Fleet::founded(1);
    let read = ["read", "k", "--tls", "quorate-certs/machine", "--server", &plain.addresses[0]];
    let output = quorate(secured.path(), &read).output().unwrap();
    assert_eq!(output.status.code(), Some(5));
    assert!(stderr(&output).contains("the peer does not use TLS"), "{}", stderr(&output));
}

#[test]
fn garbage_and_replayed_handshakes_do_nothing() {
    let machine = Machine::start();
    // Records everything that a client sends during one call.
    let proxy = TcpListener::bind("127.0.0.1:0").unwrap();
    let at = proxy.local_addr().unwrap().to_string();
    let node = machine.node();
    let recorder = std::thread::spawn(move || {
        let (mut client, _) = proxy.accept().unwrap();
        let mut server = TcpStream::connect(node).unwrap();
        let mut back = server.try_clone().unwrap();
        let mut to_client = client.try_clone().unwrap();
        let answers = std::thread::spawn(move || std::io::copy(&mut back, &mut to_client));
        let mut sent = Vec::new();
        let mut part = [0; 4_096];
        while let Ok(read @ 1..) = client.read(&mut part) {
            sent.extend_from_slice(&part[..read]);
            server.write_all(&part[..read]).unwrap();
        }
        let _ = server.shutdown(Shutdown::Both);
        let _ = answers.join();
        sent
    });
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let known = KnownCluster::with_credentials(machine.credentials("machine"));
        let link = Link::<KvRequest, KvResponse>::new(at, Service::Kv, known);
        link.call(KvRequest::Status {}, TIMEOUT).await.unwrap();
    });
    drop(runtime);
    let sent = recorder.join().unwrap();
    assert!(sent.len() > 500, "{} bytes", sent.len());
    let garbage = vec![0x16; 1 << 20];
    for bytes in [&sent[..], &garbage, b"QUORATE\n", &[0x16, 3, 1, 0xff, 0xff], b""] {
        let mut stream = TcpStream::connect(machine.node()).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        // The server may close the connection early.
        let _ = stream.write_all(bytes);
        let mut answer = Vec::new();
        let ended = stream.read_to_end(&mut answer);
        assert!(ended.is_ok() || answer.is_empty(), "it waits for more than {} bytes", bytes.len());
        // The server must send no more than its half of a TLS handshake.
        assert!(answer.len() < 4_096, "{} bytes", answer.len());
        // The rejection must be logged even though the test keeps the connection open.
        machine.wait_for_audit(&format!("address={} ", stream.local_addr().unwrap()), 1);
    }
    machine.run_ok("machine", &["write", "k", "v"]);
}

/// Makes the pools of this process and its children small enough to fill within the timeout of a handshake.
fn limit_files() {
    let files = Some(2_048);
    setrlimit(Resource::Nofile, Rlimit { current: files, maximum: files }).unwrap();
}

/// Opens more connections than the limit on concurrent handshakes from another address, and sends nothing.
fn silent_connections(address: &str) -> Vec<TcpStream> {
    let open = |_| {
        let socket =
            socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
        socket.bind(&std::net::SocketAddr::from(([127, 0, 0, 2], 0)).into()).unwrap();
        socket.connect(&address.parse::<std::net::SocketAddr>().unwrap().into()).unwrap();
        socket.into()
    };
    (0..=pool().usage().limits.handshakes_beside(0)).map(open).collect()
}

#[test]
fn silent_connections_lock_nobody_out() {
    limit_files();
    let machine = Machine::start();
    let _silent = [machine.server.clone(), machine.node()].map(|at| silent_connections(&at));
    machine.run_ok("machine", &["write", "k", "v"]);
    machine.wait_for_audit("handshakes are in progress address=127.0.0.2:", 1);
}

/// Runs the accept code of the HTTP and etcd ports inside the test process, because a real machine does not use TLS for
/// these ports on loopback.
#[tokio::test]
async fn silent_connections_lock_nobody_out_of_http_and_etcd() {
    limit_files();
    let machine = Machine::start();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let (accepted, mut peers) = tokio::sync::mpsc::unbounded_channel();
    let serve = move |_, visitor: Arc<Visitor>| {
        accepted.send(visitor.principal.to_string()).unwrap();
        async {}
    };
    tokio::spawn(quorate_transport::listen::port::serve_each(
        listener,
        machine
            .credentials("machine")
            .tls
            .map(quorate_transport::listen::certificate::PortTls::Cluster)
            .zip(Some(quorate_transport::tls::Audience::Web)),
        &HTTP_PORT,
        serve,
    ));
    let at = address.clone();
    let silent = tokio::task::spawn_blocking(move || silent_connections(&at)).await.unwrap();
    let known = KnownCluster::with_credentials(machine.credentials("alice"));
    let hello = Hello::new(Service::Kv, ClusterId::default());
    // Nothing responds to the hello. Only the preceding TLS handshake matters.
    let _ = connect::<KvRequest, KvResponse>(&address, hello, &known, TIMEOUT).await;
    assert_eq!(peers.try_recv(), Ok("user alice".to_owned()));
    let newest = &silent[silent.len() / 2];
    newest.set_nonblocking(true).unwrap();
    assert!(newest.peek(&mut [0]).is_err(), "alice had to wait for the timeout of the others");

    // The handshakes of a crowd take turns, so each of them can last longer than a hello may.
    tokio::time::sleep(Duration::from_millis(HELLO_TIMEOUT_MS + 500)).await;
    assert!(newest.peek(&mut [0]).is_err(), "a slow handshake was closed");
}

#[tokio::test]
async fn a_connection_closed_in_the_handshake_is_no_rejection() {
    let machine = Machine::start();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let at = listener.local_addr().unwrap().to_string();
    let closing = std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        stream.shutdown(std::net::Shutdown::Write).unwrap();
        std::io::copy(&mut stream, &mut std::io::sink()).unwrap();
        listener
    });
    let known = KnownCluster::with_credentials(machine.credentials("machine"));
    let hello = Hello::new(Service::Kv, ClusterId::default());
    let dialed = connect::<KvRequest, KvResponse>(&at, hello, &known, TIMEOUT).await;
    let error = dialed.map(drop).unwrap_err();
    assert!(!error.is_rejection(), "{error}");
    // An overloaded port closes connections like this. The client must not open a second connection, which would abort
    // another client's handshake.
    let listener = closing.join().unwrap();
    listener.set_nonblocking(true).unwrap();
    assert!(listener.accept().is_err());
}

#[tokio::test]
async fn a_users_certificate_is_not_that_of_a_node() {
    let machine = Machine::start();
    let known = || KnownCluster::with_credentials(machine.credentials("alice"));
    let store = Link::<KvRequest, KvResponse>::new(machine.node(), Service::Kv, known());
    let status = store.call(KvRequest::Status {}, TIMEOUT).await.unwrap();
    let KvResponse::Status(status) = status else { panic!("no status") };
    for service in [Service::Heartbeat, Service::Replica, Service::Appoint, Service::Bulk] {
        let hello = Hello::new(service, status.cluster.unwrap()).with_disk(status.disk_id);
        let node = machine.node();
        let known = known();
        let dialed = connect::<HeartbeatRequest, HeartbeatResponse>(&node, hello, &known, TIMEOUT);
        let error = dialed.await.map(drop).unwrap_err();
        assert!(error.to_string().contains("only to machines"), "{error}");
    }
    machine.wait_for_audit("the peer has no machine certificate", 4);

    let registry = Link::<RegistryRequest, RegistryResponse>::new(
        machine.server.clone(),
        Service::Registry,
        known(),
    );
    let view = Promise { epoch: Epoch(1), coordinator: NodeId(1) };
    let answer = registry.call(RegistryRequest::Progress { view }, TIMEOUT).await.unwrap();
    let RegistryResponse::Progress(Err(RegistryError::Denied { .. })) = answer else {
        panic!("{answer:?}")
    };
    machine.wait_for_audit("denied a call to the registry", 1);
}

#[tokio::test]
async fn a_wrong_password_a_thousand_times_harms_nobody() {
    let machine = Machine::start();
    let mut add = quorate(machine.path(), &["user", "add", "root", "--server", &machine.server]);
    let add = add.env("QUORATE_NEW_PASSWORD", "right").env("QUORATE_TLS", "quorate-certs/machine");
    assert!(add.output().unwrap().status.success());
    let authority = machine.path().join("authority");
    std::fs::create_dir(&authority).unwrap();
    let ca = machine.path().join("quorate-certs/ca.pem");
    std::fs::copy(ca, authority.join("ca.pem")).unwrap();
    let tls = Tls::open(&authority).unwrap();
    let with = |user: &str, password: &str| {
        let login = Login::new(user.to_owned(), password.to_owned());
        Credentials { tls: Some(Arc::clone(&tls)), login: Some(login), ..Credentials::default() }
    };
    let known = KnownCluster::with_credentials(with("root", "wrong"));
    let attempt = || {
        let node = machine.node();
        let known = known.clone();
        async move {
            let hello = Hello::new(Service::Kv, ClusterId::default());
            connect::<KvRequest, KvResponse>(&node, hello, &known, TIMEOUT).await.map(drop)
        }
    };
    // Check the audit log before the flood of attempts, because the log is rate-limited and can omit any line during a
    // flood.
    assert!(matches!(attempt().await, Err(ConnectError::WrongPassword)));
    machine.wait_for_audit("wrong password for user root", 1);

    let mut attempts: tokio::task::JoinSet<_> = (0..1_000).map(|_| attempt()).collect();
    let mut wrong = 0;
    while let Some(attempt) = attempts.join_next().await {
        match attempt.unwrap() {
            Err(ConnectError::WrongPassword) => wrong += 1,
            // With so many at once, some exceed the connection limit.
            Err(_) => {}
            Ok(()) => panic!("a wrong password was accepted"),
        }
    }
    // The number of attempts that are checked before they time out depends on the speed of the machine.
    assert!(wrong > 0);

    // A user name must not be able to forge a log line.
    let forger = quorate_harness::connect_as([&machine.server], with("a\nforged", "wrong")).await;
    let forger = forger.unwrap();
    let is_logged = || machine.log().contains("no such user");
    let deadline = Instant::now() + quorate_harness::TIMEOUT;
    let mut was_refused = false;
    while !(was_refused && is_logged()) {
        // The machine may still be checking attempts that have timed out.
        let error = forger.read("k").await.unwrap_err();
        was_refused |= error == Error::Refused(Denial::WrongPassword.into());
        assert!(Instant::now() < deadline, "it is not refused, or not in the audit log: {error}");
    }
    assert!(!machine.log().contains("forged"));

    let client =
        quorate_harness::connect_as([&machine.server], with("root", "right")).await.unwrap();
    client.write("k", "v").await.unwrap();
}

#[tokio::test]
async fn a_user_gets_no_further_than_the_prefix() {
    let machine = Machine::start();
    machine.run_ok("machine", &["write", "secret", "v"]);
    machine.add_users();
    machine.run_ok("machine", &["write", "held", "v", "--ttl", "1h"]);
    let alice =
        quorate_harness::connect_as([&machine.server], machine.credentials("alice")).await.unwrap();
    alice.write("app/x", "1").await.unwrap();
    assert_eq!(alice.read("app/x").await.unwrap().unwrap(), "1".into());

    #[track_caller]
    fn denied<T: std::fmt::Debug>(outcome: &Result<T, Error>) {
        let Err(Error::Refused(Refused::Denied(_))) = outcome else { panic!("{outcome:?}") };
    }
    let read = ReadOptions::default();
    denied(&alice.read("secret").await);
    denied(&alice.write("secret", "mine").await);
    denied(&alice.delete("secret").await);
    denied(&alice.router().query(Txn::of([Operation::Get(Get::of(Range::all()))]), read).await);
    let nested = Txn::of([Operation::Txn(Box::new(Txn::put("secret", "mine")))]);
    denied(&alice.router().txn(nested).await);
    let mut changes = Changes::new(alice.router(), Range::all(), Revision(0));
    denied(&changes.next().await);
    denied(&alice.lock("secret", Duration::from_secs(5)).await);

    // Only the owner of a lease is allowed to revoke it, because revoking a lease deletes its keys.
    let root =
        quorate_harness::connect_as([&machine.server], machine.credentials("root")).await.unwrap();
    let held = root.router().query(Txn::get("held"), read).await.unwrap();
    let [OperationResult::Get(got)] = &held.result.results[..] else { panic!("{held:?}") };
    let command = Command::Revoke { lease: got.items[0].lease, granted_at: None, key: None };
    let change = Change::new((&alice.router().token(TIMEOUT).await.unwrap()).into(), command);
    let known = KnownCluster::with_credentials(machine.credentials("alice"));
    let link = Link::<KvRequest, KvResponse>::new(machine.node(), Service::Kv, known);
    let answer = link.call(KvRequest::Change { change, user: None }, TIMEOUT).await.unwrap();
    assert!(matches!(answer.refused(), Some(Refused::Denied(_))), "{answer:?}");
    assert_eq!(machine.run_ok("machine", &["read", "secret"]), "v\n");
    let log = machine.log();
    assert!(!log.contains("mine"), "{log}");
    // One line for each of the eight attempts.
    machine.wait_for_audit("denied: user alice may not", 8);
}

#[test]
fn new_certificates_are_taken_up_without_a_restart() {
    let machine = Machine::start();
    let expires = || {
        let status = machine.run_ok("machine", &["status", "-o", "json"]);
        let status: serde_json::Value = serde_json::from_str(&status).unwrap();
        status["nodes"][0]["certificate_days"].as_u64().unwrap()
    };
    assert_eq!(expires(), 364);
    run_ok(machine.path(), &["certs", "renew", "quorate-certs/machine", "--ttl", "20d"]);
    wait_until("it shows the new one", || expires() == 19);
    let status = machine.run_ok("machine", &["status"]);
    assert!(status.contains("certificate expires in 19 days"), "{status}");
}

#[test]
fn the_certificate_of_another_cluster_is_not_revoked_in_its_place() {
    let (machine, other) = (Machine::start(), tempfile::tempdir().unwrap());
    run_ok(other.path(), &["certs", "init"]);
    run_ok(other.path(), &["certs", "issue", "foreign"]);
    let foreign = other.path().join("quorate-certs/foreign");
    let said = stderr(&machine.run("root", &["certs", "revoke", foreign.to_str().unwrap()]));
    assert!(said.contains("not a certificate of this cluster's authority"), "{said}");
}

#[test]
fn a_certificate_is_reloaded_although_it_is_older_than_another_file() {
    let dir = tempfile::tempdir().unwrap();
    run_ok(dir.path(), &["certs", "init"]);
    run_ok(dir.path(), &["certs", "issue", "old", "new"]);
    let [old, new] = ["old", "new"].map(|it| dir.path().join("quorate-certs").join(it));
    let authority = std::fs::File::open(old.join("ca.pem")).unwrap();
    authority.set_modified(SystemTime::now() + 100 * TIMEOUT).unwrap();
    let tls = Tls::open(&old).unwrap();
    for file in ["cert.pem", "key.pem"] {
        std::fs::copy(new.join(file), old.join(file)).unwrap();
    }
    assert_eq!(tls.serial(), Tls::open(&new).unwrap().serial());
}

#[test]
fn nothing_listens_to_other_machines_unprotected() {
    let dir = tempfile::tempdir().unwrap();
    let args = ["serve", "--cluster", "127.0.0.1:1", "--listen", "0.0.0.0"];
    let output = quorate(dir.path(), &args).output().unwrap();
    assert_eq!(output.status.code(), Some(2));
    let why = stderr(&output);
    assert!(why.contains("--tls") && why.contains("--insecure"), "{why}");
    assert!(!dir.path().join("quorate-data").exists(), "nothing was written");
}

/// Three machines with certificates, of which only the first is in the cluster and runs.
fn fleet_with_tls(more: &[&str]) -> Fleet {
    let mut fleet = Fleet::new(3);
    run_ok(fleet.dir(), &["certs", "init"]);
    run_ok(fleet.dir(), &["certs", "issue", "machine"]);
    fleet.start(0, 1, &[&MACHINE_TLS, more].concat());
    wait_until("it serves", || {
        fleet.run(&[&["status"][..], &MACHINE_TLS].concat()).status.success()
    });
    fleet
}

const MACHINE_TLS: [&str; 2] = ["--tls", "quorate-certs/machine"];

#[test]
fn with_tls_a_client_that_offers_http_2_gets_http_1() {
    // Listen on all interfaces, because the port does not use TLS on a loopback address.
    let port = free_pair();
    let fleet = fleet_with_tls(&["--http", &format!("0.0.0.0:{port}")]);
    let host = format!("machine.quorate.internal:{port}");
    for flag in ["--http2", "--http1.1"] {
        let mut curl = std::process::Command::new("curl");
        curl.current_dir(fleet.dir()).args(["-sS", "--noproxy", "*", "--max-time", "30", flag]);
        curl.args(["--cacert", "quorate-certs/ca.pem", "--resolve", &format!("{host}:127.0.0.1")]);
        curl.args(["-w", "version %{http_version}", &format!("https://{host}/metrics")]);
        let output = curl.output().unwrap();
        let text = stdout(&output);
        assert!(text.contains("\nquorate_may_lose 0\n"), "{flag}: {}", stderr(&output));
        assert!(text.ends_with("version 1.1"), "{flag}");
        assert_frozen_metrics(&text, "tls");
    }
}

#[test]
fn a_server_outside_the_registry_sends_an_operator_to_the_leader() {
    let mut fleet = fleet_with_tls(&[]);
    run_ok(fleet.dir(), &["certs", "issue", "--client", "root"]);
    fleet.start(1, 1, &MACHINE_TLS);
    wait_until("it runs", || fleet.log(1).contains("registered"));
    let as_root = ["--tls", "quorate-certs/root", "--server", &fleet.addresses[1]];
    fleet.run_ok(&[&["settings", "set", "key_bytes_max", "999B"][..], &as_root].concat());
    fleet.run_ok(&[&["machine", "add", &fleet.addresses[1]][..], &as_root].concat());
}

#[test]
fn a_name_with_an_underscore_can_have_a_certificate() {
    let machine = Machine::start();
    run_ok(machine.path(), &["certs", "issue", "--client", "ci_bot"]);
    for line in [
        "user add ci_bot --certificate",
        "role allow ci ci/",
        "user grant ci_bot ci",
        "user add root --certificate",
    ] {
        machine.run_ok("machine", &line.split(' ').collect::<Vec<_>>());
    }
    machine.run_ok("ci_bot", &["write", "ci/k", "v"]);
}
