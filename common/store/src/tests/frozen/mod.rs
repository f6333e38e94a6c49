//! The frozen logs: for each state machine version, encoded entries with their results and fingerprints.
//!
//! ```text
//! version-2.txt    the limits that affect results, then one line for each entry: FRAME RESULT FINGERPRINT
//! ```
//!
//! The test reads only the frozen file, so no change to a script or an encoding can hide a change to `apply`. A log is
//! generated from the script [`SOURCE`], which also describes each entry in words.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use quorate_protocol::access::{
    ATTRIBUTE_BYTES_MAX, ATTRIBUTES_MAX, AccessChange, AccessError, GRANTS_MAX, QUOTAS_MAX,
    ROLES_MAX, SERIALS_MAX,
};
use quorate_protocol::command::{
    ANSWER_BYTES_MAX, ATTEMPTS_MAX, Answer, CURSORS_MAX, CURSORS_OF_USER_MAX, Command,
    CommandError, LEASES_OF_USER_MAX, Operation, Purge, SCANNED_BYTES_MAX, STATE_MACHINE_VERSION,
    STATE_MACHINE_VERSION_MIN, USER_KEYS_MAX,
};
use quorate_protocol::entry::{Entry, decode_frames};
use quorate_protocol::ids::ShardId;

use super::shards::Runner;
use crate::cost::scan;
use crate::{ApplyResult, SessionLimits, Store};

const SOURCE: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/src/testscripts/the_frozen_log_has_every_command");

/// The session limits of the script. They are small enough for a short log to reach them.
const LIMITS: SessionLimits = SessionLimits { sessions: 3, answer_bytes: 3_000 };

const RULE: &str = "\
What `apply` does has changed, or the encoding of an entry. In a rolling upgrade, old and new nodes would then make \
different states of the same log, and acknowledged writes would be lost.
Keep the old behaviour, and put the new one under a new state machine version (`STATE_MACHINE_VERSION`, `Store::state_machine_version`). \
`QUORATE_FREEZE=1 cargo test -p quorate-store frozen` then writes its log.";

fn path(version: u32) -> String {
    format!("{}/src/tests/frozen/version-{version}.txt", env!("CARGO_MANIFEST_DIR"))
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut text, byte| {
        write!(text, "{byte:02x}").unwrap();
        text
    })
}

/// The limits that a short log cannot reach.
fn limits() -> String {
    let SessionLimits { sessions, answer_bytes } = SessionLimits::default();
    let scans = [SCANNED_BYTES_MAX, scan::NEXT_KEY, scan::LINK, scan::RECORD, scan::PAGE];
    let access = [ROLES_MAX, GRANTS_MAX, SERIALS_MAX];
    let attributes = [ATTRIBUTES_MAX, ATTRIBUTE_BYTES_MAX];
    format!(
        "sessions {sessions} stored {answer_bytes} answer {ANSWER_BYTES_MAX} leases {LEASES_OF_USER_MAX} \
         scans {scans:?} access {access:?} cursors {CURSORS_MAX} {CURSORS_OF_USER_MAX} attempts {ATTEMPTS_MAX} \
         keys {USER_KEYS_MAX} quotas {QUOTAS_MAX} attributes {attributes:?}"
    )
}

/// Applies an entry, and returns its result and the fingerprint. The wording of an error is not frozen.
fn outcome(store: &mut Store, entry: Entry) -> String {
    let index = entry.id.index;
    let result = match store.apply(entry).expect("one slice is enough") {
        ApplyResult::Answer(stored) => match stored.answer {
            Answer::Failed(CommandError::Access(AccessError::Invalid(_))) => "invalid".to_owned(),
            _ => hex(&postcard::to_vec(&stored).unwrap()),
        },
        ApplyResult::Expired { now } => format!("expired-{now}"),
        ApplyResult::Outdated => "outdated".to_owned(),
        ApplyResult::Denied(_) => "denied".to_owned(),
    };
    format!("{result} {}", store.fingerprint_at(index).unwrap())
}

/// The entry of a line, and the outcome that it must have.
fn decode(line: &str) -> (Entry, &str) {
    let (frame, outcome) = line.split_once(' ').expect("a line has an outcome");
    let byte = |at| u8::from_str_radix(&frame[at..at + 2], 16).expect("a frame is hexadecimal");
    let bytes: Vec<u8> = (0..frame.len()).step_by(2).map(byte).collect();
    let frame = decode_frames(&bytes).next().expect("a line has a frame");
    (frame.unwrap_or_else(|why| panic!("{why}\n{RULE}")).entry, outcome)
}

