//! Members and maintenance.

use std::sync::Arc;

use quorate_client::command::{Get, Range};
use quorate_client::{ClusterStatus, ReadOptions, Revision};
use quorate_protocol::access::AUDIT;
use quorate_protocol::ids::NodeId;
use quorate_protocol::rpc::kv::Role;
use quorate_protocol::rpc::registry::AdminCommand;
use quorate_protocol::view::Registration;
use ring::digest::{Context, SHA256};

use crate::caller::Caller;
use crate::convert::{signed, unsigned};
use crate::rpc::{Replies, Requests};
use crate::status::{Code, Status};
use crate::{TIMEOUT, VERSION, errors, pb};

/// The length of a snapshot without its checksum is a multiple of this.
const PAGE_BYTES: usize = 512;

impl Caller {
    /// A hash of all keys at a revision.
    async fn hash_at(&self, at: Revision) -> Result<u32, Status> {
        let get = Get { at: Some(at), ..Get::of(Range::all()) };
        let mut pages = self.client.list(get, ReadOptions::default().timeout(TIMEOUT));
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

    async fn members(&self) -> Vec<pb::Member> {
        let ClusterStatus { server, nodes, .. } = self.client.status(TIMEOUT / 5).await;
        let server = server.ok().map(|(_, server)| server);
        let view = server.as_ref().and_then(|server| server.active.as_ref());
        let scheme = if self.machine.has_tls { "https" } else { "http" };
        let members = nodes.iter().filter_map(|report| {
            let node = report.node?;
            let known = server.as_ref().and_then(|server| server.nodes.get(&node));
            let address = known.map_or(report.address.as_str(), Registration::for_clients);
            let host = address.rsplit_once(':').map_or("", |(host, _)| host);
            // If it does not answer, assume the port of this machine.
            let port = report.status.as_ref().ok().and_then(|status| status.etcd_port);
            let port = port.unwrap_or(self.machine.port);
            Some(pb::Member {
                id: u64::from(node.0),
                name: node.to_string(),
                peer_ur_ls: vec![format!("{scheme}://{}", report.address)],
                client_ur_ls: vec![format!("{scheme}://{host}:{port}")],
                is_learner: view.is_some_and(|view| !view.members.contains(node)),
            })
        });
        members.collect()
    }
}

pub(crate) async fn list(
    caller: Arc<Caller>,
    _: pb::MemberListRequest,
) -> Result<pb::MemberListResponse, Status> {
    let (header, members) = (caller.newest_header().await?, caller.members().await);
    Ok(pb::MemberListResponse { header, members })
}

pub(crate) async fn remove(
    caller: Arc<Caller>,
    pb::MemberRemoveRequest { id }: pb::MemberRemoveRequest,
) -> Result<pb::MemberRemoveResponse, Status> {
    caller.check_administrator().await?;
    let node = u32::try_from(id).map(NodeId).map_err(|_| errors::member_not_found())?;
    let status = caller.client.status(TIMEOUT).await.server;
    let (_, status) = status.map_err(|_| errors::timed_out())?;
    let address = &status.nodes.get(&node).ok_or_else(errors::member_not_found)?.address;
    let (server, nodes) = (status.seat_beside(address), status.nodes.at(address));
    let removed = caller.client.admin(AdminCommand::RemoveMachine { server, nodes }, TIMEOUT).await;
    removed.map_err(errors::of_admin)?;
    // The registry only knows that a machine asked.
    tracing::info!(target: AUDIT, who = %caller.who, what = format!("remove {node}"), "changed");
    let (header, members) = (caller.newest_header().await?, caller.members().await);
    Ok(pb::MemberRemoveResponse { header, members })
}

pub(crate) async fn add(
    _: Arc<Caller>,
    _: pb::MemberAddRequest,
) -> Result<pb::MemberAddResponse, Status> {
    Err(not_needed("a machine that is started joins by itself"))
}

pub(crate) async fn update(
    _: Arc<Caller>,
    _: pb::MemberUpdateRequest,
) -> Result<pb::MemberUpdateResponse, Status> {
    Err(not_needed("a machine reports its new address by itself"))
}

pub(crate) async fn promote(
    _: Arc<Caller>,
    _: pb::MemberPromoteRequest,
) -> Result<pb::MemberPromoteResponse, Status> {
    Err(not_needed("a machine counts as soon as it has caught up"))
}

/// The error of a method that a cluster of Quorate does not need.
fn not_needed(what: &str) -> Status {
    Status::new(Code::Unimplemented, format!("{what}; see docs/operating.md of Quorate"))
}

/// There are no alarms: a full store refuses writes until there is room again.
pub(crate) async fn alarm(
    caller: Arc<Caller>,
    _: pb::AlarmRequest,
) -> Result<pb::AlarmResponse, Status> {
    Ok(pb::AlarmResponse { header: caller.newest_header().await?, alarms: Vec::new() })
}

pub(crate) async fn status(
    caller: Arc<Caller>,
    _: pb::StatusRequest,
) -> Result<pb::StatusResponse, Status> {
    let node = caller.client.status_of(&caller.machine.node, TIMEOUT / 5).await;
    let node = node.map_err(|error| Status::new(Code::Unavailable, error.to_string()))?;
    let leader = node.view.as_ref().map(|view| u64::from(view.coordinator.0));
    let epoch = node.view.as_ref().map_or(0, |view| view.epoch.0);
    let header = pb::ResponseHeader {
        cluster_id: caller.cluster_id(),
        member_id: node.node.map_or(0, |node| u64::from(node.0)),
        revision: signed(node.revision.0),
        raft_term: epoch,
    };
    Ok(pb::StatusResponse {
        header: Some(header),
        version: VERSION.to_owned(),
        db_size: signed(node.state_bytes + node.log_bytes),
        leader: leader.unwrap_or(0),
        raft_index: node.position.index.0,
        raft_term: epoch,
        raft_applied_index: node.applied.index.0,
        errors: Vec::new(),
        db_size_in_use: signed(node.state_bytes),
        is_learner: matches!(node.role, Role::Learner | Role::Joining),
    })
}

/// Does nothing: the state is in memory.
pub(crate) async fn defragment(
    caller: Arc<Caller>,
    _: pb::DefragmentRequest,
) -> Result<pb::DefragmentResponse, Status> {
    Ok(pb::DefragmentResponse { header: caller.newest_header().await? })
}

pub(crate) async fn hash(
    caller: Arc<Caller>,
    _: pb::HashRequest,
) -> Result<pb::HashResponse, Status> {
    caller.check_administrator().await?;
    let (newest, header) = caller.newest().await?;
    let hash = caller.hash_at(newest).await?;
    Ok(pb::HashResponse { header: Some(header), hash })
}

pub(crate) async fn hash_kv(
    caller: Arc<Caller>,
    request: pb::HashKvRequest,
) -> Result<pb::HashKvResponse, Status> {
    caller.check_administrator().await?;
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

/// A backup for `quorate restore`, in the format that `etcdctl snapshot save` expects.
pub(crate) async fn snapshot(
    caller: Arc<Caller>,
    _: Requests<pb::SnapshotRequest>,
    replies: Replies<pb::SnapshotResponse>,
) -> Result<(), Status> {
    caller.check_administrator().await?;
    let header = caller.newest_header().await?;
    // The size is not known in advance, so this only says whether something remains.
    let part = |blob: Vec<u8>, is_last: bool| pb::SnapshotResponse {
        header,
        blob,
        remaining_bytes: u64::from(!is_last),
        version: VERSION.to_owned(),
    };
    let options = ReadOptions::default().timeout(TIMEOUT);
    let mut backup = caller.client.backup(Range::all(), None, options);
    let (mut digest, mut bytes) = (Context::new(&SHA256), 0);
    while let Some(lines) = backup.next().await.map_err(errors::of)? {
        digest.update(&lines);
        bytes += lines.len();
        replies.send(&part(lines, false)).await?;
    }
    // Empty lines fill the last page. The checksum follows.
    let mut end = vec![b'\n'; PAGE_BYTES - bytes % PAGE_BYTES];
    digest.update(&end);
    end.extend(digest.finish().as_ref());
    replies.send(&part(end, true)).await?;
    Ok(())
}
