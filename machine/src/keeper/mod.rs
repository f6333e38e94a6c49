//! The keeper of a process's data directory: answers the recovery service, and retires the data when a successor has
//! replaced the process's cluster.
//!
//! The keeper reads only files, so it works whatever state the server and the node are in. `home` has the files,
//! `findings` reports on them, and `neighbours` checks them against other machines.

mod home;
mod findings;
mod neighbours;

use std::collections::BTreeSet;
use std::io;
use std::net::ToSocketAddrs as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use quorate_node::shell::free_bytes;
use quorate_node::shell::offline::{DataFiles as _, LocalFiles, disk_in};
use quorate_process::port::{Port, is_loopback};
use quorate_process::{Error, Process, Restart};
use quorate_protocol::access::{Name, Principal};
use quorate_protocol::command::STATE_MACHINE_VERSION;
use quorate_protocol::finding::Finding;
use quorate_protocol::ids::ClusterId;
use quorate_protocol::metrics::now_ms;
use quorate_protocol::rpc::recovery::{
    AppliedRevision, Disk, Founding, Identity, MachineSurvey, RecoveryRequest, RecoveryResponse,
    Retired,
};
use quorate_protocol::rpc::registry::SERVERS_MAX;
use quorate_protocol::time::{Millis, Timestamp};
use quorate_protocol::view::NODES_MAX;
use quorate_server::member::record::Record;
use quorate_transport::admission::audit;
use quorate_transport::dial::keeper::identify_all;
use quorate_transport::dial::other_clusters_met;
use quorate_transport::listen::keeper::{KeeperCall, KeeperInbox};
use quorate_transport::sync::Mutex;
use quorate_transport::{Credentials, OwnNode};
use tokio::sync::{Notify, mpsc, watch};

pub(crate) use self::home::{Home, Layout};
use crate::layer::ArchiveState;

/// The minimum time between two searches for a successor.
const SEARCH_INTERVAL: Duration = Duration::from_millis(500);

/// The time in which the response to an order can leave before the process starts again.
const LINGER: Duration = Duration::from_millis(50);

/// The time that an observer has to save its state before it starts again. That state may be the last copy of some writes.
const SAVE_TIMEOUT: Duration = Duration::from_secs(600);

/// Everybody may ask for the identity, so its files are read at most this often.
const IDENTIFY_INTERVAL: Duration = Duration::from_millis(20);

/// A retirement reads the state, and the allocator keeps that memory. After a larger state, the process therefore starts
/// once more, so that `quorate recover` fits into the same container.
const READ_IN_PLACE_BYTES_MAX: u64 = 32 << 20;

/// The roles and addresses of a process.
#[derive(Debug, Default)]
pub(crate) struct Roles {
    pub(crate) server: Option<String>,
    /// `None` for an observer.
    pub(crate) node: Option<String>,
    /// The addresses that the process was configured with.
    pub(crate) configured: Vec<String>,
    pub(crate) archive: Option<ArchiveState>,
    /// Whether a new cluster should accept only letters and digits.
    pub(crate) alphanumeric: bool,
    /// The size of a segment in the log of the node.
    pub(crate) log_segment_bytes: u64,
}

impl Roles {
    fn may_be_trial(&self) -> bool {
        let resolves = |at: &str| at.to_socket_addrs().is_ok_and(|mut all| all.next().is_some());
        let is_local = self.server.as_deref().is_some_and(|at| is_loopback(at) && resolves(at));
        self.configured.is_empty() && is_local
    }
}

/// The operators' commands that this process has accepted.
#[derive(Default)]
struct Orders {
    /// The new cluster that has reserved this process last.
    reserved_for: Option<ClusterId>,
    /// Whether an order is recorded. The process then starts again, and accepts no other one meanwhile.
    is_recorded: bool,
}

/// A handle to a running keeper.
#[derive(Clone)]
pub(crate) struct Keeper {
    shared: Arc<KeeperState>,
    inbox: KeeperInbox,
}

struct KeeperState {
    home: Home,
    roles: Roles,
    remembered_servers: Vec<String>,
    credentials: Credentials,
    node: OnceLock<OwnNode>,
    retired: Mutex<Vec<Retired>>,
    watched: Mutex<Vec<Finding>>,
    reported: watch::Sender<Vec<(String, bool)>>,
    /// Held while the directory is changed.
    orders: Mutex<Orders>,
    is_called: Arc<AtomicBool>,
    started: Instant,
    restart: Notify,
    is_leaving: watch::Sender<bool>,
}

