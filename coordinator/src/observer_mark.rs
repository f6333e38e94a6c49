//! Marks the layer records that are written through an observer: see [`Headers::observer_mark`].
//!
//! An observer is not trusted, but its gateways write layer records, and a machine may later act on such a record for
//! the user that it names. The mark keeps the machine from lending its own permissions to the observer.

use quorate_protocol::access::{Author, Denial};
use quorate_protocol::command::{Command, Operation, Txn};
use quorate_protocol::record::Headers;
use quorate_store::Store;

/// Marks every layer record in a command, if the command came through an observer.
pub(super) fn set(author: &Author, command: &mut Command) {
    if let Command::Layer { txn, .. } = command
        && author.involves_observer()
    {
        set_in(txn);
    }
}

fn set_in(txn: &mut Txn) {
    for operation in txn.then.iter_mut().chain(&mut txn.otherwise) {
        match operation {
            Operation::Put(put) if put.key.is_layer() => put.headers = Headers::observer_mark(),
            Operation::Txn(nested) => set_in(nested),
            _ => {}
        }
    }
}

/// Denies a command that writes the mark, unless the command would also be allowed through an observer.
pub(super) fn check(author: &Author, command: &Command, store: &Store) -> Result<(), Denial> {
    match command {
        Command::Layer { txn, .. } if is_written_by(txn) => {
            store.authorize_command(&author.clone().forwarded(), command)
        }
        _ => Ok(()),
    }
}

fn is_written_by(txn: &Txn) -> bool {
    txn.then.iter().chain(&txn.otherwise).any(|operation| match operation {
        Operation::Put(put) => put.key.is_layer() && put.headers.is_observer_mark(),
        Operation::Txn(nested) => is_written_by(nested),
        _ => false,
    })
}

#[cfg(test)]
mod tests {
    use quorate_protocol::access::{AccessChange, Name};
    use quorate_protocol::command::Put;
    use quorate_protocol::entry::Entry;
    use quorate_protocol::entry_id::EntryId;
    use quorate_protocol::record::Key;

    use super::*;

    fn put(key: Key, is_marked: bool) -> Operation {
        let headers = if is_marked { Headers::observer_mark() } else { Headers::default() };
        Operation::Put(Put { headers, ..Put::of(key, "v".into()) })
    }

    fn layer_record(is_marked: bool) -> Operation {
        put([Key::LAYER_PREFIX, b"session"].concat().into(), is_marked)
    }

    fn user_record(is_marked: bool) -> Operation {
        put("k".into(), is_marked)
    }

    /// Wraps an operation in the `otherwise` branch of a nested transaction.
    fn nested(operation: Operation) -> Operation {
        Operation::Txn(Txn { otherwise: vec![operation], ..Txn::default() }.into())
    }

    fn layer(operations: Vec<Operation>) -> Command {
        Command::Layer { txn: Txn::of(operations), needs_room: false }
    }

    #[test]
    fn only_the_layer_records_from_an_observer_are_marked() {
        let command = |is_marked| {
            layer(vec![
                layer_record(is_marked),
                nested(layer_record(is_marked)),
                user_record(false),
            ])
        };
        let mut written = command(false);
        set(&Author::MACHINE, &mut written);
        assert_eq!(written, command(false));
        set(&Author::MACHINE.forwarded(), &mut written);
        assert_eq!(written, command(true));
    }

    #[test]
    fn a_machine_that_writes_the_mark_has_only_the_permissions_of_an_observer() {
        let mut store = Store::new();
        let changes = vec![
            AccessChange::AddUser { user: Name::root(), password: None },
            AccessChange::Switch { on: true },
        ];
        store.apply(Entry::of(EntryId::new(1, 1), Command::Access(changes)));
        // An observer may not write a user's key on its own behalf.
        let may_write_with = |operation| {
            check(&Author::MACHINE, &layer(vec![operation, user_record(false)]), &store).is_ok()
        };
        assert!(!may_write_with(layer_record(true)));
        assert!(!may_write_with(nested(layer_record(true))));
        assert!(may_write_with(layer_record(false)));
        assert!(may_write_with(user_record(true)), "only a layer record can have the mark");
    }
}
