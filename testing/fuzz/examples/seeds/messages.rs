//! Messages of every service, as frames.

use bytes::BytesMut;
use quorate_fuzz::snapshot;
use quorate_protocol::access::{Author, Via};
use quorate_protocol::command::{
    Answer, CommandError, GetResult, Item, KeyChange, OperationResult, Range, Txn, TxnResult,
    WatchPosition, WatchScope,
};
use quorate_protocol::entry::Entry;
use quorate_protocol::entry_id::Promise;
use quorate_protocol::ids::{
    ClusterId, DiskId, Epoch, Fingerprint, LeaseId, NodeId, ProcessId, Revision,
};
use quorate_protocol::record::{Key, Value};
use quorate_protocol::rpc::ReplicaRefused;
use quorate_protocol::rpc::appoint::{
    Announcement, AppointRefused, AppointeeRequest, AppointeeResponse, Appointment, Survey,
};
use quorate_protocol::rpc::bulk::{
    BulkRequest, BulkResponse, OpenTransfer, Page, TransferError, TransferOpened,
};
use quorate_protocol::rpc::heartbeat::{Beat, HeartbeatRequest, HeartbeatResponse};
use quorate_protocol::rpc::kv::{
    Change, ChangeReply, KeepAliveReply, KvRequest, KvResponse, Level, ObserverReport, Read,
    ReadReply, Refused, Watch, WatchReply,
};
use quorate_protocol::rpc::registry::{
    CoordinatorInfo, Identity as Known, Live, Proposal, RegisterRequest, Registered, RegistryError,
    RegistryMemberStatus, RegistryRequest, RegistryResponse, Report, ServerStatus, SettingChange,
};
use quorate_protocol::rpc::replica::{
    Append, Appended, Confirmed, Holds, Prepare, Prepared, Pull, Pulled, ReplicaRequest,
    ReplicaResponse, RoundReply, TransferOrder,
};
use quorate_protocol::rpc::source::{Follow, Followed, News, Offer, SourceRequest, SourceResponse};
use quorate_protocol::settings::Settings;
use quorate_protocol::time::{Millis, Timestamp};
use quorate_protocol::view::Members;
use quorate_store::Store;
use quorate_traces::{Host, Stamp, VectorClock};
use quorate_transport::Traced;
use quorate_transport::wire::frame;
use quorate_transport::wire::{Call, Reply, Wire};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::{SERIAL, Seeds, batch, entries, entry, entry_id, nodes, promise, user, view};

fn stamp() -> Stamp {
    let host = Host::new("node-1.2").expect("a host");
    let mut clock = VectorClock::new();
    clock.tick(&host);
    clock.tick(&Host::new("client-0c0ffee0.1").expect("a host"));
    Stamp::of(&host, &clock).expect("it counts itself")
}

/// Writes two seeds for a message: a complete frame, and the payload alone, to which the fuzz target adds the frame
/// header. Every second message carries a vector clock (stamp). `choice` selects the message type: see the `match` in
/// `fuzz_targets/messages.rs`.
fn message(seeds: &Seeds, choice: u8, number: usize, message: &impl Wire) {
    let mut frame = BytesMut::new();
    let stamp = number.is_multiple_of(2).then(stamp);
    frame::encode(message, stamp.as_ref(), &mut frame).expect("a seed is short");
    seeds.put("messages", &format!("{choice:02}-{number}"), &[&[choice], &frame]);
    let payload = frame.get(5..).expect("a frame has a head");
    seeds.put("messages", &format!("{choice:02}-{number}-payload"), &[&[choice | 0x80], payload]);
}

fn request<M: Serialize + DeserializeOwned + Traced>(seeds: &Seeds, choice: u8, requests: Vec<M>) {
    for (number, body) in requests.into_iter().enumerate() {
        message(seeds, choice, number, &Call::Request { id: 3, deadline_ms: 0, body });
    }
}

fn answer<M: Serialize + DeserializeOwned + Traced>(seeds: &Seeds, choice: u8, answers: Vec<M>) {
    for (number, body) in answers.into_iter().enumerate() {
        message(seeds, choice, number, &Reply::Done { id: 3, body });
    }
    let failed = Reply::<M>::Failed { id: 3, detail: "dropped".to_owned() };
    message(seeds, choice, 99, &failed);
}

