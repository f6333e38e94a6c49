//! A ledger with known keys.

use bytes::Bytes;
use quorate_ledger::format::{
    Action, AdminAction, Administrators, Block, Body, LedgerFile, Member, Motion, Request,
    SecretKey, Setup, SignedMotion, WriterPermissions, encode,
};
use quorate_ledger::state::{Limits, State};

pub const ADMINISTRATOR: u8 = 0;
pub const WRITER: u8 = 5;

/// Returns a fixed secret key. Keys 1 to 4 belong to the machines.
#[must_use]
pub fn key(number: u8) -> SecretKey {
    thread_local! {
        // Cached, because deriving a key takes longer than running most inputs.
        static KEYS: [SecretKey; 6] = std::array::from_fn(|at| SecretKey::from_seed([at as u8; 32]));
    }
    KEYS.with(|keys| keys[usize::from(number)].clone())
}

/// # Panics
/// Never panics, because the fixed members are valid.
#[must_use]
pub fn file() -> LedgerFile {
    let member = |number| Member { key: key(number).public(), address: format!("n{number}:4800") };
    let setup = Setup {
        machines: (1..=4).map(member).collect(),
        administrators: Administrators::only(key(ADMINISTRATOR).public()),
    };
    LedgerFile::found("fuzz", setup).expect("it is valid")
}

/// Returns an approved motion that can follow `state`.
#[must_use]
pub fn motion(state: &State, action: AdminAction) -> SignedMotion {
    let motion = Motion { file: state.file().digest(), after: state.last_motion().request, action };
    SignedMotion::new(motion).approved_by(state.file().id(), &key(ADMINISTRATOR))
}

/// Returns the state after a first block, which allows [`WRITER`] to write all keys.
///
/// # Panics
/// Never panics, because the writer's name is valid.
#[must_use]
pub fn state() -> State {
    let mut state = State::new(&file(), Limits::REAL);
    let name = "alice".parse().expect("a name");
    let permissions = WriterPermissions { name, prefixes: vec!["".into()], quota_bytes: 1 << 30 };
    let allow = motion(&state, AdminAction::Allow(key(WRITER).public(), permissions));
    state.apply(&block(&state, ADMINISTRATOR, &encode(&vec![Action::Administer(allow)])));
    state
}

/// Returns the block after `state`, with one request that the key `by` has signed.
#[must_use]
pub fn block(state: &State, by: u8, actions: &[u8]) -> Block {
    let writer = key(by).public();
    let since = state.writers()[&writer].since;
    let anchor = State::new(state.file(), Limits::REAL).tip();
    let body = Body { writer, since, anchor, nonce: 1, actions: Bytes::copy_from_slice(actions) };
    Block::new(state.header(0), vec![Request::sign(body, state.file().id(), &key(by))])
}
