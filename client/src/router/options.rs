//! Options of requests.

use std::time::Duration;

use quorate_protocol::ids::Revision;
use quorate_protocol::rpc::kv::Level;

use crate::time::DEFAULT_TIMEOUT;
use crate::token::Token;

/// The options of a read.
///
/// ```
/// use std::time::Duration;
/// use quorate_client::router::{Level, ReadOptions};
///
/// let options = ReadOptions::default().level(Level::Stale).timeout(Duration::from_secs(1));
/// ```
#[derive(Clone, Copy, Debug)]
pub struct ReadOptions {
    pub(crate) level: Level,
    pub(crate) nearby: bool,
    pub(crate) at_least: Revision,
    pub(crate) max_age: Option<Duration>,
    pub(crate) timeout: Duration,
}

impl Default for ReadOptions {
    fn default() -> Self {
        Self {
            level: Level::Linearizable,
            nearby: false,
            at_least: Revision(0),
            max_age: None,
            timeout: DEFAULT_TIMEOUT,
        }
    }
}

impl ReadOptions {
    /// Sets the consistency of the read.
    #[must_use]
    pub fn level(mut self, level: Level) -> Self {
        self.level = level;
        self
    }

    /// Lets any node answer a linearizable read, so that read throughput grows with the number of nodes. By default, the
    /// coordinator answers.
    #[must_use]
    pub fn nearby(mut self, nearby: bool) -> Self {
        self.nearby = nearby;
        self
    }

    /// Waits until the answering node has reached this revision. Pass the revision of your last write or read, so that
    /// stale reads never go back in time. In a sharded cluster, the revision must come from the shard that owns the
    /// keys.
    #[must_use]
    pub fn at_least(mut self, revision: Revision) -> Self {
        self.at_least = revision;
        self
    }

    /// Accepts a stale read only if it includes every write that was acknowledged at least this long before the call. If
    /// no responding node can guarantee that, the read fails immediately with
    /// [`Error::Unavailable`](crate::Error::Unavailable). A linearizable read meets any bound.
    #[must_use]
    pub fn max_age(mut self, max_age: impl Into<Option<Duration>>) -> Self {
        self.max_age = max_age.into();
        self
    }

    /// Sets the timeout, including all retries.
    #[must_use]
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Returns the timeout.
    #[must_use]
    pub fn time_limit(&self) -> Duration {
        self.timeout
    }
}

/// The options of a write or a delete.
///
/// The token identifies the request across all its retries. By default, the client generates one. To be able to repeat
/// a request after your program restarts, get a token from [`Router::token`](super::Router::token), save it, and pass
/// it here.
#[derive(Clone, Debug)]
pub struct ChangeOptions {
    pub(crate) timeout: Duration,
    pub(crate) token: Option<Token>,
    pub(crate) sent_before: bool,
}

impl Default for ChangeOptions {
    fn default() -> Self {
        Self { timeout: DEFAULT_TIMEOUT, token: None, sent_before: false }
    }
}

impl ChangeOptions {
    /// Sets the timeout, including all retries.
    #[must_use]
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Uses this token for the request. It must be fresh: no request was ever sent with it.
    #[must_use]
    pub fn token(mut self, token: Token) -> Self {
        self.token = Some(token);
        self.sent_before = false;
        self
    }

    /// Repeats the request that was sent with this token. The key and value must be the same. If the request was
    /// already applied, you get the original result and nothing is applied twice.
    ///
    /// An earlier attempt may still be in flight, so a refusal is reported as
    /// [`Error::Unknown`](crate::Error::Unknown).
    #[must_use]
    pub fn again(mut self, token: Token) -> Self {
        self.token = Some(token);
        self.sent_before = true;
        self
    }
}
