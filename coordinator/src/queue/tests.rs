use quorate_protocol::access::{Principal, Proof, Serial};
use quorate_protocol::command::{Get, Operation, Range, Txn};
use quorate_protocol::entry::Token;
use quorate_protocol::ids::{ClientId, Index, LeaseId, RequestNumber};

use super::*;

const NOW: Moment = Moment(0);
const MIB: usize = 1 << 20;

/// Returns a change that counts as `bytes` long, whatever its command is.
pub(crate) fn change(author: Author, command: Command, bytes: usize) -> QueuedChange {
    let request = RequestNumber(1);
    let token = Token { client: ClientId(1), request, done: request, start_index: Index(0) };
    let change = Change { token, command, shard: None };
    QueuedChange { call: CallId(1), author, change, bytes, deadline: Moment(u64::MAX) }
}

fn name(user: &str) -> Name {
    user.parse().unwrap()
}

fn author(user: &str) -> Author {
    Author::of(&Principal::user(name(user), Proof::Certificate(Serial([0; 16]))), None)
}

/// Returns a change that reads nothing.
fn write(user: &str, bytes: usize) -> QueuedChange {
    change(author(user), Command::Txn(Txn::default()), bytes)
}

/// Returns a change that reads a key `times` times.
fn read(user: &str, times: usize) -> QueuedChange {
    let get = Operation::Get(Get::of(Range::Key("k".into())));
    change(author(user), Command::Txn(Txn::of(vec![get; times])), 0)
}

fn revoke(lease: u64) -> Command {
    Command::Revoke { lease: LeaseId(lease), granted_at: None, key: None }
}

#[derive(Default)]
struct Fixture {
    queue: Queue,
    shares: Shares,
}

impl Fixture {
    /// Creates an empty queue, at a time when another user is active.
    fn contended() -> Self {
        let mut fixture = Self::default();
        fixture.shares.note(&Some(name("other")), NOW);
        fixture
    }

    fn push(&mut self, change: QueuedChange) {
        assert!(self.queue.push(change));
    }

    /// Orders the next work. A change gets the cost `estimate`.
    fn pop(&mut self, estimate: u64) -> Option<(OrderedWork, Claim)> {
        self.queue.pop(&mut self.shares, NOW, |_| Some(estimate))
    }

    /// Queues a change, and returns its claim if it can be ordered immediately.
    fn order(&mut self, change: QueuedChange, estimate: u64) -> Option<Claim> {
        self.push(change);
        self.pop(estimate).map(|(_, claim)| claim)
    }

    fn settle(&mut self, claim: &Claim, cost: u64) {
        self.queue.settle(claim, cost, &mut self.shares, NOW);
    }

    fn size(&self) -> (usize, usize) {
        (self.queue.len(), self.queue.bytes())
    }
}

#[test]
fn a_full_queue_refuses_changes() {
    let mut queue = Queue::default();
    assert!(!queue.push(write("ann", CHANGES_WAITING_BYTES_MAX + 1)));
    assert!(queue.push(write("ann", CHANGES_WAITING_BYTES_MAX)));
    assert!(!queue.push(write("bob", 1)));

    let mut queue = Queue { len: CHANGES_WAITING_MAX - 1, ..Queue::default() };
    assert!(queue.push(write("ann", 1)));
    assert!(!queue.push(write("bob", 1)));
}

#[test]
fn work_frees_its_space_however_it_leaves_the_queue() {
    let mut it = Fixture::default();
    for bytes in [10, 200, 3_000] {
        it.push(write("ann", bytes));
    }
    it.queue.push_expiry(name("ann"), revoke(1), 0);
    assert_eq!(it.size(), (4, 3_210));
    it.pop(0).unwrap();
    assert_eq!(it.size(), (3, 3_210), "the expiry is ordered");
    it.pop(0).unwrap();
    assert_eq!(it.size(), (2, 3_200), "a change is ordered");
    it.queue.remove(|waiting| waiting.bytes == 200);
    assert_eq!(it.size(), (1, 3_000), "a change has timed out");
    assert!(it.queue.pop(&mut it.shares, NOW, |_| None).is_none());
    assert_eq!(it.size(), (0, 0), "a change is refused");
}