fn registry_requests(seeds: &Seeds) {
    let claim = Promise { epoch: Epoch(2), coordinator: NodeId(1) };
    let known = Known {
        node: NodeId(1),
        cluster: ClusterId(1),
        promised: promise(),
        position: entry_id(7),
        lost_data: false,
    };
    let registering = RegisterRequest {
        public_address: None,
        address: "10.0.0.1:7000".to_owned(),
        disk_id: DiskId(2),
        process: ProcessId(3),
        identity: Some(known),
        proof: 7,
        certificate: Some(SERIAL),
    };
    let evicted: Members = [NodeId(3)].into_iter().collect();
    let proposal = Proposal {
        epoch: Epoch(2),
        coordinator: NodeId(1),
        members: view().members,
        stalled: evicted.clone(),
        evicted,
    };
    let report = Report { epoch: Epoch(2), reporter: NodeId(2), vote: NodeId(3) };
    let change = SettingChange { name: "value_bytes_max".to_owned(), value: "65536".to_owned() };
    request(
        seeds,
        0,
        vec![
            RegistryRequest::Register { registering },
            RegistryRequest::Coordinator {},
            RegistryRequest::ReportCoordinator { report },
            RegistryRequest::ProposeMembers { proposal },
            RegistryRequest::Activate { view: claim },
            RegistryRequest::ReportLive {
                live: Live {
                    shard: None,
                    worked_at: None,
                    claim,
                    positions: vec![(NodeId(1), entry_id(7)), (NodeId(2), entry_id(6))],
                },
            },
            RegistryRequest::Set { change },
        ],
    );
}

pub(crate) fn requests(seeds: &Seeds) {
    registry_requests(seeds);
    request(
        seeds,
        2,
        vec![
            AppointeeRequest::Survey {},
            AppointeeRequest::Appoint {
                appointment: Appointment {
                    cluster: ClusterId(1),
                    view: view(),
                    active: view().members,
                    nodes: nodes(),
                    settings: Settings::default(),
                },
            },
            AppointeeRequest::Announce {
                announcement: Announcement {
                    drained: None,
                    active: Some(view()),
                    newest: promise(),
                    nodes: nodes(),
                },
            },
        ],
    );
    replica_requests(seeds);
    let open = OpenTransfer { node: NodeId(2) };
    request(
        seeds,
        6,
        vec![
            BulkRequest::Open { open },
            BulkRequest::Page { session: 4, page: 1 },
            BulkRequest::Close { session: 4 },
        ],
    );
    request(seeds, 8, vec![HeartbeatRequest::Beat { beat: beat(), padding: Default::default() }]);
    kv_requests(seeds);
    source_requests(seeds);
    let mut clock = VectorClock::new();
    let host = Host::new("n1").expect("a name");
    clock.tick(&host);
    let stamp = Stamp::of(&host, &clock).expect("one host");
    seeds.put("messages", "12-stamp", &[&[12], &postcard::to_vec(&stamp).expect("short")]);
}

fn kv_requests(seeds: &Seeds) {
    let read = Read {
        txn: Txn::get("k"),
        level: Level::Linearizable,
        nearby: true,
        at_least: Revision(3),
        shard: None,
    };
    let after = WatchPosition { revision: Revision(3), changes: 1 };
    let watch = Watch {
        range: Range::prefix(&Key::from("k")),
        after,
        previous: true,
        eager: false,
        scope: WatchScope::Changes,
        tenures_seen: None,
    };
    let mut requests = vec![
        KvRequest::Read { read, user: Some(user()) },
        KvRequest::Watch { watch, user: None },
        KvRequest::KeepAlive { lease: LeaseId(5), renew: true, user: None, key: None },
        KvRequest::Committed {},
        KvRequest::Status {},
        KvRequest::Settings {},
    ];
    requests.extend(entries(1).into_iter().map(|entry| {
        let token = entry.token.expect("it has one");
        KvRequest::Change { change: Change::new(token, entry.command), user: None }
    }));
    request(seeds, 10, requests);
}

