//! MQTT over WebSocket (RFC 6455): the upgrade, and the frames.
//!
//! MQTT does not depend on frame boundaries, so this module extracts the payload bytes as they arrive. A WebSocket
//! library would buffer each complete frame. An unauthenticated client could then hold as much memory as the largest
//! packet that a user can send.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use quorate_transport::listen::browser::{self, Hosts};

/// The maximum size of the upgrade request.
pub(super) const REQUEST_BYTES_MAX: usize = 8 << 10;

const HEADERS_MAX: usize = 64;

/// The constant that RFC 6455 appends to the client's key to compute `Sec-WebSocket-Accept`.
const KEY_SUFFIX: &str = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11";

const LAST: u8 = 0x80;
const MASKED: u8 = 0x80;
const CONTINUATION: u8 = 0;
const BINARY: u8 = 2;
const CLOSE: u8 = 8;
const PING: u8 = 9;
const PONG: u8 = 10;
const CONTROL_BYTES_MAX: u64 = 125;

pub(super) const NOT_HTTP: &str = "HTTP/1.1 400 Bad Request\r\nConnection: close\r\nContent-Type: text/plain\r\n\r\n\
    This port speaks MQTT, also over WebSocket. The dashboard is at the address of --http.\n";

/// An accepted upgrade request.
#[derive(Debug)]
pub(super) struct Upgrade {
    pub(super) request_bytes: usize,
    pub(super) response: String,
    /// Whether the request might come from an arbitrary web page. If so, the device can authenticate only with a
    /// password.
    pub(super) is_foreign: bool,
}

/// A request or a frame is invalid, or the client has closed.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct WebSocketClosed;

/// Parses and answers the upgrade request. Returns `None` if the request is incomplete.
pub(super) fn upgrade(bytes: &[u8], hosts: &Hosts) -> Result<Option<Upgrade>, WebSocketClosed> {
    let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
    let mut request = httparse::Request::new(&mut headers);
    let httparse::Status::Complete(request_bytes) =
        request.parse(bytes).map_err(|_| WebSocketClosed)?
    else {
        return Ok(None);
    };
    let header = |name: &str| {
        let found = request.headers.iter().find(|header| header.name.eq_ignore_ascii_case(name));
        found.map(|header| std::str::from_utf8(header.value).unwrap_or("?"))
    };
    let is_upgrade = header("upgrade").is_some_and(|it| it.eq_ignore_ascii_case("websocket"));
    let key = header("sec-websocket-key").filter(|_| is_upgrade).ok_or(WebSocketClosed)?;
    let digest = ring::digest::digest(
        &ring::digest::SHA1_FOR_LEGACY_USE_ONLY,
        [key, KEY_SUFFIX].concat().as_bytes(),
    );
    let mut offered =
        header("sec-websocket-protocol").unwrap_or_default().split(',').map(str::trim);
    let protocol = offered.find(|it| ["mqtt", "mqttv3.1"].contains(it));
    let response = format!(
        "HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\nSec-WebSocket-Accept: {}\r\n{}\r\n",
        STANDARD.encode(digest),
        protocol.map(|it| format!("Sec-WebSocket-Protocol: {it}\r\n")).unwrap_or_default()
    );
    // A browser always names its page.
    let is_rebound = header("origin").is_some() && hosts.check(header("host")).is_err();
    let is_foreign = is_rebound || browser::is_cross_origin(header("host"), header("origin"));
    Ok(Some(Upgrade { request_bytes, response, is_foreign }))
}

/// Returns the header of a frame with a payload of `length` bytes.
pub(super) fn header(length: usize) -> Bytes {
    let mut header = BytesMut::with_capacity(10);
    header.put_u8(LAST | BINARY);
    match u16::try_from(length) {
        Ok(short @ ..=125) => header.put_u8(short as u8),
        Ok(medium) => {
            header.put_u8(126);
            header.put_u16(medium);
        }
        Err(_) => {
            header.put_u8(127);
            header.put_u64(length as u64);
        }
    }
    header.freeze()
}

/// The frame that ends a connection normally.
pub(super) fn close() -> Bytes {
    Bytes::from_static(&[LAST | CLOSE, 2, 0x03, 0xe8])
}

