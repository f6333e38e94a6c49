//! Calls from clients: the charge for calls from gateways, the data that the shell adds to responses, and the audit log.
//!
//! The store checks permissions, not this module.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_protocol::access::{Author, Denial, Principal, Via};
use quorate_protocol::command::{Answer, Command, ShardCommand};
use quorate_protocol::finding::Finding;
use quorate_protocol::ids::NodeId;
use quorate_protocol::metrics::now_ms;
use quorate_protocol::rpc::kv::{
    ChangeReply, CursorCounts, KvRequest, KvResponse, NodeStatus, Refused, Role, Servers,
};
use quorate_protocol::rpc::registry::SERVERS_MAX;
use quorate_protocol::rpc::source::SourceResponse;
use quorate_protocol::rpc::trace::{TraceFetch, TraceReply};
use quorate_protocol::settings::Settings;
use quorate_protocol::view::{Directory, View};
use quorate_store::{Action, Store};
use quorate_transport::admission::account::{Account, Urgency, accounts};
use quorate_transport::admission::audit;
use quorate_transport::admission::audit::Origin;
use quorate_transport::admission::budget::Held;
use quorate_transport::admission::limits::limits;
use quorate_transport::admission::table::pool;
use quorate_transport::listen::own_node::ShardsReadCall;
use quorate_transport::listen::recording;
use quorate_transport::{KnownCluster, OwnNode, Responder};

use super::Config;
use super::findings::{self, Facts};
use super::meter::{Meter, PendingRequest, free_bytes};
use crate::driver::Driver;

/// The maximum number of changes of one command that the audit log lists.
const AUDITED_MAX: usize = 8;

/// A node or an observer, as its clients and gateways see it.
pub(super) trait Host {
    fn id(&self) -> Option<NodeId>;
    fn view(&self) -> Option<&View>;
    fn nodes(&self) -> &Directory;
    fn settings(&self) -> &Settings;
    fn store(&self) -> Option<&Store>;
    /// Returns the state, if it is recent enough to authenticate users.
    fn caught_up_store(&self) -> Option<&Store>;
    fn is_behind(&self) -> bool;
    fn watchers(&self) -> usize;
    fn state_room(&self) -> u64;

    fn is_cut_off(&self) -> bool {
        false
    }

    fn is_drained(&self) -> bool {
        false
    }

    /// Returns why calls do not reach the coordinator.
    fn cannot_forward(&self) -> Option<String>;

    /// Returns why a coordinator refuses reads and writes.
    fn disagreement(&self) -> Option<String> {
        None
    }

    /// Returns the finding of a cluster whose keys belong to another one.
    fn displacement(&self) -> Option<Finding> {
        None
    }
}

impl Host for Driver {
    fn is_cut_off(&self) -> bool {
        Self::is_cut_off(self)
    }

    fn is_drained(&self) -> bool {
        self.node().is_drained(self.now())
    }

    fn cannot_forward(&self) -> Option<String> {
        Some(format!("its calls do not reach the coordinator, {}", self.unreachable_coordinator()?))
    }

    fn displacement(&self) -> Option<Finding> {
        Driver::displacement(self)
    }

    fn disagreement(&self) -> Option<String> {
        self.coordinator()?.disagreement().map(ToString::to_string)
    }

    fn id(&self) -> Option<NodeId> {
        self.node().node()
    }

    fn view(&self) -> Option<&View> {
        self.node().view()
    }

    fn nodes(&self) -> &Directory {
        self.node().nodes()
    }

    fn settings(&self) -> &Settings {
        self.node().settings()
    }

    fn store(&self) -> Option<&Store> {
        Self::store(self)
    }

    fn caught_up_store(&self) -> Option<&Store> {
        Self::caught_up_store(self)
    }

    fn is_behind(&self) -> bool {
        Self::is_behind(self)
    }

    fn watchers(&self) -> usize {
        Self::watchers(self)
    }

    fn state_room(&self) -> u64 {
        Self::state_room(self)
    }
}

/// The destination of the response to a client's call.
pub(super) enum ReplyTo {
    Client(Responder<KvResponse>),
    /// An observer has forwarded the call.
    Observer(Responder<SourceResponse>),
}

impl ReplyTo {
    /// Returns whether the connection has capacity for a large response, and how much memory the request uses.
    fn room_and_bytes(&self) -> (bool, usize) {
        match self {
            Self::Client(to) => (to.has_room(), to.request_bytes()),
            Self::Observer(to) => (to.has_room(), to.request_bytes()),
        }
    }

