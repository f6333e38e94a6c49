//! The requests of one connection that have not been answered. They determine which responses the peer may send.

use std::collections::BTreeMap;
use std::task::Context;

use super::{CallError, ResponseSender};
use crate::wire::CONFIRMED_BYTES_MIN;
use crate::wire::frame::{self, FRAME_BYTES_MAX, FrameError, Head};

pub(super) struct InFlight<Resp> {
    /// The callers by call id, each with the maximum length of its response.
    callers: BTreeMap<u64, (ResponseSender<Resp>, usize)>,
    /// The number of abandoned requests that are no longer in `callers`. Each may still get one response, which is
    /// skipped.
    late: usize,
    late_bytes_max: usize,
    /// The bytes of requests whose arrival the peer may still confirm.
    unconfirmed_bytes: usize,
}

impl<Resp> InFlight<Resp> {
    pub(super) fn new() -> Self {
        Self { callers: BTreeMap::new(), late: 0, late_bytes_max: 0, unconfirmed_bytes: 0 }
    }

    pub(super) fn len(&self) -> usize {
        self.callers.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.callers.is_empty()
    }

    pub(super) fn insert(
        &mut self,
        id: u64,
        caller: ResponseSender<Resp>,
        request_bytes: usize,
        response_bytes_max: usize,
    ) {
        self.unconfirmed_bytes = self.unconfirmed_bytes.saturating_add(request_bytes);
        self.callers.insert(id, (caller, response_bytes_max));
    }

    /// Returns the length limit for the response that starts with `bytes`. Fails if nobody has asked for it.
    pub(super) fn length_max(&self, bytes: &[u8]) -> Result<usize, FrameError> {
        let Some(head) = Head::of(bytes) else {
            let is_malformed = bytes.len() >= frame::REPLY_HEAD_BYTES_MAX;
            return if is_malformed { Err(Self::unrequested()) } else { Ok(FRAME_BYTES_MAX) };
        };
        match self.callers.get(&head.id) {
            _ if head.is_arriving() => Ok(frame::REPLY_HEAD_BYTES_MAX),
            Some((_, bytes_max)) => Ok(*bytes_max),
            None if self.late > 0 => Ok(self.late_bytes_max),
            None => Err(Self::unrequested()),
        }
    }

    /// Removes and returns the caller of a complete response. Returns `None` for a late response, and for the confirmation of
    /// a part of a request.
    pub(super) fn take(
        &mut self,
        head: Option<Head>,
    ) -> Result<Option<ResponseSender<Resp>>, FrameError> {
        let head = head.ok_or_else(Self::unrequested)?;
        if head.is_arriving() {
            let left = self.unconfirmed_bytes.checked_sub(CONFIRMED_BYTES_MIN);
            self.unconfirmed_bytes = left.ok_or_else(Self::unrequested)?;
            return Ok(None);
        }
        let caller = self.callers.remove(&head.id).map(|(caller, _)| caller);
        if caller.is_none() {
            self.late = self.late.checked_sub(1).ok_or_else(Self::unrequested)?;
            self.late_bytes_max = if self.late == 0 { 0 } else { self.late_bytes_max };
        }
        Ok(caller)
    }

    fn unrequested() -> FrameError {
        FrameError::bad("it is not a response to any request")
    }

    /// Removes the oldest abandoned calls, so that calls that the peer never answers do not use up the in-flight limit.
    /// Later ones stay, because the acceptor still counts them towards its own limit.
    pub(super) fn forget_abandoned(&mut self) {
        while let Some(oldest) = self.callers.first_entry()
            && oldest.get().0.is_closed()
        {
            self.late += 1;
            self.late_bytes_max = self.late_bytes_max.max(oldest.remove().1);
        }
    }

    /// Returns whether a caller is still waiting. If so, the task is woken when that caller gives up.
    pub(super) fn poll_has_caller(&mut self, cx: &mut Context<'_>) -> bool {
        // Polling the closed ones too could use up the task's cooperative budget in every turn.
        let mut open = self.callers.values_mut().filter(|(caller, _)| !caller.is_closed());
        open.any(|(caller, _)| caller.poll_closed(cx).is_pending())
    }

    /// Ends all calls. Without an error, the callers learn only that the connection was closed.
    pub(super) fn end_all(&mut self, error: Option<&CallError>) {
        for (caller, _) in std::mem::take(&mut self.callers).into_values() {
            if let Some(error) = error {
                // Fails if the caller has stopped waiting.
                let _ = caller.send(Err(error.clone()));
            }
        }
    }
}
