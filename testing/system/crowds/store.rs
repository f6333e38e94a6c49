//! Three machines of Quorate, etcd or Mosquitto, each in a container of 1 GiB, with TLS and users.

use std::net::Ipv4Addr;
use std::process::Command;

use quorate_client::router::Credentials;
use quorate_harness::attacks::client::{Api, Ask, FRIEND, HttpClient, Outcome, Version};
use quorate_harness::attacks::container::Container;
use quorate_harness::attacks::machine::{Machine, PASSWORD};
use quorate_harness::{Daemon, free_address, succeeds, until, wait_until};
use quorate_transport::admission::limits::Limits;
use serde_json::{Value, json};
use tokio_rustls::TlsConnector;

const NAMES: [&str; 3] = ["first", "second", "third"];
const BALLAST_BYTES: usize = 500_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Program {
    Quorate,
    Etcd,
    /// Three independent brokers, because it has no cluster.
    Mosquitto,
}

/// The ports of one machine.
#[derive(Clone)]
pub(crate) struct Ports {
    pub(crate) server: String,
    pub(crate) node: String,
    pub(crate) http: String,
    pub(crate) etcd: String,
    pub(crate) mqtt: String,
}

/// All that a client needs to know.
#[derive(Clone)]
pub(crate) struct Access {
    pub(crate) program: Program,
    /// The first machine is the coordinator, or etcd's leader.
    pub(crate) machines: Vec<Ports>,
    /// Each user's name, and its certificate for the native port.
    pub(crate) users: Vec<(String, Credentials)>,
    /// For HTTP/1 and MQTT, and for HTTP/2.
    pub(crate) tls: [TlsConnector; 2],
}

impl Access {
    pub(crate) async fn open(
        &self,
        address: &str,
        from: Ipv4Addr,
        version: Version,
    ) -> Outcome<HttpClient> {
        HttpClient::with_tls(address, from, version, self.tls[version as usize].clone()).await
    }

    /// Logs in at the etcd port of the last machine, and returns the connection and the token.
    pub(crate) async fn log_in(&self, user: &str) -> Outcome<(HttpClient, String)> {
        let client = self.open(&self.machines[2].etcd, FRIEND, Version::Http1).await?;
        let token = token(&client, user).await?;
        Ok((client, token))
    }
}

/// Calls etcd's JSON API.
pub(crate) async fn call(
    client: &HttpClient,
    token: &str,
    path: &str,
    body: Value,
) -> Outcome<Value> {
    let ask = Ask::post(&format!("/v3/{path}"), &body);
    let ask = if token.is_empty() { ask } else { Api::Etcd.with_token(ask, token) };
    Ok(serde_json::from_str(&client.succeed(ask).await?)?)
}

pub(crate) async fn token(client: &HttpClient, user: &str) -> Outcome<String> {
    let login = json!({ "name": user, "password": PASSWORD });
    let response = call(client, "", "auth/authenticate", login).await?;
    Ok(response["token"].as_str().ok_or("there is no token")?.to_owned())
}

pub(crate) struct Store {
    pub(crate) access: Access,
    /// In the order of `access.machines`.
    pub(crate) pids: Vec<u32>,
    containers: Vec<Container>,
    peers: Vec<Daemon>,
    /// Quorate's machines. The other programs use only their addresses and certificates.
    pub(crate) machines: Vec<Machine>,
}

impl Store {
    pub(crate) async fn start(program: Program, users: usize) -> Self {
        let machines = Vec::from(Machine::with_tls(NAMES));
        let first = &machines[0];
        let names = Vec::from_iter((0..users).map(|it| format!("user{it}")));
        let issue = ["issue", "--client"].into_iter().chain(names.iter().map(String::as_str));
        first.certs(&Vec::from_iter(issue));
        let ports = |it: &Machine| Ports {
            server: it.server.clone(),
            node: it.node.clone(),
            http: it.http.clone(),
            etcd: it.etcd.clone(),
            mqtt: free_address(),
        };
        let access = Access {
            program,
            machines: machines.iter().map(ports).collect(),
            users: names.iter().map(|it| (it.clone(), first.credentials(it))).collect(),
            tls: [Version::Http1, Version::Http2].map(|version| first.connector(version)),
        };
        let contain = |name| Container::new(name, "--memory 1g --memory-swap 1g", &first.path(""));
        let containers = Vec::from(NAMES.map(contain));
        let mut store = Self { access, pids: Vec::new(), containers, peers: Vec::new(), machines };
        match program {
            Program::Quorate => store.start_quorate().await,
            Program::Etcd => store.start_etcd().await,
            Program::Mosquitto => store.start_mosquitto(),
        }
        store.pids = store.containers.iter().map(Container::pid).collect();
        if program != Program::Mosquitto {
            store.fill().await.unwrap();
        }
        store
    }

