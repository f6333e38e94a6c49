//! A machine that runs `quorate serve` with all its ports, and the commands of its operator.

use std::ffi::OsString;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::rc::Rc;
use std::sync::Arc;

use quorate_client::router::{Credentials, Denial, Login, Refused, Tls};
use quorate_client::{Client, Error};
use tempfile::TempDir;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::{CertificateDer, pem::PemObject as _};
use tokio_rustls::rustls::{ClientConfig, RootCertStore, client::Resumption};

use super::client::{Api, FRIEND, HttpClient, Outcome, Version};
use super::web;
use crate::daemon::Daemon;
use crate::ports::{free_address, free_pair};
use crate::program::{quorate_command, stderr, succeeds};
use crate::wait::until;

/// The initial password of every user.
pub const PASSWORD: &str = "first";

/// A running `quorate serve` process, which is killed when this value is dropped.
pub struct Machine {
    daemon: Daemon,
    pub server: String,
    pub node: String,
    pub http: String,
    pub etcd: String,
    /// The name of the machine and of its certificate.
    name: &'static str,
    has_tls: bool,
    /// Whether the HTTP and etcd ports have TLS too.
    pub has_tls_gateways: bool,
    /// The words that come before the program in the command that starts the machine.
    launcher: Vec<String>,
    /// The working directory, shared by all machines of a cluster.
    dir: Rc<TempDir>,
}

impl Machine {
    /// A cluster of one machine without TLS.
    pub async fn plain() -> Self {
        let mut machine = Self::new(Rc::new(tempfile::tempdir().unwrap()), "first", false);
        machine.start_alone(&[]).await;
        machine
    }

    /// Starts a one-machine cluster with TLS. The users root, alice and bob have certificates, and alice and bob have
    /// the role `app`.
    pub async fn with_certificates() -> Self {
        let [mut machine] = Self::with_tls(["first"]);
        machine.start_alone(&[]).await;
        machine.add_users(&["--certificate"]);
        machine
    }

    /// Starts a one-machine cluster without TLS. The users root, alice and bob have passwords, and alice and bob have
    /// the role `app`.
    pub async fn with_passwords() -> Self {
        Self::with_passwords_and(&[]).await
    }

    /// Like [`with_passwords`](Self::with_passwords), with more options for `quorate serve`.
    pub async fn with_passwords_and(more: &[&str]) -> Self {
        let mut machine = Self::new(Rc::new(tempfile::tempdir().unwrap()), "first", false);
        machine.start_alone(more).await;
        machine.add_users(&[]);
        machine
    }

