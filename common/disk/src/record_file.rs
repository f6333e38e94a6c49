//! An append-only file of records. The caller defines the format and the checksum of a record.

use std::fs::File;
use std::io::{self, Seek as _, SeekFrom};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;

/// A record passes three stages: [`append`](Self::append) buffers it, [`write`](Self::write) makes it readable, and
/// [`sync`](Self::sync) makes it durable. After an error, the file must not be used again.
#[derive(Debug)]
pub struct RecordFile {
    file: File,
    /// The length of the synced part of the file. Never exceeds `written_bytes`.
    durable_bytes: u64,
    written_bytes: u64,
    unwritten: Vec<u8>,
}

impl RecordFile {
    /// Opens the file after a restart, and creates it if necessary. The caller syncs the directory.
    pub fn recover(path: &Path) -> io::Result<Self> {
        let mut options = File::options();
        options.read(true).write(true).create(true).truncate(false).mode(0o600);
        let file = options.open(path)?;
        // The previous process may have written data that it never synced.
        file.sync_all()?;
        let bytes = file.metadata()?.len();
        Ok(Self::with_length(file, bytes))
    }

    /// Reopens a file whose first `durable_bytes` bytes this process has already synced.
    pub fn reopen(path: &Path, durable_bytes: u64) -> io::Result<Self> {
        Ok(Self::with_length(File::options().read(true).write(true).open(path)?, durable_bytes))
    }

    fn with_length(file: File, bytes: u64) -> Self {
        Self { file, durable_bytes: bytes, written_bytes: bytes, unwritten: Vec::new() }
    }

    /// The offset of the next record.
    #[must_use]
    pub fn end(&self) -> u64 {
        self.written_bytes + self.unwritten.len() as u64
    }

    /// The length of the readable part.
    #[must_use]
    pub fn written_bytes(&self) -> u64 {
        self.written_bytes
    }

    pub fn read_exact_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_exact_at(bytes, offset)
    }

    pub fn append(&mut self, bytes: &[u8]) {
        self.unwritten.extend_from_slice(bytes);
    }

    pub fn write(&mut self) -> io::Result<()> {
        let written = self.file.write_all_at(&self.unwritten, self.written_bytes);
        written.inspect_err(|_| self.discard_unsynced())?;
        self.written_bytes = self.end();
        self.unwritten.clear();
        Ok(())
    }

    /// Writes the buffered records, and makes all records durable.
    pub fn sync(&mut self) -> io::Result<()> {
        self.write()?;
        if self.durable_bytes < self.written_bytes {
            self.file.sync_data().inspect_err(|_| self.discard_unsynced())?;
            self.durable_bytes = self.written_bytes;
        }
        Ok(())
    }

    /// Truncates the unsynced records after an I/O error. Otherwise the next process could find them in the page cache
    /// and assume that they are durable.
    fn discard_unsynced(&self) {
        // The caller reports the first error.
        let _ = self.file.set_len(self.durable_bytes);
    }

    /// Durably truncates the file to `bytes` bytes, for example to remove an incomplete record.
    ///
    /// # Panics
    /// Panics if any records are still buffered.
    pub fn truncate(&mut self, bytes: u64) -> io::Result<()> {
        assert!(self.unwritten.is_empty(), "all records are written first");
        if bytes < self.written_bytes {
            self.file.set_len(bytes)?;
            self.file.sync_all()?;
            self.durable_bytes = bytes;
            self.written_bytes = bytes;
        }
        Ok(())
    }

    /// Copies everything from `offset` on into a new file, and syncs the new file.
    pub fn copy_tail(&mut self, offset: u64, to: &Path) -> io::Result<()> {
        let mut copy = crate::create(to)?;
        self.file.seek(SeekFrom::Start(offset))?;
        io::copy(&mut self.file, &mut copy)?;
        copy.sync_all()
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn records_follow_the_cut_and_only_synced_ones_survive_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("records");
        fs::write(&path, "one tor").unwrap();
        let mut file = RecordFile::recover(&path).unwrap();
        file.truncate(4).unwrap();
        file.append(b"two ");
        assert_eq!((file.written_bytes(), file.end()), (4, 8));
        file.sync().unwrap();
        file.append(b"three ");
        file.write().unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"one two three ");

        // The system refuses to write at this offset.
        file.written_bytes = i64::MAX as u64;
        file.append(b"four ");
        file.sync().unwrap_err();
        assert_eq!(fs::read(&path).unwrap(), b"one two ");
    }
}
