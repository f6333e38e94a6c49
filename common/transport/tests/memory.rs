//! Tests the memory use of decoding the largest frames. For each message with a list, the test fills a frame with as
//! many of the smallest elements as fit.

#![allow(clippy::unwrap_used, reason = "test helpers may panic, like tests")]
#![allow(clippy::print_stdout, reason = "the test prints its measurements")]

use bytes::{BufMut, Bytes, BytesMut};
use quorate_heap_meter::{Counting, measured};
use quorate_protocol::command::{
    Answer, Command, Delete, Get, GetResult, Item, KeyChange, Operation, OperationResult, Range,
    Txn, TxnResult,
};
use quorate_protocol::entry::{
    BATCH_MEMORY_MAX, Entry, FRAME_BODY_BYTES_MAX, FRAME_HEADER_BYTES, decode_batch,
};
use quorate_protocol::entry_id::{EntryId, Promise};
use quorate_protocol::ids::{LeaseId, NodeId, Revision};
use quorate_protocol::record::{Key, Value};
use quorate_protocol::rpc::heartbeat::{Beat, HeartbeatRequest};
use quorate_protocol::rpc::kv::{
    KvRequest, KvResponse, NodeStatus, Read, ReadReply, Refused, WatchReply,
};
use quorate_protocol::rpc::registry::{
    CoordinatorInfo, Live, RegistryMemberStatus, RegistryRequest, RegistryResponse, ServerStatus,
};
use quorate_protocol::rpc::source::{News, SourceRequest, SourceResponse};
use quorate_protocol::time::Timestamp;
use quorate_protocol::view::{Directory, Members, Registration, View};
use quorate_transport::FRAME_BYTES_MAX;
use quorate_transport::wire::frame;
use quorate_transport::wire::{Call, Reply, Wire};

#[global_allocator]
static HEAP: Counting = Counting;

/// The maximum memory for a message's lists, in addition to the frame itself.
const LISTS_BYTES_MAX: usize = 8 << 20;

/// Builds a message of about `bytes_max` bytes by repeating the element of its list. `one` and `two` are the encoded
/// message with one and with two equal elements in the list. If `numbered` is true, the first byte of each element is
/// replaced by the element's index.
fn stretched(one: &[u8], two: &[u8], numbered: bool, bytes_max: usize) -> Vec<u8> {
    let varint = |number: usize| postcard::to_vec(&number).unwrap();
    let count_at = one.iter().zip(two).position(|(a, b)| a != b).unwrap();
    assert_eq!((one[count_at], two[count_at]), (1, 2), "the first difference is the list's length");
    let element_bytes = two.len() - one.len();
    let (element, behind) = one[count_at + 1..].split_at(element_bytes);
    let room = bytes_max - one.len() - 8;
    let count = room / (element_bytes + if numbered { 3 } else { 0 });
    let mut message = [&one[..count_at], &varint(count)].concat();
    if numbered {
        for number in 0..count {
            message.extend_from_slice(postcard::to_slice(&number, &mut [0; 10]).unwrap());
            message.extend_from_slice(&element[1..]);
        }
    } else {
        message.extend(element.repeat(count));
    }
    message.extend_from_slice(behind);
    message
}

fn check<M: Wire>(what: &str, of: impl Fn(usize) -> M) {
    check_numbered(what, false, of);
}

fn check_numbered<M: Wire>(what: &str, numbered: bool, of: impl Fn(usize) -> M) {
    // If `numbered` is true, the two elements differ. That is fine, because `two` is only used to find the position of
    // the list and the size of an element.
    let [one, two] = [1, 2].map(|count| postcard::to_vec(&of(count)).unwrap());
    let message = stretched(&one, &two, numbered, FRAME_BYTES_MAX);
    let mut frame = BytesMut::new();
    frame.put_u32_le(u32::try_from(1 + message.len()).unwrap());
    frame.put_u8(0);
    frame.put_slice(&message);
    let bytes = frame.len();
    let (decoded, most) = measured(|| frame::decode::<M>(&mut frame, None).map(|it| it.is_ok()));
    let mib = most >> 20;
    let of_mib = bytes >> 20;
    println!("{what:<24} {mib:>5} MiB of a frame of {of_mib} MiB");
    assert!(most <= bytes + LISTS_BYTES_MAX, "{what}: {mib} MiB, of a frame of {of_mib} MiB");
    assert!(decoded.is_err(), "{what}: the list was too long, but accepted");
}

