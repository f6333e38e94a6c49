//! The sink, which stores every change under a prefix in PostgreSQL, exactly once. `docs/guides/sites.md` is the user
//! guide.
//!
//! The database holds the sink's *position*. Rows and position are written in one SQL transaction, on the condition
//! that the position has not changed since it was read. After any error, the sink reads the position again. Nothing is
//! therefore written twice or skipped, whichever process dies, and it is safe to run two sinks on one database.
//!
//! If the cluster no longer has the changes after the position, the sink records a gap, in the same transaction that
//! stores the keys as they were at the end of the gap. It then fills the gap from sibling databases, as far as they
//! have the changes.
//!
//! A cluster whose disks were rolled back reuses revisions. After each pause, the sink therefore compares its last
//! changes with the cluster's, and stops if they differ. An operator may then *adopt* that cluster, or a different one,
//! as a new history.
//!
//! The modules are:
//! * `command`: `quorate sink` and its arguments.
//! * `sink`: the main loop.
//! * `report`, `metrics`: log messages and metrics.
//! * `source`: reads the cluster.
//! * `cursor`: keeps the cluster from compacting unread changes.
//! * `receipts`: tells spools which lines they may delete.
//! * `sibling`: fills gaps from other databases.
//! * `database`, `gap`: the sink's own tables. `schema.sql` defines the tables.
//! * `row`: converts changes to rows.
//! * `payload`: decides which values PostgreSQL accepts as text or JSON.
//! * `target`: URLs and connections, with their credentials in `password` and `tls`, and their timeout in `timeout`.
//! * `position`, `error`: plain data.
//!
//! The sink deliberately keeps no state outside the database, and writes nothing to the cluster except receipts, the
//! cursor and its lease.

mod command;
mod sink;
mod report;
mod metrics;
mod source;
mod cursor;
mod receipts;
mod sibling;
mod database;
mod gap;
mod row;
mod payload;
mod target;
mod password;
mod tls;
mod timeout;
mod position;
mod error;

pub use command::{PostgresSink, SinkCommand, run};
pub use error::Error;
pub use metrics::{METRICS_PORT, Metrics};
pub use sink::{Config, Sink};
pub use target::DatabaseTarget;
