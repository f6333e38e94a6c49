//! The names and fields with which messages appear in a trace.

use quorate_protocol::rpc::source::{Followed, Offer, SourceRequest, SourceResponse};
use quorate_traces::{Fields, Level};

use crate::Traced;
use quorate_protocol::command::{Answer, Command, Description, ShardCommand, Txn};
use quorate_protocol::entry::{Token, count_frames};
use quorate_protocol::ids::AttemptId;
use quorate_protocol::record::{Key, Value};
use quorate_protocol::rpc::appoint::{AppointeeRequest, AppointeeResponse};
use quorate_protocol::rpc::bulk::{BulkRequest, BulkResponse};
use quorate_protocol::rpc::heartbeat::{Beat, HeartbeatRequest, HeartbeatResponse};
use quorate_protocol::rpc::kv::{ChangeReply, KvRequest, KvResponse, ReadReply, WatchReply};
use quorate_protocol::rpc::recovery::{RecoveryRequest, RecoveryResponse};
use quorate_protocol::rpc::registry::{CoordinatorInfo, RegistryRequest, RegistryResponse};
use quorate_protocol::rpc::replica::{
    Appended, Holds, Pulled, ReplicaRequest, ReplicaResponse, RoundReply,
};

impl Traced for Command {
    fn rpc(&self) -> &'static str {
        match self {
            Self::Txn(txn) | Self::Layer { txn, .. } => name_of_txn(txn),
            Self::Grant { .. } => "store.grant",
            Self::Revoke { .. } => "store.revoke",
            Self::Compact { .. } | Self::Shrink { .. } => "store.compact",
            Self::Purge(_) => "store.purge",
            Self::Access(_) => "store.access",
            Self::SkipTo { .. } => "store.skip_to",
            Self::RaiseVersion { .. } => "store.raise_version",
            Self::Shard(command) => command.traced_as(),
            Self::Barrier => "store.barrier",
        }
    }
}

impl Traced for KvRequest {
    fn is_urgent(&self) -> bool {
        matches!(self, Self::KeepAlive { .. } | Self::Status {} | Self::Coordinator {})
    }

    fn rpc(&self) -> &'static str {
        match self {
            Self::Read { .. } => "store.read",
            Self::Change { change, .. } => change.command.rpc(),
            Self::Watch { .. } => "store.watch",
            Self::KeepAlive { .. } => "store.keep_alive",
            Self::Leases { .. } => "store.leases",
            Self::Committed {} => "store.committed",
            Self::Coordinator {} => "store.coordinator",
            Self::Status {} => "store.status",
            Self::RevisionAt { .. } => "store.revision_at",
            Self::Metrics { .. } => "store.metrics",
            Self::Cursors { .. } => "store.cursors",
            Self::Whoami { .. } => "store.whoami",
            Self::Quotas { .. } => "store.quotas",
            Self::Permissions { .. } => "store.permissions",
            Self::Settings {} => "store.settings",
            Self::Trace { .. } => "store.trace",
            Self::Shard { .. } => "shard.status",
            Self::ReadShards { .. } => "shard.read",
            Self::Pause { .. } => "shard.pause",
            Self::ShardRecovery { .. } => "shard.shard_recovery",
        }
    }

    fn level(&self) -> Level {
        if matches!(self, Self::ShardRecovery { .. }) { Level::Trace } else { Level::Debug }
    }

    fn key(&self) -> Option<Key> {
        match self {
            Self::Read { read, .. } => read.txn.first_key(),
            Self::Change { change, .. } => change.command.first_key(),
            Self::Watch { watch, .. } => Some(watch.range.first().clone()),
            _ => None,
        }
    }

    fn overhead(&self) -> usize {
        Self::overhead(self)
    }

    fn token(&self) -> Option<Token> {
        match self {
            Self::Change { change, .. } => Some(change.token),
            _ => None,
        }
    }

    fn write_fields<'a, 'b>(&self, out: &'a mut Fields<'b>) -> &'a mut Fields<'b> {
        match self {
            Self::Read { read, .. } => out.field("level", format_args!("{:?}", read.level)),
            Self::Change { change, .. } => {
                if let Some(attempt) = attempt_of(&change.command) {
                    out.field("attempt", format_args!("{:08x}", attempt.0 >> 96));
                }
                let Some(txn) = change.command.txn() else { return out };
                let values = txn.footprints().filter_map(|footprint| footprint.value);
                out.field("bytes", values.map(Value::len).sum::<usize>())
            }
            Self::KeepAlive { lease, .. } => out.field("lease", lease),
            _ => out,
        }
    }
}

