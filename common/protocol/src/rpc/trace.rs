//! The call with which `quorate trace record` fetches the trace of a running process.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The maximum size of the events, and of the spans, in one reply.
pub const CHUNK_BYTES: usize = 512 << 10;

/// Asks for the next part of a trace. The first call starts the recording. Any call can be repeated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TraceFetch {
    /// The caller's number for this recording.
    pub id: u64,
    /// The name of the process in vector clocks.
    pub host: String,
    /// The bytes of events, and of spans, that the caller has.
    pub offsets: [u64; 2],
    pub stops: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TraceReply {
    /// The events, and the spans, that follow the offsets.
    Chunks { chunks: [Bytes; 2], is_recording: bool },
    /// The recording has stopped, and the caller has all of it.
    Ended,
    /// The process has restarted, or has given up on the caller.
    Gone,
    /// The caller should ask again.
    Later,
    /// The process does not record for this caller.
    Refused(String),
}
