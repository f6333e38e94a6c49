//! Tests that several shards together can hold more data than a single shard may.

use futures::{StreamExt as _, TryStreamExt as _, stream};
use quorate_admin::Operator;
use quorate_client::router::command::{Get, Range, Txn};
use quorate_client::router::{ChangeOptions, Listing, ReadOptions, Refused};
use quorate_client::{Client, Error, Value};
use quorate_harness::{TIMEOUT, eventually};

use super::cluster::Cluster;

const STATE_BYTES_MAX: u64 = 256 << 20;
const VALUE_BYTES: usize = 64 << 10;

/// The number of keys in each shard, which amounts to 175 MiB.
const KEYS_OF_SHARD: usize = 2_800;

fn key(prefix: u32, number: usize) -> String {
    format!("{prefix}/{number:013}/")
}

/// Returns a value that consists of the key, repeated.
fn value(key: &str) -> Value {
    key.repeat(VALUE_BYTES / key.len()).into()
}

async fn fill(client: &Client, prefix: u32, numbers: std::ops::Range<usize>) -> Result<(), Error> {
    let write = |number| async move {
        let key = key(prefix, number);
        let options = ChangeOptions::default().timeout(TIMEOUT);
        client.router().txn_with(Txn::put(key.as_str(), value(&key)), options).await.map(drop)
    };
    stream::iter(numbers).map(write).buffer_unordered(16).try_collect().await
}

#[test]
fn four_shards_of_256_mib_hold_700_mib() {
    let cluster = Cluster::start(4, 1);
    cluster.run_ok(&["settings", "set", "state_bytes_max", "256MiB"]);
    for shard in (1..=4).map(|shard| cluster.operator.shard(shard)) {
        cluster.block_on(async {
            eventually("the node has the limit", async || {
                let node =
                    Operator::new(shard.router()).status(TIMEOUT).await.nodes.pop()?.status.ok()?;
                (node.state_bytes_max == STATE_BYTES_MAX).then_some(())
            })
            .await;
        });
    }
    // Write each quarter of the data to the first shard, and then move it to its own shard to free space for the next
    // quarter.
    let client = cluster.client(1);
    for prefix in (1..=4).rev() {
        cluster.block_on(fill(&client, prefix, 0..KEYS_OF_SHARD)).unwrap();
        cluster.move_prefix(&format!("{prefix}/"), prefix);
    }
    cluster.block_on(async {
        let options = ReadOptions::default().timeout(TIMEOUT);
        let mut listing = Listing::new(client.router(), Get::of(Range::all()), options);
        let mut bytes = 0;
        while let Some(page) = listing.next().await.unwrap() {
            for item in page {
                assert!(item.value == value(&item.key.to_string()), "{}", item.key);
                bytes += item.value.len();
            }
        }
        assert_eq!(bytes, 700 << 20);

        // No shard has the capacity for two quarters.
        let more = fill(&client, 4, KEYS_OF_SHARD..2 * KEYS_OF_SHARD).await;
        assert!(matches!(more, Err(Error::Refused(Refused::Full { .. }))), "{more:?}");
        let moved = cluster.operator.move_range(&Range::prefix(&"3/".into()), 4).await;
        assert!(moved.as_ref().is_err_and(|why| why.contains("state_bytes_max")), "{moved:?}");
    });
}
