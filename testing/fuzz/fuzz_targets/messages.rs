//! Fuzzes frames with the requests and responses of every service, including the vector clocks (stamps) that tracing
//! adds to them.
//!
//! An accepted message and its stamp must survive an encoding round trip. An incomplete frame must make the decoder
//! wait for more bytes. Memory use must be proportional to the frame's size, and every message must fit on one line of
//! a trace.

#![no_main]

use std::fmt::Debug;

use bytes::BytesMut;
use libfuzzer_sys::fuzz_target;
use quorate_fuzz::{checksums, choose};
use quorate_heap_meter as heap;
use quorate_protocol::rpc::appoint::{AppointeeRequest, AppointeeResponse};
use quorate_protocol::rpc::bulk::{BulkRequest, BulkResponse};
use quorate_protocol::rpc::heartbeat::{HeartbeatRequest, HeartbeatResponse};
use quorate_protocol::rpc::kv::{KvRequest, KvResponse};
use quorate_protocol::rpc::registry::{RegistryRequest, RegistryResponse};
use quorate_protocol::rpc::replica::{ReplicaRequest, ReplicaResponse};
use quorate_protocol::rpc::source::{SourceRequest, SourceResponse};
use quorate_traces::record::EVENT_BYTES_MAX;
use quorate_traces::{Fields, Stamp};
use quorate_transport::FrameError;
use quorate_transport::wire::frame;
use quorate_transport::wire::trace_context::LoggedMessage;
use quorate_transport::wire::{Call, Reply, Wire};
use serde::Serialize;
use serde::de::DeserializeOwned;

#[global_allocator]
static HEAP: heap::Counting = heap::Counting;

/// The maximum number of heap bytes per byte of a frame. A one-byte list element can decode to a large struct, and a
/// list is in memory twice while it grows.
const HEAP_FACTOR_MAX: usize = 512;

/// The number of bytes that a decoder may preallocate for a list with a large declared length.
const HEAP_BYTES_FREE: usize = 4 << 20;

fn decode<M: Wire>(buffer: &mut BytesMut) -> Result<Result<(M, Option<Stamp>), usize>, FrameError> {
    let bytes = buffer.len();
    let mut stamp = None;
    let (decoded, peak_bytes) = heap::measured(|| frame::decode::<M>(buffer, Some(&mut stamp)));
    let bytes_max = HEAP_BYTES_FREE + bytes * HEAP_FACTOR_MAX;
    assert!(peak_bytes <= bytes_max, "{bytes} bytes took {peak_bytes}");
    Ok(decoded?.map(|message| (message, stamp)))
}

fn encode(message: &impl Wire, stamp: Option<&Stamp>) -> BytesMut {
    let mut frame = BytesMut::new();
    frame::encode(message, stamp, &mut frame).expect("it came in a frame");
    frame
}

/// Checks that a message is traced as a single line of limited length.
fn check_trace_line(message: &impl Wire) {
    let Some(logged) = message.logged() else { return };
    let mut line = Vec::new();
    let mut out = Fields::new(&mut line);
    match logged {
        LoggedMessage::Request { body, .. } | LoggedMessage::Reply { body: Ok(body), .. } => {
            body.write_fields(&mut out);
        }
        LoggedMessage::Reply { body: Err(why), .. } => {
            out.field("failed", why);
        }
    }
    assert!(!line.contains(&b'\n') && line.len() < 2 * EVENT_BYTES_MAX);
}

fn check<M: Wire>(bytes: &[u8]) {
    let mut buffer = BytesMut::from(bytes);
    match decode::<M>(&mut buffer) {
        Err(_) => {}
        Ok(Err(missing)) => {
            assert!(missing > 0, "an incomplete frame needs more bytes");
            assert_eq!(buffer, bytes, "an incomplete frame stays in the buffer");
        }
        Ok(Ok((message, stamp))) => {
            let whole = bytes.len() - buffer.len();
            for cut in [0, 3, 4, whole / 2, whole - 1] {
                let short =
                    frame::decode::<M>(&mut BytesMut::from(&bytes[..cut.min(whole - 1)]), None);
                assert!(matches!(short, Ok(Err(_))), "cut to {cut} of {whole} bytes");
            }
            check_trace_line(&message);
            let once = encode(&message, stamp.as_ref());
            assert!(once.len() <= whole, "longer than the input");
            let mut left = once.clone();
            let (again, same) =
                decode::<M>(&mut left).expect("valid").unwrap_or_else(|_| panic!("complete"));
            assert!(left.is_empty());
            assert_eq!(same, stamp);
            assert_eq!(encode(&again, same.as_ref()), once);
        }
    }
}

fn check_plain<M: Serialize + DeserializeOwned + Debug + PartialEq>(bytes: &[u8]) {
    if let Ok((found, rest)) = postcard::take_from_bytes::<M>(bytes) {
        let again = postcard::to_vec(&found).expect("into memory");
        assert_eq!(postcard::from_bytes::<M>(&again).expect("our own"), found);
        assert!(again.len() <= bytes.len() - rest.len());
    }
}

fuzz_target!(|data: &[u8]| {
    let Some((choice, rest)) = choose(data) else { return };
    let frame = if choice & 0x80 == 0 { rest.to_vec() } else { checksums::frame(rest) };
    match choice & 0x7f {
        0 => check::<Call<RegistryRequest>>(&frame),
        1 => check::<Reply<RegistryResponse>>(&frame),
        2 => check::<Call<AppointeeRequest>>(&frame),
        3 => check::<Reply<AppointeeResponse>>(&frame),
        4 => check::<Call<ReplicaRequest>>(&frame),
        5 => check::<Reply<ReplicaResponse>>(&frame),
        6 => check::<Call<BulkRequest>>(&frame),
        7 => check::<Reply<BulkResponse>>(&frame),
        8 => check::<Call<HeartbeatRequest>>(&frame),
        9 => check::<Reply<HeartbeatResponse>>(&frame),
        10 => check::<Call<KvRequest>>(&frame),
        11 => check::<Reply<KvResponse>>(&frame),
        12 => check_plain::<Stamp>(rest),
        13 => check::<Call<SourceRequest>>(&frame),
        14 => check::<Reply<SourceResponse>>(&frame),
        _ => {}
    }
});
