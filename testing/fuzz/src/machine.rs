//! A machine that runs inside the fuzzer's process, so that the fuzzer sees its coverage and its panics.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use quorate_machine::Machine;

/// The time allowed for the machine to become ready, and for any valid request.
const TIMEOUT: Duration = Duration::from_secs(8);

/// The addresses of the machine.
pub struct Ports {
    pub server: String,
    pub http: String,
}

/// Starts the machine at its first use. Its data is in `QUORATE_FUZZ_DATA`, which `testing/fuzz/run` deletes.
pub static PORTS: LazyLock<Ports> = LazyLock::new(|| {
    let is_free = |port: u16| TcpListener::bind(("127.0.0.1", port)).is_ok();
    let first = (21_000..22_000).step_by(3).find(|port| (*port..port + 3).all(is_free));
    let first = first.expect("three free ports");
    let ports =
        Ports { server: format!("127.0.0.1:{first}"), http: format!("127.0.0.1:{}", first + 2) };
    let data = std::env::var_os("QUORATE_FUZZ_DATA").map_or_else(std::env::temp_dir, Into::into);
    let data = data.join(format!("quorate-fuzz-{}", std::process::id()));
    let mut machine = Machine::new(&ports.server, data);
    machine.node.http = Some(ports.http.clone());
    std::mem::forget(machine.start().expect("the machine starts"));
    let deadline = Instant::now() + TIMEOUT;
    while !is_ready(&ports.http) {
        assert!(Instant::now() < deadline, "the machine is not ready");
        std::thread::sleep(Duration::from_millis(20));
    }
    ports
});

/// Sends bytes, and returns the response. Stops reading at the end of the stream, or after `timeout` of silence.
///
/// # Panics
/// Panics if the machine does not accept the connection.
#[must_use]
pub fn exchange(address: &str, request: &[u8], timeout: Duration) -> Vec<u8> {
    let mut socket = TcpStream::connect(address).expect("the machine listens");
    socket.set_read_timeout(Some(timeout)).expect("the timeout is not zero");
    let mut response = Vec::new();
    // The machine may close the connection at any point.
    let _ = socket.write_all(request);
    let _ = (&socket).take(1 << 20).read_to_end(&mut response);
    let _ = socket.shutdown(Shutdown::Both);
    response
}

/// Whether the machine can write and read.
#[must_use]
pub fn is_ready(http: &str) -> bool {
    let request = b"GET /readyz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";
    exchange(http, request, TIMEOUT).starts_with(b"HTTP/1.1 200")
}
