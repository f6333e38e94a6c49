//! etcd's cluster membership and maintenance methods.

use std::sync::Arc;
use std::time::Duration;

use quorate_admin::{Access, ClusterStatus, Operator, OperatorError};
use quorate_client::Revision;
use quorate_client::router::command::{Get, Range};
use quorate_client::router::{Listing, ReadOptions};
use quorate_protocol::access::AUDIT;
use quorate_protocol::ids::NodeId;
use quorate_protocol::rpc::kv::{NodeStatus, Role};
use quorate_protocol::rpc::registry::{AdminCommand, ServerStatus};
use quorate_transport::listen::own_node::Standing;
use ring::digest::{Context, SHA256};
use tokio::time::{Instant, sleep, timeout};

use crate::caller::EtcdCaller;
use crate::convert::{signed, unsigned};
use crate::kv::read_options;
use crate::status::{Code, Status};
use crate::streams::{Replies, Requests};
use crate::{TIMEOUT, errors, pb};

/// The time that a member listing waits for an unresponsive member.
const SURVEY_TIMEOUT: Duration = Duration::from_millis(250);

/// The page size of a snapshot. A snapshot is padded to a whole number of pages before its checksum is appended.
const PAGE_BYTES: usize = 512;

impl EtcdCaller {
    /// A hash of all keys at a revision.
    async fn hash_at(&self, at: Revision) -> Result<u32, Status> {
        let get = Get { at: Some(at), ..Get::of(Range::all()) };
        let mut pages = Listing::new(&self.client, get, ReadOptions::default().timeout(TIMEOUT));
        let mut hash = 0;
        while let Some(items) = pages.next().await.map_err(errors::of)? {
            for item in items {
                hash = crc32c::crc32c_append(hash, item.key.as_bytes());
                hash = crc32c::crc32c_append(hash, item.value.as_bytes());
                hash = crc32c::crc32c_append(hash, &item.modified.0.to_le_bytes());
            }
        }
        Ok(hash)
    }

    /// Asks the other nodes for their etcd API ports. A node that does not respond keeps its last known port. Returns
    /// the registry's status if the registry leader responds.
    async fn survey(&self) -> Option<ServerStatus> {
        let ClusterStatus { server, nodes, .. } =
            Operator::new(&self.client).status(SURVEY_TIMEOUT).await;
        let answers =
            nodes.iter().filter_map(|it| Some((it.node?, it.status.as_ref().ok()?.etcd_port?)));
        self.machine.ports.lock().extend(answers);
        server.ok().map(|(_, server)| server).filter(|server| server.leads)
    }

    /// Refreshes the etcd API ports of the other machines whenever the cluster changes, so that the ports are still
    /// known if the majority is lost.
    pub(crate) async fn follow_ports(&self) -> ! {
        let mut standing = self.machine.node.standing();
        loop {
            // The wait cannot fail, because the channel's sender lives as long as `self`.
            let _ = standing.changed().await;
            self.survey().await;
        }
    }

    /// Returns the members according to the registry. If the registry is unavailable, returns the members known to the
    /// local node, which may be a few seconds out of date.
    async fn members(&self) -> Vec<pb::Member> {
        let registry = if self.machine.has_leader() { self.survey().await } else { None };
        let (view, nodes) = match registry {
            Some(registry) => (registry.active, registry.nodes),
            None => self.machine.node.with_standing(|it| (it.view.clone(), it.nodes.clone())),
        };
        let ports = self.machine.ports.lock();
        let scheme = if self.machine.has_tls { "https" } else { "http" };
        let members = nodes.iter().filter(|(_, known)| !known.removed).map(|(node, known)| {
            let host = known.for_clients().rsplit_once(':').map_or("", |(host, _)| host);
            // If the node has never responded, assume that it uses the same port as this machine.
            let port = ports.get(node).unwrap_or(&self.machine.port);
            pb::Member {
                id: u64::from(node.0),
                name: node.to_string(),
                peer_ur_ls: vec![format!("{scheme}://{}", known.address)],
                client_ur_ls: vec![format!("{scheme}://{host}:{port}")],
                is_learner: view.as_ref().is_some_and(|view| !view.members.contains(*node)),
            }
        });
        members.collect()
    }

    /// Returns the status of the local node.
    pub(crate) async fn own_status(&self) -> Result<NodeStatus, Status> {
        let status =
            Operator::new(&self.client).status_of(self.machine.node.address(), TIMEOUT / 5).await;
        status.map_err(|error| Status::new(Code::Unavailable, error.to_string()))
    }
}

pub(crate) async fn list(
    caller: Arc<EtcdCaller>,
    request: pb::MemberListRequest,
) -> Result<pb::MemberListResponse, Status> {
    Access::new(&caller.client)
        .check_login(read_options(!request.linearizable))
        .await
        .map_err(errors::of)?;
    Ok(pb::MemberListResponse { header: caller.plain_header(), members: caller.members().await })
}