fn source_requests(seeds: &Seeds) {
    let observer = NodeId::of_observer(DiskId(2));
    let problem = Some("its source lags behind it".to_owned());
    let report = ObserverReport { observer, problem, ..ObserverReport::default() };
    let follow = Follow { observer, after: Store::new().position(), bytes_max: 65_536 };
    let author = Author { who: user(), via: Via::Gateway };
    let Entry { token, command, .. } = entry(8);
    let change = Change::new(token.expect("it has one"), command);
    let forwarded = Box::new(KvRequest::Change { change, user: None });
    request(
        seeds,
        13,
        vec![
            SourceRequest::CheckIn { report },
            SourceRequest::Follow { follow },
            SourceRequest::Open { observer },
            SourceRequest::Page { observer, session: 4, page: 1 },
            SourceRequest::Close { observer },
            SourceRequest::Confirm {},
            SourceRequest::Forward { author, request: forwarded },
        ],
    );
}

fn source_answers(seeds: &Seeds) {
    let news = News { view: Some(view()), nodes: nodes(), ..News::default() };
    let offer = Offer::Entries(batch(&[entry(8)]));
    let source = Store::new().position();
    let followed = Followed { offer, source, age: Some(Millis(20)), waited: Millis(5) };
    answer(
        seeds,
        14,
        vec![
            SourceResponse::CheckIn(Ok(Box::new(news))),
            SourceResponse::Follow(Ok(followed)),
            SourceResponse::Open(Ok((4, source))),
            SourceResponse::Confirm(Err(Refused::CutOff)),
            SourceResponse::Forward(Box::new(KvResponse::Change(ChangeReply::Unknown))),
        ],
    );
}

fn beat() -> Beat {
    Beat {
        node: NodeId(1),
        disk_id: DiskId(2),
        address: "10.0.0.1:7000".to_owned(),
        promised: promise(),
        view: view(),
        position: entry_id(7),
        leaving: false,
        settings: 3,
        state_bytes_max: 1 << 30,
        lost_server: true,
        is_catching_up: false,
    }
}

fn replica_requests(seeds: &Seeds) {
    let append = Append {
        promise: promise(),
        prev: entry_id(7),
        batch: batch(&[entry(8), entry(9)]),
        committed: entry_id(7),
        round: Some(6),
    };
    let pull = Pull { promise: promise(), after: entry_id(3), bytes_max: 65_536 };
    let order = TransferOrder {
        promise: promise(),
        source: NodeId(2),
        address: "10.0.0.2:7000".to_owned(),
        differs: true,
    };
    request(
        seeds,
        4,
        vec![
            ReplicaRequest::Prepare { prepare: Prepare { promise: promise() } },
            ReplicaRequest::Append { append },
            ReplicaRequest::Pull { pull },
            ReplicaRequest::TransferFrom { order },
            ReplicaRequest::Confirm { follower: None },
        ],
    );
}

fn coordinator() -> Option<(NodeId, String)> {
    Some((NodeId(1), "10.0.0.1:7000".to_owned()))
}

fn coordinator_info() -> CoordinatorInfo {
    CoordinatorInfo {
        coordinator: coordinator(),
        epoch: Epoch(2),
        electing: false,
        nodes: coordinator().into_iter().collect(),
    }
}

fn registry_answers(seeds: &Seeds) {
    let registered = Registered {
        cluster: ClusterId(1),
        node: NodeId(1),
        settings: Settings::default(),
        nodes: nodes(),
        active: Some(view()),
        newest: promise(),
        lost_data: false,
    };
    let status = ServerStatus {
        cluster: ClusterId(1),
        active: Some(view()),
        proposed: None,
        reporters: vec![NodeId(2)],
        nodes: nodes(),
        heard_ms_ago: vec![(NodeId(1), 20)],
        waiting_for: Some("n3".to_owned()),
        leads: true,
        servers: vec![RegistryMemberStatus {
            address: "h:1".to_owned(),
            heard: true,
            votes: false,
        }],
        listed: vec!["h:1".to_owned()],
        ..ServerStatus::default()
    };
    answer(
        seeds,
        1,
        vec![
            RegistryResponse::Register(Ok(registered)),
            RegistryResponse::Register(Err(RegistryError::Pending)),
            RegistryResponse::Coordinator(coordinator_info()),
            RegistryResponse::Activate(Ok(view())),
            RegistryResponse::Status(status),
        ],
    );
}

