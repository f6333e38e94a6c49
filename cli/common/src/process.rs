//! The runtime and the limits of this process.

use super::exit::Failure;

/// Runs `work` on this thread.
pub fn block_on<T>(work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(Failure::cannot("start"))?.block_on(work)
}

/// Raises the soft limit of open files to the hard limit, because each connection needs one.
pub fn raise_open_files() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    // If this fails, the connections above the limit fail with an error.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
}
