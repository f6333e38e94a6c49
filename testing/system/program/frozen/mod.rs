//! Freezes the formats, as `docs/reference/compatibility.md` promises.
//!
//! * [`definitions`]: the source text of everything that is sent or stored, for each version of the protocol.
//! * [`directories`]: the files that each release has written, which this program must still use.
//!
//! `QUORATE_FREEZE=1` writes the frozen files of this version if they are missing. It never changes an existing file.

mod definitions;
mod directories;

use std::path::{Path, PathBuf};

fn frozen_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../testing/system/program/frozen")
}

/// Whether the test is asked to write this frozen file.
fn is_to_freeze(path: &Path) -> bool {
    std::env::var_os("QUORATE_FREEZE").is_some() && !path.exists()
}
