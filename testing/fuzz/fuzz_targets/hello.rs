//! Fuzzes the first bytes of a connection (the hello), delivered in one or two parts.
//!
//! An accepted hello must re-encode to the same bytes, and must be addressed to this cluster and disk. A hello with a
//! missing byte must be rejected.

#![no_main]

use libfuzzer_sys::fuzz_target;
use quorate_fuzz::choose;
use quorate_protocol::ids::{ClusterId, DiskId};
use quorate_transport::wire::hello::HELLO_BYTES;
use quorate_transport::{Hello, Service};
use tokio::io::AsyncReadExt;
use tokio::runtime::{Builder, Runtime};

const CLUSTER: ClusterId = ClusterId(1);
const DISK_ID: DiskId = DiskId(2);

thread_local! {
    static RUNTIME: Runtime = Builder::new_current_thread().build().expect("a runtime");
}

fn receive(bytes: &[u8], cut: usize) -> Option<Result<Hello, u8>> {
    let (begin, end) = bytes.split_at(cut.min(bytes.len()));
    let served = if cut % 2 == 0 { Service::OF_NODE } else { Service::OF_SERVER };
    let mut stream = begin.chain(end);
    RUNTIME.with(|runtime| runtime.block_on(Hello::receive(&mut stream, CLUSTER, DISK_ID, served)))
}

fuzz_target!(|data: &[u8]| {
    let Some((cut, bytes)) = choose(data) else { return };
    let heard = receive(bytes, usize::from(cut));
    assert_eq!(heard.is_some(), bytes.len() >= HELLO_BYTES && bytes.starts_with(b"QUORATE\n"));
    // The result must not depend on where the bytes are split. Add 2 rather than 1, because the parity of `cut` selects
    // the services.
    assert_eq!(heard, receive(bytes, usize::from(cut) + 2));
    match heard {
        Some(Ok(hello)) => {
            let mut said = hello.to_bytes();
            said[11] = bytes[11]; // the status, which the receiver ignores
            assert_eq!(said[..], bytes[..HELLO_BYTES]);
            assert!([ClusterId(0), CLUSTER].contains(&hello.cluster));
            if hello.service.is_for_peers() {
                assert_eq!((hello.cluster, hello.disk_id), (CLUSTER, DISK_ID));
            }
            assert_eq!(receive(&bytes[..HELLO_BYTES - 1], usize::from(cut)), None);
        }
        Some(Err(status)) => assert!((1..8).contains(&status), "a refusal with a reason"),
        None => {}
    }
});
