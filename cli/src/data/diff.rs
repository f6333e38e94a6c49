//! A set of changes that the user sees and approves before they are applied. `undo` and `import` share it.

use std::collections::BTreeMap;

use quorate_admin::json::BytesField;
use quorate_cli_io::args::Format;
use quorate_cli_io::exit::Failure;
use quorate_cli_io::output::{confirm_at_terminal, escaped, json_line, print_data};
use quorate_client::Key;
use quorate_client::router::command::{
    COMMAND_BYTES_MAX, Delete, Item, OPERATIONS_MAX, Operation, Put, Range, Txn,
};
use serde::Serialize;

/// The current state of a key, and the write that replaces it. `None` means that the key does not exist, or is deleted.
pub(super) struct Edit {
    pub(super) now: Option<Item>,
    pub(super) put: Option<Put>,
}

pub(super) struct Diff(pub(super) BTreeMap<Key, Edit>);

impl Edit {
    pub(super) fn operation(&self, key: &Key) -> Operation {
        let delete = || Operation::Delete(Delete::of(Range::Key(key.clone())));
        self.put.clone().map_or_else(delete, Operation::Put)
    }
}

#[derive(Serialize)]
struct LineJson<'a> {
    change: &'static str,
    #[serde(flatten)]
    key: BytesField<'a>,
    #[serde(flatten)]
    current: Option<BytesField<'a>>,
    #[serde(flatten)]
    value: Option<BytesField<'a>>,
}

impl Diff {
    pub(super) fn operations(&self) -> Vec<Operation> {
        self.0.iter().map(|(key, edit)| edit.operation(key)).collect()
    }

    /// Prints the changes. In text format, a `-` line shows each removed value and a `+` line each new value.
    pub(super) fn print(&self, format: Format) -> Result<(), Failure> {
        let mut text = String::new();
        for (key, Edit { now, put }) in &self.0 {
            let now = now.as_ref().map(|item| item.value.as_bytes());
            let new = put.as_ref().and_then(|put| Some(put.value.as_ref()?.as_bytes()));
            if format == Format::Json {
                text += &json_line(LineJson {
                    change: if new.is_some() { "write" } else { "delete" },
                    key: BytesField::new("key", key.as_bytes()),
                    current: now.map(|value| BytesField::new("current", value)),
                    value: new.map(|value| BytesField::new("value", value)),
                });
                continue;
            }
            for (sign, value) in [('-', now), ('+', new)] {
                let Some(value) = value else { continue };
                text += &format!("{sign} {}\t{}\n", escaped(key.as_bytes()), escaped(value));
            }
        }
        print_data(text)
    }
}

/// Returns whether the store accepts a transaction of this size.
pub(super) fn fits(txn: &Txn) -> bool {
    txn.count() <= OPERATIONS_MAX && txn.bytes() <= COMMAND_BYTES_MAX
}

/// Succeeds if the user has given `--yes`, or confirms.
pub(super) fn approve(yes: bool, may_ask: bool, question: &str) -> Result<(), Failure> {
    match (yes, may_ask) {
        (true, _) => Ok(()),
        (false, true) => confirm_at_terminal(question),
        (false, false) => {
            Err(Failure::usage("nothing was changed; add --yes to apply these changes"))
        }
    }
}
