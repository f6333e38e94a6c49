//! Acknowledged groups survive every crash. Unacknowledged groups survive completely or not at all.

use proptest::prelude::*;
use quorate_faulty_disk::{TornDisk, TornFiles};
use quorate_node::log::disk::DiskLog;
use quorate_node::log::{LogOp, Retention};
use quorate_protocol::ids::Index;
use quorate_protocol::seeded::SeededRng;

use super::model::{Model, NO_TAIL, OPTIONS, Op, open, ops, plain_writes};

/// A log under test, with its expected contents.
struct Subject {
    disk: TornDisk,
    log: Option<DiskLog<TornFiles>>,
    acknowledged: Model,
    /// The other possible contents of the log after a failed write, in case that write reached the disk.
    unknown: Option<Model>,
    rng: SeededRng,
    /// The number of failed calls.
    failures: u32,
}

#[derive(Clone, Debug)]
enum Act {
    Write(Vec<Op>),
    /// Drops entries up to the given distance before `durable_applied`.
    Drop(u8),
    /// Reads in pieces of the given number of bytes.
    Read(u16),
    /// The process ends and starts again. Unsynced writes are kept for now.
    Kill,
    /// A power failure, simulated with the given seed. After the restart, the power fails again after the given number
    /// of changes.
    Crash(u64, u8),
    /// The power fails after the given number of changes.
    FailPower(u8),
    /// A sync fails after the given number of successful syncs.
    FailSync(u8),
    /// The disk has space for the given number of segments.
    Full(u8),
}

fn acts() -> impl Strategy<Value = Vec<Act>> {
    let act = prop_oneof![
        20 => ops().prop_map(Act::Write),
        4 => any::<u8>().prop_map(Act::Drop),
        1 => any::<u16>().prop_map(Act::Read),
        3 => Just(Act::Kill),
        3 => (any::<u64>(), any::<u8>()).prop_map(|(seed, again)| Act::Crash(seed, again)),
        3 => (0u8..12).prop_map(Act::FailPower),
        1 => (0u8..4).prop_map(Act::FailSync),
        1 => (0u8..6).prop_map(Act::Full),
    ];
    prop::collection::vec(act, 1..50)
}

impl Subject {
    /// A new log on a new disk. The power may fail after this many changes.
    fn new(seed: u64, power_fails_after: Option<u64>) -> Self {
        let mut subject = Self {
            disk: TornDisk::default(),
            log: None,
            acknowledged: Model::default(),
            unknown: None,
            rng: SeededRng::new(seed),
            failures: 0,
        };
        if let Some(changes) = power_fails_after {
            subject.disk.fail_power_after(changes);
        }
        subject.open();
        subject
    }

    fn log(&mut self) -> &mut DiskLog<TornFiles> {
        self.log.as_mut().expect("open")
    }

    fn check(&self) {
        self.acknowledged.check(self.log.as_ref().expect("open"));
    }

    fn act(&mut self, act: &Act) {
        match act {
            Act::Write(ops) => self.write(ops),
            Act::Drop(back) => self.shorten(*back),
            Act::Read(bytes_max) => {
                let log = self.log.as_ref().expect("open");
                self.acknowledged.check_reads(log, usize::from(*bytes_max));
            }
            Act::Kill => {
                self.disk.kill();
                self.open();
            }
            Act::Crash(seed, again) => {
                self.rng = SeededRng::new(*seed);
                self.crash(Some(*again));
            }
            Act::FailPower(after) => self.disk.fail_power_after(u64::from(*after)),
            Act::FailSync(after) => self.disk.fail_sync_after(u64::from(*after)),
            Act::Full(segments) => {
                self.disk.set_room(Some(u64::from(*segments) * OPTIONS.segment_bytes));
            }
        }
    }

    fn write(&mut self, ops: &[Op]) {
        let mut next = self.acknowledged.clone();
        let ops: Vec<LogOp> = ops.iter().map(|op| op.on(&mut next)).collect();
        if self.log().write(&ops).is_ok() {
            self.acknowledged = next;
            self.check();
        } else {
            self.unknown = Some(next);
            self.start_over();
        }
    }

