//! Runs a golden script against one store.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use goldenscript::{Command as Line, Context};
use quorate_golden_scripts::{Args, ScriptResult, parse, print};
use quorate_protocol::access::{AccessChange, Author, SystemKey};
use quorate_protocol::command::{
    Add, Answer, Command, Compare, CursorInfo, Delete, Get, Lifetime, Operation, Publish, Purge,
    Put, Range, Relation, SCANNED_BYTES_MAX, SetCursor, Target, Txn, WatchPosition, WatchScope,
};
use quorate_protocol::entry::{Entry, Token};
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{ClientId, ClusterId, Epoch, Index, LeaseId, RequestNumber};
use quorate_protocol::metrics::QuotaUsage;
use quorate_protocol::record::{Headers, Key, Value};
use quorate_protocol::rpc::kv::StateMemory;
use quorate_protocol::shard::Site;
use quorate_protocol::time::{Millis, Moment, Timestamp};

use super::access;
use crate::{Action, ApplyResult, Loading, SessionLimits, SnapshotId, Store};

#[derive(Default)]
pub(super) struct Runner {
    pub(super) store: Store,
    /// All entries so far.
    pub(super) log: Vec<Entry>,
    /// The epoch of the next entry, if it is not 1.
    epoch: Option<Epoch>,
    time: Timestamp,
    /// The author of the next entries. `None` means a machine.
    author: Option<Author>,
    token: Option<Token>,
    /// The pending changes, which the next `access` command includes.
    access: Vec<AccessChange>,
    /// The transaction that `commit` will apply.
    pub(super) txn: Txn,
    /// The transactions that `txn` is nested in. The flag is `true` if the nesting is in the `then` branch.
    outer: Vec<(Txn, bool)>,
    snapshots: BTreeMap<String, (SnapshotId, Vec<u8>)>,
}

fn show(result: &ApplyResult) -> String {
    match result {
        ApplyResult::Answer(it) => format!("{} {}", it.entry_id, print::answer(&it.answer)),
        ApplyResult::Expired { now } => format!("expired at {now}"),
        ApplyResult::Outdated => "outdated".to_owned(),
        ApplyResult::Denied(denial) => format!("denied: {}", denial.brief()),
    }
}

fn key(text: &str) -> Key {
    if let Some(path) = text.strip_prefix("layer/") {
        return [Key::LAYER_PREFIX, path.as_bytes()].concat().into();
    }
    text.strip_prefix("system/")
        .map_or_else(|| text.into(), |path| [Key::SYSTEM_PREFIX, path.as_bytes()].concat().into())
}

pub(super) fn range(text: &str) -> Range {
    match text.split_once("..") {
        None => Range::Key(key(text)),
        Some((from, "")) => Range::Span(key(from), None),
        Some((from, to)) => Range::Span(key(from), Some(key(to))),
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
        system: args.flag("system"),
        ..Get::of(range(args.word().ok_or("no key")?))
    })
}

fn headers(args: &mut Args<'_>) -> Headers {
    args.text("headers").unwrap_or_default().as_bytes().to_vec().into()
}

fn show_cursor(info: &CursorInfo) -> String {
    let CursorInfo { cursor, is_held, behind, history_bytes, lost_through, .. } = info;
    let held = if *is_held { format!("held by {}", cursor.holder) } else { "free".to_owned() };
    let owner = cursor.owner.as_ref().map(|owner| format!(" of {owner}")).unwrap_or_default();
    let lost = lost_through.map(|last| format!(", lost through r{last}")).unwrap_or_default();
    let name = &cursor.name;
    let at = cursor.revision;
    format!("{name}{owner} at r{at}, {held}, {behind} behind, {history_bytes} bytes{lost}\n")
}

