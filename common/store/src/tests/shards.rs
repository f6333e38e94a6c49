//! Runs a golden script against several stores. A line that starts with `2:` goes to the second store. Lines without
//! such a prefix go to the first.
//!
//! ```text
//! add SHARD, sync SHARD [stale=]        adds a shard; sends it the map and the users (`stale`: repeats the last copy)
//! prepare ATTEMPT SHARD [start_index=]  prepares the transaction built by `if` and `then`; SHARD is the deciding shard
//! decide ATTEMPT OTHER… [start_index=]  sends that transaction as a `Commit`; OTHER are the other participants
//! finish ATTEMPT [commit=], resolve ATTEMPT [start_index=], forget ATTEMPT
//! order KEYS TO, cancel                 orders or cancels a move, at the source shard
//! plan [bytes=], reserve, give, take [number=], drop     the steps of the source's last plan, each run at its shard
//! claim                                 reports this shard's ranges to the first shard
//! retire, remove-shard SHARD, resume KEYS…
//! suspend, fence SOURCE NUMBER          a coordinator's command for a lost state; an operator's before `resume`
//! relocate SHARD ADDRESS EPOCH          reports a shard's new address
//! succeed SHARD OLD NEW ADDRESS         replaces the cluster OLD of a shard by its successor
//! remind                                sends this shard's map and users to the first shard
//! wipe                                  deletes all data of the shard
//! peek KEYS                             a stale read
//! shard, sites, tenures KEYS            prints the shard's status, the addresses in its map, or the tenures of these keys
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;

use goldenscript::{Command as Line, Context};
use quorate_golden_scripts::{Args, ScriptResult, print};
use quorate_protocol::command::{Attempt, Command, Get, Operation, Plan, ShardCommand, Slice, Txn};
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{AttemptId, ClusterId, Epoch, LeaseId, ShardId};
use quorate_protocol::rpc::shard_recovery::NextStep;
use quorate_protocol::shard::{Site, Tenure};
use quorate_protocol::time::Millis;

use super::script::{self, range};
use crate::{Loading, Store};

#[derive(Default)]
pub(super) struct Runner {
    pub(super) shards: BTreeMap<ShardId, script::Runner>,
    /// The last plan of each source.
    plans: BTreeMap<ShardId, Plan>,
    /// All slices, by source and number.
    slices: BTreeMap<(ShardId, u64), Arc<Slice>>,
    last_sync: Option<ShardCommand>,
}

fn site(shard: ShardId) -> Site {
    Site { cluster: ClusterId(shard.0.into()), addresses: Vec::new() }
}

fn attempt(args: &mut Args<'_>) -> ScriptResult<AttemptId> {
    Ok(AttemptId(args.take()?))
}

/// Unless the script says otherwise, an attempt starts at the deciding shard's first entry.
fn start_index(args: &mut Args<'_>) -> ScriptResult<EntryId> {
    Ok(args.key("start_index")?.unwrap_or(EntryId::new(1, 1)))
}

fn succeed(args: &mut Args<'_>) -> ScriptResult<ShardCommand> {
    let (shard, old) = (args.take()?, ClusterId(args.take()?));
    let site = Site { cluster: ClusterId(args.take()?), addresses: vec![args.take()?] };
    Ok(ShardCommand::Succeed { shard, old, site })
}

impl Runner {
    fn at(&mut self, shard: ShardId) -> &mut script::Runner {
        self.shards.entry(shard).or_default()
    }

