//! Fuzzes the HTTP port of a running machine: the API, the dashboard and the health checks.
//!
//! An input is a request line without its version, further headers, an empty line and a body. The target adds the
//! headers that every valid request needs. No request may cause an internal error.

#![no_main]

use std::time::Duration;

use libfuzzer_sys::fuzz_target;
use quorate_fuzz::machine::{PORTS, exchange};

/// Watches and locks may wait for as long as the input says.
const TIMEOUT: Duration = Duration::from_millis(30);

fn split<'a>(bytes: &'a [u8], separator: &[u8]) -> (&'a [u8], &'a [u8]) {
    let at = bytes.windows(separator.len()).position(|window| window == separator);
    at.map_or((bytes, &[]), |at| (&bytes[..at], &bytes[at + separator.len()..]))
}

fuzz_target!(|data: &[u8]| {
    let (head, body) = split(data, b"\n\n");
    let mut lines = head.split(|byte| *byte == b'\n');
    let mut request = lines.next().unwrap_or_default().to_vec();
    request.extend(b" HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n");
    request.extend(format!("Content-Length: {}\r\n", body.len()).bytes());
    for line in lines {
        request.extend([line, b"\r\n"].concat());
    }
    request.extend([b"\r\n", body].concat());
    let response = exchange(&PORTS.http, &request, TIMEOUT);
    assert!(!response.starts_with(b"HTTP/1.1 500"), "{}", String::from_utf8_lossy(&response));
});
