//! Opens the contents of a data directory: the newest checkpoint and the log.

use std::panic::resume_unwind;
use std::path::PathBuf;
use std::thread;

use quorate_store::Store;

use super::directory::{DataDirectory, DirectoryError};
use crate::checkpoint;
use crate::core::replica::Recovered;
use crate::log::disk::{DiskLog, DiskOptions};
use crate::log::error::OpenError;
use crate::log::files::RealFiles;

/// The reason why the data cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum OpenFailed {
    /// The directory cannot be used.
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    /// The log or the checkpoint cannot be opened.
    #[error(transparent)]
    Files(#[from] OpenError),
    /// The directory was opened and then could not be written.
    #[error("{dir} cannot be written: {source}; check permissions and free space")]
    Write { dir: PathBuf, source: std::io::Error },
}

/// A node's data, ready to run.
pub(super) struct Opened {
    pub(super) directory: DataDirectory,
    pub(super) log: DiskLog<RealFiles>,
    pub(super) state: Store,
    pub(super) found: Recovered,
}

/// Returns the state from the newest checkpoint, or an empty state if the checkpoint is missing or corrupt. `outlook`
/// tells the operator the consequences of corruption.
pub(super) fn load_checkpoint(
    directory: &DataDirectory,
    outlook: &str,
) -> Result<Store, OpenFailed> {
    let dir = directory.path();
    match checkpoint::load(dir, directory.disk_id) {
        Ok(state) => Ok(state.unwrap_or_default()),
        Err(error @ OpenError::Damaged { .. }) => {
            let failed = |source| OpenFailed::Write { dir: dir.to_owned(), source };
            let kept = checkpoint::set_aside(dir).map_err(failed)?;
            tracing::error!(%error, ?kept, "moved the damaged checkpoint aside; {outlook}");
            Ok(Store::new())
        }
        Err(error) => Err(error.into()),
    }
}

/// Opens the checkpoint and the log in a data directory, on two threads.
pub(super) fn open(directory: DataDirectory, log_segment_bytes: u64) -> Result<Opened, OpenFailed> {
    let disk_id = directory.disk_id;
    let identity = directory.identity;
    let failed = |source| OpenFailed::Write { dir: directory.path().to_owned(), source };
    // Check this first, because opening the log changes its files.
    checkpoint::check_owner(directory.path(), disk_id)?;
    let files = RealFiles::create(&directory.log()).map_err(failed)?;
    let options = DiskOptions {
        disk_id,
        segment_bytes: log_segment_bytes,
        // A node creates its log before it gets an id, so a node with an id must have a log.
        begun: identity.is_some(),
    };
    // The state is built on this thread, because the allocator reuses freed memory only for the thread that allocated it.
    let (state, opened) = thread::scope(|scope| {
        let opening = scope.spawn(|| DiskLog::open(files, options));
        let outlook = "the data will be recovered from the log or from a peer";
        (load_checkpoint(&directory, outlook), opening.join())
    });
    let state = state?;
    let (mut log, report) = opened.unwrap_or_else(|panic| resume_unwind(panic))?;
    if report.torn_bytes > 0 {
        tracing::warn!(
            bytes = report.torn_bytes,
            "discarded an incomplete write at the end of the log"
        );
    }
    if let Some(rot) = &report.rot {
        tracing::error!(
            %rot,
            kept = ?report.set_aside,
            "the log lost acknowledged data; this node does not count towards a quorum until it has copied \
             the data from its peers"
        );
    }
    let found = checkpoint::reconcile_log(&mut log, &state).map_err(failed)?;
    match log.epochs().last().index.0 {
        0 => tracing::info!("the data directory has no entries yet"),
        last => tracing::info!("opened the data directory, whose log ends at entry {last}"),
    }
    Ok(Opened { directory, log, state, found })
}

#[cfg(test)]
mod tests;