    async fn start_quorate(&mut self) {
        let cluster = Vec::from_iter(self.access.machines.iter().map(|it| &*it.server)).join(",");
        for (at, machine) in self.machines.iter_mut().enumerate() {
            machine.has_tls_gateways = true;
            machine.launch_with(self.containers[at].launcher.clone());
            let [cert, key] = files(at);
            let mqtt = &self.access.machines[at].mqtt;
            machine
                .start(&cluster, &["--mqtt", mqtt, "--mqtt-cert", &cert, "--mqtt-key", &key])
                .await;
        }
        let first = &self.machines[0];
        first.init();
        for machine in &self.machines {
            machine.ready().await;
        }
        first.add_users(&[]);
        first.run_ok("root", &["role", "allow", "app", "mqtt/app/"]);
        for (user, _) in &self.access.users {
            first.run_ok("root", &["user", "add", user]);
            first.run_ok("root", &["user", "grant", user, "app"]);
        }
    }

    async fn start_etcd(&mut self) {
        let members = self.access.machines.iter().zip(NAMES);
        let members =
            Vec::from_iter(members.map(|(it, name)| format!("{name}=http://{}", it.server)));
        for (at, name) in NAMES.into_iter().enumerate() {
            let Ports { server, etcd, .. } = &self.access.machines[at];
            let [cert, key] = files(at);
            // At the default cost, etcd would need minutes for the logins.
            self.start_peer(&format!(
                "etcd --name {name} --initial-cluster {} --bcrypt-cost 4 \
                 --listen-peer-urls http://{server} --initial-advertise-peer-urls http://{server} \
                 --listen-client-urls https://{etcd} --advertise-client-urls https://{etcd} \
                 --cert-file {cert} --key-file {key}",
                members.join(",")
            ));
        }
        let client = until("etcd serves", async || {
            let client = self.access.open(&self.access.machines[2].etcd, FRIEND, Version::Http1);
            let client = client.await.map_err(|why| why.to_string())?;
            let added = call(&client, "", "auth/role/add", json!({ "name": "app" })).await;
            added.map(|_| client).map_err(|why| why.to_string())
        })
        .await;
        let change = async |path, body| drop(call(&client, "", path, body).await.unwrap());
        let everything = json!({ "permType": "READWRITE", "key": "AA==", "range_end": "AA==" });
        change("auth/role/grant", json!({ "name": "app", "perm": everything })).await;
        let users = self.access.users.iter().map(|(name, _)| (name.as_str(), "app"));
        for (user, role) in users.chain([("root", "root")]) {
            change("auth/user/add", json!({ "name": user, "password": PASSWORD })).await;
            change("auth/user/grant", json!({ "user": user, "role": role })).await;
        }
        change("auth/enable", json!({})).await;
    }

    fn start_mosquitto(&mut self) {
        let passwords = self.machines[0].path("passwords");
        let lines = self.access.users.iter().map(|(name, _)| format!("{name}:{PASSWORD}\n"));
        std::fs::write(&passwords, String::from_iter(lines)).unwrap();
        succeeds(Command::new("mosquitto_passwd").arg("-U").arg(passwords));
        for (at, name) in NAMES.into_iter().enumerate() {
            let address = self.access.machines[at].mqtt.clone();
            let ((host, port), [cert, key]) = (address.split_once(':').unwrap(), files(at));
            let config = format!(
                "user root\npassword_file passwords\nlistener {port} {host}\ncertfile {cert}\nkeyfile {key}\n"
            );
            std::fs::write(self.machines[0].path(name), config).unwrap();
            self.start_peer(&format!("mosquitto -c {name}"));
            wait_until("Mosquitto listens", || std::net::TcpStream::connect(&address).is_ok());
        }
    }

    fn start_peer(&mut self, line: &str) {
        let at = self.peers.len();
        let (program, args) = line.split_once(' ').unwrap();
        // The program may be unpacked anywhere, and the container sees only this directory and the system's.
        let copy = self.machines[0].path(format!("{program}-{at}"));
        let found = succeeds(Command::new("sh").args(["-c", &format!("command -v {program}")]));
        std::fs::copy(found.trim(), &copy).unwrap();
        let launcher = &self.containers[at].launcher;
        let mut command = Command::new(&launcher[0]);
        command.args(&launcher[1..]).arg(copy).args(args.split_whitespace());
        self.peers.push(Daemon::started(&mut command, self.machines[0].path(format!("peer-{at}"))));
    }

    /// Writes half of what Quorate can hold, and puts the leader first.
    async fn fill(&mut self) -> Outcome<()> {
        let (client, token) = self.access.log_in("root").await?;
        let value = vec![b'x'; BALLAST_BYTES];
        for number in 0..Limits::for_memory(1 << 30).state_bytes as usize / 2 / BALLAST_BYTES {
            client.succeed(Api::Etcd.write(&token, &format!("ballast/{number}"), &value)).await?;
        }
        for at in 0..NAMES.len() {
            let client = self.access.open(&self.access.machines[at].etcd, FRIEND, Version::Http1);
            let status = call(&client.await?, &token, "maintenance/status", json!({})).await?;
            if status["leader"] == status["header"]["member_id"] {
                self.access.machines.swap(0, at);
                self.pids.swap(0, at);
                self.machines.swap(0, at);
                return Ok(());
            }
        }
        Err("there is no leader".into())
    }
}

/// Returns the certificate and the key of a machine.
fn files(at: usize) -> [String; 2] {
    ["cert", "key"].map(|file| format!("quorate-certs/{}/{file}.pem", NAMES[at]))
}
