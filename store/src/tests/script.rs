//! Runs a golden script against one store.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use goldenscript::{Command as Line, Context};
use quorate_golden_scripts::{Args, ScriptResult, parse, print};
use quorate_protocol::command::{
    Barrier, Command, Compare, Delete, Get, Operation, Put, Range, Relation, SCANNED_BYTES_MAX,
    Target, Txn, WatchPosition,
};
use quorate_protocol::entry::Token;
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{ClientId, Incarnation, Index, LeaseId, RequestNumber};
use quorate_protocol::record::Value;
use quorate_protocol::time::Millis;
use quorate_protocol::view::View;

use crate::{ApplyResult, Loading, SnapshotId, Store};

#[derive(Default)]
pub(super) struct Runner {
    store: Store,
    token: Option<Token>,
    /// The transaction that `commit` will apply.
    txn: Txn,
    /// The transactions that `txn` is nested in. `true`: in their `then` branch.
    outer: Vec<(Txn, bool)>,
    snapshots: BTreeMap<String, (SnapshotId, Vec<u8>)>,
}

fn show(result: &ApplyResult) -> String {
    match result {
        ApplyResult::Answer(it) => format!("{} {}", it.entry_id, print::answer(&it.answer)),
        ApplyResult::Expired { now } => format!("expired at {now}"),
        ApplyResult::Outdated => "outdated".to_owned(),
        ApplyResult::Full => "full".to_owned(),
    }
}

fn range(text: &str) -> Range {
    match text.split_once("..") {
        None => Range::Key(text.into()),
        Some((from, "")) => Range::Span(from.into(), None),
        Some((from, to)) => Range::Span(from.into(), Some(to.into())),
    }
}

fn get(args: &mut Args<'_>) -> ScriptResult<Get> {
    Ok(Get {
        at: args.key("at")?,
        limit: args.key("limit")?,
        bytes_max: args.key("bytes")?,
        reverse: args.flag("reverse"),
        keys_only: args.flag("keys"),
        count: args.flag("count"),
        ..Get::of(range(args.word().ok_or("no key")?))
    })
}

fn operation(name: &str, args: &mut Args<'_>) -> ScriptResult<Operation> {
    Ok(match name {
        "get" => Operation::Get(get(args)?),
        "put" => {
            let (key, value) = (args.take()?, args.word().ok_or("no value")?);
            let lease = match args.text("lease") {
                None => Some(LeaseId::NONE),
                Some("keep") => None,
                Some(lease) => Some(parse(lease)?),
            };
            let value = (value != "keep").then(|| Value::from(value));
            let key: String = key;
            Operation::Put(Put { key: key.into(), value, lease, previous: args.flag("prev") })
        }
        "delete" => {
            let range = range(args.word().ok_or("no key")?);
            Operation::Delete(Delete { range, previous: args.flag("prev") })
        }
        other => return Err(format!("no operation {other}").into()),
    })
}

fn compare(args: &mut Args<'_>) -> ScriptResult<Compare> {
    let range = range(args.word().ok_or("no key")?);
    let what = args.word().ok_or("compare what?")?;
    let relation = match args.word().ok_or("how?")? {
        "is" => Relation::Equal,
        "not" => Relation::NotEqual,
        "below" => Relation::Less,
        "above" => Relation::Greater,
        other => return Err(format!("no relation {other}").into()),
    };
    let with = args.word().ok_or("with what?")?;
    let target = match what {
        "created" => Target::Created(parse(with)?),
        "modified" => Target::Modified(parse(with)?),
        "changes" => Target::Changes(parse(with)?),
        "lease" => Target::Lease(parse(with)?),
        "value" => Target::Value(with.into()),
        other => return Err(format!("nothing called {other}").into()),
    };
    Ok(Compare { range, relation, target })
}

impl Runner {
    /// Applies one entry, in as many slices as it takes.
    fn apply(&mut self, command: Command) -> String {
        let entry_id = EntryId::new(1, self.store.applied().index.0 + 1);
        let mut result = self.store.apply(entry_id, self.token.take(), command);
        let mut slices = 0;
        while result.is_none() {
            slices += 1;
            result = self.store.apply_more();
        }
        let slices = if slices > 0 { format!(" in {} slices", slices + 1) } else { String::new() };
        format!("{}{slices}\n", show(&result.unwrap()))
    }

    fn add_operation(&mut self, is_then: bool, args: &mut Args<'_>) -> ScriptResult<()> {
        let name = args.word().ok_or("do what?")?;
        if name == "txn" {
            self.outer.push((std::mem::take(&mut self.txn), is_then));
            return Ok(());
        }
        let operation = operation(name, args)?;
        self.branch(is_then).push(operation);
        Ok(())
    }

    fn branch(&mut self, is_then: bool) -> &mut Vec<Operation> {
        if is_then { &mut self.txn.then } else { &mut self.txn.otherwise }
    }

    /// Reads up to `count` parts of a snapshot. Returns how many there were.
    fn parts(&mut self, name: &str, count: usize) -> ScriptResult<usize> {
        let (id, bytes) = self.snapshots.get_mut(name).ok_or("no such snapshot")?;
        let parts = std::iter::from_fn(|| self.store.part(*id, 1)).take(count);
        Ok(parts.map(|part| part.encode(bytes)).count())
    }

    fn state(&self) -> String {
        let store = &self.store;
        format!(
            "applied {} revision {} oldest {} keys {} fingerprint {}{}\n",
            store.applied(),
            store.revision(),
            store.oldest(),
            store.keys(),
            &store.fingerprint_at(store.applied().index).unwrap().to_string()[..8],
            if store.is_damaged() { " damaged" } else { "" },
        )
    }

