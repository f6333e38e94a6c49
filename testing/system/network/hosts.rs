//! Simulated hosts, and network partitions between them. Each host is a network namespace with its own address, and all
//! hosts share one bridge.
//!
//! The bridge and the clients are in a namespace of their own, the *hub*. The machine's own network is not touched, so
//! the addresses cannot collide with it.
//!
//! ```text
//!   server 10.77.0.1   node 10.77.0.11   node 10.77.0.12 ...
//!        │ eth0             │ eth0            │ eth0
//!   ─────┴──────────────────┴─────────────────┴───── bridge, in the hub: 10.77.0.254
//! ```
//!
//! A network can have a [`Proxy`] between all hosts. In that case, the addresses in the diagram belong to the hub. Each
//! host instead has a hidden address, 10.77.1.N, and reaches other hosts through the hub. A process listens on its
//! hidden address and advertises its address at the hub, as it would behind a NAT gateway.

use std::fs::File;
use std::os::fd::AsFd as _;
use std::process::Command;

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use super::address::{HUB, Host, PORT};
use super::proxy::{Faults, Proxy};

/// The prefix of all namespaces. The pid of the test follows.
const PREFIX: &str = "quorate-test";

impl Host {
    fn namespace(self) -> String {
        format!("{PREFIX}-{}-{}", std::process::id(), self.0)
    }

    /// Moves the calling thread to this host.
    pub(crate) fn enter(self) -> Result<(), String> {
        let file = File::open(format!("/run/netns/{}", self.namespace()));
        let file = file.map_err(|error| error.to_string())?;
        move_into_link_name_space(file.as_fd(), Some(LinkNameSpaceType::Network))
            .map_err(|error| error.to_string())
    }

    /// A command that runs on this host.
    pub(crate) fn command(self, program: &str) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.namespace(), program]);
        command
    }
}

/// The network of one cluster. Dropping it kills all processes in the network.
#[derive(Debug)]
pub(crate) struct Network {
    hosts: Vec<Host>,
    proxy: Option<Proxy>,
}

/// How the hosts are connected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Topology {
    Direct,
    Proxied,
}

impl Network {
    /// Creates a network of these hosts, and moves the calling thread into the hub's namespace. Processes that the
    /// thread spawns also start in that namespace.
    pub(crate) fn enter(hosts: &[Host], topology: Topology) -> Result<Self, String> {
        // Created first, so that an incomplete network is deleted as well.
        let mut network = Self { hosts: [&[HUB], hosts].concat(), proxy: None };
        for host in &network.hosts {
            ip(&["netns", "add", &host.namespace()])?;
            host.run_ip("link set lo up")?;
        }
        let own_ip = |host: Host| match topology {
            Topology::Direct => host.ip(),
            Topology::Proxied => host.hidden_ip().to_string(),
        };
        HUB.run_ip("link add bridge type bridge")?;
        HUB.run_ip(&format!("addr add {}/24 dev bridge", own_ip(HUB)))?;
        HUB.run_ip("link set bridge up")?;
        for host in hosts {
            let port = format!("port{}", host.0);
            let there = host.namespace();
            HUB.run_ip(&format!("link add {port} type veth peer name eth0 netns {there}"))?;
            HUB.run_ip(&format!("link set {port} master bridge up"))?;
            host.run_ip(&format!("addr add {}/24 dev eth0", own_ip(*host)))?;
            host.run_ip("link set eth0 up")?;
        }
        HUB.enter()?;
        if topology == Topology::Proxied {
            let all = Host(0).ip();
            HUB.run_ip(&format!("route add local {all}/24 dev lo"))?;
            for host in hosts {
                host.run_ip(&format!("route add {all}/24 via {}", own_ip(HUB)))?;
            }
            network.proxy = Some(Proxy::start().map_err(|error| error.to_string())?);
        }
        Ok(network)
    }

    /// The address on which the process of a host listens.
    pub(crate) fn listen_address(&self, host: Host) -> String {
        match self.proxy {
            Some(_) => format!("{}:{PORT}", host.hidden_ip()),
            None => host.address(),
        }
    }

    pub(crate) fn has_proxy(&self) -> bool {
        self.proxy.is_some()
    }

    /// Returns the proxy. Panics unless the scenario uses one.
    pub(crate) fn proxy(&self) -> &Proxy {
        self.proxy.as_ref().expect("the scenario is one with a proxy")
    }

