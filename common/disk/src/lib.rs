//! Files and directories that survive a power loss.
//!
//! Syncing a file makes its contents durable, but not its directory entry. That requires a sync of the directory.
//! Likewise, a new directory is durable only after its parent is synced.
//!
//! All syncs use `sync_all` or `sync_data` of the standard library. On macOS, those use `F_FULLFSYNC`, whereas `fsync`
//! would leave the data in the drive's cache.
//!
//! A process [claims](claim) its data directory before using it. Small files are [replaced](replace) atomically, and a
//! [`RecordFile`] is append-only.

mod record_file;

use std::fs::{self, DirBuilder, File, Permissions, TryLockError};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

pub use record_file::RecordFile;

/// The mode of a directory that only its owner can enter.
const PRIVATE: u32 = 0o700;

/// The reason why a data directory cannot be used. When [`claim`] fails, it leaves the directory's contents unchanged.
#[derive(Debug, thiserror::Error)]
pub enum DirError {
    #[error(
        "{dir} is in use by another process; stop that process, or use --data to give this {role} \
         its own directory"
    )]
    InUse { dir: PathBuf, role: &'static str },
    #[error(
        "{dir} contains files that do not belong to a {role}, such as {found}; use an empty \
         directory, or the directory that this {role} used before"
    )]
    Foreign { dir: PathBuf, found: String, role: &'static str },
    #[error(
        "cannot use {path}: {why}; use a directory that this user can write to, on a disk with \
         free space"
    )]
    Io { path: PathBuf, why: io::Error },
}

impl DirError {
    /// Returns a function that adds `path` to an I/O error, for use with `map_err`.
    pub fn at(path: &Path) -> impl FnOnce(io::Error) -> Self + '_ {
        |why| Self::Io { path: path.to_owned(), why }
    }
}

/// A kind of process, and the files that show that a data directory belongs to it.
#[derive(Clone, Copy, Debug)]
pub struct DirectoryOwner {
    /// The kind of process, for error messages: `node` or `server`.
    pub role: &'static str,
    /// The name of the owner's main file. It is written with [`replace`], before any other file except the lock file.
    pub file: &'static str,
    /// The name of the file that is locked while a process uses the directory. The file is never deleted, because two
    /// processes could then lock two different files.
    pub lock: &'static str,
}

impl DirectoryOwner {
    /// Returns whether a running process has claimed `dir`.
    #[must_use]
    pub fn runs_in(self, dir: &Path) -> bool {
        File::open(dir.join(self.lock)).is_ok_and(|file| matches!(lock(&file), Ok(false)))
    }
}

/// The folder of a data directory that holds the data which a recovery has set aside.
pub const RETIRED: &str = "retired";

/// Locks a data directory, and creates it if necessary. Closing the file releases the lock.
pub fn claim(dir: &Path, owner: DirectoryOwner) -> Result<File, DirError> {
    let DirectoryOwner { role, file, lock: lock_file } = owner;
    make(dir).map_err(DirError::at(dir))?;
    if !dir.join(file).exists() {
        let next = format!("{file}.next");
        for entry in fs::read_dir(dir).map_err(DirError::at(dir))? {
            let name = entry.map_err(DirError::at(dir))?.file_name();
            // An interrupted first start may have left the lock file and the temporary main file.
            if name != lock_file && *name != *next && name != RETIRED {
                let found = name.to_string_lossy().into_owned();
                return Err(DirError::Foreign { dir: dir.to_owned(), found, role });
            }
        }
        // The process that created the directory may have exited before syncing the parent. Ignore errors: we may lack
        // permission to open the parent.
        let _ = sync(parent(dir));
    }
    let path = dir.join(lock_file);
    let opened = File::options().create(true).truncate(false).write(true).mode(0o600).open(&path);
    let opened = opened.map_err(DirError::at(&path))?;
    match lock(&opened).map_err(DirError::at(&path))? {
        true => {
            // The directory holds all values and the password hashes. Ignore errors: it may belong to another user.
            let _ = fs::set_permissions(dir, Permissions::from_mode(PRIVATE));
            Ok(opened)
        }
        false => Err(DirError::InUse { dir: dir.to_owned(), role }),
    }
}

