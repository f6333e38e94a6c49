//! The seeds of the target `commands`: sequences that reach the interesting states of a store.

use quorate_protocol::access::AccessChange;
use quorate_protocol::command::{
    Attempt, Command, Operation, Plan, Range, SetCursor, ShardCommand, Txn,
};
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{AttemptId, ClusterId, LeaseId, Revision, ShardId};
use quorate_protocol::record::Key;
use quorate_protocol::shard::Site;
use quorate_protocol::time::Millis;

use crate::{Seeds, entries, entry, txn};

pub(crate) fn all(seeds: &Seeds) {
    let ordinary: Vec<_> = entries(1).into_iter().map(|entry| entry.command).collect();
    for (name, commands) in [("ordinary", ordinary), ("cursors", cursors()), ("shard", shard())] {
        for has_tokens in [false, true] {
            let encode = |(command, index)| {
                let token = entry(index).token.filter(|_| has_tokens && index > 1);
                postcard::to_vec(&(token, command)).expect("plain data")
            };
            let bytes: Vec<u8> = commands.iter().zip(1..).flat_map(encode).collect();
            seeds.put("commands", &format!("{name}-{has_tokens}"), &[&bytes]);
        }
    }
}

fn cursors() -> Vec<Command> {
    let name = || "reader".parse().expect("a name");
    let holder = LeaseId(5);
    let set =
        SetCursor { name: name(), range: Range::all(), holder, from: None, to: Some(Revision(1)) };
    vec![
        Command::RaiseVersion { to: 3 },
        Command::Grant { lease: holder, ttl: Millis(1_000), key: None },
        Command::Txn(Txn::of([Operation::SetCursor(Box::new(set))])),
        Command::Access(vec![AccessChange::SetQuota {
            prefix: "k".to_owned(),
            bytes_max: Some(500),
        }]),
        Command::Txn(Txn::publish("k", "event")),
        Command::Layer { txn: txn(), needs_room: true },
        Command::Shrink { revision: Revision(3) },
        Command::SkipTo { revision: Revision(1 << 40) },
    ]
}

fn shard() -> Vec<Command> {
    let site = |id| Site { cluster: ClusterId(id), addresses: vec!["h:1".to_owned()] };
    let other = ShardId(2);
    let attempt = |deciding_shard| Attempt {
        id: AttemptId(1),
        deciding_shard,
        start_index: EntryId::new(1, 2),
    };
    let range = Range::prefix(&Key::from("k"));
    let from = ShardId::FIRST;
    let plan = Plan {
        from,
        to: other,
        number: 1,
        range: range.clone(),
        bytes_max: 1 << 20,
        leases: Vec::new(),
    };
    let steps = [
        ShardCommand::Add { own: site(1), id: ShardId(2), new: site(2) },
        ShardCommand::Prepare { attempt: attempt(other), txn: Txn::put("k", "1") },
        ShardCommand::Finish { attempt: AttemptId(1), commit: true },
        ShardCommand::Commit {
            attempt: attempt(from),
            txn: Txn::put("k", "2"),
            others: vec![other],
        },
        ShardCommand::Resolve { attempt: attempt(from) },
        ShardCommand::Forget { attempts: vec![AttemptId(1)] },
        ShardCommand::Order { range: range.clone(), to: other },
        ShardCommand::Give(plan.clone()),
        ShardCommand::Drop { number: 1 },
        ShardCommand::Claim { shard: other, revision: Revision(9), ranges: vec![range.clone()] },
        ShardCommand::Reserve(Plan { from: other, to: from, ..plan }),
        ShardCommand::Fence { from: other, number: 1 },
        ShardCommand::Suspend { id: from },
        ShardCommand::Discard { range },
        ShardCommand::Resume { owned: vec![Range::all()] },
        ShardCommand::Remove { shard: other },
    ];
    steps.map(Command::from).into()
}
