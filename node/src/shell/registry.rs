//! Calls to the servers.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures::FutureExt as _;
use quorate_protocol::ids::ClusterId;
use quorate_protocol::rpc::recovery::{ArchiveContents, Identity};
use quorate_protocol::rpc::registry::{
    RegisterRequest, Registered, RegistryClient, RegistryError, RegistryRequest, RegistryResponse,
};
use quorate_protocol::view::node_beside;
use quorate_transport::dial::keeper::identify_all;
use quorate_transport::dial::leader::{RegistryLink, ask_leader};
use quorate_transport::dial::stub::{Context, RpcError, Stub, unwrap_error, within, wrap_error};
use quorate_transport::sync::{Mutex, MutexGuard};
use quorate_transport::{CallError, KnownCluster, Link, Service};
use tokio::sync::watch;

/// The timeout of one call to a server. The leader may need two further round trips to confirm its leadership.
const TIMEOUT: Duration = Duration::from_millis(2_000);
/// The time to wait for the last known leader before all servers are asked.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(250);
/// The first delay between two attempts to register. It doubles with each attempt.
const REGISTER_AGAIN_MIN: Duration = Duration::from_millis(50);
/// The longest delay between two attempts to register. `quorate init` relies on it to notice a node with data.
const REGISTER_AGAIN_MAX: Duration = Duration::from_millis(400);
/// The interval at which a node looks at its certificate, and calls the servers if none is on its own machine.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);
/// The number of such calls that must fail in a row before the node says that it has lost the servers.
const LOST_AFTER_FAILURES: u32 = 3;
/// The maximum number of times that a resignation is sent while no server responds.
const RESIGN_ATTEMPTS_MAX: u32 = 20;

/// A client of the registry, which consists of one server, or of several with one leader.
#[derive(Clone)]
pub(crate) struct Servers {
    /// The servers from the configuration.
    given: Vec<RegistryLink>,
    /// The last leader.
    leader: Arc<Mutex<Option<RegistryLink>>>,
    /// The number of the last calls of [`watch`](Self::watch) that have failed.
    failures: Arc<AtomicU32>,
    cluster: KnownCluster,
    archive: Option<watch::Receiver<ArchiveContents>>,
}

impl Servers {
    pub(crate) fn new(
        addresses: &[String],
        cluster: &KnownCluster,
        archive: Option<watch::Receiver<ArchiveContents>>,
    ) -> Self {
        let link = |address: &String| link(address, cluster);
        let given = addresses.iter().map(link).collect();
        Self {
            given,
            leader: Arc::default(),
            failures: Arc::default(),
            cluster: cluster.clone(),
            archive,
        }
    }

    /// Asks the last known leader, and then all servers at once. A request may therefore arrive twice.
    async fn ask(&self, request: RegistryRequest) -> Result<RegistryResponse, CallError> {
        let Some(leader) = self.leader().clone() else {
            return self.ask_all(self.given.clone(), request).await;
        };
        // A silent coordinator's machine may have been the registry's leader too.
        let is_vote = matches!(request, RegistryRequest::ReportCoordinator { .. });
        let head_start = if is_vote { Duration::ZERO } else { ATTEMPT_TIMEOUT };
        let is_only = self.given.iter().all(|given| given.address() == leader.address());
        // The call always runs to its end, because only a timeout makes the link replace a dead connection.
        let call = tokio::spawn(leader.call(request.clone(), TIMEOUT));
        let mut first = call
            .map(|outcome| match outcome.ok()? {
                Ok(answer) if !answer.is_not_leading() => Some(Ok(answer)),
                Err(error) if is_only => Some(Err(error)),
                _ => None,
            })
            .fuse();
        tokio::select! {
            outcome = &mut first => if let Some(outcome) = outcome { return outcome },
            () = tokio::time::sleep(head_start), if !is_only => {}
        }
        *self.leader() = None;
        // A firewall may have dropped the leader's connection, so the second call gets a new one.
        let mut all = self.given.clone();
        if let Some(used) = all.iter_mut().find(|it| it.address() == leader.address()) {
            *used = link(leader.address(), &self.cluster);
        }
        // A distant leader may still answer.
        tokio::select! {
            Some(outcome) = first => {
                self.leader().get_or_insert(leader);
                outcome
            }
            outcome = self.ask_all(all, request) => outcome,
        }
    }

    async fn ask_all(
        &self,
        all: Vec<RegistryLink>,
        request: RegistryRequest,
    ) -> Result<RegistryResponse, CallError> {
        let link = |address: &str| link(address, &self.cluster);
        match ask_leader(all, link, request, TIMEOUT).await {
            Ok((leader, answer)) => {
                // Do not record the responder as the leader after a `Coordinator` request, because any server answers
                // that request.
                if !matches!(answer, RegistryResponse::Coordinator(_)) {
                    *self.leader() = Some(leader);
                }
                Ok(answer)
            }
            Err(error) => Err(error.unwrap_or_else(|| CallError::Lost {
                address: "the registry".to_owned(),
                why: "the registry has no leader".to_owned(),
            })),
        }
    }