fn request<M>(body: M) -> Call<M> {
    Call::Request { id: 1, deadline_ms: 1_000, body }
}

fn answer<M>(body: M) -> Reply<M> {
    Reply::Done { id: 1, body }
}

fn item() -> Item {
    let value = Value::default();
    let lease = LeaseId::NONE;
    let zero = Revision(0);
    Item {
        key: Key::default(),
        value,
        headers: Default::default(),
        created: zero,
        modified: zero,
        changes: 0,
        lease,
        ttl: None,
        time: Timestamp(0),
    }
}

fn members(count: usize) -> Members {
    (1..=count as u32).map(NodeId).collect()
}

fn directory(count: usize) -> Directory {
    (1..=count as u32).map(|node| (NodeId(node), Registration::default())).collect()
}

fn transactions() {
    let get = || Operation::Get(Get::of(Range::Key(Key::default())));
    let read = |txn| request(KvRequest::Read { read: Read::linearizable(txn), user: None });
    check("operations", |n| read(Txn::of(vec![get(); n])));
    check("nested operations", |n| {
        read(Txn::of([Operation::Txn(Box::new(Txn::of(vec![get(); n])))]))
    });
    check("forwarded operations", |n| {
        let read = Read::linearizable(Txn::of(vec![get(); n]));
        let author = Default::default();
        let inner = KvRequest::Read { read, user: None };
        request(SourceRequest::Forward { author, request: Box::new(inner) })
    });
    let found = |results| {
        let answer = Answer::Txn(TxnResult { results, ..TxnResult::default() });
        let applied = EntryId::ZERO;
        let by = NodeId(1);
        let heard_ms_ago = None;
        let reply =
            ReadReply::Served { answer, applied, by, heard_ms_ago, agreement: Default::default() };
        self::answer(KvResponse::Read(reply))
    };
    check("results", |n| found(vec![OperationResult::Put { previous: None }; n]));
    check("items", |n| {
        found(vec![OperationResult::Get(GetResult {
            items: vec![item(); n],
            ..GetResult::default()
        })])
    });
    check("deleted items", |n| {
        found(vec![OperationResult::Delete { count: 0, previous: vec![item(); n] }])
    });
    check("changes", |n| {
        let revision = Revision(0);
        let key = Key::default();
        let changed = KeyChange {
            revision,
            key,
            item: None,
            previous: None,
            time: Timestamp(0),
            user: None,
            is_event: false,
        };
        let changes = vec![changed; n];
        let up_to = Default::default();
        answer(KvResponse::Watch(WatchReply::Changes {
            access_changed: Revision(0),
            changes,
            up_to,
        }))
    });
}

fn registries() {
    check_numbered("directory", true, |n| answer(RegistryResponse::Nodes(directory(n))));
    check("positions", |n| {
        let claim = Promise { epoch: Default::default(), coordinator: NodeId(1) };
        let live = Live {
            claim,
            positions: vec![(NodeId(1), EntryId::ZERO); n],
            shard: None,
            worked_at: None,
        };
        request(RegistryRequest::ReportLive { live })
    });
    check("coordinator_info", |n| {
        let nodes = vec![(NodeId(1), String::new()); n];
        let epoch = Default::default();
        let coordinator_info = CoordinatorInfo { coordinator: None, epoch, electing: false, nodes };
        answer(RegistryResponse::Coordinator(coordinator_info))
    });
    let status = |status| answer(RegistryResponse::Status(status));
    let default = ServerStatus::default;
    check("reporters", |n| status(ServerStatus { reporters: vec![NodeId(1); n], ..default() }));
    check("heard", |n| status(ServerStatus { heard_ms_ago: vec![(NodeId(1), 0); n], ..default() }));
    check("servers", |n| {
        status(ServerStatus { servers: vec![RegistryMemberStatus::default(); n], ..default() })
    });
    check("listed", |n| status(ServerStatus { listed: vec![String::new(); n], ..default() }));
    check("zones", |n| status(ServerStatus { zones: vec![Default::default(); n], ..default() }));
    check("applicants", |n| {
        status(ServerStatus { applicants: vec![String::new(); n], ..default() })
    });
}

