//! The sink: keeps every change of a prefix in PostgreSQL, exactly once. `docs/guides/sites.md` describes it for users.
//!
//! The database holds the sink's *position*. Rows and position go into one SQL transaction, under the condition that
//! the position is still the one that was read. After any error the sink reads it again. So nothing is written twice or
//! skipped, whichever process dies, and two sinks on one database do no harm.
//!
//! If the cluster no longer has the changes after the position, the sink copies them from a sibling database. What no
//! sibling has is recorded as a gap, in one transaction with the keys as they were at the end of the gap.
//!
//! A cluster whose disks were rolled back uses revisions again. So after each pause the sink compares its last changes with
//! the cluster's, and stops if they differ. An operator may then *adopt* that cluster, or another one, as a new history.
//!
//! * `command`: `quorate sink`, with its arguments.
//! * `sink`: the loop; `report`: what it logs; `metrics`: what it counts.
//! * `source`: reading the cluster; `cursor`: keeping the cluster from dropping unread changes.
//! * `sibling`: filling a gap from another database.
//! * `database`: all writes; `schema.sql`: the tables.
//! * `row`: a change as a row; `payload`: which bytes PostgreSQL takes as text or JSON.
//! * `target`: URLs and connections; `password`, `tls`: their credentials; `timeout`: their timeout.
//! * `position`, `error`: plain data.
//!
//! What is deliberately absent: state outside the database, and any write to the cluster besides the cursor and its
//! lease.

mod command;
mod sink;
mod report;
mod metrics;
mod source;
mod cursor;
mod sibling;
mod database;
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
