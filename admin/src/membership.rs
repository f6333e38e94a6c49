//! `quorate machine`: adds, removes, replaces and drains machines.
//!
//! The registry changes one seat at a time. So each command handles one machine after the other, and waits for each.
//! All commands may be repeated.

use std::time::{Duration, Instant};

use quorate_client::Health;
use quorate_client::{Client, OperatorError};
use quorate_protocol::access::Serial;
use quorate_protocol::rpc::registry::{AdminCommand, SeatStatus, ServerStatus};
use quorate_protocol::view::{Members, node_beside};

use super::certs;
use crate::args::{Machine, MachineCommand};
use quorate_cli_common::address::server_address;
use quorate_cli_common::args::OperatorArgs;
use quorate_cli_common::connect::Target;
use quorate_cli_common::exit::{Code, Failure};
use quorate_cli_common::output::print_message;

/// The pause before a command is repeated, or its effect is checked again.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// How long a status waits for a process that hangs.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) async fn machine(command: MachineCommand, args: &OperatorArgs) -> Result<Code, Failure> {
    let registry = Registry::connect(args).await?;
    match command {
        MachineCommand::Drain { machine } => return registry.drain(&machine).await,
        MachineCommand::Add { addresses } => {
            let addresses = addresses.iter().map(|args| server_address(args));
            for address in addresses.collect::<Result<Vec<_>, _>>()? {
                registry.add(&address).await?;
            }
        }
        MachineCommand::Remove { machines } => {
            let status = registry.status().await?;
            // All are looked up first, so that a typing error removes none.
            let found = machines.iter().map(|machine| Parts::of(machine, &status));
            let found = found.collect::<Result<Vec<_>, _>>()?;
            let is_named = |seat: &SeatStatus| found.iter().any(|it| it.has_server(&seat.address));
            if status.servers.iter().all(is_named) {
                let why = "no machine with a seat would be left; add another machine first";
                return Err(Failure::refused(why.to_owned()));
            }
            for parts in found {
                registry.remove(parts).await?;
            }
        }
        MachineCommand::Replace { old, new } => {
            registry.replace(old, server_address(&new)?).await?;
        }
    }
    let health = Health::take(&registry.client, STATUS_TIMEOUT).await;
    print_message(&format!("the cluster has {}", health.tolerance()));
    if let Some(server) = health.server() {
        let servers: Vec<_> = server.servers.iter().map(|seat| seat.address.as_str()).collect();
        print_message(&format!(
            "the seats are {}; update --cluster of each machine for its next start, and --server of the clients",
            servers.join(",")
        ));
    }
    Ok(Code::Done)
}

/// What the registry has of one machine.
struct Parts {
    /// The address of its server, if that has a seat.
    server: Option<String>,
    /// Its node, and those that this one has replaced.
    nodes: Members,
}

impl Parts {
    fn of(machine: &Machine, status: &ServerStatus) -> Result<Self, Failure> {
        let unknown = |name: &dyn std::fmt::Display| {
            Failure::usage(format!(
                "the cluster has no machine {name}; `quorate status` lists their names and addresses"
            ))
        };
        let node_address = match machine {
            Machine::Node(node) if status.nodes.is_replaced(*node) => {
                return Ok(Self { server: None, nodes: Members::default().with(*node) });
            }
            Machine::Node(node) => {
                status.nodes.get(node).ok_or_else(|| unknown(node))?.address.clone()
            }
            Machine::Address(address) if !status.nodes.at(address).is_empty() => address.clone(),
            Machine::Address(address) => node_beside(address).unwrap_or_default(),
        };
        let parts = Self {
            server: status.seat_beside(&node_address),
            nodes: status.nodes.at(&node_address),
        };
        match machine {
            Machine::Address(address) if parts.server.is_none() && parts.nodes.is_empty() => {
                Err(unknown(address))
            }
            _ => Ok(parts),
        }
    }

    fn has_server(&self, address: &str) -> bool {
        self.server.as_deref() == Some(address)
    }

    fn name(&self) -> String {
        match (&self.server, self.nodes.iter().last()) {
            (Some(server), Some(node)) => format!("{server} ({node})"),
            (Some(server), None) => server.clone(),
            (None, node) => node.unwrap_or_default().to_string(),
        }
    }
}

