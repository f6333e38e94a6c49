//! Locks and elections. A call returns once the caller holds the lock. The calls use the lock queues of the client
//! library, but never map a name: `quorate lock deploy` is the lock `locks/deploy` here, as for `etcdctl lock`.

use std::sync::Arc;
use std::time::Duration;

use quorate_client::router::command::{ANSWER_BYTES_MAX, Delete, Operation, Put, Range, Txn};
use quorate_client::router::{ChangeOptions, Changes, LockQueue, held_condition};
use quorate_client::{Client, Error, Key, Lease, Revision, Value};

use crate::caller::EtcdCaller;
use crate::convert::{self, lease, signed, unsigned};
use crate::pb::{v3electionpb as election, v3lockpb as lock};
use crate::status::{Code, Status};
use crate::streams::{Replies, Requests};
use crate::{TIMEOUT, errors, pb};

/// The time to live of a lock whose caller specifies no lease.
const TTL: Duration = Duration::from_secs(60);

/// A caller's key in the queue of a lock. If the caller disconnects before it acquires the lock, dropping the `Waiter`
/// deletes the key.
struct Waiter {
    caller: Arc<EtcdCaller>,
    key: Key,
    created: Revision,
    acquired: bool,
}

impl Drop for Waiter {
    fn drop(&mut self) {
        if !self.acquired {
            let left = if_held(self.key.clone(), self.created, delete(self.key.clone()));
            let caller = self.caller.clone();
            // If the delete fails, the key is deleted when its lease expires.
            tokio::spawn(async move { caller.run(left, false).await });
        }
    }
}

/// Returns a transaction that runs `operation` only if the key that was created at revision `created` still exists.
fn if_held(key: Key, created: Revision, operation: Operation) -> Txn {
    Txn { compares: vec![held_condition(key, created)], ..Txn::of([operation]) }
}

fn delete(key: Key) -> Operation {
    Operation::Delete(Delete { range: Range::Key(key), previous: false })
}

/// Joins the queue of a lock, and waits until the caller holds the lock.
async fn acquire(
    caller: &Arc<EtcdCaller>,
    name: &[u8],
    id: i64,
    value: Vec<u8>,
) -> Result<(pb::ResponseHeader, election::LeaderKey), Status> {
    if name.is_empty() {
        return Err(errors::empty_key());
    }
    // If the caller specified no lease, create one, and keep it alive while the caller waits.
    let own = match id {
        0 => Some(Client::from(caller.client.clone()).lease(TTL).await.map_err(errors::of)?),
        _ => None,
    };
    let lease = own.as_ref().map_or(lease(id), Lease::id);
    let queue = LockQueue::at(&caller.client, name);
    let value = Value::from(value);
    let place = queue.join(lease, value.clone(), ChangeOptions::default().timeout(TIMEOUT));
    let place = place.await.map_err(errors::of)?;
    let differs = place.value != value;
    // The request has not paid for the stored value, so it must not keep it while it waits.
    let (key, created) = place.without_value();
    let mut waiter = Waiter { caller: caller.clone(), key: key.clone(), created, acquired: false };
    if differs {
        // In etcd, a candidate that campaigns again proclaims its new value.
        let put = Put { value: Some(value), ..Put::touch(key.clone()) };
        caller.run(if_held(key.clone(), created, Operation::Put(put)), false).await?;
    }
    queue.wait_for_turn(&key, created, None).await.map_err(errors::of)?;
    // The wait also ends if the caller's own key was deleted, so check that the key still exists.
    let still = Txn { compares: vec![held_condition(key.clone(), created)], ..Txn::default() };
    let (result, header) = caller.run(still, false).await?;
    if !result.succeeded {
        return Err(errors::lease_not_found());
    }
    waiter.acquired = true;
    let leader = election::LeaderKey {
        name: name.to_vec(),
        key: key.as_bytes().to_vec(),
        rev: signed(created.0),
        lease: convert::lease_number(lease),
    };
    Ok((header, leader))
}

/// Runs an operation only if the caller is still the leader. Returns whether the caller is the leader.
async fn as_leader(
    caller: &EtcdCaller,
    leader: Option<election::LeaderKey>,
    operation: impl FnOnce(Key) -> Operation,
) -> Result<(bool, pb::ResponseHeader), Status> {
    let leader = leader
        .ok_or_else(|| Status::new(Code::InvalidArgument, "\"leader\" field must be provided"))?;
    let key = Key::from(leader.key);
    let txn = if_held(key.clone(), Revision(unsigned(leader.rev)), operation(key));
    let (result, header) = caller.run(txn, false).await?;
    Ok((result.succeeded, header))
}

