//! Issues tokens, which identify changes and tell the cluster which results it must keep for retries.

use std::collections::BTreeSet;

use quorate_protocol::entry::Token;
use quorate_protocol::ids::{ClientId, Index, RequestNumber};

/// The maximum distance between the numbers of open requests. Older requests are closed automatically. Otherwise, one
/// request that stays open would make the cluster keep all later results.
const OPEN_MAX: u64 = 16_384;

/// Issues tokens. The `done` field of each token tells the cluster which older results it can discard.
#[derive(Debug)]
pub(super) struct Tokens {
    client: ClientId,
    last: u64,
    /// The requests whose answers may still be needed.
    open: BTreeSet<u64>,
}

impl Tokens {
    pub(super) fn new(client: ClientId) -> Self {
        Self { client, last: 0, open: BTreeSet::new() }
    }

    /// Opens the next request and returns its token. `start_index` is the latest index known to be committed.
    pub(super) fn issue(&mut self, start_index: Index) -> Token {
        self.last += 1;
        let request = self.last;
        self.open.insert(request);
        while self.open.first().is_some_and(|first| first + OPEN_MAX <= request) {
            self.open.pop_first();
        }
        let done = RequestNumber(*self.open.first().expect("this request is open"));
        Token { client: self.client, request: RequestNumber(request), done, start_index }
    }

    /// Closes a request whose result is no longer needed.
    pub(super) fn close(&mut self, token: Token) {
        assert_eq!(token.client, self.client, "only own tokens are closed");
        self.open.remove(&token.request.0);
    }
}
