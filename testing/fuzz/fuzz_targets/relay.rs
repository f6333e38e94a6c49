//! Fuzzes the relay of a running machine. An input is the request that follows the hello, and then the bytes for the
//! target.
//!
//! The relay must never connect to an address that only the client has supplied. If the first byte is odd, the target
//! replaces the request with one for a port of its own, and checks that nobody connects.

#![no_main]

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::LazyLock;
use std::time::Duration;

use libfuzzer_sys::fuzz_target;
use quorate_fuzz::choose;
use quorate_fuzz::machine::{PORTS, exchange};
use quorate_protocol::ids::ClusterId;
use quorate_transport::relay::Member;
use quorate_transport::wire::hello::HELLO_BYTES;
use quorate_transport::{Hello, Service};

const TIMEOUT: Duration = Duration::from_millis(20);

/// The machine's cluster id, from its response to a hello.
static CLUSTER: LazyLock<ClusterId> = LazyLock::new(|| {
    let hello = Hello::new(Service::Registry, ClusterId::default()).to_bytes();
    let response = exchange(&PORTS.server, &hello, Duration::from_millis(500));
    ClusterId(u128::from_le_bytes(response[16..32].try_into().expect("sixteen bytes")))
});

static TRAP: LazyLock<TcpListener> = LazyLock::new(|| {
    let trap = TcpListener::bind("127.0.0.1:0").expect("a free port");
    trap.set_nonblocking(true).expect("a socket");
    trap
});

fn request(member: &[u8]) -> Vec<u8> {
    let body = [&postcard::to_vec(&*CLUSTER).expect("plain data"), member].concat();
    [&(body.len() as u16).to_le_bytes()[..], &body].concat()
}

fuzz_target!(|data: &[u8]| {
    let Some((choice, rest)) = choose(data) else { return };
    let (member, for_target) = rest.split_at(usize::from(choice >> 2).min(rest.len()));
    let trap = Member::Listed(TRAP.local_addr().expect("it is bound").to_string());
    let request = match choice & 3 {
        0 => member.to_vec(),
        1 => request(&postcard::to_vec(&trap).expect("plain data")),
        _ => request(member),
    };
    let hello = Hello::new(Service::Relay, ClusterId::default()).to_bytes();
    let mut socket = TcpStream::connect(&PORTS.server).expect("the machine listens");
    socket.set_read_timeout(Some(TIMEOUT)).expect("the timeout is not zero");
    let _ = socket.write_all(&[&hello[..], &request].concat());
    let mut answer = [0; HELLO_BYTES + 3];
    // The answer `Ok(())` has a length of one, and is a zero byte.
    if socket.read_exact(&mut answer).is_ok() && answer[HELLO_BYTES..] == [1, 0, 0] {
        assert_ne!(choice & 3, 1, "the relay accepts an address from the client");
        let _ = socket.write_all(for_target);
        let _ = socket.shutdown(Shutdown::Write);
        let _ = socket.read_to_end(&mut Vec::new());
    }
    assert!(TRAP.accept().is_err(), "the relay connects to an address from the client");
});
