//! The client library as an application sees it.

use std::cell::Cell;
use std::time::Duration;

use futures::TryStreamExt as _;
use quorate_client::router::command::Txn;
use quorate_client::router::{Leases, LockQueue};
use quorate_client::{
    ChangeKind, Client, ConnectOptions, Consistency, Error, ErrorKind, Keys, WatchOptions,
    WriteOptions,
};
use serde_json::{Value as Json, json};

use super::fixture::Cluster;
use crate::block_on;

const TTL: Duration = Duration::from_secs(60);

fn with_client(test: impl AsyncFnOnce(Client)) {
    block_on(async {
        let cluster = Cluster::start(1).await;
        test(cluster.client().await).await;
        cluster.end();
    });
}

#[test]
fn text_and_json_come_back_unchanged() {
    with_client(async |client| {
        let key = "k".to_owned();
        let text = r#"{"name": "Zoë \"Z\""}"#.to_owned();
        client.write(&key, &text).await.unwrap();
        assert_eq!(client.read(&key).await.unwrap().unwrap().as_str(), Ok(text.as_str()));
        let person = json!({ "name": "Zoë \"Z\"" });
        assert_eq!(client.read_json::<Json>(&key).await.unwrap(), Some(person.clone()));
        client.write_json("other", &person).await.unwrap();
        assert_eq!(client.read_json::<Json>("other").await.unwrap(), Some(person));
        assert_eq!(client.read_json::<u64>(&key).await.unwrap_err().kind(), ErrorKind::Invalid);
    });
}

#[test]
fn a_conditional_change_names_the_revision_that_it_found() {
    with_client(async |client| {
        let options = WriteOptions::default;
        let first = client.write_with("k", "1", options().if_absent()).await.unwrap();
        let taken = client.write_with("k", "2", options().if_absent()).await;
        assert_eq!(taken, Err(Error::Conflict { current: Some(first) }));
        let second = client.write_with("k", "2", options().if_revision(first)).await.unwrap();
        assert!(client.delete_with("k", options().if_revision(first)).await.is_err());
        assert_eq!(client.delete_with("k", options().if_revision(second)).await, Ok(true));
        let gone = client.write_with("k", "3", options().if_revision(second)).await;
        assert_eq!(gone, Err(Error::Conflict { current: None }));
    });
}

#[test]
fn a_watch_continues_a_list() {
    with_client(async |client| {
        // Write enough data for the listing to need more than one page.
        for key in ["a/1", "a/2", "a/3", "a/4"] {
            client.write(key, vec![0; 600_000]).await.unwrap();
        }
        let mut list = client.list(Keys::prefix("a/")).await.unwrap();
        let options = WatchOptions::default().events().previous();
        let mut all = client.watch_with(Keys::prefix("a/"), options).await.unwrap();
        client.publish("a/event", "hello").await.unwrap();
        assert_eq!(client.delete_all(Keys::between("a/4", "a/9")).await, Ok(1));
        let mut keys = Vec::new();
        while let Some(record) = list.try_next().await.unwrap() {
            keys.push(record.key().to_string());
        }
        assert_eq!(keys, ["a/1", "a/2", "a/3", "a/4"]);
        let deleted = list.into_watch().try_next().await.unwrap().unwrap();
        assert_eq!((deleted.kind(), deleted.key().as_str()), (ChangeKind::Delete, Ok("a/4")));
        assert_eq!(all.try_next().await.unwrap().unwrap().kind(), ChangeKind::Event);
        assert!(all.try_next().await.unwrap().unwrap().previous().is_some());
    });
}

#[test]
fn a_transaction_lists_any_number_of_keys_with_its_own_writes() {
    with_client(async |client| {
        for batch in 0..5 {
            let puts = (0..1_000).flat_map(|n| Txn::put(format!("n/{batch}/{n}"), "v").then);
            client.router().txn(Txn::of(puts.collect::<Vec<_>>())).await.unwrap();
        }
        let runs = &Cell::new(0);
        let client = &client;
        let listed = client.transaction(|t| async move {
            t.delete("n/0/0");
            t.write("n/new", "own");
            let listed = t.list(Keys::prefix("n/")).await?;
            // Deleting a listed key must cause a conflict, even though none of the remaining keys has a newer revision.
            if runs.replace(runs.get() + 1) == 0 {
                client.delete("n/1/1").await?;
            }
            Ok::<_, Error>(listed)
        });
        let listed = listed.await.unwrap();
        assert_eq!((runs.get(), listed.len()), (2, 4_999));
        assert_eq!(listed.last(), Some(&("n/new".into(), "own".into())));
    });
}

#[test]
fn a_transaction_that_only_reads_runs_once() {
    with_client(async |client| {
        let runs = &Cell::new(0);
        let client = &client;
        let read = client.transaction(|t| async move {
            runs.set(runs.get() + 1);
            let first = t.read("a").await?;
            client.write("a", "new").await?;
            client.write("b", "new").await?;
            Ok::<_, Error>((first, t.read("b").await?))
        });
        assert_eq!((read.await.unwrap(), runs.get()), ((None, None), 1));
    });
}

#[test]
fn a_transaction_fails_once_its_lock_is_lost() {
    with_client(async |client| {
        let lock = client.lock("lock", TTL).await.unwrap();
        let guarded = |t: quorate_client::Transaction| {
            t.require(&lock);
            t.write("work", "done");
            async { Ok::<_, Error>(()) }
        };
        client.transaction(guarded).await.unwrap();
        client.delete(lock.key()).await.unwrap();
        assert_eq!(client.transaction(guarded).await, Err(Error::LockLost));
    });
}

#[test]
fn no_duration_is_too_long_and_a_lease_needs_some_time() {
    with_client(async |client| {
        let forever = Duration::MAX;
        let address = &client.router().connection().links().given()[0];
        let options = ConnectOptions::default().timeout(forever);
        let client = Client::connect_with([address], options).await.unwrap();
        client.write("k", "v").await.unwrap();
        client.with_consistency(Consistency::MaxAge(forever)).read("k").await.unwrap();
        client.token("k").await.unwrap();
        let mut lease = client.lease(forever).await.unwrap();
        lease.ends_within(forever).await;
        let leases = Leases::new(client.router());
        assert!(leases.keep_alive(lease.id(), forever).await.unwrap().is_some());
        assert_eq!(leases.list(None, forever).await.unwrap().len(), 1);
        let mut lock = client.try_lock("lock", forever, forever).await.unwrap().unwrap();
        lock.lost_within(forever).await;
        lock.unlock().await.unwrap();
        assert!(LockQueue::named(client.router(), "lock").break_lock(Some(forever)).await.is_ok());
        quorate_admin::Operator::new(client.router()).settings(forever).await.unwrap();

        assert_eq!(client.lease(Duration::ZERO).await.unwrap_err().kind(), ErrorKind::Invalid);
    });
}
