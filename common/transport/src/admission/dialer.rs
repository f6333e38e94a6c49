//! The resources of one connection to a port that speaks Quorate's own protocol.
//!
//! These ports do not refuse a request that has no room. They stop reading, which makes the dialer wait. Each
//! connection's budgets are parts of its account's, so one greedy or frozen program leaves room for the others.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use quorate_protocol::access::Principal;
use tokio::time::{Sleep, sleep};

use super::account::Account;
use super::audit::Origin;
use super::budget::{Budget, Held};
use super::limits::{
    CONNECTION_BYTES_MAX, CONNECTION_CALLS_MIN, CROWDED_CALLS_MIN, CROWDED_FACTOR, SHORT_BYTES_MAX,
    limits,
};
use super::table::{Full, LoginCount, Rivals, Slot};

/// The interval at which a connection without room looks again. Its own responses wake it earlier.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The default is a machine, whose connection has budgets of its own and is never evicted.
#[derive(Debug)]
pub(crate) struct Dialer {
    pub(crate) origin: Origin,
    pub(crate) slot: Option<Slot>,
    /// A client that has found the pool full, and still has the place of its handshake.
    pub(crate) unplaced: Option<Principal>,
    /// A machine's part of the limit on such connections.
    pub(crate) machine_slot: Option<Held>,
    pub(crate) account: Option<Arc<Account>>,
    /// The other connections of the account, if the client is unauthenticated.
    pub(crate) rivals: Option<Rivals>,
    requests: Arc<Budget>,
    pub(crate) responses: Arc<Budget>,
    /// The least that a request is charged.
    call_bytes: usize,
    timer: Option<Pin<Box<Sleep>>>,
}

impl Default for Dialer {
    fn default() -> Self {
        Self {
            origin: Origin::default(),
            slot: None,
            unplaced: None,
            machine_slot: None,
            account: None,
            rivals: None,
            requests: Arc::new(Budget::new(CONNECTION_BYTES_MAX)),
            responses: Arc::new(Budget::new(CONNECTION_BYTES_MAX)),
            call_bytes: SHORT_BYTES_MAX,
            timer: None,
        }
    }
}

impl Dialer {
    /// Makes this the connection of a client.
    pub(crate) fn charged_to(self, account: Arc<Account>, call_bytes: usize) -> Self {
        let requests = account.requests.part(CONNECTION_BYTES_MAX);
        let responses = account.responses.part(CONNECTION_BYTES_MAX);
        Self { account: Some(account), requests, responses, call_bytes, ..self }
    }

    /// Returns `Ready` when the next request may be read.
    pub(crate) fn poll_room(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        while !self.requests.has_room()
            && self.requests.held() >= self.calls_min() * self.call_bytes
        {
            ready!(self.poll_pause(cx));
        }
        Poll::Ready(())
    }

    fn calls_min(&self) -> usize {
        let held = self.account.as_ref().map_or(0, |it| it.requests.held());
        if held < CROWDED_FACTOR * limits().user_bytes {
            CONNECTION_CALLS_MIN
        } else {
            CROWDED_CALLS_MIN
        }
    }

    /// Fails if the pool still has no place for the client, and its next request cannot do without one.
    pub(crate) fn check_place(&mut self, is_urgent: bool) -> Result<(), Full> {
        let Some((slot, who)) = self.slot.as_ref().zip(self.unplaced.as_ref()) else {
            return Ok(());
        };
        if slot.admit(who, is_urgent)? != LoginCount::Unplaced {
            self.unplaced = None;
        }
        Ok(())
    }

    /// Reserves memory for a long frame before it is read.
    pub(crate) fn poll_hold_frame(&mut self, cx: &mut Context<'_>, bytes: usize) -> Poll<Held> {
        loop {
            match self.requests.try_hold(bytes) {
                Some(held) => return Poll::Ready(held),
                None => ready!(self.poll_pause(cx)),
            }
        }
    }

    /// Charges a request that has been read.
    pub(crate) fn hold_request(&self, bytes: usize) -> Held {
        self.requests.hold(bytes.max(self.call_bytes))
    }

    fn poll_pause(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        ready!(self.timer.get_or_insert_with(|| Box::pin(sleep(POLL_INTERVAL))).as_mut().poll(cx));
        self.timer = None;
        Poll::Ready(())
    }
}
