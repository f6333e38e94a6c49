//! Adds, removes, replaces and drains machines.
//!
//! The registry changes one member at a time, so each command processes machines sequentially and waits for each one.
//! All commands are safe to repeat.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use quorate_client::router::Router;
use quorate_protocol::access::Serial;
use quorate_protocol::ids::NodeId;
use quorate_protocol::rpc::registry::{AdminCommand, RegistryMemberStatus, ServerStatus};
use quorate_protocol::shard::Site;
use quorate_protocol::view::{Members, node_beside};
use quorate_transport::boxed;

use crate::Operator;
use crate::OperatorError;
use crate::health::Health;
use crate::{AdminError, Progress, users};

/// The pause before a command is repeated, or its effect is checked again.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The timeout for a status request to an unresponsive process.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// A machine, as specified by an operator.
#[derive(Clone, Debug)]
pub enum MachineName {
    Node(NodeId),
    /// The address of the machine's server or node.
    Address(String),
}

/// The registry's entries for one machine.
struct MachineParts {
    /// The address of the machine's server, if that is a registry member.
    server: Option<String>,
    /// The machine's node, and the earlier nodes that it replaced.
    nodes: Members,
}

impl MachineParts {
    fn of(machine: &MachineName, status: &ServerStatus) -> Result<Self, AdminError> {
        let unknown = |name: &dyn std::fmt::Display| {
            AdminError::invalid(format!(
                "the cluster has no machine {name}; run `quorate status` to list the names and \
                 addresses of its machines"
            ))
        };
        let node_address = match machine {
            MachineName::Node(node) if status.nodes.is_replaced(*node) => {
                return Ok(Self { server: None, nodes: Members::default().with(*node) });
            }
            MachineName::Node(node) => {
                status.nodes.get(node).ok_or_else(|| unknown(node))?.address.clone()
            }
            MachineName::Address(address) if !status.nodes.at(address).is_empty() => {
                address.clone()
            }
            MachineName::Address(address) => node_beside(address).unwrap_or_default(),
        };
        let parts = Self {
            server: status.server_beside(&node_address),
            nodes: status.nodes.at(&node_address),
        };
        match machine {
            MachineName::Address(address) if parts.server.is_none() && parts.nodes.is_empty() => {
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

/// The registry's knowledge of a machine's certificate.
#[derive(Clone, Copy)]
enum Certificate {
    Unknown,
    /// Other machines use the same certificate.
    Shared(Serial),
    Own(Serial),
}

impl Certificate {
    /// Describes what happens to the certificate when the machine is removed.
    fn fate(self) -> String {
        match self {
            Self::Unknown => "the registry does not know this machine's certificate; if no other \
                machine uses the certificate, run `quorate certs revoke DIR`"
                .to_owned(),
            Self::Shared(serial) => format!(
                "the machine's certificate remains valid, because other machines use it too; issue new \
                 certificates for them, then run `quorate certs revoke {serial}`"
            ),
            Self::Own(serial) => format!(
                "the machine's certificate {serial} is revoked as soon as `quorate status` no longer \
                 lists the machine; to rejoin, the machine needs a new certificate from `quorate certs \
                 issue`"
            ),
        }
    }
}

/// The registry of a cluster, as an operator uses it.
pub struct Registry<'a> {
    client: Router,
    /// The timeout for each machine.
    timeout: Duration,
    has_tls: bool,
    progress: &'a dyn Progress,
}

impl<'a> Registry<'a> {
    /// Connects to all servers that the router `given` can discover. Its own addresses are not enough, because they may
    /// belong to the machines that are being removed.
    pub async fn connect(
        given: &Router,
        has_tls: bool,
        timeout: Duration,
        progress: &'a dyn Progress,
    ) -> Result<Self, AdminError> {
        let (_, status) = Operator::new(given).status(STATUS_TIMEOUT).await.server?;
        let links = given.connection().links();
        let own = links.given().iter().map(ToString::to_string);
        let all: BTreeSet<_> = own.chain(status.servers.into_iter().map(|it| it.address)).collect();
        let site = Site { cluster: links.cluster(), addresses: all.into_iter().collect() };
        let client = given.open_site(&site)?;
        Ok(Self { client, timeout, has_tls, progress })
    }

    /// Returns the current health of the cluster.
    pub async fn health(&self) -> Health {
        Health::take(&self.client, STATUS_TIMEOUT).await
    }

    async fn status(&self) -> Result<ServerStatus, AdminError> {
        let (_, status) = Operator::new(&self.client).status(STATUS_TIMEOUT).await.server?;
        Ok(status)
    }

    /// Retries a command until it succeeds or times out. The registry may refuse it at first, because it needs a moment
    /// to notice that a machine has started or stopped, or to elect a new leader.
    async fn command(&self, command: AdminCommand) -> Result<(), OperatorError> {
        let deadline = Instant::now() + self.timeout;
        loop {
            match Operator::new(&self.client).admin(command.clone(), self.timeout).await {
                Err(_) if Instant::now() < deadline => tokio::time::sleep(RETRY_INTERVAL).await,
                outcome => return outcome,
            }
        }
    }

    /// Waits until the leader's status passes `test`. Returns false on timeout.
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

    /// Makes the running machine at this address a registry member.
    #[boxed(?Send)]
    pub async fn add(&self, address: &String) -> Result<(), AdminError> {
        self.command(AdminCommand::AddServer { address: address.clone() }).await?;
        if !self.wait_until(|status| votes(status, address)).await {
            return Err(AdminError::unavailable(format!(
                "{address} was added, but does not vote in the registry yet; check its log and \
                 `quorate status`"
            )));
        }
        // The machine's node may not have registered yet. A witness has none.
        let beside = node_beside(address).unwrap_or_default();
        let has_node = Operator::new(&self.client).status_of(&beside, STATUS_TIMEOUT).await.is_ok();
        let is_member = |status: &ServerStatus| {
            let members = status.active.as_ref().map(|view| &view.members);
            let node = status.nodes.beside(address).iter().last();
            node.map_or(!has_node, |node| members.is_some_and(|members| members.contains(node)))
        };
        self.progress.message(&match self.wait_until(is_member).await {
            true => format!("{address} is now a registry member"),
            false => format!("{address} is now a registry member; its node is still catching up"),
        });
        Ok(())
    }

    /// Removes machines permanently, one after the other. Refuses to remove all registry members.
    #[boxed(?Send)]
    pub async fn remove(&self, machines: &[MachineName]) -> Result<(), AdminError> {
        let status = self.status().await?;
        // Look up all machines first, so that a typo does not leave only some of them removed.
        let found = machines.iter().map(|machine| MachineParts::of(machine, &status));
        let found = found.collect::<Result<Vec<_>, _>>()?;
        let is_named =
            |member: &RegistryMemberStatus| found.iter().any(|it| it.has_server(&member.address));
        if status.servers.iter().all(is_named) {
            let why = "cannot remove all registry members; add another machine first";
            return Err(AdminError::refused(why));
        }
        for parts in found {
            self.remove_one(parts).await?;
        }
        Ok(())
    }

    async fn remove_one(&self, parts: MachineParts) -> Result<(), AdminError> {
        let name = parts.name();
        let MachineParts { server, nodes } = parts;
        let certificate = self.certificate(&nodes).await?;
        self.command(AdminCommand::RemoveMachine { server, nodes: nodes.clone() }).await?;
        let is_gone =
            |status: &ServerStatus| nodes.iter().all(|it| !status.nodes.contains_key(&it));
        self.progress.message(&match self.wait_until(is_gone).await {
            true => format!("{name} is removed; stop its service, and move its data directory aside before you use it again"),
            false => format!(
                "{name} is being removed; keep its data until `quorate status` no longer lists it"
            ),
        });
        self.settle(certificate, &nodes).await
    }

    /// Returns the certificate of the machine with these nodes, or `None` without TLS.
    async fn certificate(&self, nodes: &Members) -> Result<Option<Certificate>, AdminError> {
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

    /// Reports what happens to the certificate of a removed machine. The registry of the machine's own shard revokes
    /// the certificate automatically, but the registries of other shards must be notified.
    async fn settle(
        &self,
        certificate: Option<Certificate>,
        nodes: &Members,
    ) -> Result<(), AdminError> {
        let Some(certificate) = certificate else { return Ok(()) };
        self.progress.message(&certificate.fate());
        let Certificate::Own(serial) = certificate else { return Ok(()) };
        let health = Operator::new(&self.client).status(STATUS_TIMEOUT).await;
        if !health.nodes.iter().any(|it| it.status.as_ref().is_ok_and(|it| it.shard.is_some())) {
            return Ok(());
        }
        let by_hand = format!(
            "the other shards may still accept the certificate: run `quorate certs revoke {serial}`"
        );
        let listed = self.status().await?.nodes;
        if nodes.iter().any(|node| listed.contains_key(&node)) {
            self.progress
                .message(&format!("{by_hand} once `quorate status` no longer lists the machine"));
            return Ok(());
        }
        // Our own router may be pinned to this shard.
        let all_shards = Router::new(self.client.connection().clone());
        let revoked =
            users::revoke_at_servers(&all_shards, serial, self.timeout, self.progress).await;
        revoked.map_err(|error| error.hint(by_hand))
    }

    /// Replaces a permanently lost machine with the one at the address `new`.
    #[boxed(?Send)]
    pub async fn replace(&self, old: MachineName, new: String) -> Result<(), AdminError> {
        let old = match old {
            // The operator can give the address of the machine's server or of its node. If the command is being
            // repeated, the registry may no longer know either address.
            MachineName::Address(address) => {
                self.status().await?.server_beside(&address).unwrap_or(address)
            }
            MachineName::Node(node) => {
                MachineParts::of(&old, &self.status().await?)?.server.ok_or_else(|| {
                    AdminError::invalid(format!(
                        "{node} is not a registry member, so it cannot be replaced; use `quorate \
                         machine remove`"
                    ))
                })?
            }
        };
        let nodes = self.status().await?.nodes.beside(&old);
        let certificate = self.certificate(&nodes).await?;
        self.command(AdminCommand::ReplaceServer { old: old.clone(), new: new.clone() }).await?;
        self.progress.message(&match self.wait_until(|status| votes(status, &new)).await {
            true => format!("{new} has replaced {old}"),
            false => format!("{new} will replace {old} as soon as it runs `quorate serve`"),
        });
        if !self.wait_until(|status| status.nodes.beside(&old).is_empty()).await {
            self.progress.message(&format!(
                "the data of {old} may still be needed: keep its disk until `quorate status` no longer lists it"
            ));
        }
        self.settle(certificate, &nodes).await
    }

    /// Moves the coordinator role off a machine so that it can be stopped. Refuses if the cluster would be unavailable
    /// without that machine.
    #[boxed(?Send)]
    pub async fn drain(&self, machine: &MachineName) -> Result<(), AdminError> {
        let parts = MachineParts::of(machine, &self.status().await?)?;
        let name = parts.name();
        let node = parts.nodes.iter().last();
        let health = Health::take(&self.client, self.timeout).await;
        if let Some(why) = health.outage() {
            return Err(AdminError::unavailable(format!("cannot drain {name} now: {why}")));
        }
        if !health.can_do_without(parts.server.as_deref(), node) {
            return Err(AdminError::refused(format!(
                "cannot drain {name}: the cluster would become unavailable without it; see `quorate status`"
            )));
        }
        if let Some(node) = node {
            Operator::new(&self.client)
                .admin(AdminCommand::DrainNode { node, to: None }, self.timeout)
                .await?;
        }
        self.progress.message(&format!(
            "{name} can be stopped now; do not stop another machine until it is back"
        ));
        Ok(())
    }
}

fn votes(status: &ServerStatus, address: &String) -> bool {
    status.servers.iter().any(|member| member.address == *address && member.votes)
}