impl Keeper {
    /// Carries out the orders of an earlier run, and starts the keeper's thread.
    pub(crate) fn start(
        process: &Process,
        port: &Port,
        home: Home,
        roles: Roles,
    ) -> Result<Self, Error> {
        let bytes_before = home.node_bytes();
        let retired = home
            .finish_orders(roles.log_segment_bytes)
            .and_then(|()| home.retired())
            .map_err(|error| {
                Error::unavailable(format!(
                    "cannot finish `quorate init` or `quorate recover` in {}: {error}",
                    home.dir.display()
                ))
            })?;
        if bytes_before > READ_IN_PLACE_BYTES_MAX && home.node_bytes() == 0 {
            return Err(Error::Restart(port.bound));
        }
        if let Some(tls) = process.tls() {
            retired.iter().flat_map(|it| &it.settings).for_each(|it| tls.revoke(&it.revoked));
        }
        let remembered = (!retired.is_empty()).then(|| home.remembered_servers(&roles.configured));
        let shared = Arc::new(KeeperState {
            remembered_servers: remembered.unwrap_or_default(),
            home,
            roles,
            credentials: Credentials::machine(process.tls()),
            node: OnceLock::new(),
            retired: Mutex::new(retired),
            watched: Mutex::default(),
            reported: watch::Sender::default(),
            orders: Mutex::new(Orders::default()),
            is_called: Arc::default(),
            started: Instant::now(),
            restart: Notify::new(),
            is_leaving: watch::Sender::new(false),
        });
        process.wait_for(shared.check_neighbours())?;
        let (inbox, calls) = mpsc::unbounded_channel();
        let keeper = Self { shared: Arc::clone(&shared), inbox: KeeperInbox(inbox) };
        process.spawn("keeper", move || async move {
            tokio::select! {
                () = shared.restart.notified() => {}
                () = shared.serve(calls) => {}
                () = shared.wait_for_successor() => {}
                error = shared.wait_for_other_cluster() => return Err(error.into()),
                never = shared.keep_watching() => match never {},
            }
            shared.is_leaving.send_replace(true);
            let is_observer = shared.roles.server.is_none() && shared.roles.node.is_none();
            tokio::time::sleep(if is_observer { SAVE_TIMEOUT } else { LINGER }).await;
            Err(Restart.into())
        })?;
        Ok(keeper)
    }

    pub(crate) fn inbox(&self) -> KeeperInbox {
        self.inbox.clone()
    }

    /// Becomes true when the process must start again. An observer should then stop as planned.
    pub(crate) fn is_leaving(&self) -> watch::Receiver<bool> {
        self.shared.is_leaving.subscribe()
    }

    /// Returns the addresses at which to look for the cluster.
    pub(crate) fn addresses(&self) -> Vec<String> {
        self.shared.addresses().to_vec()
    }

    /// Returns whether the process is a *trial*: a server without a list or TLS, that others reach only on loopback.
    pub(crate) fn is_trial(&self) -> bool {
        self.shared.roles.may_be_trial() && self.shared.credentials.tls.is_none()
    }

    /// Returns the flag in which the server notes that an existing cluster has called it.
    pub(crate) fn is_called(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.shared.is_called)
    }

    pub(crate) fn has_retired_data(&self) -> bool {
        !self.shared.retired.lock().is_empty()
    }

    /// Makes the node report the keeper's findings.
    pub(crate) fn attach(&self, node: &OwnNode) {
        self.shared.node.get_or_init(|| node.clone());
        let shared = Arc::downgrade(&self.shared);
        node.add_status_hook(move |status| {
            let Some(shared) = shared.upgrade().filter(|_| status.cluster.is_some()) else {
                return;
            };
            status
                .findings
                .extend(shared.node.get().into_iter().flat_map(|it| shared.findings(it)));
        });
    }

    /// Returns the names of the retired data, and whether the cluster is known to contain each.
    pub(crate) fn retired_for_reports(&self) -> watch::Receiver<Vec<(String, bool)>> {
        self.shared.reported.subscribe()
    }
}

