//! The log's directory as a trait, so that tests can simulate crashes and torn writes.

use std::fs;
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::os::unix::fs::{DirBuilderExt as _, FileExt};
use std::path::{Path, PathBuf};

use rustix::fs::FallocateFlags;
use rustix::io::{Errno, retry_on_intr};

/// A directory of files of fixed length.
pub trait Files: Send {
    /// An open file.
    type File: LogFile;

    /// Returns the directory's name, for use in messages.
    fn place(&self) -> String;

    /// The names of the files, in any order.
    fn list(&self) -> io::Result<Vec<String>>;

    /// Creates a zero-filled file of the given length. The file is durable once it is synced, and its name after
    /// `sync_names`. After an error, a partial file may remain.
    ///
    /// # Errors
    /// Fails if the file already exists, or the disk is full.
    fn create(&self, name: &str, bytes: u64) -> io::Result<Self::File>;

    /// Opens a file, for reading and for overwriting.
    fn open(&self, name: &str) -> io::Result<Self::File>;

    /// Renames a file; not durable before `sync_names`.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Removes a file; not durable before `sync_names`.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// Makes all file names durable.
    fn sync_names(&self) -> io::Result<()>;
}

/// A file of fixed length.
pub trait LogFile: Send {
    /// Returns the length of the file.
    fn bytes(&self) -> io::Result<u64>;

    /// Fills `buffer` with the bytes at `offset`.
    ///
    /// # Errors
    /// Fails if the file cannot be read, or is too short.
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()>;

    /// Overwrites the bytes at `offset`, which must all lie within the file. The write is not durable before `sync`.
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()>;

    /// Makes all writes durable (fdatasync).
    ///
    /// # Errors
    /// Fails if the disk fails. Data written since the last sync may then be lost, even if a later sync succeeds.
    fn sync(&self) -> io::Result<()>;
}

/// A directory of the file system.
#[derive(Debug)]
pub struct RealFiles {
    path: PathBuf,
    /// The open directory, which holds a lock. The lock on the data directory is not enough, because someone could
    /// delete its lock file, and the log thread can outlive the core.
    directory: fs::File,
}

impl RealFiles {
    /// Opens the directory at `path`, or creates it. Its parent must exist.
    ///
    /// # Errors
    /// Fails if the directory cannot be created, or another process is using it.
    pub fn create(path: &Path) -> io::Result<Self> {
        if !path.is_dir() {
            fs::DirBuilder::new().mode(0o700).create(path)?;
        }
        // Sync even if the directory already existed, because the process that created it may have exited before
        // syncing.
        quorate_disk::sync(quorate_disk::parent(path))?;
        let directory = fs::File::open(path)?;
        if !quorate_disk::lock(&directory)? {
            return Err(io::Error::other("another process is using it; stop that process first"));
        }
        Ok(Self { path: path.to_owned(), directory })
    }
}

impl Files for RealFiles {
    type File = RealFile;

    fn place(&self) -> String {
        self.path.display().to_string()
    }

    fn list(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(&self.path)? {
            // All of the log's file names are UTF-8. Skip other names.
            names.extend(entry?.file_name().into_string());
        }
        Ok(names)
    }

    fn create(&self, name: &str, bytes: u64) -> io::Result<RealFile> {
        let path = self.path.join(name);
        let file = fs::OpenOptions::new()
            .read(true)
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(path)?;
        // Set the length explicitly instead of relying on fallocate. ZFS does not journal the length that fallocate
        // sets, so a power failure would truncate a synced file.
        file.set_len(bytes)?;
        if bytes == 0 {
            // Linux refuses to reserve nothing.
            return Ok(RealFile(file));
        }
        match retry_on_intr(|| rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, bytes)) {
            // This file system cannot reserve space. If space runs out, a later write fails.
            Err(Errno::OPNOTSUPP) => {}
            reserved => reserved?,
        }
        Ok(RealFile(file))
    }

    fn open(&self, name: &str) -> io::Result<RealFile> {
        let path = self.path.join(name);
        Ok(RealFile(fs::OpenOptions::new().read(true).write(true).open(path)?))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        fs::rename(self.path.join(from), self.path.join(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.path.join(name))
    }

    fn sync_names(&self) -> io::Result<()> {
        self.directory.sync_all()
    }
}

/// A file of the file system.
#[derive(Debug)]
pub struct RealFile(fs::File);

impl LogFile for RealFile {
    fn bytes(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.0.read_exact_at(buffer, offset)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.0.write_all_at(bytes, offset)
    }

    fn sync(&self) -> io::Result<()> {
        self.0.sync_data()
    }
}