/// What the registry knows of a machine's certificate.
#[derive(Clone, Copy)]
enum Certificate {
    Unknown,
    /// Other machines use it too.
    Shared(Serial),
    Own(Serial),
}

impl Certificate {
    /// What becomes of it when the machine goes.
    fn fate(self) -> String {
        match self {
            Self::Unknown => "its certificate is not known here; if no other machine uses it, run `quorate certs revoke DIR`".to_owned(),
            Self::Shared(serial) => format!(
                "its certificate stays valid, because other machines use it too; give them new ones, and \
                 run `quorate certs revoke {serial}`"
            ),
            Self::Own(serial) => format!(
                "its certificate {serial} is revoked as soon as `quorate status` no longer lists it; to \
                 come back, it needs a new one from `quorate certs issue`"
            ),
        }
    }
}

/// The registry of a cluster, as an operator uses it.
struct Registry {
    client: Client,
    /// The time for each machine.
    timeout: Duration,
    has_tls: bool,
}

impl Registry {
    /// Connects to all servers: those that were given may be the ones to remove.
    async fn connect(args: &OperatorArgs) -> Result<Self, Failure> {
        let (target, timeout) = (Target::with_login(&args.connect)?, args.timeout);
        let has_tls = target.credentials.tls.is_some();
        let given = Self { client: target.connect(timeout).await?, timeout, has_tls };
        let mut addresses = target.addresses.clone();
        addresses.extend(given.status().await?.servers.into_iter().map(|seat| seat.address));
        addresses.sort();
        addresses.dedup();
        Ok(Self { client: target.client_of(&addresses)?, timeout, has_tls })
    }

    async fn status(&self) -> Result<ServerStatus, Failure> {
        let (_, status) = self.client.status(STATUS_TIMEOUT).await.server?;
        Ok(status)
    }

    /// Sends a command until it is carried out. It may be refused at first: the registry needs a moment to notice that a
    /// machine has started or stopped, or to choose another leader.
    async fn command(&self, command: AdminCommand) -> Result<(), OperatorError> {
        let deadline = Instant::now() + self.timeout;
        loop {
            match self.client.admin(command.clone(), self.timeout).await {
                Err(_) if Instant::now() < deadline => tokio::time::sleep(RETRY_INTERVAL).await,
                outcome => return outcome,
            }
        }
    }

