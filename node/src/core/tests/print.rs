//! Prints each effect as one line.

use quorate_protocol::entry::decode_batch;
use quorate_protocol::ids::ProcessId;
use quorate_protocol::rpc::appoint::Survey;
use quorate_protocol::rpc::registry::RegistryRequest;
use quorate_protocol::rpc::replica::{Appended, Pulled, ReplicaResponse};
use quorate_protocol::time::Moment;

use crate::core::Core;
use crate::core::effect::{Effect, RoundRequest};
use crate::log::LogOp;

pub(super) fn effect(effect: &Effect) -> String {
    match effect {
        Effect::Identify(_, node) => format!("identify {node}"),
        Effect::Persist { ticket, ops, frames } => {
            let appends = ops.iter().any(|op| matches!(op, LogOp::Append { .. }));
            assert_eq!(appends, !frames.is_empty(), "what is written is there to be applied");
            let ops: Vec<_> = ops.iter().map(op).collect();
            format!("persist {}: {}", ticket.0, ops.join(", "))
        }
        Effect::Apply(through) => format!("apply {through}"),
        Effect::DiscardState => "discard our state".to_owned(),
        Effect::Reply(call, answer) => format!("c{}: {}", call.0, reply(answer)),
        Effect::ReplyToServer(call, Ok(())) => format!("c{}: accepted", call.0),
        Effect::ReplyToServer(call, Err(why)) => format!("c{}: refused: {why}", call.0),
        Effect::ReadLog(call, pull) => format!("c{}: log after {}", call.0, pull.after),
        Effect::AnswerRound(RoundRequest { call, number, at, last, room, .. }) => {
            let full = if *room { "" } else { " full" };
            format!("c{}: held {last} round {number} as of {at}{full}", call.0)
        }
        Effect::Copy(order) => format!("copy from {}", order.source),
        Effect::Reopen => "reopen the files".to_owned(),
        Effect::AbortTransfer => "abort the copy".to_owned(),
        Effect::Appointed(it) => format!("appointed {}", it.view),
        Effect::Leaving { node, leaving: true } => format!("{node} is leaving"),
        Effect::Leaving { node, leaving: false } => format!("{node} stays"),
        Effect::AskServer(RegistryRequest::ReportCoordinator { report }) => {
            format!("report the coordinator of {}, vote {}", report.epoch, report.vote)
        }
        Effect::AskServer(RegistryRequest::CheckIn { node }) => format!("check in as {node}"),
        Effect::AskServer(_) => "ask for settings".to_owned(),
        Effect::ReportNode(to, report) => {
            format!("report {} to {to} in {}", report.silent, report.epoch)
        }
        Effect::Peers(nodes) => {
            let nodes: Vec<_> =
                nodes.iter().map(|(node, at)| format!("{node}={}", at.address)).collect();
            format!("peers {}", nodes.join(" "))
        }
        Effect::Stop(why) => format!("stop: {why}"),
    }
}

/// Decodes entries from the bytes that go to the log.
fn op(op: &LogOp) -> String {
    match op {
        LogOp::Promise(promise) => format!("promise {promise}"),
        LogOp::Append { prev, batch, last } => {
            let frames = decode_batch(*prev, batch).unwrap();
            let entry_ids: Vec<_> = frames.iter().map(|frame| frame.entry.id.to_string()).collect();
            assert_eq!(frames.last().map_or(*prev, |frame| frame.entry.id), *last);
            format!("append after {prev} [{}]", entry_ids.join(" "))
        }
        LogOp::Rebase(base) => format!("rebase to {base}"),
        LogOp::DurableApplied(entry_id) => format!("durable applied {entry_id}"),
        LogOp::Mark(true) => "mark".to_owned(),
        LogOp::Mark(false) => "unmark".to_owned(),
    }
}

fn reply(reply: &ReplicaResponse) -> String {
    match reply {
        ReplicaResponse::Prepare(Ok(it)) => {
            format!("prepared {} base {} applied {}", it.position, it.log_base, it.applied)
        }
        ReplicaResponse::Append(Appended::Held { last, room, .. }) => {
            format!("held {last}{}", if *room { "" } else { " full" })
        }
        ReplicaResponse::Append(Appended::Gap { hint })
        | ReplicaResponse::Pull(Pulled::Gap { hint }) => format!("gap {hint}"),
        ReplicaResponse::Pull(Pulled::TooOld { base }) => format!("too old, base {base}"),
        ReplicaResponse::TransferFrom(Ok(())) => "will copy".to_owned(),
        ReplicaResponse::Prepare(Err(why)) => format!("not prepared: {why}"),
        ReplicaResponse::Append(Appended::Refused(why))
        | ReplicaResponse::Pull(Pulled::Refused(why))
        | ReplicaResponse::TransferFrom(Err(why)) => why.to_string(),
        other => unreachable!("the driver answers {other:?}"),
    }
}

pub(super) fn survey(survey: &Survey) -> String {
    let node = survey.node.map_or("nobody".to_owned(), |node| node.to_string());
    let lost_data = if survey.lost_data { " marked" } else { "" };
    let leaving = if survey.leaving { " leaving" } else { "" };
    format!("{node} promised {} at {}{lost_data}{leaving}", survey.promised, survey.position)
}

pub(super) fn core(core: &Core) -> String {
    let replica = core.replica();
    let epochs = replica.epochs();
    let mut text = format!(
        "promised {} log {}..{} durable {} applied {} checkpoint {}",
        replica.promised(),
        epochs.base(),
        epochs.last(),
        replica.position(),
        replica.applied(),
        replica.durable_applied()
    );
    if replica.lost_data() {
        text += " marked";
    }
    if replica.is_copying() {
        text += " copying";
    } else if !replica.has_state() {
        text += " without a state";
    }
    match core.view() {
        Some(view) => format!("{text}\nview {view}\n"),
        None => format!("{text}\n"),
    }
}

/// Prints the registration request and the heartbeat that the node would send.
pub(super) fn introduction(core: &Core) -> String {
    let request = core.registration(ProcessId(1));
    assert_eq!(request.disk_id, core.myself().disk_id);
    let identity = request.identity.map_or("a new node".to_owned(), |it| {
        format!("{} promised {} at {}", it.node, it.promised, it.position)
    });
    let beat = core.beat(quorate_protocol::time::Moment::default(), false, 0);
    assert_eq!(beat.is_some(), core.is_registered());
    let beat = beat.map_or("no heartbeat".to_owned(), |it| {
        let leaving = if it.leaving { " leaving" } else { "" };
        format!("heartbeat of {} at {} in {}{leaving}", it.node, it.position, it.view)
    });
    format!("register {} as {identity}\n{beat}\n", request.address)
}

pub(super) fn peers(core: &Core, now: Moment) -> String {
    let suspected = core.detector().suspected(now, core.settings());
    let suspected: Vec<_> = suspected.iter().map(ToString::to_string).collect();
    let successor = if core.can_hand_over(now) { "a successor" } else { "no successor" };
    let limit = match core.least_state_bytes_max() {
        u64::MAX => "no limit".to_owned(),
        bytes => format!("at most {bytes} bytes"),
    };
    format!("suspects [{}], {successor}, {limit}\n", suspected.join(" "))
}
