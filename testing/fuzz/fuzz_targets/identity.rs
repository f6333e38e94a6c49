//! Fuzzes a node's identity file, with and without a corrected checksum.
//!
//! An accepted file must equal the file that a node would write, except for line endings.

#![no_main]

use libfuzzer_sys::fuzz_target;
use quorate_fuzz::{checksums, choose};
use quorate_node::shell::identity::{parse, print};

fuzz_target!(|data: &[u8]| {
    let Some((fixed, rest)) = choose(data) else { return };
    let mut text = String::from_utf8_lossy(rest).into_owned();
    if fixed & 1 == 1 {
        text = checksums::identity(&text);
    }
    let Ok((disk_id, identity)) = parse(&text) else { return };
    let again = print(disk_id, identity);
    assert_eq!(parse(&again), Ok((disk_id, identity)));
    assert_eq!(again.trim_end_matches('\n'), text.trim_end_matches('\n'));
});
