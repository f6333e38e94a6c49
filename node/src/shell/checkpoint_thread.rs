//! The checkpoint thread, which writes checkpoints and loads the snapshots that are transferred from another node.

use std::path::Path;
use std::sync::mpsc::RecvTimeoutError;
use std::thread;
use std::time::{Duration, Instant};

use quorate_protocol::ids::DiskId;

use super::Error;
use super::inbox::{Inbox, Input};
use super::job_thread::Jobs;
use crate::checkpoint::{self, Replaced, Writer};
use crate::driver::{CheckpointReply, CheckpointStep};

/// After writing a part of the local state, the thread pauses for this multiple of the write's duration, unless the
/// checkpoint is urgent. The pause leaves the disk to the log.
const PAUSE_FACTOR: u32 = 3;

/// The maximum length of a pause. Without this limit, a temporary disk stall would cause a very long pause afterwards.
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Performs checkpoint steps until the queue closes. An unfinished checkpoint is abandoned.
pub(super) fn run<D>(
    steps: &Jobs<(u64, CheckpointStep)>,
    dir: &Path,
    disk_id: DiskId,
    inbox: &Inbox<D>,
    reply: fn(u64, CheckpointReply) -> D,
) {
    let mut writer: Option<Writer> = None;
    let mut replaced = None;
    let more = |()| CheckpointReply::More;
    while let Some((number, step)) = next_step(steps, replaced.take()) {
        // If there is no writer, the checkpoint has failed. Ignore the parts that were still queued.
        let result = match step {
            CheckpointStep::Begin => {
                Writer::begin(dir, disk_id).map(|begun| writer = Some(begun)).map(more)
            }
            CheckpointStep::Part { part, urgent } => {
                let begun = Instant::now();
                let written = writer.as_mut().map_or(Ok(()), |writer| writer.write_part(&part));
                if !urgent {
                    thread::sleep(pause(begun));
                }
                written.map(more)
            }
            CheckpointStep::Copied(parts) => {
                writer.as_mut().map_or(Ok(()), |writer| writer.write_copied(&parts)).map(more)
            }
            CheckpointStep::End(at) => {
                let Some(writer) = writer.take() else { continue };
                writer.end().map(|(copied, old)| {
                    replaced = old;
                    CheckpointReply::Done { at, copied: copied.map(Box::new) }
                })
            }
            CheckpointStep::GiveUp => {
                writer = None;
                continue;
            }
            CheckpointStep::Discard => {
                if let Err(error) = checkpoint::set_aside(dir) {
                    inbox.put(Input::Failed(Error::Failed(format!(
                        "cannot move a damaged checkpoint aside ({error}); move it yourself, then \
                         restart the node"
                    ))));
                }
                continue;
            }
        };
        let outcome = result.unwrap_or_else(|error| {
            writer = None;
            CheckpointReply::Failed(error.to_string())
        });
        inbox.drive(reply(number, outcome));
    }
}

/// Waits for the next step, and meanwhile frees the old checkpoint file incrementally. When a step arrives, the rest of
/// the file is freed at once, because the step may need the disk space.
fn next_step<T>(steps: &Jobs<T>, mut replaced: Option<Replaced>) -> Option<T> {
    while let Some(rest) = replaced {
        let begun = Instant::now();
        replaced = rest.shrink();
        match steps.recv_timeout(pause(begun)) {
            Err(RecvTimeoutError::Timeout) => {}
            received => return received.ok(),
        }
    }
    steps.recv().ok()
}

/// Returns how long to leave the disk idle after work that started at `begun`.
fn pause(begun: Instant) -> Duration {
    (begun.elapsed() * PAUSE_FACTOR).min(PAUSE_MAX)
}
