//! Random requests for keys, transactions and leases, which etcd and Quorate must answer in the same way.

use futures::StreamExt as _;
use quorate_etcd::pb;
use quorate_etcd::pb::request_op::Request as Operation;
use quorate_etcd::pb::response_op;
use quorate_protocol::seeded::SeededRng;
use tonic::transport::Channel;

use super::both::{Both, Outcome};
use super::calls::{error, range_stream};
use super::random::{LEASES, RandomRequests};
use super::watch;

/// The number of requests to compare.
const REQUESTS: usize = 3_000;

/// The suffixes of the error messages that depend on the store's state. The first two errors can both apply to the same
/// put.
const FAULTS: &[&str] = &["key not found", "lease not found", "compacted", "a future revision"];
const PUT_FAULTS: &[&str] = FAULTS.split_at(2).0;

/// Returns the events of all keys from revision `from` to revision `to`. If the watch is canceled, fails with the
/// reason and the compact revision.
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
    // Keep the request stream open, because closing it would end the watch.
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

/// Returns whether both responses are errors from `faults`. A request that is invalid in several ways is allowed to
/// fail with any of the matching errors.
fn is_either_right<T>(answers: &[Outcome<T>; 2], faults: &[&str]) -> bool {
    let is_fault = |message: &str| faults.iter().any(|fault| message.ends_with(fault));
    answers.iter().all(|answer| answer.as_ref().is_err_and(|(_, message)| is_fault(message)))
}

/// Whether a branch has several operations, at any depth.
fn has_several(txn: &pb::TxnRequest) -> bool {
    [&txn.success, &txn.failure].into_iter().any(|branch| match &branch[..] {
        [pb::RequestOp { request: Some(Operation::RequestTxn(nested)) }] => has_several(nested),
        operations => operations.len() > 1,
    })
}

/// Compares Quorate's `Range`, and its `RangeStream`, with etcd's `Range`.
async fn compare_range(both: &Both, request: pb::RangeRequest) -> Option<pb::ResponseHeader> {
    let [etcd, whole] =
        both.ask::<_, pb::RangeResponse>("/etcdserverpb.KV/Range", request.clone()).await;
    let streamed = match range_stream(&both.channels[1], request.clone()).await {
        Ok((merged, _)) => {
            let revision = merged.header.unwrap().revision;
            let header = Some(pb::ResponseHeader { revision, ..Default::default() });
            Ok(pb::RangeResponse { header, ..merged })
        }
        failed => Err(error(failed)),
    };
    assert_eq!(whole, streamed, "whole and then as a stream: {request:?} (seed {})", both.seed);
    let mut answers = [etcd, whole];
    for answer in answers.iter_mut().flatten() {
        if request.sort_target != 0 {
            answer.kvs.sort_by(|a, b| a.key.cmp(&b.key));
        }
    }
    both.same(&request, answers)?.header
}

/// Grants, queries or revokes a lease. Returns the newest revision after a revocation, because revoking a lease can
/// create a revision.
async fn compare_lease(both: &Both, random: &mut RandomRequests) -> Option<i64> {
    let id = 1 + random.below(LEASES as u64) as i64;
    if random.one_in(3) {
        let request = pb::LeaseTimeToLiveRequest { id, keys: true };
        let method = "/etcdserverpb.Lease/LeaseTimeToLive";
        let mut answers = both.ask::<_, pb::LeaseTimeToLiveResponse>(method, request).await;
        for answer in answers.iter_mut().flatten() {
            answer.header = None;
            answer.keys.sort();
            // Compare only the sign, because etcd and Quorate are asked at different times.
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
    let both = Both::start().await;
    let mut random = RandomRequests(SeededRng::new(both.seed));
    let mut newest = 1;
    let mut compacted = 0;
    for at in 0..REQUESTS {
        if at % 100 == 99 && newest > 1 {
            let mut from = (newest - random.below(60) as i64).max(1);
            // At the compacted revision, etcd 3.4 loses deletes and previous values.
            from += i64::from(from == compacted);
            let [etcd, quorate] = &both.channels;
            let events = [history(etcd, from, newest).await, history(quorate, from, newest).await];
            assert_eq!(events[0], events[1], "watched from {from} (seed {}, {at})", both.seed);
            assert!(events[0].is_ok() || from < compacted, "{from}: {:?}", events[0]);
        }
        let header = match random.below(12) {
            0..=3 => compare_range(&both, random.range(newest)).await,
            4..=6 => {
                let request = random.put();
                let answers =
                    both.ask::<_, pb::PutResponse>("/etcdserverpb.KV/Put", request.clone()).await;
                if is_either_right(&answers, PUT_FAULTS) {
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
                if is_either_right(
                    &answers,
                    if has_several(&request) { FAULTS } else { PUT_FAULTS },
                ) {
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