    /// Parses a script line into a shard command and the shard that receives it. Returns `None` for any other line.
    fn command(
        &mut self,
        me: ShardId,
        name: &str,
        args: &mut Args<'_>,
    ) -> ScriptResult<Option<(ShardId, ShardCommand)>> {
        let plan = self.plans.get(&me).cloned().ok_or("there is no plan");
        let own = match name {
            "add" => {
                let id = args.take()?;
                ShardCommand::Add { own: site(me), id, new: site(id) }
            }
            "sync" => return self.sync(args).map(Some),
            "prepare" => {
                let attempt = Attempt {
                    id: attempt(args)?,
                    deciding_shard: args.take()?,
                    start_index: start_index(args)?,
                };
                ShardCommand::Prepare { attempt, txn: std::mem::take(&mut self.at(me).txn) }
            }
            "decide" => {
                let attempt = Attempt {
                    id: attempt(args)?,
                    deciding_shard: me,
                    start_index: start_index(args)?,
                };
                ShardCommand::Commit {
                    attempt,
                    txn: std::mem::take(&mut self.at(me).txn),
                    others: args.rest::<ShardId, _>()?,
                }
            }
            "finish" => {
                ShardCommand::Finish { attempt: attempt(args)?, commit: args.flag("commit") }
            }
            "resolve" => ShardCommand::Resolve {
                attempt: Attempt {
                    id: attempt(args)?,
                    deciding_shard: me,
                    start_index: start_index(args)?,
                },
            },
            "forget" => ShardCommand::Forget { attempts: vec![attempt(args)?] },
            "order" => ShardCommand::Order {
                range: range(args.word().ok_or("no keys")?),
                to: args.take()?,
            },
            "remove" => ShardCommand::Remove { shard: args.take()? },
            "cancel" => ShardCommand::Cancel { number: None, why: None },
            "reserve" => return Ok(Some(plan.map(|plan| (plan.to, ShardCommand::Reserve(plan)))?)),
            "give" => ShardCommand::Give(plan?),
            "take" | "drop" => {
                if let NextStep::Deliver(slice) = self.at(me).store.next_step(0) {
                    self.slices.insert((me, slice.number), slice);
                }
                let number = args.key("number")?.unwrap_or(u64::MAX);
                let (_, slice) = self
                    .slices
                    .range((me, 0)..=(me, number))
                    .next_back()
                    .ok_or("there is no slice")?;
                match name {
                    "take" => return Ok(Some((slice.to, ShardCommand::Take(Arc::clone(slice))))),
                    _ => ShardCommand::Drop { number: slice.number },
                }
            }
            "claim" => {
                let status = self.at(me).store.shard_status().ok_or("it is no shard")?;
                let revision = args.key("at")?.unwrap_or(status.revision);
                let ranges = args.word().map_or(status.owned, |keys| vec![range(keys)]);
                return Ok(Some((
                    ShardId::FIRST,
                    ShardCommand::Claim { shard: me, revision, ranges },
                )));
            }
            "suspend" => ShardCommand::Suspend { id: me },
            "fence" => ShardCommand::Fence { from: args.take()?, number: args.take()? },
            "relocate" => {
                let shard = args.take()?;
                let site = Site { addresses: vec![args.take()?], ..site(shard) };
                ShardCommand::Relocate { shard, site, epoch: Epoch(args.take()?) }
            }
            "succeed" => succeed(args)?,
            "remind" => return self.remind(me).map(Some),
            "retire" => ShardCommand::Retire,
            "remove-shard" => ShardCommand::Remove { shard: args.take()? },
            "resume" => ShardCommand::Resume {
                owned: std::iter::from_fn(|| args.word()).map(range).collect(),
            },
            _ => return Ok(None),
        };
        Ok(Some((me, own)))
    }

    fn sync(&mut self, args: &mut Args<'_>) -> ScriptResult<(ShardId, ShardCommand)> {
        let you = args.take()?;
        if args.flag("stale") {
            return Ok((you, self.last_sync.take().ok_or("there was no copy")?));
        }
        let known = self.at(you).store.shard_status().map(|status| status.users_at);
        let after = args.key("after")?.or(known);
        let first = &self.at(ShardId::FIRST).store;
        let map = first.shard_status().ok_or("it is no shard")?.map;
        let sync = ShardCommand::Sync { you, map, users: Some(first.copy_users(after)) };
        self.last_sync.get_or_insert(sync.clone());
        Ok((you, sync))
    }

    fn remind(&mut self, me: ShardId) -> ScriptResult<(ShardId, ShardCommand)> {
        let store = &self.at(me).store;
        let map = store.shard_status().ok_or("it is no shard")?.map;
        let you = ShardId::FIRST;
        Ok((you, ShardCommand::Sync { you, map, users: Some(store.copy_users(None)) }))
    }

