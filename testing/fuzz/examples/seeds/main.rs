//! Writes the seed inputs of every fuzz target to `testing/fuzz/seeds/TARGET/`. The seeds are generated with the
//! production encoders, so they always use the current formats. `testing/fuzz/run` runs this program.

mod commands;
mod ledger;
mod messages;
mod mqtt;
mod ports;

use std::fs;
use std::path::{Path, PathBuf};

use bytes::{Bytes, BytesMut};
use quorate_faulty_disk::TornDisk;
use quorate_fuzz::{directory, snapshot};
use quorate_node::log::disk::{DiskLog, DiskOptions};
use quorate_node::log::{LogOp, Retention};
use quorate_node::shell::identity::print;
use quorate_protocol::access::{AccessChange, Author, Grant, Name, Principal, Proof, Serial, Via};
use quorate_protocol::command::{
    Command, Compare, Delete, Get, Operation, Put, Range, Relation, Target, Txn,
};
use quorate_protocol::entry::{Entry, Token};
use quorate_protocol::entry_id::{EntryId, Promise};
use quorate_protocol::ids::{
    ClientId, ClusterId, DiskId, Epoch, Index, LeaseId, NodeId, ProcessId, RequestNumber, Revision,
};
use quorate_protocol::record::{Key, Value};
use quorate_protocol::settings::Settings;
use quorate_protocol::time::{Millis, Timestamp};
use quorate_protocol::view::{Directory, Members, Registration, View};
use quorate_server::core::state::{Ended, Kind, Proposed, State};
use quorate_server::member::record::Record;
use quorate_server::shell::state_file;
use quorate_store::Store;
use quorate_transport::{Hello, Service};

const SERIAL: Serial = Serial([7; 16]);

/// The directory of the seeds.
struct Seeds(PathBuf);

impl Seeds {
    fn put(&self, target: &str, name: &str, parts: &[&[u8]]) {
        let dir = self.0.join(target);
        fs::create_dir_all(&dir).expect("a directory for the seeds");
        fs::write(dir.join(name), parts.concat()).expect("a seed");
    }
}

fn main() {
    let seeds = Seeds(Path::new(env!("CARGO_MANIFEST_DIR")).join("seeds"));
    hellos(&seeds);
    messages::requests(&seeds);
    messages::answers(&seeds);
    batches(&seeds);
    logs(&seeds);
    snapshots(&seeds);
    server_states(&seeds);
    texts(&seeds);
    identities(&seeds);
    mqtt::connections(&seeds);
    mqtt::websockets(&seeds);
    ledger::all(&seeds);
    commands::all(&seeds);
    ports::http(&seeds);
    ports::relay(&seeds);
}

fn entry_id(index: u64) -> EntryId {
    EntryId::new(2, index)
}

fn promise() -> Promise {
    Promise { epoch: Epoch(2), coordinator: NodeId(1) }
}

fn user() -> Principal {
    Principal::user(Name::root(), Proof::Certificate(SERIAL))
}

fn view() -> View {
    let members: Members = [1, 2, 3].map(NodeId).into_iter().collect();
    View { epoch: Epoch(2), coordinator: NodeId(1), members }
}

fn nodes() -> Directory {
    let registration = |node: u32| Registration {
        public_address: None,
        address: format!("10.0.0.{node}:7000"),
        disk_id: DiskId(u128::from(node)),
        floor: entry_id(7),
        lost_data: node == 3,
        counted: true,
        removed: node == 2,
        certificate: (node == 1).then_some(SERIAL),
    };
    [1, 2, 3].map(|node| (NodeId(node), registration(node))).into_iter().collect()
}

/// A transaction with every operation.
fn txn() -> Txn {
    let compare = |target| {
        let range = Range::Key(Key::from("k"));
        Compare { range, relation: Relation::Equal, target }
    };
    let put = Put::of(Key::from("k"), Value::from("other"));
    Txn {
        compares: vec![compare(Target::Changes(1)), compare(Target::Value(Value::from("value")))],
        then: vec![
            Operation::Put(Put { previous: true, ..put }),
            Operation::Delete(Delete::of(Range::prefix(&Key::from("gone")))),
            Operation::Txn(Box::new(Txn::get("other"))),
        ],
        otherwise: vec![Operation::Get(Get { limit: Some(9), ..Get::of(Range::all()) })],
    }
}

