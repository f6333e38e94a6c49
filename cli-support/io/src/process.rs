//! The async runtime and the resource limits of this process.

use std::pin::{Pin, pin};

pub use quorate_process::raise_open_files;

use super::exit::Failure;

/// Runs `work` on this thread.
pub fn block_on<T>(work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    // With `dyn`, the runtime is not compiled again for each command.
    let work: Pin<&mut dyn Future<Output = _>> = pin!(work);
    runtime.map_err(Failure::cannot("start the async runtime"))?.block_on(work)
}