    fn plan(&mut self, me: ShardId, bytes: u64) -> String {
        match self.at(me).store.next_step(bytes) {
            NextStep::Nothing => "nothing to move\n".to_owned(),
            NextStep::Deliver(slice) => format!("deliver slice {}\n", slice.number),
            NextStep::Impossible(_, why) => format!("impossible: {why}\n"),
            NextStep::Give(plan) => {
                let text = format!(
                    "slice {}: {} with leases {:?}\n",
                    plan.number,
                    plan.range,
                    Vec::from_iter(plan.leases.iter().map(|it| it.0))
                );
                self.plans.insert(me, plan);
                text
            }
        }
    }
}

fn show_shard(store: &Store) -> String {
    let Some(status) = store.shard_status() else { return "no shard\n".to_owned() };
    let owned: Vec<_> = status.owned.iter().map(ToString::to_string).collect();
    let map = status.map.owners.iter().map(|(range, owner)| format!("{range} {}", owner.shard.0));
    let parts: u32 = status.prepared.iter().map(|(_, count)| count).sum();
    let map = map.collect::<Vec<_>>().join(", ");
    let decisions = status.decisions;
    format!("owns [{}], map [{map}], {parts} parts, {decisions} decisions\n", owned.join(", "))
}

/// Checks that a shard's state survives a snapshot round trip with the same fingerprint.
fn check_snapshot(store: &mut Store) -> ScriptResult<()> {
    let snapshot = store.snapshot().ok_or("an entry is under way")?;
    let mut bytes = Vec::new();
    std::iter::from_fn(|| store.part(snapshot, 1_000)).for_each(|part| part.encode(&mut bytes));
    let mut loading = Loading::default();
    loading.take(&bytes)?;
    assert_eq!(loading.finish()?.position(), store.position());
    Ok(())
}

impl goldenscript::Runner for Runner {
    type Command = Line;

    fn run(&mut self, line: &Line, context: &Context) -> ScriptResult<String> {
        let me = context.prefix.as_deref().map_or(Ok(ShardId::FIRST), str::parse)?;
        let mut args = Args::of(line);
        let output = match (line.name.as_str(), self.command(me, &line.name, &mut args)?) {
            (_, Some((to, command))) => {
                let output = self.at(to).apply(command.into());
                check_snapshot(&mut self.at(to).store)?;
                output
            }
            ("plan", _) => self.plan(me, args.key("bytes")?.unwrap_or(1 << 20)),
            ("wipe", _) => self.shards.remove(&me).map(|_| String::new()).ok_or("no such store")?,
            ("shard", _) => show_shard(&self.at(me).store),
            ("sites", _) => {
                let map = self.at(me).store.shard_status().ok_or("it is no shard")?.map;
                let show = |(shard, site): (_, Site)| format!("{shard}: {:?}\n", site.addresses);
                map.shards.into_iter().map(show).collect()
            }
            ("peek", _) => {
                let get = Get::of(range(args.word().ok_or("no keys")?));
                format!(
                    "{}\n",
                    print::answer(&self.at(me).store.read_stale(&Txn::of([Operation::Get(get)])))
                )
            }
            ("tenures", _) => {
                let tenures = self.at(me).store.tenures(&range(args.word().ok_or("no keys")?));
                let show = |(range, Tenure { after, from, end, .. })| {
                    format!("{range}: after r{after}, from r{from}, {end:?}\n")
                };
                tenures.into_iter().map(show).collect()
            }
            _ => return self.at(me).run(line, context),
        };
        args.finish()?;
        Ok(output)
    }
}

#[test]
fn the_cost_of_a_slice_does_not_depend_on_the_leases_of_other_keys() {
    let cost_with = |other_leases: u64| {
        let mut first = script::Runner::default();
        first.apply(
            ShardCommand::Add { own: site(ShardId::FIRST), id: ShardId(2), new: site(ShardId(2)) }
                .into(),
        );
        first.apply(Command::Txn(Txn::put("a", "moves")));
        for lease in 1..=other_leases {
            let key = Some(format!("z{lease}").into());
            first.apply(Command::Grant { lease: LeaseId(lease), ttl: Millis(9_000), key });
        }
        first.apply(ShardCommand::Order { range: range("..m"), to: ShardId(2) }.into());
        let before = first.store.cost();
        let NextStep::Give(plan) = first.store.next_step(1 << 20) else { panic!("no slice") };
        assert!(first.apply(ShardCommand::Give(plan).into()).contains("done"));
        first.store.cost() - before
    };
    assert_eq!(cost_with(1_000), cost_with(1));
}
