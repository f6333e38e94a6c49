//! Tests for problems that a simulation would miss or find only rarely: wrong measurements, memory leaks and narrow
//! races.

mod watches;

use quorate_protocol::access::{Author, Principal, Proof};
use quorate_protocol::command::{Command, Delete, Operation, Range, Txn, WatchPosition};
use quorate_protocol::command::{Lifetime, Put, WatchScope};
use quorate_protocol::entry_id::Promise;
use quorate_protocol::ids::{ClusterId, DiskId, Fingerprint, Revision};
use quorate_protocol::rpc::bulk::{BulkRequest, OpenTransfer};
use quorate_protocol::rpc::kv::{Read, Watch};
use quorate_protocol::rpc::registry::Registered;
use quorate_protocol::rpc::replica::{Append, Confirmed, ReplicaRequest};
use quorate_protocol::settings::Settings;
use quorate_protocol::time::Millis;
use quorate_protocol::view::View;

use super::*;
use crate::core::NodeIdentity;
use crate::core::replica::Recovered;

/// Records when applying starts and ends.
#[derive(Default)]
struct Times(Vec<(&'static str, EntryId)>);

impl Probe for Times {
    fn before_batch(&mut self, after: EntryId) {
        self.0.push(("begins after", after));
    }

    fn after_batch(&mut self, _after: EntryId, through: EntryId) {
        self.0.push(("ends with", through));
    }
}

fn driver() -> Driver {
    restarted_driver(Recovered::default())
}

fn restarted_driver(recovered: Recovered) -> Driver {
    let address = "a:1".to_owned();
    let public_address = None;
    let myself = NodeIdentity {
        address,
        public_address,
        disk_id: DiskId(1),
        identity: None,
        certificate: None,
    };
    let found = InitialState {
        node: Core::new(myself, Settings::default(), recovered),
        store: Store::new(),
        state_bytes_max: u64::MAX,
        log_bytes: 0,
        part_bytes: PART_BYTES,
        supported_version: 2,
        transfers_from: 0,
    };
    Driver::new(Moment(0), found)
}

#[test]
fn a_confirmation_is_dropped_with_its_last_read() {
    let mut driver = driver();
    let fingerprint = Fingerprint::default();
    let agreement = Default::default();
    let confirmed = Confirmed { applied: EntryId::new(1, 9), fingerprint, agreement };
    let who = Principal::Machine;
    let read = Read::linearizable(Txn::get("a"));
    let waiting = crate::reader::WaitingRead { call: CallId(1), who, read, deadline: Moment(5) };
    driver.waiting.reads.confirmed.push((confirmed, vec![waiting]));
    driver.take(Moment(5), Input::Tick, &mut Times::default());
    assert!(driver.waiting.reads.confirmed.is_empty());
}

#[test]
fn an_entry_that_takes_many_slices_begins_once() {
    let mut driver = driver();
    let short = EntryId::new(1, 1);
    let long = EntryId::new(1, 2);
    let delete = Operation::Delete(Delete::of(Range::Key("a".into())));
    let command = Command::Txn(Txn::of(vec![delete; 20_000]));
    let entries = [Entry::barrier(short), Entry::of(long, command)];
    driver.applying.written.extend(entries);
    driver.applying.through = long;
    let mut times = Times::default();
    while driver.store().is_some_and(|store| store.applied() < long) {
        driver.take(Moment(0), Input::ApplyMore, &mut times);
    }
    let expected = [
        ("begins after", EntryId::ZERO),
        ("ends with", short),
        ("begins after", short),
        ("ends with", long),
    ];
    assert_eq!(times.0, expected);
}

#[test]
fn the_coordinator_hears_of_each_slice() {
    let mut driver = driver();
    let long = EntryId::new(1, 1);
    let delete = Operation::Delete(Delete::of(Range::Key("a".into())));
    driver.applying.written.push_back(Entry::of(long, Command::Txn(Txn::of(vec![delete; 20_000]))));
    driver.applying.through = long;
    driver.apply(&mut Times::default());
    assert!(matches!(
        driver.work.back(),
        Some(QueuedEvent::Coordinator(CoordinatorEvent::Applied { through: EntryId::ZERO, .. }))
    ));
}

#[test]
fn a_restarted_coordinator_reports_when_it_began_to_serve() {
    for began_epoch in [true, false] {
        let mut driver = driver();
        driver.commits_again(Promise { epoch: Epoch(2), coordinator: NodeId(1) }, began_epoch);
        driver.report_pauses();
        let is_reported = matches!(
            driver.outputs().pop(),
            Some(Output::AskServer(RegistryRequest::ReportPause { report })) if report.pause.is_none()
        );
        assert_eq!(is_reported, began_epoch);
    }
}

#[test]
fn an_entry_that_was_read_before_its_commit_is_not_used() {
    let mut driver = driver();
    let mut times = Times::default();
    let [first, replaced, second] = [(1, 1), (1, 2), (2, 2)].map(|(e, i)| EntryId::new(e, i));
    driver.applying.through = first;
    driver.take(Moment(0), Input::ApplyMore, &mut times);
    let Some(Output::Log(LogJob::Read { then, .. })) = driver.outputs().pop() else {
        panic!("the log is not read");
    };
    let mut batch = bytes::BytesMut::new();
    Entry::barrier(first).encode(&mut batch);
    Entry::barrier(replaced).encode(&mut batch);
    driver.applying.written.push_back(Entry::barrier(second));
    driver.applying.through = second;
    driver.take(Moment(0), Input::LogRead { then, batch: Some(batch.freeze()) }, &mut times);
    assert_eq!(driver.store().map(Store::applied), Some(second));
}

#[test]
fn the_elapsed_time_of_a_ttl_reaches_the_disk_even_if_nothing_is_written() {
    let minutes = |count| Millis(60_000).times(count);
    for (lifetime, is_saved) in [(Lifetime::Ttl(minutes(600)), true), (Lifetime::PERMANENT, false)]
    {
        // The last checkpoint has every entry.
        let applied = EntryId::new(1, 1);
        let mut driver = restarted_driver(Recovered { applied, ..Recovered::default() });
        let put = Operation::Put(Put { lifetime, ..Put::of("a".into(), "v".into()) });
        let entry = Entry::of(applied, Command::Txn(Txn::of([put])));
        driver.store.as_mut().unwrap().apply(entry);
        let mut saves_at = |minute| {
            driver.take(Moment(0) + minutes(minute), Input::Tick, &mut Times::default());
            driver.outputs().iter().any(|it| matches!(it, Output::CheckpointStep(..)))
        };
        assert_eq!([saves_at(1), saves_at(16)], [false, is_saved]);
    }
}

#[test]
fn one_turn_answers_only_so_many_watches() {
    let mut driver = driver();
    let put = Command::Txn(Txn::put("a", vec![0; 1 << 20]));
    driver.store.as_mut().unwrap().apply(Entry::of(EntryId::new(1, 1), put));
    let after = WatchPosition { revision: Revision(1), changes: 0 };
    for _turn in 0..2 {
        for call in (0..135).map(CallId) {
            driver.reader().watch(
                call,
                Principal::Machine,
                Watch {
                    range: Range::all(),
                    after,
                    previous: false,
                    eager: false,
                    scope: WatchScope::Changes,
                    tenures_seen: None,
                },
                Moment(9),
            );
        }
        let answers = format!("{:?}", driver.settle(&mut Times::default()));
        assert_eq!(answers.matches("Refused(Busy)").count(), 7);
    }
}

#[test]
fn a_node_that_has_not_caught_up_answers_no_stale_read_and_lets_no_watch_wait() {
    let mut driver = driver();
    let mut times = Times::default();
    let members = [NodeId(1), NodeId(2)].into_iter().collect();
    let view = View { epoch: Epoch(1), coordinator: NodeId(2), members };
    let registered = Registered {
        cluster: ClusterId(7),
        node: NodeId(1),
        settings: Settings::default(),
        nodes: quorate_golden_scripts::directory(&view.members),
        active: Some(view.clone()),
        newest: view.promise(),
        lost_data: false,
    };
    driver.take(Moment(0), Input::Registered(Box::new(registered)), &mut times);
    let mut refusals_at = |driver: &mut Driver, now: Moment| {
        let after = WatchPosition { revision: Revision(1), changes: 0 };
        let watch = Watch {
            range: Range::all(),
            after,
            previous: false,
            eager: false,
            scope: WatchScope::Changes,
            tenures_seen: None,
        };
        driver.take(now, Input::ApplyMore, &mut times);
        driver.read(
            CallId(1),
            Principal::Machine,
            Read::stale(Txn::get("a")),
            now + Millis(20_000),
        );
        driver.reader().watch(CallId(10 + now.0), Principal::Machine, watch, now + Millis(20_000));
        driver.take(now, Input::Tick, &mut times);
        format!("{:?}", driver.settle(&mut times)).matches("Refused(Behind)").count()
    };
    assert_eq!(refusals_at(&mut driver, Moment(0)), 2, "its state is that of the last checkpoint");

    let barrier = EntryId::new(1, 1);
    let mut batch = bytes::BytesMut::new();
    Entry::barrier(barrier).encode(&mut batch);
    let append = Append {
        promise: view.promise(),
        prev: EntryId::ZERO,
        batch: batch.freeze(),
        committed: barrier,
        round: None,
    };
    driver.take_replica(CallId(3), ReplicaRequest::Append { append }, Moment(0));
    assert_eq!(refusals_at(&mut driver, Moment(0)), 0);
    let later = Moment(0) + Millis(1_010);
    assert_eq!(refusals_at(&mut driver, later), 2, "both watches, but not the stale read");
}

/// A node that is cut off after its promise would otherwise keep clients at the old coordinator.
#[test]
fn a_node_names_the_coordinator_with_the_epoch_of_its_view() {
    let mut driver = driver();
    let members = [NodeId(1), NodeId(2)].into_iter().collect();
    let view = View { epoch: Epoch(1), coordinator: NodeId(1), members };
    let registered = Registered {
        cluster: ClusterId(7),
        node: NodeId(1),
        settings: Settings::default(),
        nodes: quorate_golden_scripts::directory(&view.members),
        active: Some(view),
        newest: quorate_golden_scripts::promise("e2/n2").unwrap(),
        lost_data: false,
    };
    driver.take(Moment(0), Input::Registered(Box::new(registered)), &mut Times::default());
    assert_eq!(driver.coordinator_info().epoch, Epoch(1));
}

#[test]
fn a_snapshot_for_the_archive_ends_before_its_history_exhausts_the_memory() {
    let mut driver = driver();
    let view = View {
        epoch: Epoch(1),
        coordinator: NodeId(2),
        members: [1, 2].map(NodeId).into_iter().collect(),
    };
    let registered = Registered {
        cluster: ClusterId(7),
        node: NodeId(1),
        settings: Settings { state_bytes_max: 100_000, ..Settings::default() },
        nodes: quorate_golden_scripts::directory(&view.members),
        newest: view.promise(),
        active: Some(view),
        lost_data: false,
    };
    driver.take(Moment(0), Input::Registered(Box::new(registered)), &mut Times::default());
    driver.take_bulk(CallId(1), &BulkRequest::Open { open: OpenTransfer { node: NodeId(1) } });
    for index in (1..2_000).step_by(2) {
        let store = driver.store.as_mut().unwrap();
        store.replay(Entry::of(
            EntryId::new(1, index),
            Command::Txn(Txn::put("k", vec![index as u8; 1_000])),
        ));
        store.replay(Entry::of(
            EntryId::new(1, index + 1),
            Command::Compact { revision: store.revision() },
        ));
        assert!(store.bytes() < 200_000, "{index}");
        driver.expire_copies();
        assert!(index > 20 || driver.transfers.pinned().is_some());
    }
}

#[test]
fn an_overflowing_history_slows_its_writers_and_is_kept_only_for_a_checkpoint() {
    let mut driver = driver();
    driver.state_bytes_max = 100 << 20;
    driver.applying.has_begun = true;
    let mut index = 0;
    let mut flood = |driver: &mut Driver| {
        let store = driver.store.as_mut().unwrap();
        for _ in 0..120 {
            index += 2;
            let put = Command::Txn(Txn::put("k", vec![0; 1 << 20]));
            store.replay(Entry::of(EntryId::new(1, index - 1), put));
            store.replay(Entry::of(
                EntryId::new(1, index),
                Command::Compact { revision: store.revision() },
            ));
        }
    };
    let tick = |driver: &mut Driver, at| {
        driver.take(Moment(0) + Millis(at), Input::Tick, &mut Times::default());
    };
    tick(&mut driver, 0);
    flood(&mut driver);
    assert!(driver.history_overflows() && driver.has_room());
    let mut exceeds = |user: &str, txn| {
        let who = Principal::user(user.parse().unwrap(), Proof::Password(Revision(0)));
        driver.exceeds_ration(&Author::of(&who, None), &Command::Txn(txn))
    };
    let touch = Put { value: None, ..Put::of("k".into(), "".into()) };
    assert!(!exceeds("ann", Txn::of([Operation::Put(touch)])));
    let mut writes = |user, bytes| exceeds(user, Txn::put("k", vec![0; bytes]));
    let outcomes = [("ann", 300_000), ("ann", 100), ("bob", 600_000), ("bob", 300_000)];
    assert_eq!(outcomes.map(|(user, bytes)| writes(user, bytes)), [true, false, false, true]);
    tick(&mut driver, 1);
    assert!(!driver.history_overflows());

    driver.checkpoints.log_bytes = u64::MAX;
    tick(&mut driver, 600);
    flood(&mut driver);
    assert!(!driver.has_room());
    driver.give_up_checkpoint();
    assert!(driver.has_room());
}