pub(crate) async fn lock(
    caller: Arc<EtcdCaller>,
    request: lock::LockRequest,
) -> Result<lock::LockResponse, Status> {
    let lock::LockRequest { name, lease } = request;
    let (header, holder) = acquire(&caller, &name, lease, Vec::new()).await?;
    Ok(lock::LockResponse { header: Some(header), key: holder.key })
}

pub(crate) async fn unlock(
    caller: Arc<EtcdCaller>,
    request: lock::UnlockRequest,
) -> Result<lock::UnlockResponse, Status> {
    let range = convert::range(&request.key, b"")?;
    let txn = Txn::of([Operation::Delete(Delete { range, previous: false })]);
    let (_, header) = caller.run(txn, false).await?;
    Ok(lock::UnlockResponse { header: Some(header) })
}

pub(crate) async fn campaign(
    caller: Arc<EtcdCaller>,
    request: election::CampaignRequest,
) -> Result<election::CampaignResponse, Status> {
    let election::CampaignRequest { name, lease, value } = request;
    let (header, leader) = acquire(&caller, &name, lease, value).await?;
    Ok(election::CampaignResponse { header: Some(header), leader: Some(leader) })
}

pub(crate) async fn proclaim(
    caller: Arc<EtcdCaller>,
    request: election::ProclaimRequest,
) -> Result<election::ProclaimResponse, Status> {
    let election::ProclaimRequest { leader, value } = request;
    // The key keeps its lease.
    let put = |key| Operation::Put(Put { value: Some(value.into()), ..Put::touch(key) });
    match as_leader(&caller, leader, put).await? {
        (true, header) => Ok(election::ProclaimResponse { header: Some(header) }),
        (false, _) => Err(errors::not_leader()),
    }
}

pub(crate) async fn resign(
    caller: Arc<EtcdCaller>,
    request: election::ResignRequest,
) -> Result<election::ResignResponse, Status> {
    // Resigning succeeds even if the caller is no longer the leader.
    let (_, header) = as_leader(&caller, request.leader, delete).await?;
    Ok(election::ResignResponse { header: Some(header) })
}

pub(crate) async fn leader(
    caller: Arc<EtcdCaller>,
    request: election::LeaderRequest,
) -> Result<election::LeaderResponse, Status> {
    let (leader, _) = leader_of(&caller, &request.name).await?;
    leader.ok_or_else(errors::no_leader)
}

/// Returns the leader's key, if there is a leader, and the revision of the read.
async fn leader_of(
    caller: &EtcdCaller,
    name: &[u8],
) -> Result<(Option<election::LeaderResponse>, Revision), Status> {
    let _room = caller.reserve_response(ANSWER_BYTES_MAX).await?;
    let (entries, as_of) = LockQueue::at(&caller.client, name).read().await.map_err(errors::of)?;
    let header = Some(caller.header(as_of));
    let kv = entries.into_iter().next().map(convert::key_value);
    let leader = kv.map(|kv| election::LeaderResponse { header, kv: Some(kv) });
    Ok((leader, as_of))
}

/// Sends each new leader, and each new value of a leader.
pub(crate) async fn observe(
    caller: Arc<EtcdCaller>,
    mut requests: Requests<election::LeaderRequest>,
    replies: Replies<election::LeaderResponse>,
) -> Result<(), Status> {
    let name = requests.next().await?.unwrap_or_default().name;
    let mut last = None;
    loop {
        let (leader, as_of) = leader_of(&caller, &name).await?;
        // Nothing pays for the leader's value during the wait, so remember only which write it was.
        let kv = leader.as_ref().and_then(|leader| leader.kv.as_ref());
        let write = kv.map(|kv| (kv.key.clone(), kv.mod_revision));
        if let Some(leader) = leader.filter(|_| write != last) {
            replies.send(&leader).await?;
            last = write;
        }
        match Changes::new(&caller.client, LockQueue::at(&caller.client, &name).range(), as_of)
            .next()
            .await
        {
            // Read the queue again.
            Ok(_) | Err(Error::Compacted { .. }) => {}
            Err(error) => return Err(errors::of(error)),
        }
    }
}
