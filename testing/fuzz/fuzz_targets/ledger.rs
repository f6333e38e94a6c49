//! Fuzzes all decoders of the ledger: messages, replies, files, receipts, and the actions of a request.
//!
//! Accepted input must survive an encoding round trip. Messages are also delivered to a machine, and actions are
//! applied. The target uses fake signatures, because otherwise no input would pass verification in a reasonable time.

#![no_main]

use std::fmt::Debug;

use libfuzzer_sys::fuzz_target;
use quorate_fuzz::{choose, ledger};
use quorate_ledger::audit::Audit;
use quorate_ledger::core::{
    CallId, Config, Event, Input, LedgerMachine, ROUND_TIMEOUT, Recovered, Voted,
};
use quorate_ledger::format::{
    Ask, Decided, Evidence, Height, LedgerFile, Outcomes, Receipt, Reply, SecretKey, SignedMotion,
    encode, use_toy_signatures,
};
use quorate_ledger::state::State;
use quorate_protocol::exact;
use quorate_protocol::time::Moment;
use serde::Serialize;
use serde::de::DeserializeOwned;

fn decode<T: Serialize + DeserializeOwned + PartialEq + Debug>(bytes: &[u8]) -> Option<T> {
    let decoded = exact::decode(bytes)?;
    assert_eq!(exact::decode(&encode(&decoded)).as_ref(), Some(&decoded));
    Some(decoded)
}

fn handle(event: Event) {
    let file = ledger::file();
    let key = ledger::key(2);
    let recovered = Recovered {
        state: ledger::state(),
        log: Vec::new(),
        voted: Voted::default(),
        evidence: Vec::new(),
    };
    let mut machine = LedgerMachine::new(
        Moment(0),
        Config { key, file, round_timeout: ROUND_TIMEOUT },
        recovered,
    );
    machine.handle(Moment(1), event);
    machine.advance(Moment(1));
    machine.advance(Moment(60_000_000));
}

/// Applies the actions, and checks that the resulting state can be saved and loaded.
fn apply(by: u8, actions: &[u8]) {
    let mut state = ledger::state();
    let block = ledger::block(&state, by, actions);
    let outcomes = state.apply(&block).answers[0].1.clone();
    decode::<Outcomes>(&outcomes).expect("a client can read the answer");
    assert_eq!(State::load(&state.save()).expect("it was just saved").head(), state.head());
}

fuzz_target!(|data: &[u8]| {
    use_toy_signatures(true);
    let Some((choice, bytes)) = choose(data) else { return };
    let text = String::from_utf8_lossy(bytes);
    let from = ledger::key(1).public();
    match choice % 10 {
        0 => match decode(bytes) {
            Some(Ask::Tell(message)) => handle(Event::Message { from, message }),
            Some(ask) => handle(Event::Ask { call: CallId(1), ask }),
            None => {}
        },
        1 => match decode(bytes) {
            Some(Reply::Blocks(blocks)) => handle(Event::Fetched { from, blocks }),
            Some(Reply::NewerFile(amendments)) => drop(ledger::file().extended_by(&amendments)),
            _ => {}
        },
        2 => apply(ledger::WRITER, bytes),
        3 => drop(decode::<Outcomes>(bytes)),
        4 => drop((
            decode::<Decided>(bytes),
            decode::<(Height, Input)>(bytes),
            decode::<Evidence>(bytes),
        )),
        5 => drop((State::load(bytes), Audit::load(bytes))),
        6 => {
            if let Ok(file) = LedgerFile::from_json(&text) {
                assert_eq!(LedgerFile::from_json(&file.to_json()), Ok(file));
            }
        }
        7 => {
            if let Ok(receipt) = Receipt::verify(&text) {
                assert_eq!(receipt.to_text(), text);
            }
        }
        8 => drop((SecretKey::from_text(&text), SignedMotion::from_text(&text))),
        _ => apply(ledger::ADMINISTRATOR, bytes),
    }
});