/// Creates a directory and its missing parents, durably. Only their owner can enter them.
pub fn make(dir: &Path) -> io::Result<()> {
    make_with(dir, &mut sync)
}

/// Syncs `dir`, which makes its directory entries durable.
pub fn sync(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

/// Replaces a file atomically and durably: after a crash, the file has either its old or its new contents. Only the
/// file's owner can read it.
pub fn replace(dir: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    let next = dir.join(format!("{name}.next"));
    let mut file = create(&next)?;
    file.set_permissions(Permissions::from_mode(0o600))?;
    file.write_all(bytes)?;
    file.sync_all()?;
    fs::rename(next, dir.join(name))?;
    sync(dir)
}

/// Creates or truncates a file. A newly created file is readable only by its owner.
pub fn create(path: &Path) -> io::Result<File> {
    File::options().write(true).create(true).truncate(true).mode(0o600).open(path)
}

/// Locks a file for as long as it is open. Returns `false` if another process holds the lock.
pub fn lock(file: &File) -> io::Result<bool> {
    match file.try_lock() {
        Ok(()) => Ok(true),
        Err(TryLockError::WouldBlock) => Ok(false),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

/// Returns the parent of `dir`. The root directory is its own parent.
#[must_use]
pub fn parent(dir: &Path) -> &Path {
    match dir.parent() {
        Some(parent) if parent.as_os_str().is_empty() => Path::new("."),
        Some(parent) => parent,
        None => dir,
    }
}

fn make_with(dir: &Path, sync: &mut impl FnMut(&Path) -> io::Result<()>) -> io::Result<()> {
    if dir.is_dir() {
        return Ok(());
    }
    let parent = parent(dir);
    if parent != dir {
        make_with(parent, sync)?;
    }
    // Unlike `create_dir`, a recursive builder accepts a directory that another process has just created.
    DirBuilder::new().recursive(true).mode(PRIVATE).create(dir)?;
    sync(parent)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use super::*;

    const OWNER: DirectoryOwner = DirectoryOwner { role: "server", file: "state", lock: "lock" };

    #[test]
    fn a_directory_has_one_process_at_a_time() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("data");
        let first = claim(&dir, OWNER).unwrap();
        assert!(matches!(claim(&dir, OWNER), Err(DirError::InUse { .. })));
        drop(first);
        fs::write(dir.join("state.next"), "half a st").unwrap();
        claim(&dir, OWNER).unwrap();
    }

    #[test]
    fn a_directory_of_something_else_is_left_as_it_is() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("thesis.tex"), "years of work").unwrap();
        let error = claim(dir.path(), OWNER).unwrap_err();
        assert!(matches!(&error, DirError::Foreign { found, .. } if found == "thesis.tex"));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn every_new_directory_is_synced_in_its_parent() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("a/b/c");
        let mut synced = Vec::new();
        let mut note = |dir: &Path| {
            synced.push(dir.to_owned());
            sync(dir)
        };
        make_with(&dir, &mut note).unwrap();
        make_with(&dir, &mut note).unwrap();
        assert!(dir.is_dir());
        let made = ["", "a", "a/b"].map(|parent| root.path().join(parent));
        assert_eq!(synced, made, "one sync for each new directory");
    }

    #[test]
    fn a_file_at_the_path_is_an_error() {
        let root = tempfile::tempdir().unwrap();
        fs::write(root.path().join("a"), "file").unwrap();
        assert!(make(&root.path().join("a")).is_err());
        assert!(make(&root.path().join("a/b")).is_err());
        assert_eq!(parent(Path::new("a")), Path::new("."));
        assert_eq!(parent(Path::new("/")), Path::new("/"));
    }
}
