//! Rare requests that clients rely on. etcd and Quorate must answer them in the same way.

use std::fmt::Debug;

use quorate_etcd::pb;
use quorate_etcd::pb::request_op::Request as Operation;
use tonic::Code;
use tonic::transport::Channel;

use super::both::Both;
use super::calls::{
    Watches, compact, delete_of, error, grant, put_of, range, range_of, txn, txn_of, watch_of,
    write,
};
use super::connected;

/// Runs the same steps against etcd and Quorate, asserts that the outcomes are equal, and returns the outcome.
async fn alike<T: PartialEq + Debug>(
    both: &Both,
    what: &str,
    run: impl AsyncFn(&Channel) -> T,
) -> T {
    let outcomes = [Ok(run(&both.channels[0]).await), Ok(run(&both.channels[1]).await)];
    both.same(&what, outcomes).unwrap()
}

fn duplicate_key() -> (Code, String) {
    (Code::InvalidArgument, "etcdserver: duplicate key given in txn request".to_owned())
}

#[tokio::test]
async fn rare_requests_are_answered_as_by_etcd() {
    let both = Both::start().await;
    compare_starts(&both).await;
    for ttl in [-1, 0, 1, 2] {
        assert_eq!(alike(&both, "a short TTL", async |it| grant(it, 0, ttl).await.ttl).await, 2);
    }
    for range_end in ["a", "b"] {
        let refusal = alike(&both, "an empty range", async |channel| {
            let empty = pb::WatchCreateRequest { range_end: range_end.into(), ..watch_of("b", 0) };
            let mut stream = Watches::ask(channel, &[], empty).await.unwrap();
            pb::WatchResponse { header: None, ..stream.next().await }
        });
        assert!(refusal.await.canceled);
    }
    // The key does not exist, so the delete would change nothing.
    let put = || Operation::RequestPut(put_of("new", ""));
    let delete = || Operation::RequestDeleteRange(delete_of("new"));
    let nested = |operation| Operation::RequestTxn(txn_of([operation]));
    for pair in [[put(), put()], [delete(), put()], [put(), delete()], [nested(put()), delete()]] {
        let runs = txn_of(pair);
        let does_not_run = pb::TxnRequest { failure: runs.success.clone(), ..Default::default() };
        for request in [runs, does_not_run] {
            let refusal =
                alike(&both, "a duplicate", async |it| error(txn(it, request.clone()).await));
            assert_eq!(refusal.await, duplicate_key());
        }
    }
}

/// Compares watches that start at revision 1, in the future, and around a compaction. The stores must be new.
async fn compare_starts(both: &Both) {
    let events = alike(both, "watches from revision 1", async |channel| {
        let mut early = Watches::open(channel, &[], watch_of("k", 1)).await;
        write(channel, "k", "a").await;
        let last = write(channel, "k", "b").await;
        let mut late = Watches::open(channel, &[], watch_of("k", 1)).await;
        [early.events_through(last).await, late.events_through(last).await]
    });
    assert_eq!(events.await.map(|events| events.len()), [2, 2]);

    let revisions = alike(both, "a watch from a future revision", async |channel| {
        let mut stream = Watches::open(channel, &[], watch_of("k", 6)).await;
        while write(channel, "k", "c").await < 7 {}
        stream.revisions_through(7).await
    });
    assert_eq!(revisions.await, [6, 7]);

    let outcome = alike(both, "watches at and below a compaction", async |channel| {
        compact(channel, 5).await;
        let at = Watches::open(channel, &[], watch_of("k", 5)).await.events_through(7).await;
        let below = Watches::open(channel, &[], watch_of("k", 4)).await.next().await;
        (at, pb::WatchResponse { header: None, ..below })
    });
    let (at, below) = outcome.await;
    assert_eq!((at.len(), below.canceled, below.compact_revision), (3, true, 5));

    let notice = alike(both, "progress of an idle watch after a compaction", async |channel| {
        let mut stream = Watches::open(channel, &[], watch_of("idle", 0)).await;
        write(channel, "k", "d").await;
        compact(channel, write(channel, "k", "e").await).await;
        stream.ask_for_progress();
        let mut notice = stream.next().await;
        (notice.header.take().unwrap().revision, notice)
    });
    assert_eq!(notice.await.0, 9);
}

/// etcd 3.4 accepts these transactions, so this test runs against Quorate only.
#[tokio::test]
async fn a_put_is_a_duplicate_of_an_open_ended_delete_and_of_a_later_nested_one() {
    let (_quorate, channel) = connected().await;
    let put = || Operation::RequestPut(put_of("k", ""));
    let open_ended = pb::DeleteRangeRequest { range_end: vec![0], ..delete_of("a") };
    let nested = |operation| Operation::RequestTxn(txn_of([operation]));
    for pair in [
        [Operation::RequestDeleteRange(open_ended), put()],
        [nested(put()), nested(Operation::RequestDeleteRange(delete_of("k")))],
    ] {
        assert_eq!(error(txn(&channel, txn_of(pair)).await), duplicate_key());
    }
    assert_eq!(range(&channel, range_of("k")).await.unwrap().count, 0);
}