    /// Drops everything from `from` to `to`.
    pub(crate) fn cut(&self, from: Host, to: Host) {
        match &self.proxy {
            Some(proxy) => proxy.set(from, to, Faults { is_dead: true, ..Faults::default() }),
            None => from.run_ip(&format!("route replace blackhole {}/32", to.ip())).unwrap(),
        }
    }

    /// Silently drops everything that `from` sends to `host`, also after [`heal`](Self::heal).
    pub(crate) fn hide(&self, host: Host, from: Host) {
        let nobody = "lladdr 02:00:00:00:00:01 dev eth0 nud permanent";
        from.run_ip(&format!("neigh replace {} {nobody}", host.ip())).unwrap();
    }

    /// Cuts both directions.
    pub(crate) fn cut_both(&self, one: Host, other: Host) {
        self.cut(one, other);
        self.cut(other, one);
    }

    /// Drops what a host sends from this port, and to this port of other hosts.
    pub(crate) fn block_port(&self, host: Host, port: u16) {
        for end in ["sport", "dport"] {
            host.run_ip(&format!("rule add ipproto tcp {end} {port} priority 1 blackhole"))
                .unwrap();
        }
    }

    /// Undoes [`block_port`](Self::block_port).
    pub(crate) fn unblock(&self, host: Host) {
        for _ in ["sport", "dport"] {
            host.run_ip("rule del priority 1").unwrap();
        }
    }

    /// Limits the rate at which a host sends, in the syntax of `tc`.
    pub(crate) fn limit(&self, host: Host, rate: &str) {
        let shape = ["root", "tbf", "rate", rate, "burst", "32kbit", "latency", "400ms"];
        let there = ["-n", &host.namespace(), "qdisc", "replace", "dev", "eth0"].map(str::to_owned);
        let args: Vec<&str> = there.iter().map(String::as_str).chain(shape).collect();
        run("tc", &args).unwrap();
    }

    /// Repairs all links.
    pub(crate) fn heal(&self) {
        self.proxy.iter().for_each(Proxy::heal);
        for host in &self.hosts {
            host.run_ip("route flush type blackhole").unwrap();
            // Ignore the error, because there is no qdisc to delete if the rate was not limited.
            let _ = run("tc", &["-n", &host.namespace(), "qdisc", "del", "dev", "eth0", "root"]);
        }
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        for host in &self.hosts {
            remove(&host.namespace());
        }
    }
}

impl Host {
    /// Runs `ip` on this host, with the words of `args`.
    fn run_ip(self, args: &str) -> Result<(), String> {
        let namespace = self.namespace();
        let args: Vec<&str> = ["-n", &namespace].into_iter().chain(args.split(' ')).collect();
        ip(&args)
    }
}

/// Deletes the namespaces of test runs that were killed.
pub(crate) fn delete_leftovers() {
    let names = std::fs::read_dir("/run/netns").into_iter().flatten().flatten();
    for name in names.filter_map(|entry| entry.file_name().into_string().ok()) {
        let Some(pid) = name.strip_prefix(PREFIX).and_then(|rest| rest.split('-').nth(1)) else {
            continue;
        };
        if !std::path::Path::new("/proc").join(pid).exists() {
            remove(&name);
        }
    }
}

/// Deletes a namespace, and kills all processes in it.
fn remove(namespace: &str) {
    let output = Command::new("ip").args(["netns", "pids", namespace]).output();
    let pids = output.map(|output| output.stdout).unwrap_or_default();
    for pid in String::from_utf8_lossy(&pids).split_whitespace() {
        let pid = pid.parse().ok().and_then(rustix::process::Pid::from_raw);
        if let Some(pid) = pid {
            // The process may have exited in the meantime.
            let _ = rustix::process::kill_process(pid, rustix::process::Signal::KILL);
        }
    }
    // The namespace does not exist if `Network::enter` failed earlier.
    let _ = ip(&["netns", "del", namespace]);
}

fn ip(args: &[&str]) -> Result<(), String> {
    run("ip", args)
}

fn run(program: &str, args: &[&str]) -> Result<(), String> {
    let line = format!("{program} {}", args.join(" "));
    let output = Command::new(program).args(args).output();
    let output = output.map_err(|error| format!("{line}: {error}"))?;
    if output.status.success() {
        return Ok(());
    }
    Err(format!("{line}: {}", String::from_utf8_lossy(&output.stderr).trim()))
}