impl KeeperState {
    async fn serve(self: &Arc<Self>, mut calls: mpsc::UnboundedReceiver<KeeperCall>) {
        let mut identity = (Instant::now(), self.identity());
        while let Some((who, request, responder)) = calls.recv().await {
            let is_allowed = self.credentials.tls.is_none()
                || who == Principal::Machine
                || who.name().is_some_and(Name::is_root);
            let shared = Arc::clone(self);
            match request {
                RecoveryRequest::Identify {} => {
                    if identity.0.elapsed() >= IDENTIFY_INTERVAL {
                        identity = (Instant::now(), self.identity());
                    }
                    responder.send(RecoveryResponse::Identify(Box::new(identity.1.clone())));
                }
                request if !is_allowed => {
                    audit::refusal(
                        responder.origin(),
                        &who,
                        "denied a call to the recovery service",
                    );
                    let why = "permission denied; use --tls DIR with the certificate of root or of a machine";
                    responder.send(refusal(&request, why.to_owned()));
                }
                RecoveryRequest::Survey {} => drop(tokio::spawn(async move {
                    responder.send(RecoveryResponse::Survey(Ok(Box::new(shared.survey().await))));
                })),
                request => drop(tokio::task::spawn_blocking(move || {
                    let change = change_of(&request);
                    let response = shared.answer(&request);
                    if let Some(what) = change.filter(|_| response.is_ok()) {
                        audit::change(responder.origin(), &who, "changed", &what);
                    }
                    responder
                        .send(response.unwrap_or_else(|why| refusal(&request, why.to_string())));
                    if shared.orders.lock().is_recorded {
                        shared.restart.notify_one();
                    }
                })),
            }
        }
        // The ports have closed, so the process is stopping.
        std::future::pending::<()>().await;
    }

    /// Returns the disk to report. It has no id until the node has created its files, because the id would still change.
    fn disk(&self) -> Disk {
        match self.roles.node.is_some() && disk_in(&self.home.node_dir()).is_none() {
            true => Disk::default(),
            false => self.home.disk(),
        }
    }

    fn applied(&self) -> AppliedRevision {
        self.node.get().map(OwnNode::applied).unwrap_or_default()
    }

    fn identity(&self) -> Identity {
        let record = self.home.record();
        let is_unused = |record: &Record| {
            record.state().is_some_and(|state| record.is_empty() || state.directory.is_empty())
        };
        Identity {
            disk: self.disk(),
            lineage: self.home.settings().map(|settings| settings.lineage).unwrap_or_default(),
            servers: self.servers(record.as_ref()),
            configured: self.roles.configured.iter().take(SERVERS_MAX).cloned().collect(),
            is_unused: record.as_ref().is_some_and(is_unused),
        }
    }

    /// The servers that were saved with retired data replace the configured ones. A test restore may run at the address
    /// of a former machine, and an empty node would join it.
    fn addresses(&self) -> &[String] {
        match self.remembered_servers.is_empty() {
            true => &self.roles.configured,
            false => &self.remembered_servers,
        }
    }

    /// Returns the newest list of servers. The command line is not updated when other machines are replaced.
    fn servers(&self, record: Option<&Record>) -> Vec<String> {
        let state = record.filter(|it| !it.is_empty()).and_then(Record::state);
        let mut servers = match state.filter(|it| !it.directory.is_empty()) {
            Some(state) => Vec::from_iter(state.servers.clone()),
            None => self.addresses().to_vec(),
        };
        servers.truncate(SERVERS_MAX);
        servers
    }

    /// Returns the addresses of the cluster's processes, from the command line and from the saved files.
    fn peers(&self) -> Vec<String> {
        let record = self.home.record();
        let state = record.as_ref().and_then(|record| record.state());
        let news = self.home.news();
        let nodes =
            state.map(|it| &it.directory).into_iter().chain(news.as_ref().map(|it| &it.nodes));
        let nodes = nodes.flat_map(|it| it.values()).map(|known| &known.address);
        let servers = state.into_iter().flat_map(|it| &it.servers).chain(&self.roles.configured);
        let peers: BTreeSet<_> =
            nodes.chain(servers).chain(&self.remembered_servers).cloned().collect();
        peers.into_iter().take(NODES_MAX).collect()
    }