    /// Creates machines with a certificate each, without starting them.
    pub fn with_tls<const N: usize>(names: [&'static str; N]) -> [Self; N] {
        let dir = Rc::new(tempfile::tempdir().unwrap());
        let machines = names.map(|name| Self::new(dir.clone(), name, true));
        machines[0].certs(&["init"]);
        machines[0].certs(&[&["issue"][..], &names].concat());
        machines[0].certs(&["issue", "--client", "root", "alice", "bob"]);
        machines
    }

    /// Starts these machines as one cluster, and returns the `--cluster` list. The cluster has the same users as in
    /// [`with_certificates`](Self::with_certificates), and these users also have passwords.
    pub async fn found(machines: &mut [Self]) -> String {
        let servers: Vec<_> = machines.iter().map(|machine| machine.server.as_str()).collect();
        let cluster = servers.join(",");
        for machine in &mut *machines {
            machine.start(&cluster, &[]).await;
        }
        machines[0].init();
        for machine in &*machines {
            machine.ready().await;
        }
        machines[0].add_users(&[]);
        cluster
    }

    fn new(dir: Rc<TempDir>, name: &'static str, has_tls: bool) -> Self {
        let port = free_pair();
        let [server, node] = [port, port + 1].map(|port| format!("127.0.0.1:{port}"));
        let daemon = Daemon::new(dir.path().join(format!("log-{name}")));
        Self {
            daemon,
            server,
            node,
            http: free_address(),
            etcd: free_address(),
            name,
            has_tls,
            has_tls_gateways: false,
            launcher: Vec::new(),
            dir,
        }
    }

    /// Starts the machine with `cluster` as its `--cluster` list, and waits until it listens.
    pub async fn start(&mut self, cluster: &str, more: &[&str]) {
        let mut command =
            quorate_command(["serve", "--cluster", cluster, "--listen", &self.server]);
        // The IPv4-mapped form of the loopback address gets TLS.
        let host = if self.has_tls_gateways { "[::ffff:127.0.0.1]" } else { "127.0.0.1" };
        let [http, etcd] = [&self.http, &self.etcd].map(|it| it.replace("127.0.0.1", host));
        command.args(["--http", &http, "--etcd", &etcd]).args(more);
        command.arg("--data").arg(self.data()).args(self.tls_args(self.name));
        if let Some((launcher, words)) = self.launcher.split_first() {
            let mut outer = Command::new(launcher);
            outer.args(words).arg(command.get_program()).args(command.get_args());
            command = outer;
        }
        command.current_dir(self.dir.path());
        self.daemon.start_listening(command).await;
    }

    /// Starts the machine through another program from now on, for example in a container.
    pub fn launch_with(&mut self, launcher: Vec<String>) {
        self.launcher = launcher;
    }

    /// Starts the machine as a one-machine cluster, and waits until the cluster is available.
    pub async fn start_alone(&mut self, more: &[&str]) {
        let is_new = !self.data().exists();
        self.start(&self.server.clone(), more).await;
        if is_new {
            self.init();
        }
        self.ready().await;
    }

    /// Founds the cluster of this machine's `--cluster` list.
    pub fn init(&self) {
        succeeds(&mut self.command(self.has_tls.then_some("root"), &["init", &self.server]));
    }

    pub async fn ready(&self) {
        until("it is ready", async || {
            let client = self.open(Api::Http, FRIEND).await.map_err(|why| why.to_string())?;
            client.succeed(Api::Http.health()).await.map_err(|why| why.to_string())
        })
        .await;
    }

    /// Connects to a gateway, without a certificate.
    pub async fn open(&self, api: Api, from: Ipv4Addr) -> Outcome<HttpClient> {
        let (address, version) =
            (if api == Api::Http { &self.http } else { &self.etcd }, api.version());
        match self.has_tls_gateways {
            true => HttpClient::with_tls(address, from, version, self.connector(version)).await,
            false => HttpClient::open(address, from, version).await,
        }
    }

    /// Returns a TLS client that has no certificate, and resumes no sessions.
    pub fn connector(&self, version: Version) -> TlsConnector {
        let mut authority = RootCertStore::empty();
        authority.add(CertificateDer::from_pem_file(self.certificate("ca.pem")).unwrap()).unwrap();
        #[expect(deprecated, reason = "there is only one provider")]
        let mut config =
            ClientConfig::builder().with_root_certificates(authority).with_no_client_auth();
        config.resumption = Resumption::disabled();
        config.alpn_protocols.extend((version == Version::Http2).then(|| b"h2".to_vec()));
        Arc::new(config).into()
    }

    /// Waits until `count` watches are waiting at the machine's node.
    pub async fn has_watchers(&self, count: usize) {
        until("the watches wait", async || {
            let (_, metrics) = web::get(&self.http, "/metrics", "");
            let has = metrics.contains(&format!("\nquorate_watchers {count}\n"));
            if has { Ok(()) } else { Err(metrics) }
        })
        .await;
    }

    /// Kills the process, if it is running.
    pub fn kill(&mut self) {
        if self.daemon.is_started() {
            self.daemon.kill();
        }
    }

    pub fn pid(&self) -> u32 {
        self.daemon.process().pid()
    }

    pub fn path(&self, name: impl AsRef<Path>) -> PathBuf {
        self.dir.path().join(name)
    }

    pub fn data(&self) -> PathBuf {
        self.path(format!("data-{}", self.name))
    }

    pub fn log(&self) -> String {
        self.daemon.log()
    }

    /// Adds the user root, and the users alice and bob with all permissions on the prefix `app/`.
    pub fn add_users(&self, how: &[&str]) {
        let root = [&["user", "add", "root"], how].concat();
        succeeds(&mut self.command(self.has_tls.then_some("root"), &root));
        self.run_ok("root", &["role", "allow", "app", "app/"]);
        for user in ["alice", "bob"] {
            self.run_ok("root", &[&["user", "add", user], how].concat());
            self.run_ok("root", &["user", "grant", user, "app"]);
        }
    }

    /// Runs a `quorate certs` subcommand that needs no cluster.
    pub fn certs(&self, args: &[&str]) {
        succeeds(quorate_command(["certs"]).args(args).current_dir(self.dir.path()));
    }

    /// Builds a command that runs as user `who`, authenticated by certificate if TLS is on, and by [`PASSWORD`]
    /// otherwise.
    pub fn command(&self, who: Option<&str>, args: &[&str]) -> Command {
        let mut command = quorate_command(args);
        command.current_dir(self.dir.path()).env("QUORATE_SERVER", &self.server);
        command.env("QUORATE_NEW_PASSWORD", PASSWORD);
        match who {
            Some(who) if self.has_tls => command.args(self.tls_args(who)),
            Some(who) => command.args(["--user", who]).env("QUORATE_PASSWORD", PASSWORD),
            None => &mut command,
        };
        command
    }

    #[track_caller]
    pub fn run_ok(&self, who: &str, args: &[&str]) -> String {
        succeeds(&mut self.command(Some(who), args))
    }

    /// Runs a command, and asserts that it fails with an error that contains `words`.
    #[track_caller]
    pub fn refuses(&self, who: &str, args: &[&str], words: &str) {
        let output = self.command(Some(who), args).output().unwrap();
        let said = stderr(&output);
        assert!(!output.status.success() && said.contains(words), "{who}: {args:?}: {said}");
    }

    fn tls_args(&self, who: &str) -> Vec<OsString> {
        if self.has_tls { vec!["--tls".into(), self.certificate(who).into()] } else { Vec::new() }
    }

    /// The directory with the certificate of `who`.
    pub fn certificate(&self, who: &str) -> PathBuf {
        self.path("quorate-certs").join(who)
    }

    pub fn credentials(&self, who: &str) -> Credentials {
        let tls = self.has_tls.then(|| Tls::open(&self.certificate(who)).unwrap());
        let login = (!self.has_tls).then(|| Login::new(who.to_owned(), PASSWORD.to_owned()));
        Credentials { tls, login, ..Credentials::default() }
    }

    pub async fn client(&self, who: &str) -> Client {
        crate::connect_as([&self.server], self.credentials(who)).await.unwrap()
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        self.kill();
        if !std::thread::panicking() {
            assert!(!self.log().contains("panicked"), "{}", self.log());
        }
    }
}

/// Returns the reason why a request was denied. Panics if it was not denied.
#[track_caller]
pub fn denial<T: std::fmt::Debug>(outcome: Result<T, Error>) -> Denial {
    match outcome {
        Err(Error::Refused(Refused::Denied(denial))) => denial,
        other => panic!("it was not denied: {other:?}"),
    }
}
