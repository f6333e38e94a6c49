//! The attacked cluster, and the ways to reach it.

use std::cell::OnceCell;
use std::process::Command;

use quorate_admin::Operator;
use quorate_client::Client;
use quorate_client::router::Credentials;
use quorate_harness::attacks::client::{Api, Version};
use quorate_harness::attacks::container::Container;
use quorate_harness::attacks::machine::{Machine, PASSWORD};
use quorate_harness::attacks::web;
use quorate_harness::{Daemon, SHORT_TIMEOUT, free_address, rss_anon_bytes, wait_until};
use quorate_protocol::rpc::kv::Role;

use crate::ledger::Ledger;

/// A port of the attacked machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Port {
    Server,
    Node,
    Mqtt,
    Ledger,
    Direct(Api),
    /// Caddy speaks HTTP/2 to its clients. It does so to the etcd port too, where they therefore share connections.
    Caddy(Api),
}

impl Port {
    pub(crate) const WEB: &[Self] = &[
        Self::Direct(Api::Http),
        Self::Caddy(Api::Http),
        Self::Direct(Api::Etcd),
        Self::Caddy(Api::Etcd),
    ];

    pub(crate) const ETCD: &[Self] = &[Self::Direct(Api::Etcd), Self::Caddy(Api::Etcd)];

    pub(crate) fn version(self) -> Version {
        if let Self::Direct(api) = self { api.version() } else { Version::Http2 }
    }

    pub(crate) fn api(self) -> Option<Api> {
        match self {
            Self::Direct(api) | Self::Caddy(api) => Some(api),
            Self::Server | Self::Node | Self::Mqtt | Self::Ledger => None,
        }
    }

    pub(crate) fn name(self) -> String {
        match self {
            Self::Direct(api) => format!("{api:?}"),
            Self::Caddy(api) => format!("{api:?} through Caddy"),
            other => format!("{other:?}"),
        }
    }
}

/// The addresses of the attacked machine, and the credentials of its users.
#[derive(Clone)]
pub(crate) struct Target {
    pub(crate) port: Port,
    /// The address of `port`.
    pub(crate) address: String,
    pub(crate) server: String,
    pub(crate) node: String,
    pub(crate) alice: Credentials,
    pub(crate) bob: Credentials,
    pub(crate) alice_token: String,
    pub(crate) bob_token: String,
    pub(crate) carol_token: String,
    /// Bob's credentials and client, if the port is a ledger's.
    pub(crate) ledger: Option<(Credentials, quorate_ledger::Ledger)>,
}

impl Target {
    pub(crate) fn api(&self) -> Api {
        self.port.api().expect("the attack is listed with ports that speak HTTP")
    }
}

pub(crate) struct Cluster {
    pub(crate) machines: Vec<Machine>,
    mqtt: Vec<String>,
    /// For each machine, Caddy's addresses for the HTTP and the etcd port.
    proxies: Vec<[String; 2]>,
    _caddy: Daemon,
    ledger: OnceCell<Ledger>,
    container: Option<Container>,
}

impl Cluster {
    /// Starts three machines, or one machine in a container with these options for `docker run`.
    pub(crate) async fn start(container: Option<&str>) -> Self {
        let mut machines = Vec::from(Machine::with_tls(["first", "second", "third"]));
        let container = container.map(|options| {
            machines.truncate(1);
            let container = Container::new("attacks", options, &machines[0].path(""));
            machines[0].launch_with(container.launcher.clone());
            container
        });
        let cluster = machines.iter().map(|it| it.server.as_str()).collect::<Vec<_>>().join(",");
        let mqtt: Vec<_> = machines.iter().map(|_| free_address()).collect();
        for (machine, mqtt) in machines.iter_mut().zip(&mqtt) {
            machine.start(&cluster, &["--mqtt", mqtt]).await;
        }
        machines[0].init();
        for machine in &machines {
            machine.ready().await;
        }
        let first = &machines[0];
        first.add_users(&[]);
        first.run_ok("root", &["role", "allow", "app", "locks/"]);
        first.run_ok("root", &["user", "add", "carol"]);
        first.run_ok("root", &["user", "grant", "carol", "app"]);
        let proxies: Vec<_> = machines.iter().map(|_| [free_address(), free_address()]).collect();
        Self {
            _caddy: start_caddy(&machines, &proxies),
            machines,
            mqtt,
            proxies,
            ledger: OnceCell::new(),
            container,
        }
    }

    /// Returns a port of the coordinator's machine.
    pub(crate) async fn target(&self, port: Port, root: &Client) -> Target {
        for (at, machine) in self.machines.iter().enumerate() {
            let status = Operator::new(root.router()).status_of(&machine.node, SHORT_TIMEOUT).await;
            if status.unwrap().role != Role::Coordinator {
                continue;
            }
            let mut ledger = None;
            let address = match port {
                Port::Ledger => {
                    let (address, bob, client) =
                        self.ledger.get_or_init(Ledger::start).first_machine();
                    ledger = Some((bob, client));
                    &address.clone()
                }
                Port::Server => &machine.server,
                Port::Node => &machine.node,
                Port::Mqtt => &self.mqtt[at],
                Port::Direct(Api::Http) => &machine.http,
                Port::Direct(Api::Etcd) => &machine.etcd,
                Port::Caddy(api) => &self.proxies[at][api as usize],
            };
            return Target {
                port,
                address: address.clone(),
                server: machine.server.clone(),
                node: machine.node.clone(),
                ledger,
                alice: machine.credentials("alice"),
                bob: machine.credentials("bob"),
                alice_token: web::token(&machine.etcd, "alice", PASSWORD),
                bob_token: web::token(&machine.etcd, "bob", PASSWORD),
                carol_token: web::token(&machine.etcd, "carol", PASSWORD),
            };
        }
        panic!("no machine coordinates");
    }

    /// Returns a function that reads the memory use of each machine.
    pub(crate) fn memory(&self) -> impl Fn() -> Vec<u64> + use<> {
        let pids: Vec<u32> = match &self.container {
            None => {
                let ledger = self.ledger.get().into_iter().flat_map(|it| &it.machines);
                let ledger = ledger.map(|it| it.process().pid());
                self.machines.iter().map(Machine::pid).chain(ledger).collect()
            }
            Some(container) => vec![container.pid()],
        };
        move || pids.iter().map(|pid| rss_anon_bytes(*pid)).collect()
    }
}

fn start_caddy(machines: &[Machine], proxies: &[[String; 2]]) -> Daemon {
    let mut text = "{\n admin off\n auto_https off\n log {\n output discard\n }\n \
        servers {\n protocols h1 h2c\n }\n}\n"
        .to_owned();
    for (machine, fronts) in machines.iter().zip(proxies) {
        let backs = [format!("http://{}", machine.http), format!("h2c://{}", machine.etcd)];
        for (front, back) in fronts.iter().zip(backs) {
            let (host, port) = front.split_once(':').unwrap();
            text += &format!(":{port} {{\n bind {host}\n reverse_proxy {back} {{\n");
            text += " flush_interval -1\n }\n}\n";
        }
    }
    let file = machines[0].path("Caddyfile");
    std::fs::write(&file, text).unwrap();
    let mut command = Command::new("caddy");
    command.args(["run", "--config"]).arg(file).env("HOME", machines[0].path(""));
    let caddy = Daemon::started(&mut command, machines[0].path("log-caddy"));
    let listens = |address| std::net::TcpStream::connect(address).is_ok();
    wait_until("Caddy listens", || proxies.iter().flatten().all(listens));
    caddy
}
