//! The archive: a continuous copy of a cluster in object storage, from which any recent second can be restored.
//!
//! The coordinator's machine uploads two kinds of immutable object to the folder of its cluster. A *snapshot* has the
//! whole state, and a *segment* has the log entries that were applied since the previous segment. A reader loads a
//! snapshot, and applies the entries that follow it to a [`Store`](quorate_store::Store) of its own.
//!
//! There is no lock, manifest or conditional write. Applied entries never change (INV-6), so two uploaders produce
//! objects that agree wherever they overlap. Each object identifies the entry at which it ends, and each segment the
//! entry that it continues. A reader therefore never joins two histories, and never skips an entry.
//!
//! * [`core`]: the format, the uploader, retention and the reader. They have no clock or socket of their own, so the
//!   simulator runs the real code.
//! * `layer`: the real buckets, the options, and the thread that runs the uploader in a machine.
//!
//! The archive adds no rule to replication, no write waits for it, and it restores nothing by itself.

pub mod core;
#[cfg(feature = "layer")]
pub mod layer;