    async fn survey(&self) -> MachineSurvey {
        let found = identify_all(self.peers(), &self.credentials).await;
        // Read the files again, because the search takes a while.
        let record = self.home.record();
        let disk = self.disk();
        let is_peer = |it: &Disk| {
            it.cluster == disk.cluster && it.cluster != ClusterId::default() && *it != disk
        };
        let archive = self.roles.archive.as_ref();
        MachineSurvey {
            disk,
            server: self.roles.server.clone(),
            node: self.roles.node.clone(),
            listed: self.roles.server.iter().flat_map(|_| self.servers(record.as_ref())).collect(),
            registry: record.and_then(|record| record.summary()),
            applied: self.applied(),
            reaches: found
                .into_iter()
                .filter(|(_, it)| is_peer(&it.disk))
                .map(|(at, it)| (at, it.disk.id))
                .collect(),
            retired: self.compared_retired(),
            archive: archive.map(|it| it.address.clone()),
            archive_contents: archive.map(|it| it.contents.borrow().clone()).unwrap_or_default(),
            is_empty: self.home.is_empty(),
            is_called: self.is_called.load(Ordering::Relaxed),
            alphanumeric: self.roles.alphanumeric,
            supported_version: STATE_MACHINE_VERSION,
            uptime: Millis(self.started.elapsed().as_millis() as u64),
            free_bytes: free_bytes(&self.home.dir),
            time: Timestamp(now_ms()),
        }
    }

    fn answer(&self, request: &RecoveryRequest) -> io::Result<RecoveryResponse> {
        let files = |data: &str| io::Result::Ok(LocalFiles(self.home.find(data)?.node_dir()));
        Ok(match request {
            RecoveryRequest::List { data } => RecoveryResponse::List(Ok(files(data)?.list()?)),
            RecoveryRequest::Read { data, file, offset } => {
                RecoveryResponse::Read(Ok(files(data)?.read(file, *offset)?))
            }
            RecoveryRequest::Retire { seen } => {
                self.retire(*seen, &self.servers(self.home.record().as_ref()))?;
                RecoveryResponse::Retire(Ok(()))
            }
            RecoveryRequest::Reserve { seen, cluster } => {
                let mut orders = self.orders.lock();
                self.check(*seen, None, &orders)?;
                orders.reserved_for = Some(*cluster);
                RecoveryResponse::Reserve(Ok(()))
            }
            RecoveryRequest::Stage { seen, cluster, offset, bytes } => {
                let orders = self.orders.lock();
                self.check(*seen, Some(*cluster), &orders)?;
                self.home.stage(*cluster, *offset, bytes)?;
                RecoveryResponse::Stage(Ok(()))
            }
            RecoveryRequest::Found { seen, founding } => {
                self.order(*seen, Some(founding.cluster), || self.found(*seen, founding))?;
                RecoveryResponse::Found(Ok(()))
            }
            RecoveryRequest::Delete { data } => {
                let _changing = self.orders.lock();
                if self.home.disk().cluster == ClusterId::default() {
                    return Err(io::Error::other(
                        "the machine has no other data; recover the cluster first",
                    ));
                }
                self.home.delete(data)?;
                *self.retired.lock() = self.home.retired()?;
                RecoveryResponse::Delete(Ok(()))
            }
            RecoveryRequest::Identify {} | RecoveryRequest::Survey {} => {
                unreachable!("`serve` answers these")
            }
        })
    }

    /// Orders the retirement of the data. Afterwards, the process looks for its cluster at `servers`.
    fn retire(&self, seen: Disk, servers: &[String]) -> io::Result<()> {
        self.order(seen, None, || {
            // The list comes first, because a crash after the order would leave the process without it.
            if !servers.is_empty() {
                self.home.remember_servers(&self.roles.configured, servers)?;
            }
            self.home.order_retirement(self.applied())
        })
    }

    fn found(&self, seen: Disk, founding: &Founding) -> io::Result<()> {
        if founding.first == Founding::FIRST_ENTRY && self.is_called.load(Ordering::Relaxed) {
            return Err(io::Error::other("an existing cluster has called it since the survey"));
        }
        let own = founding.founders.iter().find(|it| it.waits_as == seen.id);
        let own = own.filter(|it| {
            (it.server.is_some(), it.node.is_some())
                == (self.roles.server.is_some(), self.roles.node.is_some())
        });
        match own.filter(|_| self.home.is_empty()) {
            Some(founder) => self.home.order_founding(founder, founding),
            None => Err(io::Error::other("the machine is not waiting for this cluster")),
        }
    }

