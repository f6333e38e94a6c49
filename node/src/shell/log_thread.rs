//! The log thread, which reads and writes the log so that no other thread waits for the log's disk.
//!
//! Writes that arrive during a sync share the next sync (group commit). A failed write or sync is never retried, and
//! ends the process.

use std::io;
use std::mem;

use quorate_protocol::settings::LOG_BYTES_MAX_MIN;

use super::Error;
use super::inbox::{Inbox, Input};
use super::job_thread::Jobs;
use crate::core::event::Ticket;
use crate::driver::{self, LogJob};
use crate::log::disk::DiskLog;
use crate::log::files::Files;
use crate::log::{GROUP_BYTES_MAX, LogOp, ReadError};

/// The maximum size of a group that merges several steps. A single step may be larger.
const MERGED_BYTES_MAX: usize = GROUP_BYTES_MAX / 4;

const _: () = assert!(
    2 * MERGED_BYTES_MAX as u64 <= LOG_BYTES_MAX_MIN,
    "a log of one segment, however long, has room for what is written next"
);

/// Runs jobs until the queue closes or the log fails.
pub(super) fn run(mut log: DiskLog<impl Files>, jobs: &Jobs<LogJob>, inbox: &Inbox) {
    let mut base = log.epochs().base();
    let mut held_back = None;
    while let Some(job) = held_back.take().or_else(|| jobs.recv().ok()) {
        let done = match job {
            LogJob::Write { ticket, ops } => {
                let (ticket, ops) = merge_writes(ticket, ops, jobs, &mut held_back);
                write(&mut log, &ops).map(|()| Some(ticket))
            }
            LogJob::Shorten { through, keep } => log.shorten(through, keep).map(|()| None),
            LogJob::Purge { revision, through } => log.purge(revision, through).map(|progress| {
                inbox.drive(driver::Input::LogPurged(progress));
                None
            }),
            LogJob::Read { after, bytes_max, then } => {
                let read = log.read(after, bytes_max);
                if let Err(error @ ReadError::Damaged { .. }) = &read {
                    inbox.put(Input::Failed(Error::Reopen(error.to_string())));
                }
                // A lagging node may request entries that were just dropped. It then gets a snapshot instead.
                if let Err(error) = &read
                    && !matches!(error, ReadError::Dropped(_))
                {
                    tracing::error!(%error, "the log cannot be read");
                }
                inbox.drive(driver::Input::LogRead { then, batch: read.ok() });
                continue;
            }
        };
        let persisted = match done {
            Ok(persisted) => persisted,
            Err(why) => {
                return inbox.put(Input::Failed(Error::Failed(format!(
                    "the log cannot be written: {why}; free some disk space or replace the disk, \
                     then restart the node"
                ))));
            }
        };
        let was = mem::replace(&mut base, log.epochs().base());
        let dropped = (base != was).then_some(base);
        inbox.drive(driver::Input::LogChanged { persisted, dropped, bytes: log.bytes() });
    }
}

fn write(log: &mut DiskLog<impl Files>, ops: &[LogOp]) -> io::Result<()> {
    let span = tracing::debug_span!(parent: None, "fsync", ops = ops.len());
    log.write(ops)?;
    drop(span);
    let mut appends = ops.iter().filter_map(|op| match op {
        LogOp::Append { prev, last, .. } => Some((prev, last)),
        _ => None,
    });
    if let Some((prev, first)) = appends.next() {
        let entry_id = appends.last().map_or(first, |(_, last)| last);
        tracing::debug!(%prev, version = %entry_id, "fsync");
    }
    Ok(())
}

/// Merges the queued writes into one group, up to the group's size limit. The first job that cannot be merged is stored
/// in `held_back`.
fn merge_writes(
    mut ticket: Ticket,
    mut ops: Vec<LogOp>,
    jobs: &Jobs<LogJob>,
    held_back: &mut Option<LogJob>,
) -> (Ticket, Vec<LogOp>) {
    let mut bytes = size(&ops);
    while let Ok(job) = jobs.try_recv() {
        match job {
            LogJob::Write { ticket: next, ops: more }
                if bytes + size(&more) <= MERGED_BYTES_MAX =>
            {
                bytes += size(&more);
                ticket = next;
                ops.extend(more);
            }
            other => {
                *held_back = Some(other);
                break;
            }
        }
    }
    (ticket, ops)
}

fn size(ops: &[LogOp]) -> usize {
    ops.iter()
        .map(|op| match op {
            LogOp::Append { batch, .. } => batch.len() + 64,
            _ => 64,
        })
        .sum()
}