fn nodes() {
    check_numbered("members", true, |n| {
        let view = View { members: members(n), ..View::default() };
        request(HeartbeatRequest::Beat {
            beat: Beat { view, ..Beat::default() },
            padding: Bytes::new(),
        })
    });
    check("holders", |n| {
        let refused = Refused::NoMajority { holders: vec![(NodeId(1), None); n] };
        answer(KvResponse::Read(ReadReply::Refused(refused)))
    });
    check("observers", |n| {
        let observers = vec![Default::default(); n];
        answer(KvResponse::Status(Box::new(NodeStatus { observers, ..NodeStatus::default() })))
    });
    check_numbered("news", true, |n| {
        answer(SourceResponse::CheckIn(Ok(Box::new(News {
            nodes: directory(n),
            ..News::default()
        }))))
    });
    check("suspects", |n| {
        let suspects = vec![NodeId(1); n];
        answer(KvResponse::Status(Box::new(NodeStatus { suspects, ..NodeStatus::default() })))
    });
}

/// Adds the header of an entry's frame.
fn framed(body: &[u8]) -> Vec<u8> {
    let length = u32::try_from(body.len()).unwrap().to_le_bytes();
    [&length[..], &crc32c::crc32c(body).to_le_bytes(), body].concat()
}

fn check_batch(what: &str, batch: Vec<u8>) {
    let batch = Bytes::from(batch);
    let (decoded, most) = measured(|| decode_batch(EntryId::ZERO, &batch).is_ok());
    let mib = most >> 20;
    let of_mib = batch.len() >> 20;
    println!("{what:<24} {mib:>5} MiB of a batch of {of_mib} MiB");
    // Decoding copies keys and values.
    let most_max = batch.len() + BATCH_MEMORY_MAX / 4 * 5 + LISTS_BYTES_MAX;
    assert!(most <= most_max, "{what}: {mib} MiB, of a batch of {of_mib} MiB");
    assert!(!decoded, "{what}: the batch was too large, but accepted");
}

fn batches() {
    let entry = |index, then: Vec<Operation>| {
        let version = EntryId::new(0, index);
        let mut batch = BytesMut::new();
        Entry::of(version, Command::Txn(Txn::of(then))).encode(&mut batch);
        batch.to_vec()
    };
    let many = |then: &dyn Fn() -> Vec<Operation>| {
        let mut batch = Vec::new();
        let mut index = 1;
        while batch.len() < FRAME_BYTES_MAX - (1 << 16) {
            batch.extend(entry(index, then()));
            index += 1;
        }
        batch
    };
    check_batch("entries", many(&Vec::new));
    for text in ["", "k"] {
        let delete = Operation::Delete(Delete::of(Range::Key(Key::from(text))));
        check_batch("entries of a delete", many(&|| vec![delete.clone()]));
        check_batch("entries of many deletes", many(&|| vec![delete.clone(); 4_096]));
    }
    // A single entry with as many deletes as fit.
    let delete = Operation::Delete(Delete::of(Range::Key(Key::default())));
    let [one, two] = [1, 2].map(|count| entry(1, vec![delete.clone(); count]));
    let [one, two] = [&one, &two].map(|frame| &frame[FRAME_HEADER_BYTES..]);
    check_batch("an entry", framed(&stretched(one, two, false, FRAME_BODY_BYTES_MAX)));
}

/// A single test, because the allocator counts the memory of the whole process.
#[test]
fn no_frame_takes_much_more_memory_than_its_own_length() {
    transactions();
    registries();
    nodes();
    batches();
}