/// Returns the attempt id, which links the steps of a cross-shard transaction in a trace.
fn attempt_of(command: &Command) -> Option<AttemptId> {
    let Command::Shard(command) = command else { return None };
    match &**command {
        ShardCommand::Prepare { attempt, .. }
        | ShardCommand::Commit { attempt, .. }
        | ShardCommand::Resolve { attempt } => Some(attempt.id),
        ShardCommand::Finish { attempt, .. } => Some(*attempt),
        _ => None,
    }
}

/// A transaction with one operation has the name of that operation.
fn name_of_txn(txn: &Txn) -> &'static str {
    let [only] = txn.then.as_slice() else { return "store.txn" };
    match only.describe() {
        Description::Keys(footprint) => footprint.traced_as,
        Description::Nested(nested) => name_of_txn(nested),
    }
}

impl Traced for KvResponse {
    fn write_fields<'a, 'b>(&self, out: &'a mut Fields<'b>) -> &'a mut Fields<'b> {
        if let Some(why) = self.refused() {
            return out.field("refused", why);
        }
        match self {
            Self::Read(ReadReply::Served { answer, applied, .. }) => {
                out.field("applied", applied);
                match answer {
                    Answer::Txn(outcome) => out.field("found", outcome.item().is_some()),
                    _ => out,
                }
            }
            Self::Change(ChangeReply::Applied { entry_id, .. }) => out.field("version", entry_id),
            Self::Change(ChangeReply::Unknown) => out.field("outcome", "unknown"),
            Self::Change(ChangeReply::Expired { .. }) => out.field("outcome", "expired"),
            Self::Watch(WatchReply::Changes { changes, up_to, .. }) => {
                out.field("changes", changes.len()).field("revision", up_to.revision)
            }
            Self::Watch(WatchReply::Compacted { oldest }) => out.field("oldest", oldest),
            Self::Committed(Ok(index)) => out.field("index", index),
            Self::Coordinator(coordinator_info) => write_coordinator_info(coordinator_info, out),
            Self::Status(status) => out.field("role", format_args!("{:?}", status.role)),
            _ => out,
        }
    }
}

impl Traced for ReplicaRequest {
    fn rpc(&self) -> &'static str {
        match self {
            Self::Prepare { .. } => "replica.prepare",
            Self::Append { append } if append.round.is_some() => "replica.confirm",
            Self::Append { .. } => "replica.append",
            Self::Pull { .. } => "replica.pull",
            Self::Confirm { .. } => "replica.majority",
            Self::TransferFrom { .. } => "replica.transfer_from",
            Self::ReportNode { .. } => "replica.report_node",
            Self::Receiving { .. } => "replica.receiving",
        }
    }

    fn write_fields<'a, 'b>(&self, out: &'a mut Fields<'b>) -> &'a mut Fields<'b> {
        match self {
            Self::Prepare { prepare } => out.field("epoch", prepare.promise.epoch),
            Self::Append { append } => {
                out.field("epoch", append.promise.epoch).field("prev", append.prev);
                out.field("entries", count_frames(&append.batch));
                out.field("committed", append.committed);
                match append.round {
                    Some(round) => out.field("round", round),
                    None => out,
                }
            }
            Self::Pull { pull } => {
                out.field("epoch", pull.promise.epoch).field("after", pull.after)
            }
            Self::Confirm { .. } | Self::Receiving { .. } => out,
            Self::TransferFrom { order } => {
                out.field("epoch", order.promise.epoch).field("source", order.source)
            }
            Self::ReportNode { report } => {
                out.field("epoch", report.epoch).field("silent", report.silent)
            }
        }
    }
}

impl Traced for ReplicaResponse {
    fn write_fields<'a, 'b>(&self, out: &'a mut Fields<'b>) -> &'a mut Fields<'b> {
        match self {
            Self::Prepare(Ok(prepared)) => out.field("position", prepared.position),
            Self::Append(Appended::Held { last, round, room }) => {
                out.field("held", last);
                if let Some(RoundReply { number, holds: Holds::State(state), .. }) = round {
                    // Eight digits are enough to see which nodes agree.
                    let digits = format_args!("{:08x}", state.0 >> 96);
                    out.field("round", number).field("state", digits);
                }
                if *room { out } else { out.field("room", room) }
            }
            Self::Append(Appended::Gap { hint }) | Self::Pull(Pulled::Gap { hint }) => {
                out.field("gap", hint)
            }
            Self::Pull(Pulled::Entries { batch }) => out.field("entries", count_frames(batch)),
            Self::Pull(Pulled::TooOld { base }) => out.field("base", base),
            Self::Confirm(Ok(confirmed)) => out.field("applied", confirmed.applied),
            Self::Confirm(Err(why)) => out.field("refused", why),
            Self::Prepare(Err(why))
            | Self::Append(Appended::Refused(why))
            | Self::Pull(Pulled::Refused(why))
            | Self::TransferFrom(Err(why)) => out.field("refused", why),
            Self::TransferFrom(Ok(())) | Self::ReportNode(()) | Self::Receiving(()) => out,
        }
    }
}