/// Transfers the coordinator role to a member. Any machine accepts this request.
pub(crate) async fn move_leader(
    caller: Arc<EtcdCaller>,
    request: pb::MoveLeaderRequest,
) -> Result<pb::MoveLeaderResponse, Status> {
    caller.require_administrator().await?;
    let to = u32::try_from(request.target_id).map(NodeId).map_err(|_| errors::bad_transferee())?;
    let mut standing = caller.machine.node.standing();
    let view = standing.borrow().view.clone().ok_or_else(errors::no_majority)?;
    if !view.members.contains(to) {
        return Err(errors::bad_transferee());
    }
    if view.coordinator != to {
        let drain = AdminCommand::DrainNode { node: view.coordinator, to: Some(to) };
        Operator::new(&caller.client).admin(drain, TIMEOUT).await.map_err(errors::of_admin)?;
        tracing::info!(target: AUDIT, who = %caller.who, what = format!("hand over to {to}"), "changed");
        let coordinator = |it: &Standing| it.view.as_ref().map(|view| view.coordinator);
        let moved = standing.wait_for(|it| coordinator(it) != Some(view.coordinator));
        drop(timeout(TIMEOUT, moved).await.map_err(|_| errors::timed_out())?);
        if coordinator(&standing.borrow()) != Some(to) {
            let why = format!("{to} could not take over, so another member became the coordinator");
            return Err(Status::new(Code::FailedPrecondition, why));
        }
    }
    Ok(pb::MoveLeaderResponse { header: caller.plain_header() })
}

pub(crate) async fn remove(
    caller: Arc<EtcdCaller>,
    pb::MemberRemoveRequest { id }: pb::MemberRemoveRequest,
) -> Result<pb::MemberRemoveResponse, Status> {
    caller.require_administrator().await?;
    let node = u32::try_from(id).map(NodeId).map_err(|_| errors::member_not_found())?;
    let status = Operator::new(&caller.client).status(TIMEOUT).await.server;
    let (_, status) = status.map_err(|_| errors::timed_out())?;
    let address = &status.nodes.get(&node).ok_or_else(errors::member_not_found)?.address;
    let server = status.server_beside(address);
    let nodes = status.nodes.at(address);
    let command = AdminCommand::RemoveMachine { server, nodes };
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match Operator::new(&caller.client).admin(command.clone(), TIMEOUT).await {
            // Retry, because a machine that leads the registry must step down before it can be removed.
            Err(OperatorError::Unavailable { .. } | OperatorError::Unknown { .. })
                if Instant::now() < deadline =>
            {
                sleep(SURVEY_TIMEOUT).await;
            }
            removed => break removed.map_err(errors::of_admin)?,
        }
    }
    // Write the user to the audit log, because the registry sees only the machine that forwarded the request.
    tracing::info!(target: AUDIT, who = %caller.who, what = format!("remove {node}"), "changed");
    let header = caller.plain_header();
    let members = caller.members().await;
    Ok(pb::MemberRemoveResponse { header, members })
}

pub(crate) async fn add(
    _: Arc<EtcdCaller>,
    _: pb::MemberAddRequest,
) -> Result<pb::MemberAddResponse, Status> {
    Err(not_needed("not supported: start the new machine, then run `quorate machine add`"))
}

pub(crate) async fn update(
    _: Arc<EtcdCaller>,
    _: pb::MemberUpdateRequest,
) -> Result<pb::MemberUpdateResponse, Status> {
    Err(not_needed("not supported: a machine reports its new address automatically"))
}

pub(crate) async fn promote(
    _: Arc<EtcdCaller>,
    _: pb::MemberPromoteRequest,
) -> Result<pb::MemberPromoteResponse, Status> {
    Err(not_needed("not supported: a learner is promoted automatically when it has caught up"))
}

/// Returns the error for an etcd method that a Quorate cluster does not need.
fn not_needed(what: &str) -> Status {
    Status::new(Code::Unimplemented, format!("{what}; see Quorate's docs/guides/machines.md"))
}

/// Handles alarm requests. The only alarm reports a full store, and it clears automatically when space is available
/// again.
pub(crate) async fn alarm(
    caller: Arc<EtcdCaller>,
    request: pb::AlarmRequest,
) -> Result<pb::AlarmResponse, Status> {
    if request.action() == pb::alarm_request::AlarmAction::Activate {
        let why =
            "alarms cannot be raised manually; to stop writes, lower the setting state_bytes_max";
        return Err(Status::new(Code::Unimplemented, why));
    }
    let header = caller.plain_header();
    let is_asked = request.action() == pb::alarm_request::AlarmAction::Get;
    let is_full = is_asked && caller.own_status().await?.is_full();
    let member_id = header.map_or(0, |header| header.member_id);
    let alarm = pb::AlarmMember { member_id, alarm: pb::AlarmType::Nospace.into() };
    Ok(pb::AlarmResponse { header, alarms: is_full.then_some(alarm).into_iter().collect() })
}