    fn leader(&self) -> MutexGuard<'_, Option<RegistryLink>> {
        self.leader.lock()
    }

    /// Sends a request from the driver. This method retries only resignations. The node and coordinator cores retry
    /// other requests themselves, for as long as the requests are relevant.
    pub(crate) async fn send(&self, request: &RegistryRequest) -> Option<RegistryResponse> {
        let is_repeated = matches!(request, RegistryRequest::Resign { .. });
        let mut attempts = if is_repeated { RESIGN_ATTEMPTS_MAX } else { 1 };
        loop {
            match self.ask(request.clone()).await {
                Ok(answer) => {
                    if let Some(error) = answer.error() {
                        tracing::debug!(%error, "the server refused a request");
                    }
                    return Some(answer);
                }
                Err(error) => tracing::debug!(%error, "a request did not reach the server"),
            }
            attempts -= 1;
            if attempts == 0 {
                return None;
            }
            tokio::time::sleep(REGISTER_AGAIN_MIN).await;
        }
    }

    /// Fails if the server's address belongs to another cluster. Succeeds if nobody answers.
    pub(crate) async fn check(&self) -> Result<(), RegisterFailed> {
        match self.ask(RegistryRequest::Coordinator {}).await {
            Err(error @ CallError::Rejected(_)) if !self.is_recovering().await => {
                Err(RegisterFailed::Rejected(error))
            }
            _ => Ok(()),
        }
    }

    /// Returns whether the other cluster at the servers' addresses is a successor, or an unused registry: that of a trial
    /// that has lost its disk, or of an unfinished `quorate init`. The node then keeps running, so that its data can be
    /// read and replaced.
    async fn is_recovering(&self) -> bool {
        let ours = self.cluster.id();
        let found = self.identify().await;
        found
            .iter()
            .any(|(_, it)| it.lineage.succeeds(ours) || (it.is_unused && it.disk.cluster != ours))
    }

    async fn identify(&self) -> Vec<(String, Identity)> {
        let addresses: Vec<_> = self.given.iter().map(|link| link.address().to_owned()).collect();
        identify_all(addresses, self.cluster.credentials()).await
    }

    /// Returns the reason why a node without a cluster cannot tell which one to join. Its list may predate the
    /// replacement of a machine, and a test restore may run at that machine's address.
    async fn find_doubt(&self, own_address: &str) -> Option<String> {
        if self.cluster.id() != ClusterId::default() || self.given.len() < 2 {
            return None;
        }
        let mut found = self.identify().await;
        found.retain(|(_, it)| it.disk.cluster != ClusterId::default());
        let (one, Identity { disk, servers, .. }) = found.first()?;
        if let Some((other, _)) = found.iter().find(|(_, it)| it.disk.cluster != disk.cluster) {
            return Some(format!("{one} and {other} belong to different clusters"));
        }
        let is_own = |server: &str| node_beside(server).is_some_and(|node| node == own_address);
        if servers.iter().any(|it| is_own(it)) {
            return None;
        }
        let known = Vec::from_iter(found.iter().map(|(at, _)| at).chain(servers));
        let mut given = self.given.iter().map(Link::address);
        let other = given.find(|at| !is_own(at) && known.iter().all(|it| it != at))?;
        Some(format!("{one} belongs to a cluster that lists neither this machine nor {other}"))
    }

    /// Returns what a node without a cluster waits for, if it would give a trial's new registry its first node while the
    /// node's archive may have data. A server that runs alone knows no archive.
    async fn wait_for_archive(&self) -> Option<String> {
        let archive =
            self.archive.as_ref().filter(|_| self.cluster.id() == ClusterId::default())?;
        let what = archive.borrow().waits_for()?;
        // A silent server may be about to start.
        let found = self.identify().await;
        let is_used = |it: &Identity| it.disk.cluster != ClusterId::default() && !it.is_unused;
        (!found.iter().any(|(_, it)| is_used(it))).then_some(what)
    }

    /// Registers, and tries again until a server accepts or refuses.
    pub(crate) async fn register(
        &self,
        mut registering: RegisterRequest,
    ) -> Result<Registered, RegisterFailed> {
        let mut wait = REGISTER_AGAIN_MIN;
        let mut last_error = None;
        loop {
            let error = match self.try_register(&mut registering).await? {
                Ok(registered) => return Ok(registered),
                Err(error) => error,
            };
            if last_error.as_ref() != Some(&error) {
                tracing::warn!(%error, "cannot register yet; retrying");
                last_error = Some(error);
            }
            tokio::time::sleep(wait).await;
            wait = (wait * 2).min(REGISTER_AGAIN_MAX);
        }
    }

    /// Tells the registry of each new certificate, which it revokes when the machine is removed. Also notices a broken link
    /// to the servers, which a follower would otherwise need only in the next election.
    pub(crate) async fn watch(self, mut registered: RegisterRequest) {
        let is_own = |server: &RegistryLink| {
            node_beside(server.address()).as_ref() == Some(&registered.address)
        };
        let has_own_server = self.given.iter().any(is_own);
        let tls = self.cluster.credentials().tls.clone();
        while tls.is_some() || !has_own_server {
            tokio::time::sleep(WATCH_INTERVAL).await;
            let certificate = tls.as_ref().and_then(|tls| tls.serial());
            if certificate != registered.certificate {
                let registering = RegisterRequest { certificate, ..registered.clone() };
                let answer = self.ask(RegistryRequest::Register { registering }).await;
                if matches!(answer, Ok(RegistryResponse::Register(Ok(_)))) {
                    registered.certificate = certificate;
                }
            } else if !has_own_server {
                let has_failed = self.ask(RegistryRequest::Coordinator {}).await.is_err();
                let failures = self.failures.load(Ordering::Relaxed).saturating_add(1);
                self.failures.store(if has_failed { failures } else { 0 }, Ordering::Relaxed);
            }
        }
    }

    /// Returns whether no server has answered for a while.
    pub(crate) fn are_lost(&self) -> bool {
        self.failures.load(Ordering::Relaxed) >= LOST_AFTER_FAILURES
    }

    /// The inner error is the reason to try again later.
    async fn try_register(
        &self,
        registering: &mut RegisterRequest,
    ) -> Result<Result<Registered, String>, RegisterFailed> {
        let registry = RegistryClient::from(self.clone());
        loop {
            if let Some(doubt) = self.find_doubt(&registering.address).await {
                return Ok(Err(format!(
                    "{doubt}. If the list is outdated, start this machine with the current addresses of its \
                     cluster. If it is a new machine, continue with `quorate machine add` or `replace`"
                )));
            }
            if let Some(what) = self.wait_for_archive().await {
                return Ok(Err(format!("this node is empty, and waits for {what}")));
            }
            let answer = registry.register(within(TIMEOUT), registering.clone()).await;
            match answer.map_err(unwrap_error) {
                Ok(Ok(registered)) => return Ok(Ok(registered)),
                Ok(Err(RegistryError::Prove { proof })) => registering.proof = proof,
                Ok(Err(refused)) => return Err(RegisterFailed::Refused(refused)),
                Err(error @ CallError::Rejected(_)) if self.is_recovering().await => {
                    return Ok(Err(format!(
                        "{error}. If the servers have lost their disks, run `quorate recover`"
                    )));
                }
                Err(error @ CallError::Rejected(_)) => return Err(RegisterFailed::Rejected(error)),
                Err(error) => return Ok(Err(error.to_string())),
            }
        }
    }
}

