//! The messages between Quorate's processes, and the types in them.
//!
//! Everything here is plain data and arithmetic. Sockets and passwords are in the crate `transport`, and files in
//! `disk`. Decisions are made in the cores of `server`, `coordinator` and `node`.
//!
//! The modules, in reading order:
//!
//! * [`ids`], [`entry_id`], [`quorum`], [`view`]: nodes, log positions, majorities and configurations.
//! * [`epoch_index`]: the ids of the entries in a log.
//! * [`record`], `range`: keys, values, and ranges of keys; [`range_index`]: finds the ranges that contain a key.
//! * [`range_map`], [`shard`]: a map from key ranges to values; the ownership of ranges by shards.
//! * [`access`]: callers, users and roles.
//! * [`command`], [`entry`]: requests to the state machine, and their encoding in the log and on the wire.
//! * [`exact`], [`list`]: strict decoding, which rejects trailing bytes and overlong lists.
//! * [`since`]: fields that older protocol versions lack.
//! * [`settings`]: the settings that an operator can change at run time.
//! * [`time`], [`seeded`]: time and randomness as plain values, for the pure cores.
//! * [`jump`]: the revision after a loss of data.
//! * [`units`]: durations and sizes as people type them.
//! * [`invariant!`]: asserts an invariant of the protocol.
//! * [`metrics`], [`finding`]: the metrics that a node reports, and the problems that a process or a cluster has.
//! * [`events`]: the record of takeovers and of changes of the members.
//! * [`rpc`]: the messages, by service.

pub mod ids;
pub mod entry_id;
pub mod quorum;
pub mod view;
pub mod copies;
pub mod epoch_index;
pub mod record;
mod range;
pub mod range_index;
pub mod range_map;
pub mod shard;
pub mod access;
pub mod command;
pub mod entry;
pub mod exact;
pub mod list;
pub mod since;
pub mod settings;
pub mod time;
pub mod jump;
pub mod lineage;
pub mod units;
pub mod seeded;
mod invariant;
pub mod metrics;
pub mod finding;
pub mod events;
pub mod rpc;
