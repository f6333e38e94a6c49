//! Tests the cost of waiting watches, and that compactions do not overtake them.

use quorate_protocol::access::Principal;
use quorate_protocol::command::WatchScope;
use quorate_protocol::command::{Command, Range, Txn, WatchPosition};
use quorate_protocol::entry::Entry;
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::Revision;
use quorate_protocol::rpc::kv::{KvResponse, Watch, WatchReply};
use quorate_protocol::time::{Millis, Moment};

use super::{Times, driver};
use crate::driver::{CallId, Driver, Input, Output, Response};

fn watch(driver: &mut Driver, call: u64, key: &str, after: u64, eager: bool) {
    let after = WatchPosition { revision: Revision(after), changes: 0 };
    let watch = Watch {
        range: Range::Key(key.into()),
        after,
        previous: false,
        eager,
        scope: WatchScope::Changes,
        tenures_seen: None,
    };
    let deadline = driver.now + Millis(60_000);
    driver.reader().watch(CallId(call), Principal::Machine, watch, deadline);
}

fn put(key: &str) -> Command {
    Command::Txn(Txn::put(key, "v"))
}

fn compact(revision: u64) -> Command {
    Command::Compact { revision: Revision(revision) }
}

/// Applies the commands in one batch.
fn apply(driver: &mut Driver, commands: impl IntoIterator<Item = Command>) {
    for command in commands {
        let entry_id = EntryId::new(1, driver.applying.through.index.0 + 1);
        driver.applying.written.push_back(Entry::of(entry_id, command));
        driver.applying.through = entry_id;
    }
    driver.take(driver.now, Input::ApplyMore, &mut Times::default());
}

/// Sends a tick. No watch may be waiting during a tick, because this node has no coordinator.
fn tick(driver: &mut Driver, ms: u64) {
    driver.take(Moment(0) + Millis(ms), Input::Tick, &mut Times::default());
}

/// Returns the responses to watches since the last call.
fn answers(driver: &mut Driver) -> Vec<String> {
    let show = |output| {
        let Output::Answer { call: CallId(call), response } = output else { return None };
        let Response::Kv(KvResponse::Watch(reply)) = response else {
            return None;
        };
        Some(match reply {
            WatchReply::Changes { changes, up_to, .. } => {
                let revisions: Vec<_> = changes.iter().map(|change| change.revision.0).collect();
                format!("{call}: {revisions:?} up to {}", up_to.revision)
            }
            WatchReply::Compacted { oldest } => format!("{call}: compacted up to {oldest}"),
            WatchReply::Tenures { tenures, .. } => format!("{call}: {tenures:?}"),
            WatchReply::Refused(refused) => format!("{call}: {refused:?}"),
        })
    };
    driver.settle(&mut Times::default()).into_iter().filter_map(show).collect()
}

#[test]
fn a_change_costs_idle_watchers_nothing() {
    let cost_with = |idle: u64| {
        let mut driver = driver();
        apply(&mut driver, [put("first")]);
        for call in 1..=idle {
            watch(&mut driver, call, &format!("key{call}"), 2, false);
        }
        watch(&mut driver, 0, "key5!", 2, false);
        let before = driver.store().unwrap().cost();
        apply(&mut driver, [put("key5!"), put("other")]);
        let cost = driver.store().unwrap().cost() - before;
        assert_eq!(answers(&mut driver), ["0: [3] up to 4"]);
        assert_eq!(driver.watchers() as u64, idle);
        cost
    };
    assert_eq!(cost_with(1_000), cost_with(0));
}

#[test]
fn only_an_eager_watcher_is_answered_without_a_change_in_its_range() {
    let mut driver = driver();
    watch(&mut driver, 1, "a", 1, false);
    watch(&mut driver, 2, "a", 1, true);
    assert!(answers(&mut driver).is_empty());
    apply(&mut driver, [put("other")]);
    assert_eq!(answers(&mut driver), ["2: [] up to 2"]);
}

#[test]
fn a_compaction_does_not_overtake_an_idle_watcher() {
    let mut driver = driver();
    watch(&mut driver, 1, "a", 1, false);
    apply(&mut driver, [put("other"), put("other"), put("other")]);
    apply(&mut driver, [compact(4)]);
    watch(&mut driver, 2, "a", 1, true);
    assert_eq!(answers(&mut driver), ["2: compacted up to 4"], "the changes are freed");
    apply(&mut driver, [put("a")]);
    assert_eq!(answers(&mut driver), ["1: [5] up to 5"]);
}

#[test]
fn a_waiting_watcher_gets_a_change_that_is_compacted_in_the_same_batch() {
    let mut driver = driver();
    tick(&mut driver, 0);
    watch(&mut driver, 1, "a", 1, false);
    watch(&mut driver, 2, "idle", 1, false);
    apply(&mut driver, [put("a"), put("other"), put("other"), compact(4)]);
    assert_eq!(answers(&mut driver), ["1: [2] up to 4"]);
    apply(&mut driver, [put("idle")]);
    assert_eq!(answers(&mut driver), ["2: [5] up to 5"]);
}

#[test]
fn an_eager_watcher_has_a_second_to_fetch_compacted_changes() {
    let mut driver = driver();
    tick(&mut driver, 1_000);
    tick(&mut driver, 1_990);
    apply(&mut driver, [put("a"), put("other"), compact(3)]);
    tick(&mut driver, 2_000);
    tick(&mut driver, 2_990);
    watch(&mut driver, 1, "a", 1, true);
    watch(&mut driver, 2, "a", 1, false);
    assert_eq!(answers(&mut driver), ["1: [2] up to 3", "2: compacted up to 3"]);
    tick(&mut driver, 3_000);
    watch(&mut driver, 3, "a", 1, true);
    assert_eq!(answers(&mut driver), ["3: compacted up to 3"]);
}

#[test]
fn watches_that_have_missed_many_changes_take_only_a_short_turn() {
    let mut driver = driver();
    let store = driver.store.as_mut().unwrap();
    for index in 1..=70_000 {
        store.replay(Entry::of(EntryId::new(1, index), put("other")));
    }
    let (from, key) = (WatchPosition { revision: Revision(1), changes: 0 }, "a".into());
    let mut searches_in_a_turn = |range| {
        store.begin_turn();
        let search = |_: &_| {
            store.changes_after(from, (&range, WatchScope::Changes), 1).is_ok() && !store.is_busy()
        };
        (0..1_000).take_while(search).count()
    };
    assert!(searches_in_a_turn(Range::prefix(&key)) < 8);
    assert_eq!(searches_in_a_turn(Range::Key(key)), 1_000);
}

#[test]
fn a_watcher_learns_its_position_before_a_stale_node_refuses_it() {
    let mut driver = driver();
    watch(&mut driver, 1, "idle", 1, false);
    apply(&mut driver, [put("other")]);
    tick(&mut driver, 0);
    assert_eq!(answers(&mut driver), ["1: [] up to 2"]);
}