fn entry(index: u64) -> Entry {
    let token = Token {
        client: ClientId(7),
        request: RequestNumber(index),
        done: RequestNumber(1),
        start_index: Index(1),
    };
    let time = Timestamp(1_000 + index);
    let author = Author { who: user(), via: Via::Gateway };
    Entry { id: entry_id(index), time, author, token: Some(token), command: Command::Txn(txn()) }
}

/// Returns one entry for every command, starting at index `first`. Each has an effect, even on an empty store.
fn entries(first: u64) -> Vec<Entry> {
    let lease = LeaseId(5);
    let leased = Put::of(Key::from("leased"), Value::from("value"));
    let role: Name = "readers".parse().expect("a name");
    let grant = Grant { keys: Range::prefix(&Key::from("{user}/")), read: true, write: false };
    let commands = [
        Command::Barrier,
        Command::Txn(Txn::put("k", "value")),
        Command::Grant { lease, ttl: Millis(10_000), key: None },
        Command::Txn(Txn::of([Operation::Put(leased.with_lease(lease))])),
        Command::Compact { revision: Revision(u64::MAX) },
        Command::Txn(txn()),
        Command::Revoke { lease, granted_at: None, key: None },
        Command::Access(vec![
            AccessChange::AddUser { user: Name::root(), password: None },
            AccessChange::AddRole { role: role.clone() },
            AccessChange::Allow { role, grant },
            AccessChange::Switch { on: true },
        ]),
        Command::RaiseVersion { to: 3 },
    ];
    let numbered = commands.into_iter().zip(first..);
    numbered.map(|(command, index)| Entry { command, ..entry(index) }).collect()
}

fn batch(entries: &[Entry]) -> Bytes {
    let mut batch = BytesMut::new();
    entries.iter().for_each(|entry| entry.encode(&mut batch));
    batch.freeze()
}

fn hellos(seeds: &Seeds) {
    for service in Service::ALL {
        for (name, cluster, disk_id) in [("peer", 1, 2), ("client", 0, 0), ("foreign", 8, 9)] {
            let hello = Hello::new(service, ClusterId(cluster)).with_disk(DiskId(disk_id));
            let name = format!("{service}-{name}");
            seeds.put(
                "hello",
                &name,
                &[&[u8::from(service == Service::Registry)], &hello.to_bytes()],
            );
        }
    }
}

fn batches(seeds: &Seeds) {
    let prev = [1u64.to_le_bytes(), 4u64.to_le_bytes()].concat();
    let table = [
        ("barrier", vec![Entry::barrier(entry_id(5))]),
        ("commands", entries(5)),
        ("none", Vec::new()),
    ];
    for (name, entries) in table {
        for fixed in [0, 1] {
            let name = format!("{name}-{fixed}");
            seeds.put("batches", &name, &[&[fixed], &prev, &batch(&entries)]);
        }
    }
}

