//! Formats each effect as one line.

use bytes::Bytes;
use quorate_golden_scripts::print;
use quorate_protocol::command::{Answer, Command, Operation, Put};
use quorate_protocol::entry::{Entry, decode_frames};
use quorate_protocol::ids::NodeId;
use quorate_protocol::rpc::kv::{ChangeReply, KeepAliveReply, KvResponse, ReadReply, Refused};
use quorate_protocol::rpc::registry::RegistryRequest;
use quorate_protocol::rpc::replica::Append;

use crate::Core;
use crate::effect::Effect;

/// Returns `None` for an empty append to the local replica, which only reports the last committed entry.
pub(super) fn effect(effect: &Effect, me: NodeId) -> Option<String> {
    Some(match effect {
        Effect::Prepare { to, prepare } => format!("prepare {to} {}", prepare.promise),
        Effect::Append { to, append, .. } => {
            let silent = append.batch.is_empty() && append.round.is_none();
            if *to == me && silent {
                return None;
            }
            format!("append {to} after {}{}{}", append.prev, entries(&append.batch), head(append))
        }
        Effect::Feed { to, append, .. } => {
            format!("feed {to} after {}{}", append.prev, head(append))
        }
        Effect::Pull { from, pull } => format!("pull {from} after {}", pull.after),
        Effect::TransferFrom { to, order } if order.differs => {
            format!("replace {to} from {}", order.source)
        }
        Effect::TransferFrom { to, order } => format!("copy {to} from {}", order.source),
        Effect::Activated(view) => format!("active {view}"),
        Effect::AskServer(request) => ask_server(request),
        Effect::Reply { call, reply } => format!("t{}: {}", call.0, self::reply(reply)),
        Effect::Confirm { call, reply } => match reply {
            Ok(confirmed) => format!("t{}: confirmed {}", call.0, confirmed.applied),
            Err(why) => format!("t{}: {}", call.0, refused(why)),
        },
        Effect::DiscardState => "discard our own state".to_owned(),
        Effect::Serving { epoch, barrier } => format!("serving {epoch} from {barrier}"),
        Effect::SteppedDown { epoch } => format!("stepped down from {epoch}"),
    })
}

fn ask_server(request: &RegistryRequest) -> String {
    match request {
        RegistryRequest::Progress { view } => format!("progress {}", view.epoch),
        RegistryRequest::Activate { view } => format!("activate {}", view.epoch),
        RegistryRequest::ProposeMembers { proposal: it } if it.evicted.is_empty() => {
            format!("propose {} {}", it.epoch, it.members)
        }
        RegistryRequest::ProposeMembers { proposal: it } => {
            format!("propose {} {} evicting {}", it.epoch, it.members, it.evicted)
        }
        RegistryRequest::ReportLive { live } => {
            let floors: Vec<_> =
                live.positions.iter().map(|(node, floor)| format!("{node}={floor}")).collect();
            format!("live {} {}", live.claim.epoch, floors.join(" "))
        }
        RegistryRequest::Resign { resignation: it } => {
            format!("resign {}{}", it.epoch, if it.is_leaving() { " leaving" } else { "" })
        }
        other => unreachable!("a coordinator does not ask {other:?}"),
    }
}

fn entries(batch: &Bytes) -> String {
    let frames = decode_frames(batch);
    let texts: Vec<_> = frames.map(|frame| entry(&frame.unwrap().entry)).collect();
    if texts.is_empty() { String::new() } else { format!(" [{}]", texts.join(", ")) }
}

fn entry(entry: &Entry) -> String {
    let command = match &entry.command {
        Command::Barrier => "barrier".to_owned(),
        Command::Shard(command) => command.traced_as().to_owned(),
        Command::Txn(txn) if txn.then.is_empty() => format!("compare x{}", txn.compares.len()),
        Command::Txn(txn) | Command::Layer { txn, .. } => {
            txn.then.iter().map(operation).collect::<Vec<_>>().join(" ")
        }
        Command::Grant { lease, ttl, .. } => format!("grant {lease} {ttl}"),
        Command::Revoke { lease, .. } => format!("revoke {lease}"),
        Command::Compact { revision } => format!("compact r{revision}"),
        Command::Shrink { revision } => format!("shrink r{revision}"),
        Command::Access(changes) => changes.last().map(ToString::to_string).unwrap_or_default(),
        Command::Purge(_) => "purge".to_owned(),
        Command::SkipTo { revision } => format!("skip to r{revision}"),
        Command::RaiseVersion { to } => format!("raise the version to {to}"),
    };
    let time = if entry.time.0 > 0 { format!(" at {}", entry.time.0) } else { String::new() };
    let user = entry.author.who.name().map(|user| format!(" by {user}")).unwrap_or_default();
    format!("{} {command}{time}{user}", entry.id)
}

fn operation(operation: &Operation) -> String {
    match operation {
        Operation::Put(Put { key, value, .. }) => {
            format!("{key}={}", value.clone().unwrap_or_default().escaped())
        }
        Operation::Delete(delete) => format!("delete {}", delete.range),
        Operation::Publish(event) => format!("publish {}", event.key),
        Operation::SetCursor(set) => format!("cursor {}", set.name),
        Operation::RemoveCursor(name) => format!("remove cursor {name}"),
        other => format!("{other:?}"),
    }
}

fn head(append: &Append) -> String {
    let round = append.round.map(|round| format!(" round {round}")).unwrap_or_default();
    format!(" committed {}{round}", append.committed)
}

fn reply(reply: &KvResponse) -> String {
    match reply {
        KvResponse::Change(ChangeReply::Applied { entry_id, answer, .. }) => {
            format!("applied {entry_id} {}", print::answer(answer))
        }
        KvResponse::Change(ChangeReply::Unknown) => "unknown".to_owned(),
        KvResponse::Change(ChangeReply::Expired { now }) => format!("expired at {now}"),
        KvResponse::Read(ReadReply::Served { answer: Answer::Txn(it), .. })
            if it.results.len() > 1 =>
        {
            format!("{} results", it.results.len())
        }
        KvResponse::Read(ReadReply::Served { answer, applied, agreement, .. })
            if !agreement.outvoted.is_empty() =>
        {
            let answer = print::answer(answer);
            let agreed = &agreement.agreed;
            format!("{answer} applied {applied}, {agreed} outvoted {}", agreement.outvoted)
        }
        KvResponse::Read(ReadReply::Served { answer, applied, .. }) => {
            format!("{} applied {applied}", print::answer(answer))
        }
        KvResponse::KeepAlive(KeepAliveReply::Alive { ttl }) => format!("alive for {ttl}"),
        KvResponse::KeepAlive(KeepAliveReply::Gone) => "the lease is gone".to_owned(),
        other => refused(other.refused().unwrap()),
    }
}

fn refused(why: &Refused) -> String {
    match why {
        Refused::NoMajority { holders } => {
            let holders = holders.iter().map(|(node, holds)| match holds {
                Some(fingerprint) => format!("{node} {}", &fingerprint.to_string()[..8]),
                None => format!("{node} does not say"),
            });
            format!("no majority: {}", holders.collect::<Vec<_>>().join(", "))
        }
        Refused::Denied(denial) => format!("denied: {}", denial.brief()),
        other => format!("refused: {other}"),
    }
}

pub(super) fn core(core: &Core) -> String {
    let role = if core.is_serving() {
        "serving"
    } else if core.is_taking_over() {
        "taking over"
    } else {
        "idle"
    };
    let server = if core.has_lost_server() { ", lost the server" } else { "" };
    format!("{role} {} committed {}{server}\n", core.view(), core.committed())
}
