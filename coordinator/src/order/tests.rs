use std::sync::Arc;

use quorate_protocol::command::{Add, Attempt, Lifetime, MovedLease, Operation, Plan, Put, Slice};
use quorate_protocol::entry::{FRAME_HEADER_BYTES, Token};
use quorate_protocol::entry_id::Promise;
use quorate_protocol::epoch_index::EpochIndex;
use quorate_protocol::ids::{AttemptId, ClientId, Index, RequestNumber, Revision, ShardId};
use quorate_protocol::settings::Settings;
use quorate_protocol::time::Millis;

use super::*;
use crate::queue::tests::change;

/// Runs `test` in a step of a coordinator with an empty state.
fn in_step<T>(test: impl FnOnce(&mut StepContext<'_>) -> T) -> T {
    let replica = OwnReplica {
        store: Some(&Store::new()),
        applied: EntryId::ZERO,
        log: &EpochIndex::empty(EntryId::ZERO),
        promised: Promise::default(),
        has_room: true,
        state_bytes_max: u64::MAX,
        supported_version: 2,
        time: Timestamp(0),
    };
    test(&mut StepContext { now: Moment(0), replica: &replica, effects: &mut Vec::new() })
}

/// Returns the command that delivers a slice with one lease.
fn take(lease: LeaseId) -> Command {
    let slice = Slice {
        from: ShardId(1),
        to: ShardId(2),
        number: 1,
        range: Range::all(),
        revision: Revision(1),
        items: Vec::new(),
        leases: vec![MovedLease { id: lease, ttl: Millis(1_000), owner: None, key: "k".into() }],
    };
    ShardCommand::Take(Arc::new(slice)).into()
}

/// Checks a command as if it were `bytes` long.
fn check_size(command: Command, bytes: usize) -> Result<u64, Refused> {
    let patterns = Patterns::compile(&Settings::default()).unwrap();
    let waiting = change(Author::MACHINE, command, bytes);
    in_step(|step| check(&waiting, step.now, step.replica, &patterns))
}

#[test]
fn a_batch_is_limited_and_the_coordinators_commands_fill_only_half_of_it() {
    let command = Command::Compact { revision: Revision(1) };
    let mut orderer = Orderer::default();
    for _ in 0..BATCH_ENTRIES_MAX / 2 + 10 {
        orderer.own.push_back(command.clone());
        assert!(orderer.waiting.push(change(Author::MACHINE, command.clone(), 0)));
    }
    let settings = Settings::default();
    let limits = &Patterns::compile(&settings).unwrap();
    let tail = EntryId::new(1, 100);
    let batch = in_step(|step| orderer.order(step, tail, limits, &mut Shares::default()));
    assert_eq!(batch.last, EntryId::new(1, 100 + BATCH_ENTRIES_MAX as u64));
    assert_eq!((orderer.own.len(), orderer.waiting.len()), (10, 10));
}

#[test]
fn a_batch_keeps_no_memory_that_it_does_not_use() {
    let mut orderer = Orderer::default();
    let command = Command::Compact { revision: Revision(1) };
    assert!(orderer.waiting.push(change(Author::MACHINE, command, 100_000)));
    let limits = &Patterns::compile(&Settings::default()).unwrap();
    let batch = in_step(|step| orderer.order(step, EntryId::ZERO, limits, &mut Shares::default()));
    assert!(BytesMut::from(batch.bytes).capacity() < 1_000);
}

/// Otherwise a lease that arrives with a slice would never expire, and the source would revoke one that has left.
#[test]
fn the_leases_that_move_with_a_slice_are_reported() {
    let give = ShardCommand::Give(Plan {
        from: ShardId(2),
        to: ShardId(1),
        number: 1,
        range: Range::all(),
        bytes_max: 0,
        leases: vec![LeaseId(7)],
    });
    let mut orderer = Orderer::default();
    let batch =
        orderer.of_own(EntryId::new(1, 1), Timestamp(0), vec![give.into(), take(LeaseId(8))]);
    let leases =
        in_step(|step| orderer.applied(step, batch.last, Vec::new(), &mut Shares::default()));
    assert_eq!(leases, [LeaseId(7), LeaseId(8)]);
}

#[test]
fn a_transaction_over_the_size_limit_is_refused() {
    let txn = || Command::Txn(Txn::default());
    assert!(check_size(txn(), COMMAND_BYTES_MAX).is_ok());
    assert_eq!(
        check_size(txn(), COMMAND_BYTES_MAX + 1),
        Err(invalid("the transaction writes more than 16 MiB; split it"))
    );
}

/// A snapshot encodes a missing TTL as zero, so a state with a TTL of zero could not be loaded again.
#[test]
fn no_command_can_give_a_key_a_ttl_of_zero() {
    let put = Put { lifetime: Lifetime::Ttl(Millis(0)), ..Put::of("k".into(), "v".into()) };
    let add = Add { key: "k".into(), amount: 1, ttl: Some(Millis(0)) };
    let in_else_branch = Txn { otherwise: vec![Operation::Add(add.clone())], ..Txn::default() };
    let attempt =
        Attempt { id: AttemptId(1), deciding_shard: ShardId(1), start_index: EntryId::ZERO };
    for operation in
        [Operation::Put(put), Operation::Add(add), Operation::Txn(in_else_branch.into())]
    {
        let txn = || Txn::of([operation.clone()]);
        for command in [
            Command::Txn(txn()),
            Command::Layer { txn: txn(), needs_room: false },
            ShardCommand::Prepare { attempt, txn: txn() }.into(),
            ShardCommand::Commit { attempt, txn: txn(), others: Vec::new() }.into(),
        ] {
            let refusal = invalid("a time to live must be at least 1 millisecond");
            assert_eq!(check_size(command, 0), Err(refusal));
        }
    }
}

/// Encoding an entry that does not fit into a frame panics.
#[test]
fn a_slice_may_be_larger_than_a_transaction_but_its_entry_must_fit_into_a_frame() {
    let command = take(LeaseId(1));
    assert!(check_size(command.clone(), FRAME_BODY_BYTES_MAX - 1_024).is_ok());

    let request = RequestNumber(u64::MAX);
    let token =
        Token { client: ClientId(u128::MAX), request, done: request, start_index: Index(u64::MAX) };
    let entry = Entry {
        time: Timestamp(u64::MAX),
        token: Some(token),
        ..Entry::of(EntryId::new(u64::MAX, u64::MAX), command)
    };
    let mut frame = BytesMut::new();
    entry.encode(&mut frame);
    let overhead = frame.len() - FRAME_HEADER_BYTES - entry.command.bytes();
    assert!(check_size(entry.command, FRAME_BODY_BYTES_MAX - overhead + 1).is_err());
}