/// Writes the directory of a log as a seed after each of several steps: writes that span several segments, truncation
/// at either end, and corruption.
fn logs(seeds: &Seeds) {
    let options =
        DiskOptions { segment_bytes: 8192, ..DiskOptions::new(DiskId(directory::DISK_ID)) };
    let disk = TornDisk::default();
    let mut number = 0;
    let mut put = |disk: &TornDisk| {
        for fixed in [false, true] {
            let name = format!("{number:02}-{}", if fixed { "mended" } else { "as-is" });
            seeds.put("log", &name, &[&directory::encode(disk, fixed)]);
        }
        number += 1;
    };
    put(&disk);
    let open = |disk: &TornDisk| DiskLog::open(disk.files(), options).expect("a valid log").0;
    let mut log = open(&disk);
    let append = |prev: EntryId, entries: &[Entry]| LogOp::Append {
        prev,
        batch: batch(entries),
        last: entries.last().map_or(prev, |entry| entry.id),
    };
    let mut write = |log: &mut DiskLog<_>, ops: &[LogOp]| {
        log.write(ops).expect("a valid log");
        put(&disk);
    };
    let barrier = Entry::barrier(entry_id(1));
    write(&mut log, &[LogOp::Promise(promise()), append(EntryId::ZERO, &[barrier, entry(2)])]);
    write(&mut log, &[append(entry_id(2), &[entry(3), entry(4)]), LogOp::Mark(true)]);
    write(&mut log, &[append(entry_id(3), &[]), LogOp::DurableApplied(entry_id(2))]);
    let large = |index| Entry {
        command: Command::Txn(Txn::put("large", Value::from(vec![7; 3000]))),
        ..entry(index)
    };
    write(&mut log, &[append(entry_id(3), &[large(4)])]);
    write(&mut log, &[append(entry_id(4), &[large(5)])]);
    write(&mut log, &[LogOp::DurableApplied(entry_id(5))]);
    let keep = Retention { tail_bytes: 0, bytes_max: u64::MAX };
    log.shorten(Index(4), keep).expect("a valid log");
    write(&mut log, &[append(entry_id(5), &[Entry::barrier(EntryId::new(3, 6))])]);
    write(&mut log, &[LogOp::Rebase(EntryId::new(3, 9))]);
    drop(log);
    // Corrupt the first segment, so that opening the log sets the later segments aside.
    let first = disk.contents().into_keys().find(|name| name.starts_with("log-")).expect("one");
    assert!(disk.flip(&first, 4100, 1));
    let mut log = open(&disk);
    log.write(&[LogOp::Mark(false)]).expect("a valid log");
    drop(log);
    for fixed in [false, true] {
        let name = format!("damaged-{fixed}");
        seeds.put("log", &name, &[&directory::encode(&disk, fixed)]);
    }
}

/// A snapshot after each entry.
fn snapshots(seeds: &Seeds) {
    let mut store = Store::new();
    for entry in entries(1) {
        let entry_id = entry.id;
        store.apply(entry).expect("it is short");
        let bytes = snapshot(&mut store);
        for fixed in [0, 1] {
            let name = format!("{}-{fixed}", entry_id.index);
            seeds.put("snapshots", &name, &[&[fixed], &bytes]);
        }
    }
}

fn server_states(seeds: &Seeds) {
    let young = State::new(ClusterId(1), Settings::default());
    let grown = State {
        next_node: NodeId(4),
        newest: promise(),
        directory: nodes(),
        processes: [(NodeId(1), ProcessId(5))].into_iter().collect(),
        active: Some(view()),
        ended: Some(Ended::Leaving),
        proposed: Some(Proposed { view: view(), kind: Kind::Change, clears: Members::default() }),
        ..young.clone()
    };
    for (name, state) in [("young", young), ("grown", grown)] {
        for fixed in [0, 1] {
            let record = Record::alone(DiskId(3), "h:1".to_owned(), state.clone());
            let file = state_file::encode(&record);
            seeds.put("server_state", &format!("{name}-{fixed}"), &[&[fixed], &file]);
        }
    }
}

fn identities(seeds: &Seeds) {
    let files = [None, Some((ClusterId(9), NodeId(3)))].map(|it| print(DiskId(7), it));
    for (number, file) in files.iter().enumerate() {
        for fixed in [0, 1] {
            let name = format!("node-{number}-{fixed}");
            seeds.put("identity", &name, &[&[fixed], file.as_bytes()]);
        }
    }
}

fn texts(seeds: &Seeds) {
    for (name, value) in Settings::default().iter() {
        seeds.put("settings", name, &[format!("{name}={value}\n{name}=1\n").as_bytes()]);
    }
    seeds.put("settings", "pattern", &[b"key_pattern=^[a-z]{1,4}(x|y)*$\nvalue_pattern=\\d+\n"]);
}
