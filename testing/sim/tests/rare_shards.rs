//! Cases that random runs of the shard simulation rarely reach.

use std::cell::RefCell;
use std::future::pending;
use std::pin::pin;
use std::sync::Arc;

use futures::FutureExt as _;
use quorate_client::Error;
use quorate_client::shards::core::{Cut, Interrupted, Watcher, learn_map};
use quorate_protocol::command::{Answer, Command, Range, ShardCommand, Txn};
use quorate_protocol::entry::Entry;
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{ClusterId, Epoch, Revision, ShardId};
use quorate_protocol::rpc::shard_recovery::{NextStep, RecoveryQuery, RecoveryReply, ShardStatus};
use quorate_protocol::shard::{Site, Tenure, TenureEnd};
use quorate_protocol::time::{Millis, Moment, Timestamp};
use quorate_shards::recovery::core::{Host, run};
use quorate_store::Store;

fn apply(store: &mut Store, command: Command) {
    let id = EntryId { index: store.applied().index.next(), ..store.applied() };
    assert!(store.apply(Entry::of(id, command)).is_some());
}

fn first_shard() -> Store {
    let site = |number| Site { cluster: ClusterId(number), addresses: Vec::new() };
    let mut store = Store::new();
    apply(&mut store, ShardCommand::Add { own: site(1), id: ShardId(2), new: site(2) }.into());
    store
}

fn give(store: &mut Store, prefix: &str) {
    let range = Range::prefix(&prefix.into());
    apply(store, ShardCommand::Order { range, to: ShardId(2) }.into());
    let NextStep::Give(plan) = store.next_step(1_000) else { panic!("{prefix} does not move") };
    let number = plan.number;
    apply(store, ShardCommand::Give(plan).into());
    apply(store, ShardCommand::Drop { number }.into());
}

#[test]
fn a_watch_that_has_missed_a_move_and_a_compaction_is_told_so() {
    let mut store = first_shard();
    give(&mut store, "a");
    let range = Range::prefix(&"b".into());
    let mut watcher = Watcher::after_cut(&Cut(vec![(range.clone(), ShardId(1), store.revision())]));
    apply(&mut store, Command::Txn(Txn::put("b", "missed")));
    give(&mut store, "b");
    let oldest = store.revision();
    apply(&mut store, Command::Compact { revision: oldest });
    // This merges the ownership periods (tenures) of `a` and `b`. The merged tenure appears to have ended before the
    // watch started.
    give(&mut store, "x");

    let after = watcher.polls()[&ShardId(1)].after;
    let taken = watcher.take_tenures(ShardId(1), &store.tenures(&range), after);
    assert_eq!(taken, Err(Interrupted::Compacted { oldest }));
}

#[test]
fn a_first_shard_that_resumes_without_keys_still_spreads_its_map() {
    let mut store = first_shard();
    let first = EntryId::new(2, 500);
    store.start_successor(
        Site { cluster: ClusterId(9), addresses: Vec::new() },
        first,
        Timestamp(0),
    );
    apply(&mut store, ShardCommand::Resume { owned: Vec::new() }.into());
    assert!(store.shard_status().unwrap().map.version > first);
}

#[test]
fn a_resumed_first_shard_has_a_newer_map_than_any_that_a_client_got_from_a_lost_cluster() {
    let mut store = first_shard();
    apply(&mut store, ShardCommand::Suspend { id: ShardId::FIRST }.into());
    apply(&mut store, Command::SkipTo { revision: Revision(1_800_000_000_000_000) });
    apply(&mut store, ShardCommand::Resume { owned: vec![Range::all()] }.into());
    let lost = EntryId::new(5_000, 100);
    assert!(store.shard_status().unwrap().map.version > lost);
}

#[test]
fn a_range_that_arrives_is_not_moved_on_to_the_position_of_its_neighbour() {
    let shard = ShardId(2);
    let [old, new] = ["a", "b"].map(|prefix| Range::prefix(&prefix.into()));
    let cut = Cut(vec![(old, shard, Revision(15)), (new.clone(), shard, Revision(13))]);
    let mut watcher = Watcher::after_cut(&cut);
    // The first node that the watcher polls lags, and has not taken over the range yet. The second node has taken it
    // over.
    let from = Revision(14);
    let taken = Tenure { after: Revision(13), from, end: TenureEnd::Open, changed: from };
    for tenure in [Tenure { changed: Revision(2), ..Tenure::default() }, taken] {
        let after = watcher.polls()[&shard].after;
        watcher.take_tenures(shard, &[(new.clone(), tenure)], after).unwrap();
    }
    assert!(watcher.polls()[&shard].after.revision <= from);
}

#[test]
fn a_shard_that_is_told_of_a_successor_sends_its_slices_there() {
    let site = |number| Site { cluster: ClusterId(number), addresses: Vec::new() };
    let mut first = first_shard();
    apply(&mut first, ShardCommand::Add { own: site(1), id: ShardId(3), new: site(3) }.into());
    let map = first.shard_status().unwrap().map;
    let users = Some(first.copy_users(None));
    let mut second = Store::new();
    apply(&mut second, ShardCommand::Sync { you: ShardId(2), map, users }.into());
    let before = second.shard_status().unwrap();
    let mut routes = Arc::default();
    learn_map(&mut routes, &before, true);

    let succeed = ShardCommand::Succeed { shard: ShardId(3), old: ClusterId(3), site: site(9) };
    apply(&mut second, succeed.into());
    learn_map(&mut routes, &second.shard_status().unwrap(), true);
    assert_eq!(routes.cluster_of(ShardId(3)), Some(ClusterId(9)));

    learn_map(&mut routes, &ShardStatus { id: ShardId(4), ..before }, false);
    assert_eq!(routes.cluster_of(ShardId(3)), Some(ClusterId(9)), "shard 4 was not told yet");
}

/// A node that only keeps its list of unreachable shards. Calls to other shards never end.
#[derive(Default)]
struct LoneNode {
    unreachable: RefCell<Vec<ShardId>>,
}

impl Host for LoneNode {
    async fn ask(&self, query: RecoveryQuery) -> Result<RecoveryReply, Error> {
        if let RecoveryQuery::Unreachable(shards) = query {
            self.unreachable.replace(shards);
            return Ok(RecoveryReply::Done);
        }
        futures::pending!();
        let mut work = first_shard().recovery_work().expect("the store is a shard");
        work.status.stalls.unreachable.clone_from(&self.unreachable.borrow());
        Ok(RecoveryReply::Work(Box::new(work)))
    }

    async fn send(&self, _: ShardId, _: ShardCommand) -> Result<Answer, Error> {
        pending().await
    }

    async fn probe(&self, _: ShardId) -> Result<Option<ShardStatus>, Error> {
        pending().await
    }

    async fn own_site(&self) -> Option<(Site, Epoch)> {
        None
    }

    fn note_status(&self, _: &ShardStatus) {}

    fn note_failure(&self, _: &'static str, _: &Error) {}

    async fn sleep(&self, _: Millis) {}

    fn now(&self) -> Moment {
        Moment::default()
    }
}

#[test]
fn a_late_report_of_an_unreachable_shard_is_corrected() {
    let node = LoneNode::default();
    let mut task = pin!(run(&node));
    let mut run_briefly = || (0..10).for_each(|_| assert!(task.as_mut().now_or_never().is_none()));
    run_briefly();
    node.unreachable.replace(vec![ShardId(2)]);
    run_briefly();
    assert_eq!(node.unreachable.take(), []);
}