fn operation(name: &str, args: &mut Args<'_>) -> ScriptResult<Operation> {
    Ok(match name {
        "get" => Operation::Get(get(args)?),
        "put" => {
            let key = key(args.word().ok_or("no key")?);
            let value = args.word().ok_or("no value")?.repeat(args.key("times")?.unwrap_or(1));
            let lifetime = match (args.text("lease"), args.key("ttl")?.map(Millis)) {
                (None, ttl) => Lifetime::of_ttl(ttl),
                (Some("keep"), _) => Lifetime::Unchanged,
                (Some(lease), _) => Lifetime::Lease(parse(lease)?),
            };
            let value = (value != "keep").then(|| Value::from(value));
            Operation::Put(Put {
                key,
                value,
                headers: headers(args),
                lifetime,
                previous: args.flag("prev"),
            })
        }
        "increase" => Operation::Add(Add {
            key: key(args.word().ok_or("no key")?),
            amount: args.take()?,
            ttl: args.key("ttl")?.map(Millis),
        }),
        "delete" => {
            let range = range(args.word().ok_or("no key")?);
            Operation::Delete(Delete { range, previous: args.flag("prev") })
        }
        "publish" => {
            let key = key(args.word().ok_or("no key")?);
            let value = args.word().ok_or("no value")?.repeat(args.key("times")?.unwrap_or(1));
            Operation::Publish(Publish { key, value: value.into(), headers: headers(args) })
        }
        "cursor" => Operation::SetCursor(Box::new(SetCursor {
            name: args.word().ok_or("no name")?.parse()?,
            range: range(args.word().ok_or("no key")?),
            holder: args.take()?,
            from: args.key("from")?,
            to: args.key("to")?,
        })),
        "remove-cursor" => Operation::RemoveCursor(args.word().ok_or("no name")?.parse()?),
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
        "unchanged" => Target::Unchanged(parse(with)?),
        "number" => Target::Number(parse(with)?),
        "value" => Target::Value(with.into()),
        other => return Err(format!("nothing called {other}").into()),
    };
    Ok(Compare { range, relation, target })
}

impl Runner {
    /// Applies one entry, in as many slices as it takes.
    pub(super) fn apply(&mut self, command: Command) -> String {
        let entry = Entry {
            id: EntryId {
                epoch: self.epoch.unwrap_or(Epoch(1)),
                index: self.store.applied().index.next(),
            },
            time: self.time,
            author: self.author(),
            token: self.token.take(),
            command,
        };
        self.log.push(entry.clone());
        let mut result = self.store.apply(entry);
        let mut slices = 0;
        while result.is_none() {
            slices += 1;
            result = self.store.apply_more();
        }
        let slices = if slices > 0 { format!(" in {} slices", slices + 1) } else { String::new() };
        format!("{}{slices}\n", show(&result.unwrap()))
    }

    fn author(&self) -> Author {
        self.author.clone().unwrap_or(Author::MACHINE)
    }

    /// Returns the denial, if the author lacks the permission.
    fn denial(&self, action: Action<'_>) -> Option<String> {
        let denial = self.store.authorize(&self.author().who, action).err()?;
        Some(format!("denied: {}\n", denial.brief()))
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
        let scope = match (args.flag("events"), args.flag("layers")) {
            (_, true) => WatchScope::Layers,
            (true, false) => WatchScope::Events,
            (false, false) => WatchScope::Changes,
        };
        let found = match args.flag("eager") {
            true => self.store.unfreed_changes_after(position, (&range, scope), bytes_max),
            false => self.store.changes_after(position, (&range, scope), bytes_max),
        };
        match found {
            Ok((changes, WatchPosition { revision, changes: part })) => {
                for changed in &changes {
                    write!(output, "{}", print::changed(changed))?;
                    if changed.time > Timestamp(0) {
                        write!(output, " at {}", changed.time.0)?;
                    }
                    match &changed.user {
                        Some(user) => writeln!(output, " by {user}")?,
                        None => writeln!(output)?,
                    }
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
            "put" | "increase" | "delete" | "get" | "publish" | "cursor" | "remove-cursor" => {
                output = self.apply(Command::Txn(Txn::of([operation(name, args)?])));
            }
            "read" => {
                let txn = Txn::of([Operation::Get(get(args)?)]);
                let begun = self.store.cost();
                let read = || format!("{}\n", print::answer(&self.store.read(&txn)));
                output = self.denial(Action::Txn(&txn)).unwrap_or_else(read);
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
                output = self.apply(match args.flag("layer") {
                    true => Command::Layer { txn, needs_room: false },
                    false => Command::Txn(txn),
                });
            }
            "grant" => {
                let lease = args.take()?;
                let ttl = Millis(args.take()?);
                output = self.apply(Command::Grant { lease, ttl, key: args.text("key").map(key) });
            }
            "revoke" => {
                let lease = args.take()?;
                let granted_at = args.key("at")?;
                output = self.apply(Command::Revoke {
                    lease,
                    granted_at,
                    key: args.text("key").map(key),
                });
            }
            "compact" => output = self.apply(Command::Compact { revision: args.take()? }),
            "shrink" => output = self.apply(Command::Shrink { revision: args.take()? }),
            "access" => {
                let is_last = !args.flag("more");
                self.access.push(access::change(args, self.time)?);
                if is_last {
                    let changes = std::mem::take(&mut self.access);
                    output = self.apply(Command::Access(changes));
                }
            }
            "skip-to" => output = self.apply(Command::SkipTo { revision: args.take()? }),
            "raise" => output = self.apply(Command::RaiseVersion { to: args.take()? }),
            "by" => self.author = Some(access::author(args, &self.store)?),
            "time" => self.time = Timestamp(args.take()?),
            "recover" => {
                let first: EntryId = args.take()?;
                self.epoch = Some(first.epoch);
                let site = Site { cluster: ClusterId(9), addresses: Vec::new() };
                self.store.start_successor(site, first, self.time);
            }
            "barrier" => {
                self.epoch = args.key("epoch")?.or(self.epoch);
                output = self.apply(Command::Barrier);
            }
            "as" => {
                let client = args.take()?;
                let request = args.take()?;
                let done = args.key("done")?;
                let start_index = args.key("start_index")?;
                self.token =
                    Some(token(client, request, done.unwrap_or(0), start_index.unwrap_or(0)));
            }
            other => return self.inspect(other, args),
        }
        Ok(output)
    }

    /// Commands that only look at the store.
    fn inspect(&mut self, name: &str, args: &mut Args<'_>) -> ScriptResult<String> {
        Ok(match name {
            "changes" => self.changes(args)?,
            "state" => self.state(),
            "cursors" => self.store.cursors().iter().map(show_cursor).collect(),
            "may" => {
                let denial = match args.word().ok_or("do what?")? {
                    "inquire" => self.denial(Action::Inquire),
                    "administer" => self.denial(Action::Administer),
                    "watch" => self.denial(Action::Read(&range(args.word().ok_or("no key")?))),
                    "renew" => self.denial(Action::UseLease(args.take()?)),
                    other => return Err(format!("no action {other}").into()),
                };
                denial.unwrap_or("yes\n".to_owned())
            }
            "when" => match self.store.read(&Txn::get(args.word().ok_or("no key")?)) {
                Answer::Txn(result) => format!("at {}\n", result.item().ok_or("no item")?.time.0),
                other => return Err(print::answer(&other).into()),
            },
            "revision-at" => match self.store.revision_at(Timestamp(args.take()?)) {
                Ok(revision) => format!("r{revision}\n"),
                Err(why) => format!("failed: {why}\n"),
            },
            "leases" => {
                let leases = self.store.leases_of(&access::name(args)?);
                let leases: Vec<_> = leases.map(|(id, _)| id.to_string()).collect();
                format!("[{}]\n", leases.join(", "))
            }
            "clock" => {
                self.store.set_time(Moment(0) + Millis(args.take()?));
                String::new()
            }
            "ttls" => {
                let mut output = String::new();
                for (at, id) in self.store.ttls() {
                    let key =
                        self.store.lease(id).and_then(|it| it.key.as_ref()).ok_or("no key")?;
                    writeln!(output, "{key} has {id} until {at}")?;
                }
                output
            }
            "memory" => {
                let StateMemory { keys, history, sessions, leases } = self.store.memory();
                format!(
                    "keys {keys} history {history} sessions {sessions} leases {leases}, of which {} can make it full\n",
                    self.store.live_bytes()
                )
            }
            other => self.system_keys(other, args)?,
        })
    }

    /// Commands for quotas and attributes.
    fn system_keys(&mut self, name: &str, args: &mut Args<'_>) -> ScriptResult<String> {
        let mut output = String::new();
        match name {
            "quotas" => {
                for it in self.store.quotas() {
                    let QuotaUsage { prefix, bytes_max, bytes, keys } = it;
                    writeln!(output, "{prefix}: {bytes} of {bytes_max} bytes in {keys} keys")?;
                }
            }
            "many-quotas" => {
                let count: usize = args.take()?;
                let quota = |at| AccessChange::SetQuota {
                    prefix: format!("q{at}/"),
                    bytes_max: Some(1_000),
                };
                output = self.apply(Command::Access((0..count).map(quota).collect()));
            }
            "fullest" => {
                let fullest = self.store.fullest_quotas();
                writeln!(output, "{} of {} quotas", fullest.len(), self.store.quota_count())?;
                for it in fullest.iter().filter(|it| it.bytes > 0) {
                    writeln!(output, "{}: {}%", it.prefix, it.percent())?;
                }
            }
            "attributes" => {
                for record in self.store.records.range(&SystemKey::attributes()) {
                    if let Some(SystemKey::Attribute { user, name }) =
                        SystemKey::of(&record.to_key())
                    {
                        writeln!(output, "{user} {name}: {} bytes", record.value().len())?;
                    }
                }
            }
            other => output = self.prepare(other, args)?,
        }
        Ok(output)
    }

    /// Commands that apply many entries, snapshots, and damage.
    fn prepare(&mut self, name: &str, args: &mut Args<'_>) -> ScriptResult<String> {
        let mut output = String::new();
        match name {
            "fill" => {
                let count: usize = args.take()?;
                let prefix = args.text("prefix").unwrap_or("k");
                let lease = args.key("lease")?.unwrap_or(LeaseId::NONE);
                for at in 0..count {
                    let put =
                        Put::of(key(&format!("{prefix}{at:06}")), "v".into()).with_lease(lease);
                    let _ = self.apply(Command::Txn(Txn::of([Operation::Put(put)])));
                }
            }
            "clients" => {
                for client in 0..args.take()? {
                    let start_index = self.store.applied().index.0;
                    self.token = Some(token(1 << 20 | client, 1, 1, start_index));
                    let _ = self.apply(Command::Txn(Txn::default()));
                }
            }
            "grants" => {
                for lease in (1_000..).map(LeaseId).take(args.take()?) {
                    output = self.apply(Command::Grant { lease, ttl: Millis(1_000), key: None });
                }
            }
            "many-cursors" => {
                let prefix: String = args.take()?;
                let count: usize = args.take()?;
                let holder = args.take()?;
                for at in 0..count {
                    let name = format!("{prefix}{at}").parse()?;
                    let range = range(&format!("{prefix}/"));
                    let set = Box::new(SetCursor { name, range, holder, from: None, to: None });
                    output = self.apply(Command::Txn(Txn::of([Operation::SetCursor(set)])));
                }
            }
            "limits" => {
                let default = SessionLimits::default();
                self.store = Store::with_limits(SessionLimits {
                    sessions: args.key("sessions")?.unwrap_or(default.sessions),
                    answer_bytes: args.key("bytes")?.unwrap_or(default.answer_bytes),
                });
            }
            "begin-purge" => output = self.apply(Command::Purge(Purge::Begin)),
            "purge" => {
                let step = Purge::Finish { through: args.take()?, force: args.flag("force") };
                output = self.apply(Command::Purge(step));
            }
            "grep" => {
                let word: String = args.take()?;
                let id = self.store.snapshot().ok_or("not now")?;
                let mut bytes = Vec::new();
                while let Some(part) = self.store.part(id, 1) {
                    part.encode(&mut bytes);
                }
                let is_found = bytes.windows(word.len()).any(|it| it == word.as_bytes());
                output = format!("a snapshot {} it\n", if is_found { "has" } else { "lacks" });
            }
            "keep-for-watchers" => self.store.keep_for_watchers(args.take()?),
            "free" => self.store.free_history(),
            "snapshot" => {
                let id = self.store.snapshot().ok_or("not now")?;
                self.snapshots.insert(args.take()?, (id, Vec::new()));
            }
            "parts" => {
                let name: String = args.take()?;
                let count: usize = args.take()?;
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
            "flip-fingerprint" => self.store.damage_fingerprint(),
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

fn token(client: u128, request: u64, done: u64, start_index: u64) -> Token {
    let request = RequestNumber(request);
    let done = RequestNumber(done);
    Token { client: ClientId(client), request, done, start_index: Index(start_index) }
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
