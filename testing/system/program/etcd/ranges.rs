//! Tests ranges that are too large to be held in memory, and the size limit of ranges in a transaction.

use std::fs;

use quorate_etcd::pb;
use quorate_etcd::pb::range_request::{SortOrder, SortTarget};
use quorate_etcd::pb::request_op::Request as Operation;
use tonic::Code;
use tonic::transport::Channel;

use super::calls::{
    delete, delete_of, error, put_of, range, range_of, range_stream, txn, txn_of, write,
};
use super::connected;

/// The size of a large Kubernetes Secret.
const VALUE_BYTES: usize = 900_000;

/// Writes `count` large values, not in key order. Returns the last revision.
async fn fill(channel: &Channel, count: u8) -> i64 {
    let mut revision = 0;
    for nth in 0..count {
        let key = format!("big/{:03}", usize::from(nth) * 7 % usize::from(count));
        revision = write(channel, &key, vec![nth; VALUE_BYTES]).await;
    }
    revision
}

/// Reads the values in short ranges.
async fn in_pages(channel: &Channel) -> Vec<pb::KeyValue> {
    let mut request = pb::RangeRequest { limit: 3, ..range_of("big/") };
    let mut all = Vec::new();
    loop {
        let page = range(channel, request.clone()).await.unwrap();
        request.key = [&page.kvs.last().unwrap().key[..], b"\0"].concat();
        all.extend(page.kvs);
        if !page.more {
            return all;
        }
    }
}

/// A figure about the memory of a process, in bytes.
fn memory(pid: u32, name: &str) -> usize {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix(name)).unwrap();
    line.trim_matches(|it: char| !it.is_ascii_digit()).parse::<usize>().unwrap() << 10
}

/// A response without its values, which are too long to print.
fn outline(response: &pb::RangeResponse) -> (i64, bool, Vec<(String, i64, usize)>) {
    let kvs = response.kvs.iter();
    let kvs = kvs.map(|kv| (kv.key.escape_ascii().to_string(), kv.mod_revision, kv.value.len()));
    (response.count, response.more, kvs.collect())
}

/// Checks ranges of all kinds over `count` large values. Returns the largest increase in the server's memory that any
/// of them caused.
async fn check_ranges(count: u8) -> usize {
    let ((server, _dir), channel) = connected().await;
    let revision = fill(&channel, count).await;
    let before = in_pages(&channel).await;
    write(&channel, "big/001", vec![u8::MAX; VALUE_BYTES]).await;
    let now = in_pages(&channel).await;
    assert_eq!(now.len(), usize::from(count));
    let by_key = || now.iter().collect::<Vec<_>>();
    let mut by_age = by_key();
    by_age.sort_by_key(|kv| kv.mod_revision);
    let all = || range_of("big/");
    let most = now.len() - 2;
    let limit = i64::from(count) - 2;
    let sort_order = SortOrder::Descend.into();
    let sorted = pb::RangeRequest { sort_target: SortTarget::Mod.into(), ..all() };
    let filtered = by_key().into_iter().filter(|kv| kv.mod_revision >= 4).collect();
    let keys: Vec<_> = now.iter().map(|kv| pb::KeyValue { value: vec![], ..kv.clone() }).collect();
    let cases = [
        (all(), by_key()),
        (pb::RangeRequest { revision, ..all() }, before.iter().collect()),
        (pb::RangeRequest { sort_order, ..all() }, now.iter().rev().collect()),
        (pb::RangeRequest { limit, ..all() }, by_key()[..most].to_vec()),
        (pb::RangeRequest { keys_only: true, ..all() }, keys.iter().collect()),
        (pb::RangeRequest { limit, ..sorted }, by_age[..most].to_vec()),
        (pb::RangeRequest { min_mod_revision: 4, ..all() }, filtered),
    ];
    let pid = server.pid();
    let mut growth = 0;
    for (request, kvs) in cases {
        // Reset the process's peak memory (`VmHWM`) to its current memory use.
        fs::write(format!("/proc/{pid}/clear_refs"), "5").unwrap();
        let resident = memory(pid, "VmHWM");
        let whole = range(&channel, request.clone()).await.unwrap();
        let (merged, chunks) = range_stream(&channel, request.clone()).await.unwrap();
        growth = growth.max(memory(pid, "VmHWM").saturating_sub(resident));

        assert!(whole.kvs.iter().eq(kvs), "{request:?}: {:?}", outline(&whole));
        assert_eq!((whole.count, whole.more), (count.into(), request.limit > 0), "{request:?}");
        assert_eq!(whole.header.unwrap().revision, revision + 1);
        assert!(merged == whole, "{request:?}: {:?}", outline(&merged));
        assert!(request.keys_only || chunks >= now.len() / 4, "{request:?}: {chunks} chunks");
    }
    growth
}

#[tokio::test]
async fn a_range_of_several_pages_is_the_same_whole_and_as_a_stream() {
    check_ranges(10).await;
}

#[tokio::test]
async fn a_range_above_128_mib_is_served_in_little_memory() {
    const COUNT: u8 = 160;
    let growth = check_ranges(COUNT).await;
    let bytes = usize::from(COUNT) * VALUE_BYTES;
    eprintln!("ranges of {} MiB took {} MiB", bytes >> 20, growth >> 20);
    assert!(growth < bytes / 3);
}

#[tokio::test]
async fn a_transaction_or_a_delete_that_returns_above_16_mib_fails_and_changes_nothing() {
    let (_quorate, channel) = connected().await;
    let revision = fill(&channel, 20).await;
    let read = |limit| Operation::RequestRange(pb::RangeRequest { limit, ..range_of("big/") });
    let put = Operation::RequestPut(put_of("big/new", ""));
    let with_previous = pb::DeleteRangeRequest { prev_kv: true, ..delete_of("big/") };
    for (code, message) in [
        error(txn(&channel, txn_of([read(0)])).await),
        error(txn(&channel, txn_of([put, read(0)])).await),
        error(delete(&channel, with_previous).await),
    ] {
        assert!(code == Code::ResourceExhausted && message.contains("16 MiB"), "{code}: {message}");
    }
    let below = txn(&channel, txn_of([read(18)])).await.unwrap();
    assert_eq!(below.header.unwrap().revision, revision);
    assert_eq!(delete(&channel, delete_of("big/")).await.unwrap().deleted, 20);
}