#[test]
fn a_user_is_forgotten_once_all_their_changes_are_applied() {
    let mut it = Fixture::contended();
    let large = it.order(write("ann", MIB), 0).unwrap();
    let reader = it.order(read("ann", 2), 0).unwrap();
    let free = it.order(write("ann", 0), 0).unwrap();
    for claim in [large, reader, free] {
        assert!(it.pop(0).is_none());
        assert_eq!(it.queue.lanes.len(), 1);
        it.settle(&claim, 0);
    }
    assert!(it.pop(0).is_none());
    assert!(it.queue.lanes.is_empty() && it.queue.turns.is_empty());
}

#[test]
fn abandoned_changes_do_not_hold_back_their_user() {
    let mut it = Fixture::contended();
    it.order(write("ann", 0), ORDERED_COST_MAX).unwrap();
    assert!(it.order(write("ann", 0), COSTLY).is_none());
    it.queue.forget_claims();
    assert!(it.pop(COSTLY).is_some());
}

#[test]
fn users_keep_their_turns_while_all_of_them_wait() {
    let mut it = Fixture::default();
    for user in ["ann", "bob", "ann", "bob"] {
        it.push(write(user, 0));
    }
    let (_, of_ann) = it.pop(ORDERED_COST_MAX).unwrap();
    let (_, of_bob) = it.pop(ORDERED_COST_MAX).unwrap();
    assert!(it.pop(0).is_none());
    it.settle(&of_ann, 0);
    it.settle(&of_bob, 0);
    assert_eq!(it.pop(0).unwrap().1.user, Some(name("ann")));
}

#[test]
fn a_cheap_expiry_overtakes_a_costly_one_that_is_held_back() {
    let mut it = Fixture::contended();
    let costly = it.order(write("ann", 0), COSTLY).unwrap();
    it.queue.push_expiry(name("ann"), revoke(1), COSTLY);
    it.queue.push_expiry(name("ann"), revoke(2), COSTLY - 1);
    assert!(matches!(it.pop(0), Some((OrderedWork::Expiry(next), _)) if next == revoke(2)));
    assert!(it.pop(0).is_none());
    it.settle(&costly, 0);
    assert!(matches!(it.pop(0), Some((OrderedWork::Expiry(next), _)) if next == revoke(1)));
}

#[test]
fn a_cheap_change_is_charged_only_if_it_cost_far_more_than_its_estimate() {
    let is_in_debt_after = |bytes: usize, cost: usize| {
        let mut it = Fixture::contended();
        for _ in 0..8 {
            let claim = it.order(write("ann", bytes), 0).unwrap();
            it.settle(&claim, cost as u64);
        }
        it.shares.must_wait(&Some(name("ann")), NOW)
    };
    assert!(!is_in_debt_after(8 * MIB, 8 * MIB));
    assert!(is_in_debt_after(MIB, 8 * MIB));
}

#[test]
fn reads_count_only_large_unapplied_values_and_only_while_others_work() {
    // If the reads count the written value, they use up the user's limit, and the next change must wait.
    let waits_after_reads = |mut it: Fixture, bytes: usize, is_applied: bool| {
        let _keeps_the_lane = it.order(write("ann", 0), 0).unwrap();
        let written = it.order(write("ann", bytes), 0).unwrap();
        if is_applied {
            it.settle(&written, 0);
        }
        it.order(read("ann", ORDERED_COST_MAX as usize / bytes + 1), 0).unwrap();
        it.order(write("ann", 0), 0).is_none()
    };
    assert!(waits_after_reads(Fixture::contended(), MIB, false));
    assert!(!waits_after_reads(Fixture::contended(), MIB, true), "the value is applied");
    assert!(!waits_after_reads(Fixture::contended(), 12 << 10, false), "the value is small");
    assert!(!waits_after_reads(Fixture::default(), MIB, false), "the user is alone");
}
