//! Golden scripts that run real brokers over a real store. Each file's name states the property that it tests.
//!
//! After each command, calls and feeds run until there is no work left. The output shows the store's commits, one
//! revision per line, and the packets that the devices receive. `script` defines the commands.

mod print;
mod rig;
mod script;
mod isolation;

use quorate_protocol::time::{Millis, Moment};

#[test]
fn scripts() {
    let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/src/core/testscripts");
    quorate_golden_scripts::run_all(folder, rig::Rig::default);
}

/// If the connection had an overdue timer in this state, the shell would busy-loop until the store responds.
#[test]
fn a_connection_that_waits_to_read_has_no_timer_while_it_subscribes() {
    let mut script = "start g1\nhold g1 reads\n".to_owned();
    for device in 0..=16 {
        script += &format!("connect d{device} g1\nsubscribe d{device} a\n");
    }
    let mut rig = rig::Rig::default();
    let mut timer_after = |commands: &str| {
        goldenscript::generate(&mut rig, &format!("{commands}---\n")).unwrap();
        rig.gateways["g1"].broker.next_timer()
    };
    assert!(
        timer_after(&script).is_some_and(|at| at < Moment(0) + Millis(10)),
        "the last connection waits for its turn to read"
    );
    assert_eq!(timer_after("hold g1 calls\nsubscribe d16 b\nwait 10\n"), None);
}
