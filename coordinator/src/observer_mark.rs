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
