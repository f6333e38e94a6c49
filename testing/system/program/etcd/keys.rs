//! Random requests for keys, transactions and leases, which etcd and Quorate must answer in the same way.

use futures::StreamExt as _;
use quorate_etcd::pb;
use quorate_etcd::pb::response_op;
use quorate_protocol::seeded::SeededRng;
use tonic::transport::Channel;

use super::both::{Both, Outcome};
use super::random::{LEASES, RandomRequests};
use super::watch;

/// How many requests are compared.
const REQUESTS: usize = 3_000;

/// The events of all keys from one revision to another, or the reason and the compact revision if the watch is
/// canceled.
async fn history(channel: &Channel, from: i64, to: i64) -> Result<Vec<pb::Event>, (String, i64)> {
    let create = pb::WatchCreateRequest {
        key: vec![0],
        range_end: vec![0],
        start_revision: from,
        prev_kv: true,
        ..Default::default()
    };
    let create = pb::watch_request::RequestUnion::CreateRequest(create);
    let create = pb::WatchRequest { request_union: Some(create) };
    // Keep the request stream open: the watch ends with it.
    let asked = futures::stream::iter([create]).chain(futures::stream::pending());
    let mut answers = watch(channel, asked).await;
    let created = answers.message().await.unwrap().unwrap();
    assert!(created.created && created.header.unwrap().revision >= to, "{created:?}");
    let mut events: Vec<pb::Event> = Vec::new();
    while events.last().is_none_or(|event| event.kv.as_ref().unwrap().mod_revision < to) {
        let answer = answers.message().await.unwrap().unwrap();
        if answer.canceled {
            return Err((answer.cancel_reason, answer.compact_revision));
        }
        events.extend(answer.events);
    }
    Ok(events)
}

/// Removes the headers within a transaction: etcd does not always fill in their revision.
fn strip_txn(answer: &mut pb::TxnResponse) {
    for response in &mut answer.responses {
        match &mut response.response {
            Some(response_op::Response::ResponseRange(it)) => {
                it.header = None;
                it.kvs.sort_by(|a, b| a.key.cmp(&b.key));
            }
            Some(response_op::Response::ResponsePut(it)) => it.header = None,
            Some(response_op::Response::ResponseDeleteRange(it)) => it.header = None,
            Some(response_op::Response::ResponseTxn(it)) => {
                it.header = None;
                strip_txn(it);
            }
            None => {}
        }
    }
}

/// If both the key and the lease of a write are missing, either error is right.
fn is_either_right<T>(answers: &[Outcome<T>; 2]) -> bool {
    let missing = ["etcdserver: key not found", "etcdserver: requested lease not found"];
    answers
        .iter()
        .all(|answer| matches!(answer, Err((_, message)) if missing.contains(&message.as_str())))
}

/// Grants, queries or revokes a lease. Returns the newest revision if a revocation may have raised it.
async fn compare_lease(both: &Both, random: &mut RandomRequests) -> Option<i64> {
    let id = 1 + random.below(LEASES as u64) as i64;
    if random.one_in(3) {
        let request = pb::LeaseTimeToLiveRequest { id, keys: true };
        let method = "/etcdserverpb.Lease/LeaseTimeToLive";
        let mut answers = both.ask::<_, pb::LeaseTimeToLiveResponse>(method, request).await;
        for answer in answers.iter_mut().flatten() {
            answer.header = None;
            answer.keys.sort();
            // The two are asked at different times.
            answer.ttl = answer.ttl.signum();
        }
        both.same(&request, answers);
        None
    } else if random.one_in(2) {
        let request = pb::LeaseGrantRequest { ttl: 1_000, id };
        both.compare::<_, pb::LeaseGrantResponse>("/etcdserverpb.Lease/LeaseGrant", request).await;
        None
    } else {
        let request = pb::LeaseRevokeRequest { id };
        let method = "/etcdserverpb.Lease/LeaseRevoke";
        let answer = both.compare::<_, pb::LeaseRevokeResponse>(method, request).await?;
        Some(answer.header?.revision)
    }
}

#[tokio::test]
async fn it_answers_as_etcd_does() {
    let Some(both) = Both::start().await else { return };
    let mut random = RandomRequests(SeededRng::new(both.seed));
    let (mut newest, mut compacted) = (1, 1);
    for at in 0..REQUESTS {
        if at % 100 == 99 && newest > 1 {
            let mut from = (newest - random.below(60) as i64).max(2);
            // At the compacted revision, some versions of etcd lose deletes; Quorate refuses.
            from += i64::from(from == compacted);
            let [etcd, quorate] = &both.channels;
            let events = [history(etcd, from, newest).await, history(quorate, from, newest).await];
            assert_eq!(events[0], events[1], "watched from {from} (seed {}, {at})", both.seed);
            assert!(events[0].is_ok() || from < compacted, "{from}: {:?}", events[0]);
        }
        let header = match random.below(12) {
            0..=3 => {
                let request = random.range(newest);
                let mut answers = both
                    .ask::<_, pb::RangeResponse>("/etcdserverpb.KV/Range", request.clone())
                    .await;
                for answer in answers.iter_mut().flatten() {
                    if request.sort_target != 0 {
                        answer.kvs.sort_by(|a, b| a.key.cmp(&b.key));
                    }
                }
                both.same(&request, answers).and_then(|answer| answer.header)
            }
            4..=6 => {
                let request = random.put();
                let answers =
                    both.ask::<_, pb::PutResponse>("/etcdserverpb.KV/Put", request.clone()).await;
                if is_either_right(&answers) {
                    continue;
                }
                both.same(&request, answers).and_then(|answer| answer.header)
            }
            7 => {
                let method = "/etcdserverpb.KV/DeleteRange";
                let answer = both.compare::<_, pb::DeleteRangeResponse>(method, random.delete());
                answer.await.and_then(|answer| answer.header)
            }
            8..=10 => {
                let request = random.txn(newest, 0);
                let mut answers =
                    both.ask::<_, pb::TxnResponse>("/etcdserverpb.KV/Txn", request.clone()).await;
                answers.iter_mut().flatten().for_each(strip_txn);
                if is_either_right(&answers) {
                    continue;
                }
                both.same(&request, answers).and_then(|answer| answer.header)
            }
            _ if newest > 8 && random.one_in(8) => {
                let request = pb::CompactionRequest { revision: newest - 6, physical: true };
                let method = "/etcdserverpb.KV/Compact";
                if both.compare::<_, pb::CompactionResponse>(method, request).await.is_some() {
                    compacted = newest - 6;
                }
                None
            }
            _ => {
                newest = compare_lease(&both, &mut random).await.unwrap_or(newest);
                None
            }
        };
        newest = header.map_or(newest, |header| header.revision);
    }
    eprintln!("{REQUESTS} requests, at revision {newest}");
}
