//! Fuzzes the server's state file, with and without a corrected length and checksum.
//!
//! An accepted state must survive an encoding round trip. A file with a missing or an extra byte must be rejected.

#![no_main]

use std::path::Path;

use libfuzzer_sys::fuzz_target;
use quorate_fuzz::{checksums, choose};
use quorate_server::member::record::Record;
use quorate_server::shell::state_file;

fn decode(file: &[u8]) -> Option<Record> {
    state_file::decode(Path::new("server.state"), file).ok()
}

fuzz_target!(|data: &[u8]| {
    let Some((fixed, rest)) = choose(data) else { return };
    let mut file = rest.to_vec();
    if fixed & 1 == 1 {
        checksums::server_state(&mut file);
    }
    let Some(state) = decode(&file) else { return };
    let again = state_file::encode(&state);
    assert_eq!(decode(&again).as_ref(), Some(&state));
    // The input can be longer than the re-encoded file, because decoding sorts the members and removes duplicates. An
    // input in the previous format can also be shorter, because that format lacks some fields.
    assert!(again.len() <= file.len() || again[..12] != file[..12]);
    let mut less = again[..again.len() - 1].to_vec();
    checksums::server_state(&mut less);
    assert_eq!(decode(&less), None, "a missing byte");
    file.push(0);
    assert_eq!(decode(&file), None, "a wrong length");
    checksums::server_state(&mut file);
    assert_eq!(decode(&file), None, "an extra byte");
});