/// The decoder for a client's frames.
#[derive(Debug, Default)]
pub(super) struct Frames {
    /// The received bytes that have not been unwrapped yet.
    pub(super) raw: BytesMut,
    /// The number of payload bytes remaining in the current frame, and the mask that applies to the next payload bytes.
    left: u64,
    mask: [u8; 4],
    /// The answer to the last ping.
    pub(super) pong: Option<Bytes>,
}

impl Frames {
    /// Appends the contents of the frames in `raw` to `packets`.
    pub(super) fn unwrap_into(&mut self, packets: &mut BytesMut) -> Result<(), WebSocketClosed> {
        loop {
            let count = self.raw.len().min(usize::try_from(self.left).unwrap_or(usize::MAX));
            packets.extend(
                self.raw[..count]
                    .iter()
                    .zip(self.mask.iter().cycle())
                    .map(|(byte, mask)| byte ^ mask),
            );
            self.raw.advance(count);
            self.left -= count as u64;
            self.mask.rotate_left(count % 4);
            if self.left > 0 || self.begin_frame()?.is_none() {
                return Ok(());
            }
        }
    }

    /// Consumes the header of a frame, or a complete control frame. Returns `None` if more bytes are needed.
    fn begin_frame(&mut self) -> Result<Option<()>, WebSocketClosed> {
        let mut rest = &self.raw[..];
        let (Ok(first), Ok(second)) = (rest.try_get_u8(), rest.try_get_u8()) else {
            return Ok(None);
        };
        if second & MASKED == 0 {
            return Err(WebSocketClosed);
        }
        let length = match second & !MASKED {
            126 => rest.try_get_u16().map(u64::from),
            127 => rest.try_get_u64(),
            short => Ok(short.into()),
        };
        let (Ok(length), Ok(mask)) = (length, rest.try_get_u32().map(u32::to_be_bytes)) else {
            return Ok(None);
        };
        match first & !LAST {
            BINARY | CONTINUATION => (self.left, self.mask) = (length, mask),
            kind @ (PING | PONG) if length <= CONTROL_BYTES_MAX => {
                let Some((text, behind)) = rest.split_at_checked(length as usize) else {
                    return Ok(None);
                };
                if kind == PING {
                    let text = text.iter().zip(mask.iter().cycle()).map(|(byte, mask)| byte ^ mask);
                    self.pong = Some([LAST | PONG, length as u8].into_iter().chain(text).collect());
                }
                rest = behind;
            }
            _ => return Err(WebSocketClosed),
        }
        self.raw.advance(self.raw.len() - rest.len());
        Ok(Some(()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_example_of_the_standard_is_accepted() {
        let request = "GET /mqtt HTTP/1.1\r\nHost: localhost\r\nUpgrade: WebSocket\r\nOrigin: http://example.com\r\n\
            Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Protocol: chat, mqtt\r\n\r\n";
        assert!(upgrade(&request.as_bytes()[..40], &Hosts::default()).unwrap().is_none());
        let accepted = upgrade(request.as_bytes(), &Hosts::default()).unwrap().unwrap();
        assert!(
            accepted
                .response
                .contains("s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\nSec-WebSocket-Protocol: mqtt\r\n\r\n")
        );
        assert!(accepted.is_foreign);
        assert!(upgrade(b"GET / HTTP/1.1\r\n\r\n", &Hosts::default()).is_err());
    }

    #[test]
    fn frames_may_be_cut_anywhere() {
        let hello = [0x37, 0xfa, 0x21, 0x3d, 0x7f, 0x9f, 0x4d, 0x51, 0x58];
        let bytes = [&[0x02, 0x85][..], &hello, &[0x89, 0x85], &hello, &[0x80, 0xfe, 0, 5], &hello]
            .concat();
        for size in 1..=bytes.len() {
            let mut frames = Frames::default();
            let mut packets = BytesMut::new();
            for piece in bytes.chunks(size) {
                frames.raw.extend_from_slice(piece);
                frames.unwrap_into(&mut packets).unwrap();
            }
            assert_eq!(&packets[..], b"HelloHello");
            assert_eq!(frames.pong.as_deref(), Some(&b"\x8a\x05Hello"[..]));
        }
    }
}