    fn shorten(&mut self, back: u8) {
        let index = self.acknowledged.drop_at(back);
        self.acknowledged.dropped = self.acknowledged.dropped.max(index);
        if self.log().shorten(index, NO_TAIL).is_ok() {
            self.check();
        } else {
            self.start_over();
        }
    }

    /// After an error, checks that the log refuses every call. Then the process ends and starts again.
    fn start_over(&mut self) {
        self.failures += 1;
        let write = self.log().write(&[LogOp::Mark(true)]).unwrap_err();
        let read = self.log().read(Index(0), 1).unwrap_err();
        let shorten = self.log().shorten(Index(0), NO_TAIL).unwrap_err();
        for error in [write.to_string(), read.to_string(), shorten.to_string()] {
            assert!(error.contains("restart the node"), "{error}");
        }
        self.die();
        self.open();
    }

    /// Ends the process. If the power has failed, unsynced writes may be lost, too.
    fn die(&mut self) {
        if self.disk.power_has_failed() && self.rng.below(2) == 0 {
            self.disk.crash(&mut self.rng);
        } else {
            self.disk.kill();
        }
    }

    fn crash(&mut self, power_fails_again_after: Option<u8>) {
        self.disk.crash(&mut self.rng);
        if let Some(after) = power_fails_again_after {
            self.disk.fail_power_after(u64::from(after) % 16);
        }
        self.open();
    }

    /// Opens the log, retrying if the power fails in the meantime, and checks its contents.
    fn open(&mut self) {
        let (log, report) = loop {
            self.log = None;
            match DiskLog::open(self.disk.files(), OPTIONS) {
                Ok(opened) => break opened,
                Err(_) if self.disk.power_has_failed() => {
                    self.failures += 1;
                    self.die();
                }
                Err(error) => panic!("{error}"),
            }
        };
        assert_eq!(report.rot, None);
        assert!(report.set_aside.is_empty());
        // An unacknowledged group survives completely or not at all.
        match self.unknown.take() {
            Some(unknown) if unknown.differs(&log).is_none() => self.acknowledged = unknown,
            _ => self.acknowledged.check(&log),
        }
        self.log = Some(log);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1500))]

    #[test]
    fn nothing_acknowledged_is_lost(acts in acts(), seed in any::<u64>()) {
        let mut subject = Subject::new(seed, None);
        for act in &acts {
            subject.act(act);
        }
        // Data that was readable when the log was opened must survive later crashes.
        subject.crash(None);
        for bytes_max in [0, 100, 5000] {
            subject.act(&Act::Read(bytes_max));
        }
    }
}

/// The power fails at every single step, from the first file on.
#[test]
fn the_power_may_fail_at_every_step() {
    let mut script: Vec<Act> = Vec::new();
    for (nth, ops) in plain_writes(24, 900).into_iter().enumerate() {
        script.push(Act::Write(ops));
        if nth % 5 == 4 {
            script.push(Act::Drop(0));
        }
        if nth == 11 {
            script.push(Act::Write(vec![Op::Append { cut: 255, entries: vec![(true, 9000)] }]));
        }
    }
    for after in 0.. {
        for seed in 0..4 {
            let mut subject = Subject::new(seed, Some(after));
            for act in &script {
                subject.act(act);
            }
            if subject.failures == 0 {
                assert!(after > 80, "the script has many steps, not {after}");
                return;
            }
            subject.crash(None);
        }
    }
}

#[test]
fn a_group_costs_one_sync_and_no_group_none() {
    let mut subject = Subject::new(1, None);
    let before = subject.disk.syncs();
    subject.log().write(&[]).unwrap();
    assert_eq!(subject.disk.syncs(), before);
    subject.write(&[Op::Promise, Op::Append { cut: 0, entries: vec![(true, 10), (true, 20)] }]);
    subject.write(&[Op::Applied { back: 0 }, Op::Append { cut: 0, entries: vec![(false, 10)] }]);
    assert_eq!(subject.disk.syncs(), before + 2);
}

