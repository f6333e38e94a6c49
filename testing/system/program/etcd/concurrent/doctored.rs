//! Tests the checker itself: a correct history passes, and each check detects the corruption that it is meant for.

use std::collections::BTreeSet;

use super::check::check;
use super::history::{
    Event, Fault, History, KEYS, Operation, Read, Record, Revision, Seen, State, Value, Watch,
};

fn put(key: u8, tag: u64) -> Operation {
    Operation::Put { key, value: Value { tag, bytes: 8 }, lease: 0 }
}

fn record(tag: u64, created: Revision, modified: Revision, version: i64) -> Record {
    Record { value: Value { tag, bytes: 8 }, created, modified, version, lease: 0 }
}

/// Returns a correct history. Revision 2 puts keys 0 and 1. Revision 3 overwrites key 0, but its writer gets no
/// response. Revision 4 deletes key 1, and revision 5 puts key 1 again.
fn correct() -> History {
    let (a, b) = (record(1, 2, 2, 1), record(2, 2, 2, 1));
    let new_a = record(3, 2, 3, 2);
    let new_b = record(4, 5, 5, 1);
    let event = |revision, key, record, previous| Event { revision, key, record, previous };
    let seen = vec![
        Seen::Events(vec![event(2, 0, Some(a), None), event(2, 1, Some(b), None)]),
        Seen::Notice(2),
        Seen::Events(vec![event(3, 0, Some(new_a), Some(a))]),
        Seen::Resumed(4),
        Seen::Events(vec![event(4, 1, None, Some(b)), event(5, 1, Some(new_b), None)]),
        Seen::Notice(5),
    ];
    let watch = Watch { keys: 0..KEYS, start: 2, wants_previous: true, ..Watch::default() };
    let found = State::from([(0, new_a)]);
    History {
        acknowledged: vec![
            (2, vec![put(0, 1), put(1, 2)]),
            (4, vec![Operation::Delete(1..4)]),
            (5, vec![put(1, 4)]),
        ],
        unknown: vec![vec![put(0, 9)], vec![put(0, 3)]],
        gaps: [(3, State::from([(0, new_a), (1, b)]))].into(),
        reads: vec![Read { keys: 0..2, revision: 4, found, shown: 4, shown_since_start: 4 }],
        watches: vec![
            Watch { seen, ..watch.clone() },
            Watch { seen: vec![Seen::Compaction(3), Seen::Compacted(3)], ..watch },
        ],
    }
}

fn seen(history: &mut History) -> &mut Vec<Seen> {
    &mut history.watches[0].seen
}

fn events(history: &mut History, at: usize) -> &mut Vec<Event> {
    let Seen::Events(events) = &mut seen(history)[at] else { panic!("{at} has no events") };
    events
}

#[track_caller]
fn finds(faults: &[Fault], damage: impl FnOnce(&mut History)) {
    let mut history = correct();
    damage(&mut history);
    let found = check(&history);
    let kinds: BTreeSet<_> = found.iter().map(|(fault, _)| *fault).collect();
    assert_eq!(kinds, faults.iter().copied().collect(), "{found:#?}");
}

#[test]
fn a_correct_history_passes() {
    finds(&[], |_| {});
}

#[test]
fn wrong_events_are_found() {
    finds(&[Fault::Twice], |it| events(it, 2).extend_from_within(..));
    finds(&[Fault::Missing], |it| events(it, 2).clear());
    finds(&[Fault::Missing], |it| events(it, 4).retain(|event| event.record.is_some()));
    finds(&[Fault::Missing, Fault::OutOfOrder], |it| events(it, 4).reverse());
    finds(&[Fault::Invented], |it| it.watches[0].no_deletes = true);
    finds(&[Fault::Invented], |it| it.watches[0].keys = 0..1);
    finds(&[Fault::Invented], |it| it.watches[0].start = 3);
    finds(&[Fault::Invented, Fault::Missing], |it| {
        events(it, 2)[0].record = Some(record(9, 2, 3, 2));
    });
    finds(&[Fault::Split], |it| {
        let rest = events(it, 0).split_off(1);
        seen(it).insert(1, Seen::Events(rest));
    });
    finds(&[Fault::WrongPrevious], |it| events(it, 2)[0].previous = None);
    finds(&[Fault::WrongPrevious], |it| it.watches[0].wants_previous = false);
    finds(&[Fault::CompactedPrevious], |it| {
        events(it, 2)[0].previous = None;
        seen(it).insert(2, Seen::Compaction(3));
    });
    finds(&[Fault::CompactedEvent], |it| {
        events(it, 4).remove(0);
        seen(it).insert(4, Seen::Compaction(4));
    });
}

#[test]
fn wrong_notices_and_cancellations_are_found() {
    finds(&[Fault::NoticeBehind], |it| seen(it)[5] = Seen::Notice(4));
    finds(&[Fault::NoticeAhead], |it| seen(it)[1] = Seen::Notice(3));
    finds(&[Fault::NoticeAhead], |it| seen(it)[5] = Seen::Notice(6));
    finds(&[Fault::NotCompacted], |it| it.watches[1].start = 3);
    finds(&[Fault::NotCompacted], |it| seen(it).extend([Seen::Compaction(5), Seen::Compacted(5)]));
    finds(&[Fault::NotCompacted], |it| it.watches[1].seen[1] = Seen::Compacted(4));
}

#[test]
fn wrong_reads_and_writes_are_found() {
    finds(&[Fault::WrongRead], |it| it.reads[0].revision = 5);
    finds(&[Fault::BackInTime], |it| it.reads[0].shown_since_start = 5);
    finds(&[Fault::BackAfterRestart], |it| it.reads[0].shown = 5);
    finds(&[Fault::Unexplained], |it| it.unknown.truncate(1));
    finds(&[Fault::Unexplained], |it| it.acknowledged.push((5, vec![put(2, 5)])));
    finds(&[Fault::Unexplained], |it| it.acknowledged.push((3, vec![put(2, 5)])));
    // A put without an answer is applied a second time.
    finds(&[Fault::Unexplained], |it| {
        it.gaps.insert(6, State::from([(0, record(3, 2, 6, 3)), (1, record(4, 5, 5, 1))]));
    });
    // Keys without a lease vanish.
    finds(&[Fault::Unexplained], |it| it.gaps.extend([(6, State::new())]));
}