impl Traced for HeartbeatRequest {
    fn rpc(&self) -> &'static str {
        "heartbeat.beat"
    }

    fn level(&self) -> Level {
        Level::Trace
    }

    fn write_fields<'a, 'b>(&self, out: &'a mut Fields<'b>) -> &'a mut Fields<'b> {
        let Self::Beat { beat, .. } = self;
        write_beat(beat, out)
    }
}

impl Traced for HeartbeatResponse {
    fn write_fields<'a, 'b>(&self, out: &'a mut Fields<'b>) -> &'a mut Fields<'b> {
        let Self::Beat(beat) = self;
        write_beat(beat, out)
    }
}

fn write_beat<'a, 'b>(beat: &Beat, out: &'a mut Fields<'b>) -> &'a mut Fields<'b> {
    out.field("of", beat.node).field("epoch", beat.view.epoch);
    if beat.leaving { out.field("leaving", true) } else { out }
}

impl Traced for AppointeeRequest {
    fn rpc(&self) -> &'static str {
        match self {
            Self::Survey {} => "appointee.survey",
            Self::Appoint { .. } => "appointee.appoint",
            Self::Announce { .. } => "appointee.announce",
        }
    }

    fn write_fields<'a, 'b>(&self, out: &'a mut Fields<'b>) -> &'a mut Fields<'b> {
        match self {
            Self::Survey {} => out,
            Self::Appoint { appointment } => {
                out.field("epoch", appointment.view.epoch).field("view", &appointment.view)
            }
            Self::Announce { announcement } => {
                out.field("epoch", announcement.newest.epoch);
                match &announcement.active {
                    Some(view) => out.field("view", view),
                    None => out,
                }
            }
        }
    }
}

impl Traced for AppointeeResponse {
    fn write_fields<'a, 'b>(&self, out: &'a mut Fields<'b>) -> &'a mut Fields<'b> {
        match self {
            Self::Survey(survey) => {
                out.field("promised", survey.promised).field("position", survey.position)
            }
            Self::Appoint(Err(why)) => out.field("refused", why),
            Self::Appoint(Ok(())) | Self::Announce(()) => out,
        }
    }
}

impl Traced for BulkRequest {
    fn rpc(&self) -> &'static str {
        match self {
            Self::Open { .. } => "bulk.open",
            Self::Page { .. } => "bulk.page",
            Self::Close { .. } => "bulk.close",
            Self::Applied { .. } => "bulk.applied",
        }
    }

    fn write_fields<'a, 'b>(&self, out: &'a mut Fields<'b>) -> &'a mut Fields<'b> {
        match self {
            Self::Open { open } => out.field("node", open.node),
            Self::Page { session, .. } | Self::Close { session } => out.field("session", session),
            Self::Applied { read } => out.field("after", read.after.unwrap_or_default()),
        }
    }
}

impl Traced for BulkResponse {
    fn write_fields<'a, 'b>(&self, out: &'a mut Fields<'b>) -> &'a mut Fields<'b> {
        match self {
            Self::Open(Ok(opened)) => {
                out.field("session", opened.session).field("snapshot", opened.snapshot.applied)
            }
            Self::Page(Ok(page)) => out.field("bytes", page.parts.len()),
            Self::Applied(Ok(applied)) => out.field("applied", applied.position.applied),
            Self::Open(Err(why)) | Self::Page(Err(why)) | Self::Applied(Err(why)) => {
                out.field("refused", why)
            }
            Self::Close(()) => out,
        }
    }
}

impl Traced for RecoveryRequest {
    fn rpc(&self) -> &'static str {
        "recovery"
    }

    fn level(&self) -> Level {
        Level::Trace
    }
}

impl Traced for RecoveryResponse {}

impl Traced for SourceRequest {
    fn rpc(&self) -> &'static str {
        match self {
            Self::CheckIn { .. } => "source.check_in",
            Self::Follow { .. } => "source.follow",
            Self::Open { .. } => "source.open",
            Self::Page { .. } => "source.page",
            Self::Close { .. } => "source.close",
            Self::Confirm {} => "source.confirm",
            Self::Forward { request, .. } => request.rpc(),
        }
    }

    fn key(&self) -> Option<Key> {
        let Self::Forward { request, .. } = self else { return None };
        request.key()
    }

    fn overhead(&self) -> usize {
        let Self::Forward { request, .. } = self else { return 0 };
        request.overhead()
    }

    fn token(&self) -> Option<Token> {
        let Self::Forward { request, .. } = self else { return None };
        request.token()
    }

    fn write_fields<'a, 'b>(&self, out: &'a mut Fields<'b>) -> &'a mut Fields<'b> {
        match self {
            Self::Follow { follow } => out.field("after", follow.after.applied),
            Self::Forward { request, .. } => request.write_fields(out),
            _ => out,
        }
    }
}

