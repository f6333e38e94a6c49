//! Tokens: the ids of requests, and which answers the cluster must keep.

use std::collections::BTreeSet;

use quorate_protocol::entry::Token;
use quorate_protocol::ids::{ClientId, Index, RequestNumber};
use quorate_transport::sync::Mutex;

/// The largest distance between the numbers of open requests. A request further back is no longer open:
/// otherwise one that stays open would make the cluster keep all later answers.
const OPEN_MAX: u64 = 16_384;

/// Issues tokens. Each token's `done` allows the cluster to drop older answers.
#[derive(Debug)]
pub(crate) struct Tokens {
    client: ClientId,
    issued: Mutex<Issued>,
}

#[derive(Debug, Default)]
struct Issued {
    last: u64,
    /// Requests whose answers are still needed.
    open: BTreeSet<u64>,
}

impl Tokens {
    pub(crate) fn new(client: ClientId) -> Self {
        Self { client, issued: Mutex::default() }
    }

    /// Opens the next request and returns its token. `born` is the newest committed index that we know.
    pub(crate) fn mint(&self, born: Index) -> Token {
        let mut issued = self.issued.lock();
        issued.last += 1;
        let request = issued.last;
        issued.open.insert(request);
        while issued.open.first().is_some_and(|first| first + OPEN_MAX <= request) {
            issued.open.pop_first();
        }
        let done = issued.open.first().copied().unwrap_or(request);
        drop(issued);
        Token {
            client: self.client,
            request: RequestNumber(request),
            done: RequestNumber(done),
            born,
        }
    }

    /// Returns a guard that closes the request. [`mint`](Self::mint) has already opened it.
    pub(crate) fn open(&self, token: Token) -> OpenRequest<'_> {
        OpenRequest { tokens: self, request: token.request, keep: false }
    }
}

/// Closes a request when dropped: its answer is no longer needed.
#[derive(Debug)]
pub(crate) struct OpenRequest<'a> {
    tokens: &'a Tokens,
    request: RequestNumber,
    /// Keeps the request open: its outcome is unknown, and the caller may repeat it.
    pub(crate) keep: bool,
}

impl Drop for OpenRequest<'_> {
    fn drop(&mut self) {
        if !self.keep {
            let mut issued = self.tokens.issued.lock();
            issued.open.remove(&self.request.0);
        }
    }
}
