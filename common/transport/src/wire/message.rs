//! The two messages on a connection after its hello: calls and answers.
//!
//! tarpc has such messages too, but its decoder panics on extreme deadlines, because it adds them to the current time
//! without checking for overflow. Our messages therefore carry the remaining time, and [`serve`](crate::listen::serve) caps it
//! at [`DEADLINE_MS_MAX`].

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::wire::trace_context::{LoggedMessage, Traced};

/// The maximum timeout of a call. Both ends cap longer timeouts at this value.
pub const DEADLINE_MS_MAX: u32 = 60_000;

/// The least progress of a request that a [`Reply::Arriving`] confirms.
pub(crate) const CONFIRMED_BYTES_MIN: usize = 1 << 10;

/// A message from the dialer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Call<B> {
    /// A request. The acceptor answers it exactly once.
    Request {
        /// The id of the call on its connection.
        id: u64,
        /// The remaining time that the caller will wait.
        deadline_ms: u32,
        /// The request.
        body: B,
    },
}

/// A message from the acceptor.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply<B> {
    /// The answer.
    Done {
        /// The id of the call.
        id: u64,
        /// The answer.
        body: B,
    },
    /// There will be no answer. The request may have been executed.
    Failed {
        /// The id of the call.
        id: u64,
        /// The reason.
        detail: String,
    },
    /// Another part of a slow request has arrived. The answer follows later.
    Arriving {
        /// The id of the call.
        id: u64,
    },
}

/// A message that a connection carries.
pub trait Wire: Serialize + DeserializeOwned {
    /// Returns the message as it appears in traces, or `None` if it is not traced.
    fn logged(&self) -> Option<LoggedMessage<'_>>;
}

impl<B: Serialize + DeserializeOwned + Traced> Wire for Call<B> {
    fn logged(&self) -> Option<LoggedMessage<'_>> {
        let Self::Request { id, body, .. } = self;
        Some(LoggedMessage::Request { id: *id, body })
    }
}

impl<B: Serialize + DeserializeOwned + Traced> Wire for Reply<B> {
    fn logged(&self) -> Option<LoggedMessage<'_>> {
        Some(match self {
            Self::Done { id, body } => LoggedMessage::Reply { id: *id, body: Ok(body) },
            Self::Failed { id, detail, .. } => LoggedMessage::Reply { id: *id, body: Err(detail) },
            Self::Arriving { .. } => return None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Traced for u32 {}
    impl Traced for bytes::Bytes {}

    fn check<M: Wire + std::fmt::Debug + PartialEq>(message: &M, bytes: &[u8]) {
        assert_eq!(postcard::to_vec(message).unwrap(), bytes);
        assert_eq!(postcard::from_bytes::<M>(bytes).unwrap(), *message);
    }

    /// The encoding must not change, because consecutive releases talk to each other.
    #[test]
    fn messages_have_the_same_bytes_in_all_versions() {
        check(&Call::Request { id: 300, deadline_ms: 1_000, body: 7_u32 }, &[0, 172, 2, 232, 7, 7]);
        check(&Reply::Done { id: 3, body: 7_u32 }, &[0, 3, 7]);
        let failed = Reply::<u32>::Failed { id: 3, detail: "no".to_owned() };
        check(&failed, &[1, 3, 2, b'n', b'o']);
        check(&Reply::<u32>::Arriving { id: 3 }, &[2, 3]);
    }
}