fn freeze() {
    let mut runner = Runner::default();
    let source = std::fs::read_to_string(SOURCE).expect("the script is there");
    goldenscript::generate(&mut runner, &source).expect("the script can be run");
    let mut store = Store::with_limits(LIMITS);
    let mut text = limits() + "\n";
    for entry in runner.shards.remove(&ShardId::FIRST).unwrap().log {
        let mut frame = bytes::BytesMut::new();
        entry.encode(&mut frame);
        writeln!(text, "{} {}", hex(&frame), outcome(&mut store, entry)).unwrap();
    }
    std::fs::write(path(STATE_MACHINE_VERSION), text).unwrap();
}

/// The number of kinds that [`kinds`] distinguishes.
const KINDS: usize = 52;

/// Assigns a number to each kind of command. If you add a kind here, add it to the frozen log as well.
fn kinds(command: &Command) -> Vec<usize> {
    let of_change = |change: &AccessChange| match change {
        AccessChange::Switch { .. } => 6,
        AccessChange::AddUser { .. } => 7,
        AccessChange::SetPassword { .. } => 8,
        AccessChange::RemoveUser { .. } => 9,
        AccessChange::SetRole { .. } => 10,
        AccessChange::AddRole { .. } => 11,
        AccessChange::Allow { .. } => 12,
        AccessChange::Disallow { .. } => 13,
        AccessChange::RemoveRole { .. } => 14,
        AccessChange::Revoke { .. } => 15,
        AccessChange::RevokeAll { .. } => 16,
        AccessChange::SetQuota { .. } => 26,
        AccessChange::SetAttribute { .. } => 27,
    };
    let of_operation = |operation: &Operation| match operation {
        Operation::Get(_) => 1,
        Operation::Put(put) if put.lifetime.ttl().is_some() => 29,
        Operation::Add(_) => 30,
        Operation::Put(_) => 20,
        Operation::Delete(_) | Operation::Txn(_) => 21,
        Operation::Publish(_) => 22,
        Operation::SetCursor(_) => 23,
        Operation::RemoveCursor(_) => 24,
    };
    match command {
        Command::Barrier => vec![0],
        Command::Txn(txn) => txn.then.iter().map(of_operation).collect(),
        Command::Grant { .. } => vec![2],
        Command::Revoke { .. } => vec![3],
        Command::Compact { .. } => vec![4],
        Command::RaiseVersion { .. } => vec![5],
        Command::SkipTo { .. } => vec![18],
        Command::Shrink { .. } => vec![19],
        Command::Purge(Purge::Begin) => vec![17],
        Command::Purge(Purge::Finish { .. }) => vec![28],
        Command::Layer { .. } => vec![25],
        // The first byte of the command's encoding is the index of its variant.
        Command::Shard(command) => vec![31 + usize::from(postcard::to_vec(command).unwrap()[0])],
        Command::Access(changes) => changes.iter().map(of_change).collect(),
    }
}

#[test]
fn apply_does_what_it_did_when_its_version_was_frozen() {
    // Freezing has its own variable instead of `UPDATE_GOLDENFILES`, so that it never happens by accident. An existing
    // log is never overwritten.
    if std::env::var_os("QUORATE_FREEZE").is_some()
        && !std::fs::exists(path(STATE_MACHINE_VERSION)).unwrap()
    {
        freeze();
    }
    let mut seen = BTreeSet::new();
    for version in STATE_MACHINE_VERSION_MIN..=STATE_MACHINE_VERSION {
        let text = std::fs::read_to_string(path(version)).expect("each version has a frozen log");
        let mut lines = text.lines();
        assert_eq!(lines.next(), Some(&*limits()), "a limit of version {version}\n{RULE}");
        let mut store = Store::with_limits(LIMITS);
        for (entry, frozen) in lines.map(decode) {
            seen.extend(kinds(&entry.command));
            let found = outcome(&mut store, entry.clone());
            assert_eq!(found, frozen, "version {version}, {entry:?}\n{RULE}");
        }
    }
    assert_eq!(seen, (0..KINDS).collect(), "a kind of command is in no frozen log");
}
