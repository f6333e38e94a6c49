//! Tests of the program `quorate`, as a user runs it.
//!
//! * [`cli`], [`data`], [`terminal`], [`recipes`], [`bench`], [`up`]: the commands, and the examples in the documents.
//! * [`everyday`], [`context`]: the key tree, expiry, `watch --exec` and errors as JSON; saved connections.
//! * [`machines`], [`locks`]: losing, adding and removing machines; locks whose keys are tampered with.
//! * [`secure`], [`expiry`]: TLS and users; [`etcd`]: etcd's API; [`dashboard`]: the HTTP port; [`trace`]: traces.
//! * [`api`]: the HTTP API, and the programs in `examples/`; [`installing`]: features for containers.
//! * [`import`]: copying a running etcd; [`metrics`]: process metrics and etcd-compatible metrics.
//! * [`operations`]: the same operations in every front end; [`not_root`]: users with few permissions.
//! * [`sync`]: `import` and `export` with a directory; [`purge`]: erasing old values.
//! * [`events`]: events, headers and cursors.
//! * [`last_night`]: `quorate events`, and the lines that the log has about slow requests.
//! * [`demo`]: the steps of `quorate demo`.
//! * [`threads`]: a machine exits when one of its threads dies.
//! * [`wrong_turns`]: common mistakes, and the hints for them; [`mistakes`]: quoting, prompts and `undo`.
//! * [`frozen`]: the formats of the releases.

mod api;
mod bench;
mod cli;
mod context;
mod dashboard;
mod data;
mod demo;
mod etcd;
mod events;
mod everyday;
mod expiry;
mod frozen;
mod http;
mod import;
mod installing;
mod last_night;
mod locks;
mod machines;
mod metrics;
mod mistakes;
mod not_root;
mod operations;
mod purge;
mod sync;
mod recipes;
mod secure;
mod terminal;
mod threads;
mod trace;
mod up;
mod wrong_turns;
