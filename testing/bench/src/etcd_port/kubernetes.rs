//! A load like that of Kubernetes' API servers: conditional updates of objects, which every server watches.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use etcd_client::{Compare, CompareOp, KvClient, Txn, TxnOp};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::cluster::{Cluster, ENDPOINTS, TIMEOUT};
use super::watches::{WatchTarget, Watches};

const PREFIX: &str = "/registry/pods/";
const OBJECT: [u8; 1_024] = [b'o'; 1_024];

/// Each has one object. They share one connection to each endpoint.
const WRITERS: usize = 63;

/// Returns the number of updates, and the time until all their events had arrived.
pub(super) async fn run(cluster: &Cluster, window: Duration) -> Result<(usize, Duration)> {
    let targets = vec![WatchTarget { key: PREFIX.to_owned(), is_prefix: true }; ENDPOINTS];
    let mut watches = Watches::create(cluster, &targets, ENDPOINTS).await?;
    let mut clients = Vec::new();
    for endpoint in 0..ENDPOINTS {
        clients.push(cluster.connect(endpoint).await?.kv_client());
    }
    let began = Instant::now();
    let writer = |it: usize| update(clients[it % ENDPOINTS].clone(), it, began + window);
    let writers: JoinSet<_> = (0..WRITERS).map(writer).collect();
    let counts = timeout(window + TIMEOUT, writers.join_all()).await.context("an update hangs")?;
    let updates = counts.into_iter().sum::<Result<usize>>()?;
    watches.expect_events(updates * ENDPOINTS).await?;
    Ok((updates, began.elapsed()))
}

async fn update(mut client: KvClient, writer: usize, until: Instant) -> Result<usize> {
    let key = &*format!("{PREFIX}default/pod-{writer}");
    let found = client.get(key, None).await?;
    let mut revision = found.kvs().first().map_or(0, |it| it.mod_revision());
    let mut updates = 0;
    while Instant::now() < until {
        let txn = Txn::new()
            .when([Compare::mod_revision(key, CompareOp::Equal, revision)])
            .and_then([TxnOp::put(key, OBJECT, None)])
            .or_else([TxnOp::get(key, None)]);
        let response = client.txn(txn).await?;
        ensure!(response.succeeded(), "{key} has another revision than {revision}");
        revision = response.header().context("a response has no header")?.revision();
        updates += 1;
    }
    Ok(updates)
}