    fn origin(&self) -> &Origin {
        match self {
            Self::Client(to) => to.origin(),
            Self::Observer(to) => to.origin(),
        }
    }

    fn send(self, response: KvResponse) {
        match self {
            Self::Client(to) => to.send(response),
            Self::Observer(to) => to.send(SourceResponse::Forward(Box::new(response))),
        }
    }
}

/// A client's call that is waiting for its response.
pub(super) struct ClientCall {
    caller: ReplyTo,
    asked: PendingRequest,
    author: Author,
    /// The text to write to the audit log if the request is applied.
    audited: Option<String>,
    fetch: Option<Box<TraceFetch>>,
    _charge: Option<(Arc<Account>, Held)>,
}

/// The time for which a count of the cursors is cached. Any client can request the status, and counting reads all
/// cursors.
const CURSORS_COUNTED_FOR: Duration = Duration::from_secs(1);

/// The state that a process keeps for all its clients.
pub(super) struct Clients {
    /// The last count of the cursors for the status, and its time.
    cursor_counts: (Instant, CursorCounts),
    cluster: KnownCluster,
    own: OwnNode,
    data: PathBuf,
    may_be_shard: bool,
    servers: Servers,
}

impl Clients {
    pub(super) fn new(config: &Config) -> Self {
        let Config { cluster, own, data, may_be_shard, .. } = config.clone();
        let servers = Servers(config.servers.iter().take(SERVERS_MAX).cloned().collect());
        let cursor_counts = (Instant::now(), CursorCounts::default());
        Self { cursor_counts, cluster, own, data, may_be_shard, servers }
    }

    /// Accepts a call. Returns `None` if the call was refused or dropped.
    pub(super) fn admit(
        &mut self,
        author: &Author,
        request: &KvRequest,
        caller: ReplyTo,
        meter: &mut Meter,
    ) -> Option<ClientCall> {
        // Responses may be large. Drop the request if the client is not reading its earlier responses.
        let is_long = matches!(
            request,
            KvRequest::Read { .. }
                | KvRequest::Watch { .. }
                | KvRequest::Leases { .. }
                | KvRequest::Cursors { .. }
                | KvRequest::Quotas { .. }
                | KvRequest::Whoami { .. }
                | KvRequest::ReadShards { .. }
        );
        let (has_room, bytes) = caller.room_and_bytes();
        if is_long && !has_room {
            return None;
        }
        let asked = PendingRequest::new(request);
        if !self.may_be_shard && makes_shard(request) {
            let why = "this machine was built without the shards layer, so it cannot be a shard"
                .to_owned();
            let mut refusal = KvResponse::Change(ChangeReply::Refused(Refused::Invalid { why }));
            meter.answered(asked, &mut refusal);
            caller.send(refusal);
            return None;
        }
        let mut charge = None;
        // A direct call has been charged by its connection.
        if author.via != Via::Direct && author.who.is_limited() {
            let account = accounts().of(&author.who, caller.origin().ip());
            let is_renewal = matches!(request, KvRequest::KeepAlive { .. });
            let urgency = if is_renewal { Urgency::Urgent } else { Urgency::Ordinary };
            charge = account.run(bytes.max(limits().call_bytes), urgency).map(|it| (account, it));
            if charge.is_none()
                && let Some(mut refusal) = request.refusal(Refused::Busy)
            {
                meter.answered(asked, &mut refusal);
                caller.send(refusal);
                return None;
            }
        }
        let caller = match (request, caller) {
            (KvRequest::ReadShards { txn, .. }, ReplyTo::Client(responder)) => {
                let who = author.who.clone();
                self.own.read_shards(ShardsReadCall { txn: txn.clone(), who, responder, charge });
                return None;
            }
            (_, caller) => caller,
        };
        Some(ClientCall {
            caller,
            asked,
            author: author.clone(),
            audited: audited(request),
            fetch: match request {
                KvRequest::Trace { fetch, .. } => Some(Box::new(fetch.clone())),
                _ => None,
            },
            _charge: charge,
        })
    }