impl Stub for Servers {
    type Req = RegistryRequest;
    type Resp = RegistryResponse;

    /// The timeouts are those of [`ask`](Self::ask).
    async fn call(&self, _: Context, request: Self::Req) -> Result<Self::Resp, RpcError> {
        self.ask(request).await.map_err(wrap_error)
    }
}

fn link(address: &str, cluster: &KnownCluster) -> RegistryLink {
    Link::new(address, Service::Registry, cluster.clone())
}

/// The reason why a node cannot register. Retrying does not help.
#[derive(Debug, thiserror::Error)]
pub enum RegisterFailed {
    /// The server refuses.
    #[error("the server refused this node: {0}")]
    Refused(RegistryError),
    /// The process at the address is not a server of this cluster.
    #[error("cannot register: {0}")]
    Rejected(CallError),
}

#[cfg(test)]
mod tests {
    use quorate_protocol::view::Directory;
    use quorate_transport::listen::accept::Listener;
    use quorate_transport::listen::serve::serve_channel;

    use super::*;

    #[tokio::test]
    async fn a_call_succeeds_although_the_connection_to_the_leader_was_silently_dropped() {
        let cluster = KnownCluster::default();
        let mut listener =
            Listener::bind("127.0.0.1:0", Service::OF_SERVER, cluster.clone()).await.unwrap();
        let addresses = [listener.local_address().unwrap().to_string(), "127.0.0.1:1".to_owned()];
        // Each connection answers only its first call.
        tokio::spawn(async move {
            loop {
                let connection = listener.accept().await.unwrap().into_connection();
                let mut answer = Some(RegistryResponse::Nodes(Directory::default()));
                let mut unanswered = Vec::new();
                tokio::spawn(serve_channel(connection, move |_: RegistryRequest, responder| {
                    match answer.take() {
                        Some(answer) => responder.send(answer),
                        None => unanswered.push(responder),
                    }
                }));
            }
        });
        let servers = Servers::new(&addresses, &cluster, None);
        for _ in 0..2 {
            servers.ask(RegistryRequest::Nodes {}).await.unwrap();
        }
    }
}
