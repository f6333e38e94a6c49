//! A ledger with known keys.

use bytes::Bytes;
use quorate_ledger::format::{Block, Body, Height, LedgerFile, Member, Request, SecretKey};
use quorate_ledger::state::State;

/// Returns a fixed secret key. Keys 1 to 4 belong to the machines, and key 0 to the administrator.
#[must_use]
pub fn key(number: u8) -> SecretKey {
    thread_local! {
        // Cached, because deriving a key takes longer than running most inputs.
        static KEYS: [SecretKey; 5] = std::array::from_fn(|at| SecretKey::from_seed([at as u8; 32]));
    }
    KEYS.with(|keys| keys[usize::from(number)].clone())
}

/// # Panics
/// Never panics, because the fixed members are valid.
#[must_use]
pub fn file() -> LedgerFile {
    let member = |number| Member { key: key(number).public(), address: format!("n{number}:4800") };
    LedgerFile::found("fuzz", &key(0), (1..=4).map(member).collect()).expect("it is valid")
}

/// The first block, with one request of the administrator.
#[must_use]
pub fn block(state: &State, actions: &[u8]) -> Block {
    let writer = key(0).public();
    let actions = Bytes::copy_from_slice(actions);
    let body = Body { writer, since: Height(0), anchor: state.tip(), nonce: 1, actions };
    Block::new(state.header(0), vec![Request::sign(body, state.file().id(), &key(0))])
}