    pub(super) fn answer(
        &mut self,
        call: ClientCall,
        mut response: KvResponse,
        host: &impl Host,
        meter: &mut Meter,
    ) {
        let ClientCall { caller, asked, author: Author { who, via }, audited, fetch, .. } = call;
        if via == Via::Direct && who != Principal::Machine {
            response.use_public_addresses(host.nodes());
        }
        match &mut response {
            KvResponse::Status(status) => self.complete(status, host, meter),
            KvResponse::Metrics(metrics) if is_administrator(host, &who) => {
                **metrics =
                    meter.results(host.store(), host.watchers(), host.state_room(), &self.data);
            }
            KvResponse::Trace(reply) => match fetch {
                Some(fetch) if is_administrator(host, &who) && who != Principal::Observer => {
                    *reply = recording::fetch(&fetch, &who);
                }
                _ if host.caught_up_store().is_none() => {}
                _ => {
                    audit::refusal(
                        caller.origin(),
                        &who,
                        format_args!("denied: {who} may not record a trace"),
                    );
                    *reply =
                        TraceReply::Refused("permission denied; log in as an administrator".into());
                }
            },
            KvResponse::Change(ChangeReply::Applied { answer: Answer::Txn(_), .. }) => {
                if let Some(what) = audited {
                    audit::change(caller.origin(), &who, "changed", &what);
                }
            }
            _ => {}
        }
        meter.answered(asked, &mut response);
        let Some(Refused::Denied(denial)) = response.refused() else {
            return caller.send(response);
        };
        // A gateway logs its own denials, because only it knows the client's address.
        if via != Via::Gateway {
            audit::refusal(caller.origin(), &who, format_args!("denied: {}", denial.brief()));
        }
        match (denial, caller) {
            // The login has ended, so close the connection. The client logs in again on its next connection.
            (Denial::LoginEnded { .. }, ReplyTo::Client(to)) if via == Via::Direct => {
                to.send_and_close(response);
            }
            (_, caller) => caller.send(response),
        }
    }

    /// Adds what only the shell knows to a status.
    fn complete(&mut self, status: &mut NodeStatus, host: &impl Host, meter: &mut Meter) {
        if let Some(tls) = &self.cluster.credentials().tls {
            status.certificate_valid_s = tls.valid_s();
            status.certificate = tls.serial();
            status.revoked = tls.revoked();
        }
        if status.role != Role::Observer {
            status.servers = self.servers.clone();
        }
        status.cursors = self.count_cursors(host.store(), status.history_bytes_max);
        status.clock_ms = now_ms();
        let facts = Facts {
            has_caught_up: host.caught_up_store().is_some(),
            disk_free_bytes: free_bytes(&self.data),
            log_write_us: meter.recent_log_write_us(),
            log_waits_for: meter.log_waits_for(),
            tick_delay_us: meter.recent_tick_delay_us(),
            round_trips: meter.best_round_trips(),
            late_shares: meter.late_shares(),
            is_drained: host.is_drained(),
            member_times: meter.best_member_times(),
            cannot_forward: host.cannot_forward(),
            disagreement: host.disagreement(),
            displaced: host.displacement(),
        };
        status.findings = self.own.progress().findings(&self.cluster);
        status.findings.extend(findings::of(status, host.settings(), &facts));
        status.findings.extend(pool().finding());
        self.own.run_status_hooks(status);
    }

    fn count_cursors(&mut self, store: Option<&Store>, history_bytes_max: u64) -> CursorCounts {
        let (counted_at, counts) = self.cursor_counts;
        if counts.all > 0 && counted_at.elapsed() < CURSORS_COUNTED_FOR {
            return counts;
        }
        let cursors = store.map(Store::cursors).unwrap_or_default();
        let counts = CursorCounts::of(&cursors, history_bytes_max);
        self.cursor_counts = (Instant::now(), counts);
        counts
    }
}

/// Whether a request can turn a cluster into a shard.
fn makes_shard(request: &KvRequest) -> bool {
    let KvRequest::Change { change, .. } = request else { return false };
    let Command::Shard(command) = &change.command else { return false };
    matches!(
        **command,
        ShardCommand::Add { .. } | ShardCommand::Sync { .. } | ShardCommand::Suspend { .. }
    )
}

fn is_administrator(host: &impl Host, who: &Principal) -> bool {
    match host.caught_up_store() {
        Some(store) => store.authorize(who, Action::Administer).is_ok(),
        None => *who == Principal::Machine,
    }
}

/// Describes a request that changes users, roles or the state machine version.
fn audited(request: &KvRequest) -> Option<String> {
    let KvRequest::Change { change, .. } = request else { return None };
    match &change.command {
        Command::Access(changes) => {
            let mut parts: Vec<_> =
                changes.iter().take(AUDITED_MAX).map(ToString::to_string).collect();
            if changes.len() > AUDITED_MAX {
                parts.push(format!("and {} more", changes.len() - AUDITED_MAX));
            }
            Some(parts.join("; "))
        }
        Command::RaiseVersion { to } => Some(format!("raise the state machine version to {to}")),
        _ => None,
    }
}
