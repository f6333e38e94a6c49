//! The simulated checkpoint thread of a node or an observer. The node or observer itself manages the disk.

use std::collections::VecDeque;

use quorate_node::driver::{CheckpointReply, CheckpointStep};
use quorate_protocol::entry_id::EntryId;
use quorate_store::{Loading, Store};

/// The queued steps, and the unfinished checkpoint.
#[derive(Default)]
pub(crate) struct Saver {
    pub(crate) steps: VecDeque<(u64, CheckpointStep)>,
    partial: Option<Partial>,
}

#[derive(Default)]
struct Partial {
    bytes: Vec<u8>,
    copied: Option<Loading>,
}

/// The action that the node or observer must take after a step.
pub(crate) enum Stepped {
    Nothing,
    Reply(CheckpointReply),
    /// Replace the checkpoint, and reply with `Done`.
    Complete {
        bytes: Vec<u8>,
        at: EntryId,
        copied: Option<Box<Store>>,
    },
    Discard,
}

impl Saver {
    /// Runs the next step, if there is one. If `fails` is set, the step fails with a disk error.
    pub(crate) fn step(&mut self, fails: bool) -> Option<(u64, Stepped)> {
        let (number, step) = self.steps.pop_front()?;
        let stepped = match step {
            CheckpointStep::GiveUp => {
                self.partial = None;
                Ok(Stepped::Nothing)
            }
            _ if fails => Err("no space left".to_owned()),
            step => self.write(step),
        };
        let failed = |why| {
            self.partial = None;
            Stepped::Reply(CheckpointReply::Failed(why))
        };
        Some((number, stepped.unwrap_or_else(failed)))
    }

    fn write(&mut self, step: CheckpointStep) -> Result<Stepped, String> {
        match (step, &mut self.partial) {
            (CheckpointStep::Begin, partial) => *partial = Some(Partial::default()),
            (CheckpointStep::Part { part, .. }, Some(partial)) => part.encode(&mut partial.bytes),
            (CheckpointStep::Copied(parts), Some(partial)) => {
                partial.bytes.extend_from_slice(&parts);
                let loading = partial.copied.get_or_insert_default();
                loading.take(&parts).map_err(|why| why.to_string())?;
            }
            (CheckpointStep::End(at), partial) => {
                let Some(Partial { bytes, copied }) = partial.take() else {
                    return Ok(Stepped::Nothing);
                };
                let copied = copied.map(Loading::finish).transpose();
                let copied = copied.map_err(|why| why.to_string())?.map(Box::new);
                return Ok(Stepped::Complete { bytes, at, copied });
            }
            (CheckpointStep::Discard, _) => return Ok(Stepped::Discard),
            // The checkpoint has already failed, and this part was still in flight.
            _ => {}
        }
        Ok(Stepped::Reply(CheckpointReply::More))
    }
}
