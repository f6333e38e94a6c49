//! Clients read what was written, and every node has the same contents.

use std::collections::BTreeMap;

use quorate_client::Client;
use quorate_harness::{ask, until};
use quorate_protocol::ids::NodeId;
use quorate_protocol::record::Value;

use super::fixture::Cluster;
use crate::block_on;

const KEYS: usize = 60;

/// Waits until every running node has these contents.
pub(crate) async fn all_have(cluster: &Cluster, contents: &BTreeMap<String, Option<Value>>) {
    for node in cluster.up() {
        node_has(cluster, node, contents).await;
    }
}

/// Waits until this node has these contents, according to stale reads.
pub(crate) async fn node_has(
    cluster: &Cluster,
    node: NodeId,
    contents: &BTreeMap<String, Option<Value>>,
) {
    for (key, value) in contents {
        until(&format!("{node} has {value:?} at {key}"), async || {
            let held = ask::stale(cluster.address(node), key).await?;
            if held == *value { Ok(()) } else { Err(format!("it has {held:?}")) }
        })
        .await;
    }
}

async fn expect(client: &Client, contents: &BTreeMap<String, Option<Value>>) {
    for (key, value) in contents {
        assert_eq!(client.read(key.as_str()).await.unwrap(), *value, "{key}");
    }
}

#[test]
fn what_was_written_and_deleted_is_the_same_on_every_node() {
    block_on(async {
        let cluster = Cluster::start(3).await;
        let client = cluster.client().await;
        let mut contents = BTreeMap::new();
        for n in 0..KEYS {
            let key = format!("k{n}");
            client.write(key.as_str(), format!("first {n}")).await.unwrap();
            contents.insert(key, Some(Value::from(format!("first {n}"))));
        }
        expect(&client, &contents).await;
        all_have(&cluster, &contents).await;
        for n in (0..KEYS).step_by(2) {
            let key = format!("k{n}");
            client.write(key.as_str(), format!("second {n}")).await.unwrap();
            contents.insert(key, Some(Value::from(format!("second {n}"))));
        }
        for n in (0..KEYS).step_by(3) {
            let key = format!("k{n}");
            assert!(client.delete(key.as_str()).await.unwrap());
            contents.insert(key, None);
        }
        expect(&client, &contents).await;
        all_have(&cluster, &contents).await;
        cluster.end();
    });
}

#[test]
fn a_delete_returns_whether_the_key_existed() {
    block_on(async {
        let cluster = Cluster::start(3).await;
        let client = cluster.client().await;
        assert_eq!(client.read("k").await.unwrap(), None);
        assert!(!client.delete("k").await.unwrap());
        client.write("k", "v").await.unwrap();
        assert!(client.delete("k").await.unwrap());
        assert!(!client.delete("k").await.unwrap());
        assert_eq!(client.read("k").await.unwrap(), None);
        cluster.end();
    });
}