impl Traced for SourceResponse {
    fn write_fields<'a, 'b>(&self, out: &'a mut Fields<'b>) -> &'a mut Fields<'b> {
        match self {
            Self::Follow(Ok(Followed { offer: Offer::Entries(batch), source, .. })) => {
                out.field("entries", count_frames(batch)).field("applied", source.applied)
            }
            Self::Open(Ok((_, snapshot))) => out.field("snapshot", snapshot.applied),
            Self::Forward(response) => response.write_fields(out),
            Self::CheckIn(Err(why)) | Self::Follow(Err(why)) | Self::Confirm(Err(why)) => {
                out.field("refused", why)
            }
            Self::Open(Err(why)) | Self::Page(Err(why)) => out.field("refused", why),
            _ => out,
        }
    }
}

impl Traced for RegistryRequest {
    fn is_urgent(&self) -> bool {
        matches!(self, Self::Status {} | Self::Coordinator {})
    }

    fn rpc(&self) -> &'static str {
        match self {
            Self::Register { .. } => "registry.register",
            Self::Nodes {} => "registry.nodes",
            Self::Coordinator {} => "registry.coordinator",
            Self::ReportCoordinator { .. } => "registry.report_coordinator",
            Self::Resign { .. } => "registry.resign",
            Self::ProposeMembers { .. } => "registry.propose_members",
            Self::Progress { .. } => "registry.progress",
            Self::Activate { .. } => "registry.activate",
            Self::ReportLive { .. } => "registry.report_live",
            Self::ReportPause { .. } => "registry.report_pause",
            Self::Settings {} => "registry.settings",
            Self::Trace { .. } => "registry.trace",
            Self::Set { .. } => "registry.set",
            Self::Admin { .. } => "registry.admin",
            Self::Status {} => "registry.status",
            Self::CheckIn { .. } => "registry.check_in",
        }
    }

    fn write_fields<'a, 'b>(&self, out: &'a mut Fields<'b>) -> &'a mut Fields<'b> {
        match self {
            Self::Register { registering } => {
                out.field("address", &registering.address);
                match &registering.identity {
                    Some(identity) => out.field("node", identity.node),
                    None => out,
                }
            }
            Self::ReportCoordinator { report } => {
                out.field("epoch", report.epoch).field("reporter", report.reporter);
                out.field("vote", report.vote)
            }
            Self::Resign { resignation } => {
                out.field("epoch", resignation.epoch).field("node", resignation.node)
            }
            Self::ProposeMembers { proposal } => {
                out.field("epoch", proposal.epoch).field("members", &proposal.members)
            }
            Self::Progress { view } | Self::Activate { view } => out.field("epoch", view.epoch),
            Self::ReportLive { live } => out.field("epoch", live.claim.epoch),
            Self::ReportPause { report } => match &report.pause {
                Some(pause) => out.field("length", pause.length),
                None => out,
            },
            Self::Set { change } => {
                out.field("setting", &change.name).field("to_value", &change.value)
            }
            Self::CheckIn { node } => out.field("node", node),
            Self::Admin { command } => out.field("command", format!("{command:?}")),
            Self::Nodes {}
            | Self::Coordinator {}
            | Self::Settings {}
            | Self::Status {}
            | Self::Trace { .. } => out,
        }
    }
}

impl Traced for RegistryResponse {
    fn write_fields<'a, 'b>(&self, out: &'a mut Fields<'b>) -> &'a mut Fields<'b> {
        if let Some(why) = self.error() {
            return out.field("refused", why);
        }
        match self {
            Self::Register(Ok(registered)) => {
                out.field("node", registered.node).field("epoch", registered.newest.epoch)
            }
            Self::Nodes(nodes) => out.field("nodes", nodes.len()),
            Self::Coordinator(coordinator_info) => write_coordinator_info(coordinator_info, out),
            Self::ProposeMembers(Ok(view)) | Self::Activate(Ok(view)) => {
                out.field("epoch", view.epoch).field("view", view)
            }
            Self::ReportLive(Ok(answer)) => out.field("epoch", answer.newest.epoch),
            _ => out,
        }
    }
}

fn write_coordinator_info<'a, 'b>(
    coordinator_info: &CoordinatorInfo,
    out: &'a mut Fields<'b>,
) -> &'a mut Fields<'b> {
    out.field("epoch", coordinator_info.epoch);
    if let Some((node, _)) = &coordinator_info.coordinator {
        out.field("coordinator", node);
    }
    if coordinator_info.electing { out.field("electing", true) } else { out }
}
