//! Parses the requests of a script, and their callers.

use quorate_golden_scripts::{Args, ScriptResult};
use quorate_protocol::access::{AccessChange, Grant, Name, Principal, Proof, Serial};
use quorate_protocol::command::{
    Add, Attempt, Command, Compare, Delete, Get, Operation, Put, Range, Relation, SetCursor,
    ShardCommand, Target, Txn,
};
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{AttemptId, LeaseId, ShardId};
use quorate_protocol::record::{Key, Value};
use quorate_protocol::time::{Millis, Timestamp};

use crate::event::{KeepAlive, Query};

pub(super) fn principal(word: &str) -> ScriptResult<Principal> {
    Ok(match word {
        "machine" => Principal::Machine,
        "unauthenticated" => Principal::Unauthenticated,
        "unknown" => Principal::Unknown,
        name => Principal::user(name.parse()?, Proof::Certificate(Serial([0; 16]))),
    })
}

/// Returns the client id for a request whose token the script does not specify. Different users cannot share a client
/// id.
pub(super) fn client(caller: &Principal) -> u32 {
    caller.name().map_or(9, |name| name.as_str().bytes().map(u32::from).sum())
}

/// Parses a key. `system/…` is a system key, and `layer/…` is a layer's key.
fn key(args: &mut Args<'_>) -> ScriptResult<Key> {
    let word = args.word().ok_or("no key")?;
    if let Some(path) = word.strip_prefix("layer/") {
        return Ok([Key::LAYER_PREFIX, path.as_bytes()].concat().into());
    }
    Ok(match word.strip_prefix("system/") {
        Some(path) => [Key::SYSTEM_PREFIX, path.as_bytes()].concat().into(),
        None => word.into(),
    })
}

pub(super) fn command(name: &str, args: &mut Args<'_>) -> ScriptResult<Command> {
    let times = args.key("times")?.unwrap_or(1);
    let command = match name {
        "barrier" => Command::Barrier,
        "write" => {
            let lease = args.key("lease")?.unwrap_or(LeaseId::NONE);
            let key = key(args)?;
            let value = Value::from(args.word().ok_or("no value")?.repeat(times));
            let put = Put::of(key, value).with_lease(lease);
            Command::Txn(Txn::of([Operation::Put(put)]))
        }
        "add" => {
            Command::Txn(Txn::of([Operation::Add(Add { key: key(args)?, amount: 1, ttl: None })]))
        }
        "delete" => Command::Txn(Txn::delete(key(args)?)),
        "publish" => {
            Command::Txn(Txn::publish(key(args)?, args.word().ok_or("no value")?.repeat(times)))
        }
        "cursor" => {
            let name = args.word().ok_or("no name")?.parse()?;
            let range = cursor_range();
            let set =
                SetCursor { name, range, holder: args.take()?, from: None, to: args.key("to")? };
            Command::Txn(Txn::of([Operation::SetCursor(Box::new(set))]))
        }
        "remove-cursor" => {
            let name = args.word().ok_or("no name")?.parse()?;
            Command::Txn(Txn::of([Operation::RemoveCursor(name)]))
        }
        "clear" => {
            let delete = Delete::of(Range::prefix(&key(args)?));
            Command::Txn(Txn::of([Operation::Delete(delete)]))
        }
        "scan" | "compare" => {
            let key = key(args)?;
            let range = if name == "scan" { Range::prefix(&key) } else { Range::Key(key) };
            let exists = Compare { range, relation: Relation::Greater, target: Target::Changes(0) };
            Command::Txn(Txn { compares: vec![exists; times], ..Txn::default() })
        }
        "grant" => Command::Grant {
            lease: args.take()?,
            ttl: Millis(args.take()?),
            key: args.text("key").map(Key::from),
        },
        "revoke" => Command::Revoke {
            lease: args.take()?,
            granted_at: None,
            key: args.text("key").map(Key::from),
        },
        "raise" => Command::RaiseVersion { to: args.take()? },
        "users" => Command::Access(users(args)?),
        "remove" => {
            let user = args.word().ok_or("no user")?.parse()?;
            Command::Access(vec![AccessChange::RemoveUser { user, now: Timestamp(0) }])
        }
        other => return Err(format!("no change {other}").into()),
    };
    Ok(match command {
        Command::Txn(txn) if args.flag("layer") => {
            Command::Layer { txn, needs_room: args.flag("room") }
        }
        Command::Txn(txn) if args.flag("prepare") => {
            let attempt = Attempt {
                id: AttemptId(1),
                deciding_shard: ShardId(1),
                start_index: EntryId::ZERO,
            };
            ShardCommand::Prepare { attempt, txn }.into()
        }
        command => command,
    })
}

/// The keys of every cursor: all keys before `z`.
fn cursor_range() -> Range {
    Range::Span("".into(), Some("z".into()))
}

fn users(args: &mut Args<'_>) -> ScriptResult<Vec<AccessChange>> {
    let role: Name = "home".parse()?;
    let grant = Grant { keys: Range::prefix(&"{user}/".into()), read: true, write: true };
    let mut changes = vec![
        AccessChange::AddUser { user: Name::root(), password: None },
        AccessChange::AddRole { role: role.clone() },
        AccessChange::Allow { role: role.clone(), grant },
    ];
    while let Some(name) = args.word() {
        changes.push(AccessChange::AddUser { user: name.parse()?, password: None });
        changes.push(AccessChange::SetRole { user: name.parse()?, role: role.clone(), has: true });
    }
    changes.push(AccessChange::Switch { on: true });
    Ok(changes)
}

pub(super) fn query(name: &str, who: Principal, args: &mut Args<'_>) -> ScriptResult<Query> {
    Ok(match name {
        "read" => {
            let get = Get { keys_only: args.flag("keys"), ..Get::of(Range::Key(key(args)?)) };
            let times = args.key("times")?.unwrap_or(1);
            Query::Read(who, Txn::of(vec![Operation::Get(get); times]))
        }
        "keep" => {
            let renew = !args.flag("ask");
            Query::KeepAlive(KeepAlive { who, key: None, renew, lease: args.take()? })
        }
        _ => {
            let node = args.key("by")?;
            Query::Confirm(node.zip(args.key_as("follows", quorate_golden_scripts::promise)?))
        }
    })
}
