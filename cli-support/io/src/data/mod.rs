//! Input parsing and output formatting for commands on keys, independent of the store that executes them.
//!
//! * `value`, `words`, `time`: the syntax of values, command lines and times.
//! * `statements`: the statements of `txn`.
//! * `lines`: the output format of keys and changes.
//! * `backup_file`: the file that a backup or an export is written to, or restored from.

pub mod value;
pub mod words;
pub mod time;
pub mod statements;
pub mod lines;
pub mod backup_file;
