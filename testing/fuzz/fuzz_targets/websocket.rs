//! Fuzzes the WebSocket upgrade request and WebSocket frames. The result must not depend on where the bytes are split.

#![no_main]

// The module is private to the gateway's shell.
#[allow(dead_code, reason = "only the part that reads is fuzzed")]
#[path = "../../../layers/mqtt/src/shell/websocket.rs"]
mod websocket;

use bytes::{Bytes, BytesMut};
use libfuzzer_sys::fuzz_target;
use quorate_fuzz::choose;
use quorate_transport::listen::browser::Hosts;

use self::websocket::Frames;

/// Returns the payload of the frames, the last pong, and whether the connection stays open.
fn unwrap(bytes: &[u8], piece_bytes: usize) -> (BytesMut, Option<Bytes>, bool) {
    let mut frames = Frames::default();
    let mut packets = BytesMut::new();
    for piece in bytes.chunks(piece_bytes) {
        frames.raw.extend_from_slice(piece);
        if frames.unwrap_into(&mut packets).is_err() {
            return (packets, frames.pong, false);
        }
        assert!(frames.raw.len() < 14 + 125, "at most an unfinished control frame is kept");
    }
    (packets, frames.pong, true)
}

fuzz_target!(|data: &[u8]| {
    let Some((cut, mut bytes)) = choose(data) else { return };
    let hosts = Hosts { names: Vec::new(), is_loopback: cut % 2 == 0, has_tls: false };
    if let Ok(Some(upgrade)) = websocket::upgrade(bytes, &hosts) {
        let end = upgrade.response.find("\r\n\r\n");
        assert_eq!(end, Some(upgrade.response.len() - 4), "the response is only a head");
        bytes = &bytes[upgrade.request_bytes..];
    }
    assert_eq!(unwrap(bytes, usize::from(cut) + 1), unwrap(bytes, usize::MAX));
});
