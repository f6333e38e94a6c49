//! The input and output of commands on keys, independent of the store that answers them.
//!
//! * `value`, `words`, `time`: how values, lines and times are written.
//! * `statements`: the lines of `txn`.
//! * `lines`: how keys and changes are printed.
//! * `backup_file`: the file that a backup or an export is written to, or restored from.

pub mod value;
pub mod words;
pub mod time;
pub mod statements;
pub mod lines;
pub mod backup_file;
