//! The place that a log or its spans are written to: rotated files, or memory.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Write as _};
use std::sync::Arc;

use parking_lot::Mutex;

/// The maximum size of the bytes that wait in memory for their reader.
const WAITING_BYTES_MAX: usize = 16 << 20;

pub(crate) enum Output {
    File(File),
    Memory(Buffer),
}

impl Output {
    pub(crate) fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        match self {
            Self::File(file) => file.write_all(bytes),
            Self::Memory(buffer) => {
                let waiting = &mut buffer.0.lock().bytes;
                if waiting.len() + bytes.len() > WAITING_BYTES_MAX {
                    return Err(io::Error::other("its reader is too slow"));
                }
                waiting.extend(bytes);
                Ok(())
            }
        }
    }
}

/// The bytes that a reader has not confirmed yet. Clones share them.
#[derive(Clone, Default)]
pub struct Buffer(Arc<Mutex<Waiting>>);

#[derive(Default)]
struct Waiting {
    offset: u64,
    bytes: VecDeque<u8>,
}

impl Buffer {
    /// Drops the bytes before `offset`, and returns the next ones. Returns `None` if the buffer lacks that offset.
    #[must_use]
    pub fn read(&self, offset: u64, bytes_max: usize) -> Option<Vec<u8>> {
        let mut waiting = self.0.lock();
        let confirmed =
            offset.checked_sub(waiting.offset).filter(|it| *it <= waiting.bytes.len() as u64)?;
        waiting.bytes.drain(..confirmed as usize);
        waiting.offset = offset;
        Some(waiting.bytes.range(..bytes_max.min(waiting.bytes.len())).copied().collect())
    }
}
