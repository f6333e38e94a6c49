//! The writers, the readers and the compactor.

use std::collections::BTreeSet;
use std::ops::Range;
use std::rc::Rc;

use quorate_etcd::pb;
use quorate_etcd::pb::request_op::Request;
use quorate_etcd::pb::response_op::Response;
use quorate_protocol::seeded::SeededRng;
use tokio::time::sleep;
use tonic::{Code, Status};

use super::cluster::MACHINES;
use super::history::{KEYS, Operation, Revision, Write, bounds, key_name, state_of};
use super::run::{RETRY_PAUSE, Run, one_in, pause, random_keys};

const RANGE: &str = "/etcdserverpb.KV/Range";

/// The size of a large value. Three of them fit in a request to etcd, but not in one watch response.
const LARGE_BYTES: usize = 400 << 10;

/// Returns the machine that reports itself as the leader.
pub(super) async fn leader(run: &Run) -> usize {
    let mut machine = 0;
    loop {
        let status = run.call(machine, "/etcdserverpb.Maintenance/Status", pb::StatusRequest {});
        if let Ok(pb::StatusResponse { header: Some(header), leader, .. }) = status.await
            && leader != 0
            && leader == header.member_id
        {
            return machine;
        }
        machine = (machine + 1) % MACHINES;
        sleep(RETRY_PAUSE).await;
    }
}

/// Writes at one machine, and sometimes reads there immediately afterwards.
pub(super) async fn write(run: Rc<Run>, machine: usize, mut rng: SeededRng) {
    let mut lease = 0;
    while !run.is_ending.get() {
        if one_in(&mut rng, 30) {
            lease = replace_lease(&run, machine, lease, &mut rng).await;
        }
        match send(&run, machine, random_write(&run, lease, &mut rng)).await {
            Some(_) if one_in(&mut rng, 3) => read_once(&run, machine, &mut rng).await,
            Some(_) => pause(&mut rng, 0..10).await,
            None => sleep(RETRY_PAUSE).await,
        }
    }
}

/// Revokes a lease or lets it expire. Returns a new one, or zero.
async fn replace_lease(run: &Run, machine: usize, old: i64, rng: &mut SeededRng) -> i64 {
    if old != 0 && one_in(rng, 2) {
        let revoke = pb::LeaseRevokeRequest { id: old };
        let _: Result<pb::LeaseRevokeResponse, _> =
            run.call(machine, "/etcdserverpb.Lease/LeaseRevoke", revoke).await;
    }
    let grant = pb::LeaseGrantRequest { ttl: 2, id: 0 };
    let granted = run.call(machine, "/etcdserverpb.Lease/LeaseGrant", grant).await;
    granted.map_or(0, |granted: pb::LeaseGrantResponse| granted.id)
}

fn random_write(run: &Run, lease: i64, rng: &mut SeededRng) -> Write {
    let is_large = one_in(rng, 50);
    let count = match rng.below(10) {
        0 => return vec![Operation::Delete(random_keys(rng))],
        1..4 if is_large => 3,
        1..4 => 2 + rng.below(5),
        _ => 1,
    };
    let keys: BTreeSet<_> = (0..count).map(|_| rng.below(KEYS.into()) as u8).collect();
    let operation = |key| {
        if one_in(rng, 6) {
            return Operation::Delete(key..key + 1);
        }
        let value = run.new_value(if is_large { LARGE_BYTES } else { 16 });
        Operation::Put { key, value, lease: if one_in(rng, 3) { lease } else { 0 } }
    };
    keys.into_iter().map(operation).collect()
}

/// Makes a write and records it. Returns the revision in the answer, if there is one.
async fn send(run: &Run, machine: usize, write: Write) -> Option<Revision> {
    let before = run.before(machine);
    let answer = call_for(run, machine, &write).await;
    let mut history = run.history.borrow_mut();
    match answer {
        Ok((header, has_changed)) => {
            let revision = header.unwrap().revision;
            run.note_shown(before, revision);
            history.acknowledged.extend(has_changed.then_some((revision, write)));
            return Some(revision);
        }
        // The write's lease has expired.
        Err(status) if status.code() == Code::NotFound => {}
        Err(_) => history.unknown.push(write),
    }
    None
}

/// Returns the header of the answer, and whether anything has changed.
async fn call_for(
    run: &Run,
    machine: usize,
    write: &Write,
) -> Result<(Option<pb::ResponseHeader>, bool), Status> {
    let mut requests: Vec<_> = write.iter().map(request).collect();
    match if requests.len() == 1 { requests.pop() } else { None } {
        Some(Request::RequestPut(put)) => {
            let answer: pb::PutResponse = run.call(machine, "/etcdserverpb.KV/Put", put).await?;
            Ok((answer.header, true))
        }
        Some(Request::RequestDeleteRange(delete)) => {
            let answer: pb::DeleteRangeResponse =
                run.call(machine, "/etcdserverpb.KV/DeleteRange", delete).await?;
            Ok((answer.header, answer.deleted > 0))
        }
        _ => {
            let success = requests.into_iter().map(|it| pb::RequestOp { request: Some(it) });
            let txn = pb::TxnRequest { success: success.collect(), ..Default::default() };
            let answer: pb::TxnResponse = run.call(machine, "/etcdserverpb.KV/Txn", txn).await?;
            let has_changed = answer.responses.iter().any(|it| match &it.response {
                Some(Response::ResponseDeleteRange(delete)) => delete.deleted > 0,
                _ => true,
            });
            Ok((answer.header, has_changed))
        }
    }
}

