//! The protocol by which a spool learns that a database has its lines. It does no I/O, so the simulator runs it too.
//!
//! ```text
//! spool ── events and position, in one transaction ──▶ cluster ──▶ sink ──▶ database
//!   ▲                                                     ▲          │
//!   └────────────────── receipt ──────────────────────────┴──────────┘ after the commit
//! ```
//!
//! Every batch starts at the spool's oldest line. A database that has one batch therefore has everything that the spool
//! may delete for it, and a sink needs to remember nothing. The cluster's history, the position key and the receipt can
//! each be lost or go back in time. That only makes the spool publish lines again.
//!
//! * `position`: the value that identifies a batch.
//! * `sender`: the spool's side.
//! * `receipts`: the sink's side.

mod position;
mod sender;
mod receipts;

pub use position::{POSITION_SUFFIX, Position};
pub use receipts::{RECEIPTS_PREFIX, is_receipt, receipt_key, receipts_for};
pub use sender::{Confirmation, Conflict, Found, Lines, Next, Sender};
