//! The client state that leases, locks, cursors and transactions keep for their own requests.

use std::time::Duration;

use crate::router::{ChangeOptions, ReadOptions, Router};

/// A router, and the timeout of each request.
#[derive(Clone, Debug)]
pub(crate) struct Requester {
    pub(crate) router: Router,
    pub(crate) timeout: Duration,
}

impl Requester {
    pub(crate) fn change_options(&self) -> ChangeOptions {
        ChangeOptions::default().timeout(self.timeout)
    }

    /// Returns the options for a linearizable read.
    pub(crate) fn read_options(&self) -> ReadOptions {
        ReadOptions::default().timeout(self.timeout)
    }
}