    /// Waits until the leader's status passes `test`. Returns whether it did in time.
    async fn wait_until(&self, test: impl Fn(&ServerStatus) -> bool) -> bool {
        let deadline = Instant::now() + self.timeout;
        while Instant::now() < deadline {
            if self.status().await.is_ok_and(|status| status.leads && test(&status)) {
                return true;
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        false
    }

    async fn add(&self, address: &String) -> Result<(), Failure> {
        self.command(AdminCommand::AddServer { address: address.clone() }).await?;
        if !self.wait_until(|status| votes(status, address)).await {
            return Err(Failure::unavailable(format!(
                "{address} is added, but has not taken its seat yet; see its log, and `quorate status`"
            )));
        }
        let is_member = |status: &ServerStatus| {
            let members = status.active.as_ref().map(|view| &view.members);
            let node = status.nodes.beside(address).iter().last();
            node.is_none_or(|node| members.is_some_and(|members| members.contains(node)))
        };
        print_message(&match self.wait_until(is_member).await {
            true => format!("{address} has a seat"),
            false => format!("{address} has a seat; its node is still catching up"),
        });
        Ok(())
    }

    async fn remove(&self, parts: Parts) -> Result<(), Failure> {
        let (name, Parts { server, nodes }) = (parts.name(), parts);
        let certificate = self.certificate(&nodes).await?;
        self.command(AdminCommand::RemoveMachine { server, nodes: nodes.clone() }).await?;
        let is_gone =
            |status: &ServerStatus| nodes.iter().all(|it| !status.nodes.contains_key(&it));
        print_message(&match self.wait_until(is_gone).await {
            true => format!("{name} is removed; stop its service, and empty its data directory"),
            false => format!(
                "{name} is being removed; keep its data until `quorate status` no longer lists it"
            ),
        });
        self.settle(certificate, &nodes).await
    }

    /// The certificate of a machine with these nodes. `None` without TLS.
    async fn certificate(&self, nodes: &Members) -> Result<Option<Certificate>, Failure> {
        if !self.has_tls {
            return Ok(None);
        }
        let all = self.status().await?.nodes;
        let serial = nodes.iter().filter_map(|node| all.get(&node)?.certificate).last();
        let others = || all.iter().filter(|(node, _)| !nodes.contains(**node));
        Ok(Some(match serial {
            None => Certificate::Unknown,
            Some(serial) if others().any(|(_, it)| it.certificate == Some(serial)) => {
                Certificate::Shared(serial)
            }
            Some(serial) => Certificate::Own(serial),
        }))
    }

    /// Says what becomes of the certificate of a machine that goes. Its registry revokes it, but those of other shards
    /// must be told.
    async fn settle(
        &self,
        certificate: Option<Certificate>,
        nodes: &Members,
    ) -> Result<(), Failure> {
        let Some(certificate) = certificate else { return Ok(()) };
        print_message(&certificate.fate());
        let Certificate::Own(serial) = certificate else { return Ok(()) };
        let health = self.client.status(STATUS_TIMEOUT).await;
        if !health.nodes.iter().any(|it| it.status.as_ref().is_ok_and(|it| it.shard.is_some())) {
            return Ok(());
        }
        let by_hand =
            format!("the other shards may still accept it: run `quorate certs revoke {serial}`");
        let listed = self.status().await?.nodes;
        if nodes.iter().any(|node| listed.contains_key(&node)) {
            print_message(&format!("{by_hand} when it is no longer listed"));
            return Ok(());
        }
        let revoked = certs::revoke_at_servers(&self.client, serial, self.timeout).await;
        revoked.map_err(|failure| failure.hint(by_hand))
    }

    async fn replace(&self, old: Machine, new: String) -> Result<(), Failure> {
        let old = match old {
            // Either port names the machine. If the command is repeated, it may have neither any more.
            Machine::Address(address) => {
                self.status().await?.seat_beside(&address).unwrap_or(address)
            }
            Machine::Node(node) => {
                Parts::of(&old, &self.status().await?)?.server.ok_or_else(|| {
                    Failure::usage(format!("{node} has no seat; use `quorate machine remove`"))
                })?
            }
        };
        let nodes = self.status().await?.nodes.beside(&old);
        let certificate = self.certificate(&nodes).await?;
        self.command(AdminCommand::ReplaceServer { old: old.clone(), new: new.clone() }).await?;
        print_message(&match self.wait_until(|status| votes(status, &new)).await {
            true => format!("{new} has taken the place of {old}"),
            false => format!("{new} takes the place of {old} as soon as it runs `quorate serve`"),
        });
        if !self.wait_until(|status| status.nodes.beside(&old).is_empty()).await {
            print_message(&format!(
                "the data of {old} may still be needed: keep its disk until `quorate status` no longer lists it"
            ));
        }
        self.settle(certificate, &nodes).await
    }

    /// Moves the coordinator away from a machine, so that it can be stopped. Refuses if the others would not be enough.
    async fn drain(&self, machine: &Machine) -> Result<Code, Failure> {
        let parts = Parts::of(machine, &self.status().await?)?;
        let (name, node) = (parts.name(), parts.nodes.iter().last());
        let health = Health::take(&self.client, self.timeout).await;
        if let Some(why) = health.outage() {
            return Err(Failure::unavailable(format!("the cluster does not serve: {why}")));
        }
        if !health.can_do_without(parts.server.as_deref(), node) {
            return Err(Failure::refused(format!(
                "without {name}, the cluster would stop serving; see `quorate status`"
            )));
        }
        if let Some(node) = node {
            self.client.admin(AdminCommand::DrainNode { node, to: None }, self.timeout).await?;
        }
        print_message(&format!(
            "{name} can be stopped now; stop no other machine until it is back"
        ));
        Ok(Code::Done)
    }
}

fn votes(status: &ServerStatus, address: &String) -> bool {
    status.servers.iter().any(|seat| seat.address == *address && seat.votes)
}
