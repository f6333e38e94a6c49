//! The messages between Quorate's processes, the types in them, and the transport that carries them.
//!
//! Everything here is plain data and arithmetic, except [`transport`] and [`dirs`]. Decisions are made
//! elsewhere: in the cores of `server`, `coordinator` and `node`.
//!
//! The modules, in reading order:
//!
//! * [`ids`], [`version`], [`quorum`], [`view`]: nodes, log positions, majorities and configurations.
//! * [`shape`]: which versions a log holds.
//! * [`record`]: keys and values.
//! * [`command`], [`entry`]: requests to the state machine, and their encoding in the log and on the wire.
//! * [`exact`], [`list`]: strict decoding: no trailing bytes, and bounded lists.
//! * [`since`]: fields that older protocol versions lack.
//! * [`access`]: users, roles, and the keys they may read and write.
//! * [`settings`]: what an operator can change at run time.
//! * [`dirs`]: durable files and directories.
//! * [`time`], [`seeded`]: time and randomness as plain values, for the pure cores.
//! * [`mutant`]: deliberate bugs, for the simulator only.
//! * [`metrics`]: a node's measurements of itself.
//! * [`rpc`]: the messages, by service.
//! * [`transport`]: handshakes, frames, connections and deadlines.

pub mod ids;
pub mod version;
pub mod quorum;
pub mod view;
pub mod copies;
pub mod shape;
pub mod record;
pub mod command;
pub mod entry;
pub mod exact;
pub mod list;
pub mod since;
pub mod access;
pub mod settings;
pub mod dirs;
pub mod time;
pub mod seeded;
pub mod mutant;
pub mod metrics;
pub mod rpc;
pub mod transport;
