//! Runs reads of several shards on behalf of clients.
//!
//! Such a read needs a moment without conflicting writes that lasts for two round trips. A machine of a shard finds one
//! far more easily than a distant client. The read has the client's permissions. If it fails for any reason, the client
//! repeats it on its own, and gets the error that way.

use std::collections::BTreeMap;
use std::time::Instant;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use quorate_client::ConnectError;
use quorate_client::router::{QueryResult, ReadOptions, Router};
use quorate_protocol::access::Name;
use quorate_protocol::command::{ANSWER_BYTES_MAX, Item, OperationResult};
use quorate_protocol::rpc::kv::{KvResponse, ShardsRead};
use quorate_transport::OwnNode;
use quorate_transport::listen::own_node::ShardsReadCall;

/// The maximum number of reads that run at once, in total and for one user. Further reads are declined.
const READS_MAX: usize = 64;
const USER_READS_MAX: usize = 8;

pub(super) async fn serve(
    connect: impl Fn() -> Result<Router, ConnectError>,
    node: &OwnNode,
) -> Result<!, ConnectError> {
    let mut calls = node.serve_shard_reads(READS_MAX);
    let mut shards = None;
    let mut running = FuturesUnordered::new();
    let mut counts = BTreeMap::<Option<Name>, usize>::new();
    loop {
        tokio::select! {
            Some(user) = running.next() => {
                counts.entry(user).and_modify(|count| *count -= 1);
                counts.retain(|_, count| *count > 0);
            }
            call = calls.recv() => {
                let call = call.expect("the node keeps the sender");
                let user = call.who.account();
                let of_user = counts.get(&user).copied().unwrap_or(0);
                if node.with_standing(|it| it.shard.is_none()) {
                    call.decline("this cluster is not a shard");
                } else if running.len() >= READS_MAX || of_user >= USER_READS_MAX {
                    call.decline("too many reads of several shards are running");
                } else {
                    let router = match &shards {
                        Some(router) => router,
                        // The machine's own router is pinned to its shard.
                        None => shards.insert(Router::new(connect()?.connection().clone())),
                    };
                    let reading = read(router.on_behalf_of(call.who.clone()), call);
                    counts.insert(user.clone(), of_user + 1);
                    running.push(async move {
                        reading.await;
                        user
                    });
                }
            }
        }
    }
}

async fn read(router: Router, call: ShardsReadCall) {
    // Leave the client some time to try on its own.
    let timeout = call.responder.deadline().saturating_duration_since(Instant::now()) * 3 / 4;
    if !call.txn.is_read() {
        return call.decline("a read cannot change keys");
    }
    match router.query_shards(&call.txn, ReadOptions::default().timeout(timeout)).await {
        Ok((found, _)) if bytes(&found) > ANSWER_BYTES_MAX => {
            call.decline("the result does not fit in one response");
        }
        Ok((QueryResult { result, applied, by, agreement, .. }, cut)) => {
            let read = ShardsRead { result, applied, by, agreement, cut: cut.0 };
            call.responder.send(KvResponse::ReadShards(Ok(Box::new(read))));
        }
        Err(error) => call.decline(&error.to_string()),
    }
}

/// Returns the size of a result that was joined from several shards. Such a result has no nested transactions.
fn bytes(found: &QueryResult) -> usize {
    let items = found.result.results.iter().flat_map(|result| match result {
        OperationResult::Get(got) => &got.items[..],
        _ => &[],
    });
    items.map(Item::bytes).sum()
}
