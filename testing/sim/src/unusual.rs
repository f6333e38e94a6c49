//! Commands that few applications send: those of cursors and layers, and those that the coordinator must refuse.

use quorate_protocol::command::{
    Command, CursorName, Operation, Purge, Put, Range, SetCursor, Txn,
};
use quorate_protocol::ids::{LeaseId, Revision};
use quorate_protocol::record::{Headers, Key};
use quorate_protocol::seeded::SeededRng;

use crate::keys::key;
use crate::rng::RngExt;

/// Returns a random command. `lease` is the client's lease, which a cursor needs as its holder.
pub(crate) fn command(lease: Option<LeaseId>, rng: &mut SeededRng) -> Command {
    let holder = lease.unwrap_or(LeaseId(1));
    let name = || cursor_name("reader");
    match rng.below(10) {
        0..3 => Command::Txn(set_cursor(name(), holder)),
        3 => Command::Txn(Txn::of([Operation::RemoveCursor(name())])),
        4..8 => Command::Layer { txn: layer_txn(rng), needs_room: rng.percent(50) },
        _ => rng.one_of(&[
            Command::Barrier,
            Command::Purge(Purge::Finish { through: Revision(u64::MAX), force: true }),
            Command::RaiseVersion { to: u32::MAX },
            Command::Revoke { lease: LeaseId(1), granted_at: None, key: Some(Key::default()) },
            Command::Txn(set_cursor(cursor_name("quorate.reserved"), holder)),
            Command::Txn(Txn::put(layer_key(), "")),
            Command::Txn(Txn::put("k".repeat(300), "")),
            Command::Layer { txn: Txn::put(Key::SYSTEM_PREFIX, ""), needs_room: false },
        ]),
    }
}

fn cursor_name(name: &str) -> CursorName {
    name.parse().expect("the name is valid")
}

fn set_cursor(name: CursorName, holder: LeaseId) -> Txn {
    let cursor = SetCursor { name, range: Range::Key(key(0)), holder, from: None, to: None };
    Txn::of([Operation::SetCursor(Box::new(cursor))])
}

fn layer_key() -> Key {
    [Key::LAYER_PREFIX, b"record"].concat().into()
}

fn layer_txn(rng: &mut SeededRng) -> Txn {
    let headers = if rng.percent(20) { Headers::observer_mark() } else { Headers::default() };
    let of_layer = Operation::Put(Put { headers, ..Put::of(layer_key(), "value".into()) });
    let of_user = Operation::Put(Put::of(key(0), "of a layer".into()));
    Txn::of([of_user, Operation::Txn(Box::new(Txn::of([of_layer])))])
}