/// The time that `Status` waits for a node that has just started.
const START_WAIT: Duration = Duration::from_secs(2);

/// Handles etcd's `Status` call. Like `quorate status`, the call needs neither a login nor a majority. A restarted node
/// must catch up before it responds, because otherwise it could report an older revision than it did before the
/// restart.
pub(crate) async fn status(
    gateway: Arc<EtcdCaller>,
    _: pb::StatusRequest,
) -> Result<pb::StatusResponse, Status> {
    gateway.machine.check_caught_up(START_WAIT).await?;
    let node = gateway.own_status().await?;
    let view = node.view.as_ref().filter(|_| gateway.machine.has_leader());
    let header = gateway.header(node.revision.max(gateway.client.connection().known_revision()));
    let errors = [
        view.is_none().then(|| errors::no_majority().message),
        node.is_full().then(|| format!("memberID:{} alarm:NOSPACE ", header.member_id)),
    ];
    // An observer reports itself as the leader, because it is the only member that its clients know.
    let observer = node.node.filter(|it| it.is_observer());
    Ok(pb::StatusResponse {
        header: Some(header),
        version: gateway.machine.version.clone(),
        db_size: signed(node.state_bytes + node.log_bytes),
        leader: view.map_or(0, |view| u64::from(observer.unwrap_or(view.coordinator).0)),
        raft_index: node.position.index.0,
        raft_term: header.raft_term,
        raft_applied_index: node.applied.index.0,
        errors: errors.into_iter().flatten().collect(),
        db_size_in_use: signed(node.state_bytes),
        is_learner: matches!(node.role, Role::Learner | Role::Joining),
        db_size_quota: signed(node.state_bytes_max),
    })
}

/// Handles `Defragment` by doing nothing, because Quorate keeps its state in memory.
pub(crate) async fn defragment(
    caller: Arc<EtcdCaller>,
    _: pb::DefragmentRequest,
) -> Result<pb::DefragmentResponse, Status> {
    caller.require_administrator().await?;
    Ok(pb::DefragmentResponse { header: caller.plain_header() })
}

pub(crate) async fn hash(
    caller: Arc<EtcdCaller>,
    _: pb::HashRequest,
) -> Result<pb::HashResponse, Status> {
    caller.require_administrator().await?;
    let (newest, header) = caller.newest().await?;
    let hash = caller.hash_at(newest).await?;
    Ok(pb::HashResponse { header: Some(header), hash })
}

pub(crate) async fn hash_kv(
    caller: Arc<EtcdCaller>,
    request: pb::HashKvRequest,
) -> Result<pb::HashKvResponse, Status> {
    caller.require_administrator().await?;
    let (newest, header) = caller.newest().await?;
    let wanted = Revision(unsigned(request.revision));
    let at = if wanted == Revision(0) { newest } else { wanted };
    Ok(pb::HashKvResponse {
        header: Some(header),
        hash: caller.hash_at(at).await?,
        compact_revision: 0,
        hash_revision: signed(at.0),
    })
}

/// Streams a backup for `quorate recover`, in the format that `etcdctl snapshot save` expects.
pub(crate) async fn snapshot(
    caller: Arc<EtcdCaller>,
    _: Requests<pb::SnapshotRequest>,
    replies: Replies<pb::SnapshotResponse>,
) -> Result<(), Status> {
    caller.require_administrator().await?;
    let header = caller.plain_header();
    // The size is not known in advance, so `remaining_bytes` only indicates whether more data follows.
    let part = |blob: Vec<u8>, is_last: bool| pb::SnapshotResponse {
        header,
        blob,
        remaining_bytes: u64::from(!is_last),
        version: caller.machine.version.clone(),
    };
    let options = ReadOptions::default().timeout(TIMEOUT);
    let mut backup =
        quorate_admin::backup::Backup::new(&caller.client, Range::all(), None, options);
    let mut digest = Context::new(&SHA256);
    let mut bytes = 0;
    while let Some(lines) = backup.next().await.map_err(errors::of)? {
        digest.update(&lines);
        bytes += lines.len();
        replies.send(&part(lines, false)).await?;
    }
    // Pad the last page with empty lines, then append the checksum.
    let mut end = vec![b'\n'; PAGE_BYTES - bytes % PAGE_BYTES];
    digest.update(&end);
    end.extend(digest.finish().as_ref());
    replies.send(&part(end, true)).await?;
    Ok(())
}