pub(crate) fn answers(seeds: &Seeds) {
    registry_answers(seeds);
    let survey = Survey {
        node: Some(NodeId(1)),
        disk_id: DiskId(2),
        promised: promise(),
        position: entry_id(7),
        lost_data: false,
        leaving: false,
        is_catching_up: false,
    };
    answer(
        seeds,
        3,
        vec![
            AppointeeResponse::Survey(survey),
            AppointeeResponse::Appoint(Err(AppointRefused::Promised { promised: promise() })),
        ],
    );
    let fingerprint = Fingerprint(5);
    let holds = Holds::State(fingerprint);
    let prepared = Prepared {
        position: entry_id(7),
        log_base: entry_id(1),
        applied: entry_id(6),
        supported_version: 2,
    };
    answer(
        seeds,
        5,
        vec![
            ReplicaResponse::Prepare(Ok(prepared)),
            ReplicaResponse::Append(Appended::Held {
                last: entry_id(9),
                round: Some(RoundReply { epoch: Epoch(2), number: 6, holds }),
                room: true,
            }),
            ReplicaResponse::Append(Appended::Refused(ReplicaRefused::Fenced {
                promised: promise(),
            })),
            ReplicaResponse::Pull(Pulled::Entries { batch: batch(&[entry(4)]) }),
            ReplicaResponse::Confirm(Ok(Confirmed {
                applied: entry_id(7),
                fingerprint,
                agreement: Default::default(),
            })),
        ],
    );
    let opened = TransferOpened { session: 4, snapshot: Store::new().position() };
    let page = Page { parts: snapshot(&mut Store::new()).into(), is_last: true };
    answer(
        seeds,
        7,
        vec![
            BulkResponse::Open(Ok(opened)),
            BulkResponse::Page(Ok(page)),
            BulkResponse::Page(Err(TransferError::Damaged)),
        ],
    );
    answer(seeds, 9, vec![HeartbeatResponse::Beat(beat())]);
    kv_answers(seeds);
    source_answers(seeds);
}

fn kv_answers(seeds: &Seeds) {
    let item = Item {
        key: Key::from("k"),
        value: Value::from("value"),
        headers: vec![1, 2].into(),
        created: Revision(2),
        modified: Revision(3),
        ttl: None,
        time: Timestamp(1_000),
        changes: 2,
        lease: LeaseId(5),
    };
    let results = vec![
        OperationResult::Get(GetResult {
            items: vec![item.clone()],
            more: true,
            count: Some(2),
            next: None,
        }),
        OperationResult::Put { previous: Some(Box::new(item.clone())) },
        OperationResult::Delete { count: 1, previous: vec![item.clone()] },
        OperationResult::Txn {
            succeeded: false,
            results: vec![OperationResult::Get(GetResult::default())],
        },
    ];
    let outcome = Answer::Txn(TxnResult { revision: Revision(3), succeeded: true, results });
    let found = ReadReply::Served {
        answer: outcome.clone(),
        applied: entry_id(7),
        by: NodeId(1),
        heard_ms_ago: Some(20),
        agreement: Default::default(),
    };
    let failed = Answer::Failed(CommandError::NoLease { lease: LeaseId(5) });
    let changed = KeyChange {
        revision: Revision(3),
        time: Timestamp(1_000),
        user: user().account(),
        key: Key::from("k"),
        item: Some(item),
        previous: None,
        is_event: false,
    };
    let up_to = WatchPosition { revision: Revision(3), changes: 1 };
    let holders = vec![(NodeId(1), Some(Fingerprint(5))), (NodeId(2), None)];
    answer(
        seeds,
        11,
        vec![
            KvResponse::Read(found),
            KvResponse::Read(ReadReply::Refused(Refused::NotCoordinator { hint: coordinator() })),
            KvResponse::Read(ReadReply::Refused(Refused::NoMajority { holders })),
            KvResponse::Change(ChangeReply::Applied {
                entry_id: entry_id(8),
                answer: outcome,
                timing: Default::default(),
            }),
            KvResponse::Change(ChangeReply::Applied {
                entry_id: entry_id(8),
                answer: failed,
                timing: Default::default(),
            }),
            KvResponse::Watch(WatchReply::Changes {
                changes: vec![changed],
                up_to,
                access_changed: Revision(2),
            }),
            KvResponse::KeepAlive(KeepAliveReply::Alive { ttl: Millis(10_000) }),
            KvResponse::Coordinator(coordinator_info()),
        ],
    );
}