    /// Checks that there is no order yet, that the data is still the one that the caller saw, and that the process is
    /// reserved for the caller's new `cluster`.
    fn check(&self, seen: Disk, cluster: Option<ClusterId>, orders: &Orders) -> io::Result<()> {
        let is_reserved = cluster.is_none() || cluster == orders.reserved_for;
        match !orders.is_recorded && self.home.disk() == seen && is_reserved {
            true => Ok(()),
            false => Err(io::Error::other(
                "it has changed since the survey; another `quorate init` or `quorate recover` may be running",
            )),
        }
    }

    /// Records an order, if it passes [`check`](Self::check).
    fn order(
        &self,
        seen: Disk,
        cluster: Option<ClusterId>,
        record: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<()> {
        let mut orders = self.orders.lock();
        self.check(seen, cluster, &orders)?;
        record()?;
        orders.is_recorded = true;
        Ok(())
    }

    /// Returns once it has ordered the retirement of the data, because a successor answers at the address of a peer.
    async fn wait_for_successor(&self) {
        let mut met = other_clusters_met().subscribe();
        loop {
            // The sender is never dropped.
            let _ = met.changed().await;
            let disk = self.home.disk();
            if disk.cluster != ClusterId::default()
                && let Some(servers) = self.find_successor(disk.cluster).await
            {
                match self.retire(disk, &servers) {
                    Ok(()) => {
                        return tracing::warn!(
                            "a recovery has replaced this cluster; retiring the data"
                        );
                    }
                    Err(error) => {
                        tracing::error!(%error, "cannot retire the data of a replaced cluster");
                    }
                }
            }
            tokio::time::sleep(SEARCH_INTERVAL).await;
        }
    }

    /// Returns the servers to look for afterwards, if a successor has replaced this cluster.
    async fn find_successor(&self, cluster: ClusterId) -> Option<Vec<String>> {
        let Roles { server, node, configured, .. } = &self.roles;
        let own = Vec::from_iter(server.iter().chain(node));
        if own.is_empty() {
            // An observer follows a successor as a client does.
            let found = identify_all(configured.clone(), &self.credentials).await;
            let is_replaced = found.iter().any(|(_, it)| it.lineage.succeeds(cluster))
                && found.iter().all(|(_, it)| it.disk.cluster != cluster);
            return is_replaced.then(Vec::new);
        }
        let mut others = self.peers();
        others.retain(|address| !own.contains(&address));
        let found = identify_all(others, &self.credentials).await;
        // A test restore may run at the address of a former machine, so the successor must name this one.
        let successor = found.into_iter().find(|(_, Identity { lineage, .. })| {
            lineage.succeeds(cluster) && own.iter().any(|own| lineage.machines.contains(*own))
        });
        successor.map(|(_, it)| it.servers)
    }
}

/// Describes a call that changes data, for the audit log.
fn change_of(request: &RecoveryRequest) -> Option<String> {
    match request {
        RecoveryRequest::Retire { seen } => Some(format!("retire {}", seen.name())),
        RecoveryRequest::Found { founding, .. } => {
            Some(format!("found cluster {}", founding.cluster))
        }
        RecoveryRequest::Delete { data } => Some(format!("delete the retired data {data:?}")),
        _ => None,
    }
}

fn refusal(request: &RecoveryRequest, why: String) -> RecoveryResponse {
    match request {
        RecoveryRequest::Identify {} => unreachable!("everybody may ask for the identity"),
        RecoveryRequest::Survey {} => RecoveryResponse::Survey(Err(why)),
        RecoveryRequest::List { .. } => RecoveryResponse::List(Err(why)),
        RecoveryRequest::Read { .. } => RecoveryResponse::Read(Err(why)),
        RecoveryRequest::Retire { .. } => RecoveryResponse::Retire(Err(why)),
        RecoveryRequest::Reserve { .. } => RecoveryResponse::Reserve(Err(why)),
        RecoveryRequest::Stage { .. } => RecoveryResponse::Stage(Err(why)),
        RecoveryRequest::Found { .. } => RecoveryResponse::Found(Err(why)),
        RecoveryRequest::Delete { .. } => RecoveryResponse::Delete(Err(why)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_server_on_loopback_may_be_a_trial() {
        for (address, expected) in
            [("127.0.0.1:1", true), ("192.0.2.1:1", false), ("no port", false)]
        {
            let roles = Roles { server: Some(address.to_owned()), ..Roles::default() };
            assert_eq!(roles.may_be_trial(), expected, "{address}");
        }
    }
}