    fn changes(&self, args: &mut Args<'_>) -> ScriptResult<String> {
        let revision = args.take()?;
        let range = args.word().map_or_else(Range::all, range);
        let position = WatchPosition { revision, changes: args.key("part")?.unwrap_or(0) };
        let bytes_max = args.key("bytes")?.unwrap_or(usize::MAX);
        let mut output = String::new();
        match self.store.changes_after(position, &range, bytes_max) {
            Ok((changes, WatchPosition { revision, changes: part })) => {
                for changed in &changes {
                    writeln!(output, "{}", print::changed(changed))?;
                }
                let part =
                    if part > 0 { format!(" and {part} more changes") } else { String::new() };
                writeln!(output, "up to r{revision}{part}")?;
            }
            Err(oldest) => writeln!(output, "compacted, the oldest is r{oldest}")?,
        }
        Ok(output)
    }

    fn dispatch(&mut self, name: &str, args: &mut Args<'_>) -> ScriptResult<String> {
        let mut output = String::new();
        match name {
            "put" | "delete" | "get" => {
                output = self.apply(Command::Txn(Txn::of([operation(name, args)?])));
            }
            "read" => {
                let (txn, begun) = (Txn::of([Operation::Get(get(args)?)]), self.store.cost());
                output = format!("{}\n", print::answer(&self.store.read(&txn)));
                assert!(self.store.cost() - begun < SCANNED_BYTES_MAX + (1 << 20), "no stop");
            }
            "if" => self.txn.compares.push(compare(args)?),
            "then" | "else" => self.add_operation(name == "then", args)?,
            "end" => {
                let (outer, is_then) = self.outer.pop().ok_or("nothing to end")?;
                let nested = Operation::Txn(Box::new(std::mem::replace(&mut self.txn, outer)));
                self.branch(is_then).push(nested);
            }
            "commit" => {
                let txn = std::mem::take(&mut self.txn);
                output = self.apply(Command::Txn(txn));
            }
            "grant" => {
                let (lease, ttl) = (args.take()?, Millis(args.take()?));
                output = self.apply(Command::Grant { lease, ttl });
            }
            "revoke" => {
                let (lease, granted_at) = (args.take()?, args.key("at")?);
                output = self.apply(Command::Revoke { lease, granted_at });
            }
            "compact" => output = self.apply(Command::Compact { revision: args.take()? }),
            "barrier" => {
                let incarnation: Option<Incarnation> = args.key("incarnation")?;
                let view = View { incarnation: incarnation.unwrap_or_default(), ..View::default() };
                let barrier = Barrier { view, ..Barrier::default() };
                output = self.apply(Command::Barrier(Box::new(barrier)));
            }
            "as" => {
                let (client, request) = (args.take()?, args.take()?);
                let (done, born) = (args.key("done")?, args.key("born")?);
                self.token = Some(token(client, request, done.unwrap_or(0), born.unwrap_or(0)));
            }
            "changes" => output = self.changes(args)?,
            "state" => output = self.state(),
            other => return self.prepare(other, args),
        }
        Ok(output)
    }

    /// Commands that apply many entries, snapshots, and damage.
    fn prepare(&mut self, name: &str, args: &mut Args<'_>) -> ScriptResult<String> {
        let mut output = String::new();
        match name {
            "fill" => {
                for at in 0..args.take()? {
                    let at: usize = at;
                    let _ = self.apply(Command::Txn(Txn::put(format!("k{at:06}"), "v")));
                }
            }
            "clients" => {
                for client in 0..args.take()? {
                    let born = self.store.applied().index.0;
                    self.token = Some(token(1 << 20 | client, 1, 1, born));
                    let _ = self.apply(Command::Txn(Txn::default()));
                }
            }
            "many" => {
                for request in 0..args.take()? {
                    self.token = Some(token(1, request, 0, 0));
                    let _ = self.apply(Command::Txn(Txn::default()));
                }
            }
            "snapshot" => {
                let id = self.store.snapshot().ok_or("not now")?;
                self.snapshots.insert(args.take()?, (id, Vec::new()));
            }
            "parts" => {
                let (name, count): (String, usize) = (args.take()?, args.take()?);
                output = format!("{} parts\n", self.parts(&name, count)?);
            }
            "load" => {
                let name: String = args.take()?;
                self.parts(&name, usize::MAX)?;
                let (_, bytes) = self.snapshots.remove(&name).ok_or("no such snapshot")?;
                let mut loading = Loading::default();
                loading.take(&bytes)?;
                self.store = loading.finish()?;
                output = self.state();
            }
            "flip" => {
                let key: String = args.take()?;
                if !self.store.damage(&key.into()) {
                    return Err("no such key".into());
                }
            }
            other => return Err(format!("no command {other}").into()),
        }
        Ok(output)
    }
}

fn token(client: u128, request: u64, done: u64, born: u64) -> Token {
    let (request, done) = (RequestNumber(request), RequestNumber(done));
    Token { client: ClientId(client), request, done, born: Index(born) }
}

impl goldenscript::Runner for Runner {
    type Command = Line;

    fn run(&mut self, command: &Line, _: &Context) -> ScriptResult<String> {
        let mut args = Args::of(command);
        let output = self.dispatch(&command.name, &mut args)?;
        args.finish()?;
        Ok(output)
    }
}