/// After a failed sync, a group can be readable even though it is not durable. The next open must make the group
/// durable before the log is used.
#[test]
fn a_group_after_a_failed_sync_is_saved_at_the_next_open() {
    for seed in 0..20 {
        let mut subject = Subject::new(seed, None);
        subject.write(&[Op::Append { cut: 0, entries: vec![(true, 10)] }]);
        subject.disk.fail_sync_after(0);
        subject.write(&[Op::Promise]);
        assert_eq!(subject.acknowledged.meta.promised.epoch.0, 1, "the group can be read");
        subject.crash(None);
        assert_eq!(subject.acknowledged.meta.promised.epoch.0, 1, "and was answered for");
    }
}

/// Nothing after a torn group is ever read again.
#[test]
fn after_a_torn_group_another_segment_begins() {
    let mut subject = Subject::new(1, None);
    subject.write(&[Op::Append { cut: 0, entries: vec![(true, 100)] }]);
    let mut next = subject.acknowledged.clone();
    let ops = [Op::Append { cut: 0, entries: vec![(false, 100)] }.on(&mut next)];
    // Half of the group is written.
    subject.disk.fail_power_after(0);
    subject.log().write(&ops).unwrap_err();
    subject.disk.kill();
    let (log, report) = open(&subject.disk);
    subject.acknowledged.check(&log);
    assert!(report.torn_bytes > 50, "{report:?}");
    assert_eq!(report.rot, None);
    let names = subject.disk.contents();
    assert!(names.contains_key("log-000000000002.seg"), "{:?}", names.keys());
    drop(log);
    let (_, report) = open(&subject.disk);
    assert_eq!(report.torn_bytes, 0);
    assert_eq!(subject.disk.contents().len(), 2, "another one only where it is torn");
}

#[test]
fn a_full_disk_is_an_error_and_loses_nothing() {
    let mut subject = Subject::new(1, None);
    subject.disk.set_room(Some(OPTIONS.segment_bytes * 2));
    let mut next = subject.acknowledged.clone();
    let error = loop {
        let ops = [Op::Append { cut: 0, entries: vec![(false, 1500)] }.on(&mut next)];
        match subject.log().write(&ops) {
            Ok(()) => subject.acknowledged = next.clone(),
            Err(error) => break error,
        }
    };
    assert_eq!(error.kind(), std::io::ErrorKind::StorageFull);
    assert!(error.to_string().contains("log-000000000003.seg"), "{error}");
    assert!(subject.acknowledged.entries.len() > 3);
    subject.disk.kill();
    subject.open();
    assert_eq!(subject.disk.contents().len(), 2, "nothing half made is left");
    subject.write(&[Op::Append { cut: 0, entries: vec![(false, 1500)] }]);
}

#[test]
fn the_tail_for_peers_is_kept() {
    for tail_bytes in [0, 1, 9_000, 20_000, 1 << 30] {
        let mut subject = Subject::new(1, None);
        for ops in plain_writes(40, 900) {
            subject.write(&ops);
        }
        let applied = subject.acknowledged.meta.durable_applied.index;
        subject.log().shorten(applied, Retention { tail_bytes, ..NO_TAIL }).unwrap();
        let base = subject.log().epochs().base().index;
        let entries = subject.acknowledged.entries.iter();
        let behind = entries.clone().filter(|(entry_id, _)| entry_id.index > base);
        let behind: u64 = behind.map(|(_, frame)| frame.len() as u64).sum();
        let all: u64 = entries.map(|(_, frame)| frame.len() as u64).sum();
        assert!(behind + 4096 >= tail_bytes.min(all), "{behind} of {tail_bytes}");
        assert!(
            behind <= tail_bytes + 2 * OPTIONS.segment_bytes || tail_bytes > all,
            "{behind} of {tail_bytes}"
        );
    }
}
