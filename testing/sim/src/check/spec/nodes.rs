//! Translates the writes to each node's log into actions.
//!
//! A write is translated when the core submits it, and its actions happen when it is durable. After a crash, the disk
//! must show the result of some of the writes that were in flight, unless a fault has damaged it.

use std::collections::{BTreeMap, VecDeque};

use quorate_node::core::event::{Event, Ticket};
use quorate_node::log::{LogOp, Meta};
use quorate_protocol::command::Command;
use quorate_protocol::entry::Frame;
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{DiskId, NodeId, ProcessId};
use quorate_spec::cluster::{Action, Disk};

use super::model::Model;

/// A process that starts on a machine.
pub(crate) struct Start {
    pub(crate) host: u32,
    pub(crate) process: ProcessId,
    pub(crate) disk_id: DiskId,
    pub(crate) node: Option<NodeId>,
    pub(crate) meta: Meta,
    pub(crate) last: EntryId,
    /// A fault has replaced the disk's contents with an older copy.
    pub(crate) is_rolled_back: bool,
}

#[derive(Debug, Default)]
pub(super) struct Nodes {
    logs: BTreeMap<usize, Log>,
    /// The disk of each machine.
    disks: BTreeMap<u32, DiskId>,
}

/// The log of one process.
#[derive(Debug, Default)]
struct Log {
    in_flight: VecDeque<Write>,
    /// The disk as it will be after all writes in flight.
    submitted: Disk,
    durable: Ticket,
    /// Whether the core is handling the response to its registration, and has not written anything for it yet.
    is_resuming: bool,
}

#[derive(Debug, Default)]
struct Write {
    ticket: Ticket,
    actions: Vec<Action>,
    result: Disk,
}

impl Nodes {
    pub(super) fn event(
        &mut self,
        model: &mut Model,
        id: NodeId,
        event: &Event,
    ) -> Result<(), String> {
        // A node without an id writes nothing.
        let Some(&node) = model.nodes.get(&id) else { return Ok(()) };
        let log = self.logs.entry(node).or_default();
        if std::mem::take(&mut log.is_resuming) {
            Write {
                actions: vec![Action::Resume { node }],
                result: log.submitted,
                ..Write::default()
            }
            .finish(model, node)?;
        }
        match event {
            Event::Registered(_) => log.is_resuming = true,
            Event::Persisted(ticket) => log.durable = log.durable.max(*ticket),
            _ => {}
        }
        while let Some(write) = log.in_flight.pop_front_if(|write| write.ticket <= log.durable) {
            write.finish(model, node)?;
        }
        Ok(())
    }

    pub(super) fn submitted(
        &mut self,
        model: &mut Model,
        id: NodeId,
        ticket: Ticket,
        ops: &[LogOp],
        frames: &[Frame],
    ) -> Result<(), String> {
        let node = model.node(id)?;
        let log = self.logs.entry(node).or_default();
        let mut actions =
            Vec::from_iter(std::mem::take(&mut log.is_resuming).then_some(Action::Resume { node }));
        let disk = &mut log.submitted;
        for op in ops {
            match op {
                LogOp::Promise(promise) => {
                    disk.promised = model.epoch(promise.epoch)?;
                    actions.push(Action::Promise { node, epoch: disk.promised });
                }
                LogOp::Append { prev, last, .. } => {
                    create_entries(model, *prev, frames)?;
                    disk.log = model.entry(*last)?;
                    actions.push(Action::Append { node, last: disk.log });
                }
                LogOp::Rebase(snapshot) => {
                    disk.log = model.entry(*snapshot)?;
                    actions.push(Action::Copy { node, snapshot: disk.log });
                }
                LogOp::Mark(true) => {
                    disk.is_marked = true;
                    actions.push(Action::MarkSelf { node });
                }
                LogOp::Mark(false) => {
                    disk.is_marked = false;
                    actions.push(Action::Unmark { node, epoch: disk.promised });
                }
                LogOp::DurableApplied(_) => {}
            }
        }
        log.in_flight.push_back(Write { ticket, actions, result: *disk });
        Ok(())
    }

    pub(super) fn started(&mut self, model: &mut Model, start: &Start) -> Result<(), String> {
        model.processes.insert(start.disk_id, start.process);
        let old_disk =
            self.disks.insert(start.host, start.disk_id).filter(|it| *it != start.disk_id);
        let wiped = model.disks.iter().filter(|(_, disk_id)| Some(**disk_id) == old_disk);
        for node in Vec::from_iter(wiped.map(|(id, _)| model.nodes[id])) {
            model.step(Action::Wipe { node })?;
        }
        let Some(id) = start.node else { return Ok(()) };
        let node = model.node(id)?;
        let found = model.disk(&start.meta, start.last)?;
        let new = Log { submitted: found, ..Log::default() };
        let writes = self.logs.insert(node, new).unwrap_or_default().in_flight;
        let before = model.cluster.nodes[node].disk;
        let results = || [before].into_iter().chain(writes.iter().map(|write| write.result));
        let exact = results().position(|result| result == found);
        // The checkpoint may be ahead of the log. The node then restarts its log at the checkpoint.
        let is_rebased =
            |result: Disk| (result.promised, result.is_marked) == (found.promised, found.is_marked);
        let is_damaged = start.is_rolled_back || (found.is_marked && exact.is_none());
        let completed = if is_damaged { None } else { exact.or(results().position(is_rebased)) };
        for write in writes.iter().take(completed.unwrap_or(0)) {
            write.finish(model, node)?;
        }
        model.step(Action::Restart { node })?;
        if is_damaged {
            model.step(Action::LoseData { node, found })?;
        } else if exact.is_none() {
            model.step(Action::Copy { node, snapshot: found.log })?;
        }
        compare(model, node, found)
    }
}

impl Write {
    fn finish(&self, model: &mut Model, node: usize) -> Result<(), String> {
        self.actions.iter().try_for_each(|action| model.step(*action))?;
        compare(model, node, self.result)
    }
}

fn compare(model: &Model, node: usize, real: Disk) -> Result<(), String> {
    if model.cluster.nodes[node].disk == real {
        return Ok(());
    }
    Err(model.explain(&format!("node {node} has another disk than specified: {real:?}")))
}

/// Lets the coordinators create the entries that no node has received before.
fn create_entries(model: &mut Model, mut prev: EntryId, frames: &[Frame]) -> Result<(), String> {
    for Frame { entry, .. } in frames {
        let last = model.entry(entry.id)?;
        let view = &model.cluster.views[last.epoch];
        if matches!(entry.command, Command::Barrier) {
            let base = model.entry(prev)?;
            if view.tail.is_none() || view.base != base {
                model.step(Action::Open { epoch: last.epoch, base })?;
            }
        } else if Some(last) > view.tail {
            model.step(Action::Order { last })?;
        }
        prev = entry.id;
    }
    Ok(())
}
