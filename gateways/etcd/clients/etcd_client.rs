//! The examples from the documentation of etcd-client: keys, a transaction, a lease, a lock, an election, and a watch.

use etcd_client::{Client, Compare, CompareOp, EventType, GetOptions, PutOptions, Txn, TxnOp};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let address = std::env::args().nth(1).ok_or("which address?")?;
    let mut client = Client::connect([address], None).await?;

    client.put("rs/foo", "bar", None).await?;
    let found = client.get("rs/foo", None).await?;
    assert_eq!(found.kvs()[0].value_str()?, "bar");

    let txn = Txn::new()
        .when([Compare::value("rs/foo", CompareOp::Equal, "bar")])
        .and_then([TxnOp::put("rs/foo", "baz", None)])
        .or_else([TxnOp::put("rs/foo", "never", None)]);
    assert!(client.txn(txn).await?.succeeded());
    assert_eq!(client.get("rs/foo", None).await?.kvs()[0].value_str()?, "baz");

    let lease = client.lease_grant(60, None).await?;
    client.put("rs/lease", "kept", Some(PutOptions::new().with_lease(lease.id()))).await?;
    let (mut keeper, mut kept) = client.lease_keep_alive(lease.id()).await?;
    keeper.keep_alive().await?;
    assert_eq!(kept.message().await?.ok_or("the lease is not kept")?.ttl(), 60);

    let mut watch = client.watch("rs/watched", None).await?;
    client.put("rs/watched", "now", None).await?;
    let answer = loop {
        let answer = watch.message().await?.ok_or("the watch ended")?;
        if !answer.events().is_empty() {
            break answer;
        }
    };
    assert_eq!(answer.events()[0].event_type(), EventType::Put);

    let lock = client.lock("rs-lock", None).await?;
    client.unlock(lock.key()).await?;

    client.campaign("rs-election", "me", lease.id()).await?;
    let leader = client.leader("rs-election").await?;
    assert_eq!(leader.kv().ok_or("nobody leads")?.value_str()?, "me");

    client.lease_revoke(lease.id()).await?;
    let left = client.get("rs/", Some(GetOptions::new().with_prefix())).await?;
    let keys: Vec<_> = left.kvs().iter().map(|kv| kv.key_str()).collect::<Result<_, _>>()?;
    assert_eq!(keys, ["rs/foo", "rs/watched"]);
    println!("etcd-client: keys, transactions, leases, locks, elections and watches");
    Ok(())
}
