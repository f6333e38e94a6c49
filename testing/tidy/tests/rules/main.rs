//! Rules about the text of the repository.
//!
//! * [`code`]: pure cores, imports, the sizes of files and functions, and the tests that the documents name.
//! * [`layers`]: the dependencies between crates and between top-level folders.
//! * [`documents`]: links, the table of contents, quoted error messages, and the excerpts in the tour of the code.
//! * [`long_tests`]: the table that chooses the parts of `.ci/long`.

#![allow(clippy::unwrap_used, reason = "test helpers may panic, like tests")]

mod code;
mod layers;
mod documents;
mod long_tests;