fn request(operation: &Operation) -> Request {
    match *operation {
        Operation::Put { key, value, lease } => {
            let key = key_name(key);
            let value = value.encode();
            Request::RequestPut(pb::PutRequest { key, value, lease, ..Default::default() })
        }
        Operation::Delete(ref keys) => {
            let (key, range_end) = bounds(keys);
            Request::RequestDeleteRange(pb::DeleteRangeRequest { key, range_end, prev_kv: false })
        }
    }
}

/// Writes more data than a machine buffers for one stream, while the slow watchers do not read.
pub(super) async fn flood(run: &Run, rng: &mut SeededRng) {
    let first = rng.below(u64::from(KEYS) - 2) as u8;
    run.is_flooded.set(true);
    for machine in (0..MACHINES).cycle().take(9) {
        let put = |key| Operation::Put { key, value: run.new_value(LARGE_BYTES), lease: 0 };
        send(run, machine, (first..first + 3).map(put).collect()).await;
    }
    run.is_flooded.set(false);
}

/// Puts all keys and deletes them, so that every watch has a last event to wait for.
pub(super) async fn write_last(run: &Run) {
    let puts = || (0..KEYS).map(|key| Operation::Put { key, value: run.new_value(16), lease: 0 });
    loop {
        if let Some(revision) = send(run, 0, puts().collect()).await
            && send(run, 0, vec![Operation::Delete(0..KEYS)]).await.is_some()
        {
            return run.last_put.set(Some(revision));
        }
        sleep(RETRY_PAUSE).await;
    }
}

/// Makes serializable reads at one machine in a loop. This client never waits for a write, so it is the first to reach
/// a restarted machine.
pub(super) async fn read(run: Rc<Run>, machine: usize, mut rng: SeededRng) {
    while !run.is_ending.get() {
        read_once(&run, machine, &mut rng).await;
        pause(&mut rng, 2..20).await;
    }
}

async fn read_once(run: &Run, machine: usize, rng: &mut SeededRng) {
    let before = run.before(machine);
    let keys = random_keys(rng);
    let request = pb::RangeRequest { serializable: true, ..range(&keys) };
    if let Ok(pb::RangeResponse { header, kvs, .. }) = run.call(machine, RANGE, request).await {
        run.note_read(before, keys, header.unwrap().revision, state_of(&kvs));
    }
}

fn range(keys: &Range<u8>) -> pb::RangeRequest {
    let (key, range_end) = bounds(keys);
    pb::RangeRequest { key, range_end, ..Default::default() }
}

/// Compacts up to the newest revision, or a little less.
pub(super) async fn compact(run: Rc<Run>, mut rng: SeededRng) {
    while !run.is_ending.get() {
        pause(&mut rng, 100..1_500).await;
        let kept = if one_in(&mut rng, 3) { 0 } else { rng.below(200) as Revision };
        let revision = run.newest() - kept;
        if revision <= run.compaction.get() {
            continue;
        }
        read_gaps(&run, revision).await;
        run.compaction.set(revision);
        let request = pb::CompactionRequest { revision, physical: false };
        let machine = rng.below(MACHINES as u64) as usize;
        let _: Result<pb::CompactionResponse, _> =
            run.call(machine, "/etcdserverpb.KV/Compact", request).await;
    }
}

pub(super) async fn read_last_gaps(run: &Run) {
    let newest = read_all(run, 0).await.header.unwrap().revision;
    read_gaps(run, newest).await;
}

/// Finds the revisions up to `last` that no acknowledged write created, and records the state at each of them.
async fn read_gaps(run: &Run, last: Revision) {
    let mut gaps: BTreeSet<_> = (run.explained.replace(last) + 1..=last).collect();
    for (revision, _) in &run.history.borrow().acknowledged {
        gaps.remove(revision);
    }
    for revision in gaps {
        let state = state_of(&read_all(run, revision).await.kvs);
        run.history.borrow_mut().gaps.insert(revision, state);
    }
}

/// A linearizable read of all keys, from the first machine that answers.
async fn read_all(run: &Run, revision: Revision) -> pb::RangeResponse {
    let mut machine = revision as usize % MACHINES;
    loop {
        match run.call(machine, RANGE, pb::RangeRequest { revision, ..range(&(0..KEYS)) }).await {
            Ok(answer) => return answer,
            Err(status) => assert_ne!(status.code(), Code::OutOfRange, "{revision}: {status}"),
        }
        machine = (machine + 1) % MACHINES;
        sleep(RETRY_PAUSE).await;
    }
}
