//! Log rotation: a process writes a series of files of bounded size, and removes the oldest.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use crate::clock::Host;

/// The reason why a trace cannot be started.
#[derive(Debug, thiserror::Error)]
pub enum TraceError {
    /// The directory or the file cannot be created or written.
    #[error("cannot write a trace to {}: {why}; choose a directory that this user can write to", path.display())]
    Unwritable {
        /// The directory or the file.
        path: PathBuf,
        /// The error from the operating system.
        #[source]
        why: io::Error,
    },
    /// The name cannot be part of a file's name.
    #[error(
        "{name:?} cannot be part of a file name: use letters, digits, '.', '_', '-', '@', ':', \
         '%', '[' and ']'"
    )]
    BadName {
        /// The name as given.
        name: String,
    },
}

/// Limits the files of one process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bounds {
    /// The size at which a file is full, and the next file is started.
    pub part_bytes: u64,
    /// The number of files to keep. At least 1.
    pub parts: u32,
}

impl Default for Bounds {
    fn default() -> Self {
        Self { part_bytes: 64 << 20, parts: 8 }
    }
}

/// Claims a name that no process has used in `dir`: `NAME.1`, or the next number. Creating the file makes the claim, so
/// two processes cannot get the same name.
pub(crate) fn claim(dir: &Path, name: &str, extension: &str) -> Result<(Host, File), TraceError> {
    let is_allowed = |b: u8| b.is_ascii_alphanumeric() || b"._-@:[]%".contains(&b);
    if name.is_empty() || name.starts_with('.') || !name.bytes().all(is_allowed) {
        return Err(TraceError::BadName { name: name.to_owned() });
    }
    let unwritable = |path: &Path| {
        let path = path.to_owned();
        move |why| TraceError::Unwritable { path, why }
    };
    fs::create_dir_all(dir).map_err(unwritable(dir))?;
    let mut run = 1 + last_run(dir, name).map_err(unwritable(dir))?;
    loop {
        let host = Host::new(&format!("{name}.{run}"))
            .map_err(|_| TraceError::BadName { name: name.to_owned() })?;
        let path = dir.join(file_name(host.as_str(), 1, extension));
        match File::options().append(true).create_new(true).mode(0o600).open(&path) {
            Ok(file) => return Ok((host, file)),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => run += 1,
            Err(error) => return Err(unwritable(&path)(error)),
        }
    }
}

/// Returns the highest run number that occurs in any file name in `dir`. All files are considered, because rotation may
/// have removed a run's first file.
fn last_run(dir: &Path, name: &str) -> io::Result<u64> {
    let mut last = 0;
    for entry in fs::read_dir(dir)? {
        let file = entry?.file_name();
        let rest = file.to_str().and_then(|file| file.strip_prefix(name)?.strip_prefix('.'));
        let number = rest.and_then(|rest| rest.split('.').next()?.parse::<u32>().ok());
        last = last.max(number.map_or(0, u64::from));
    }
    Ok(last)
}

/// `HOST.govec` for the first part, `HOST.0002.govec` for the second.
pub(crate) fn file_name(host: &str, part: u32, extension: &str) -> String {
    if part == 1 { format!("{host}.{extension}") } else { format!("{host}.{part:04}.{extension}") }
}

/// The log files or the span files of a process.
pub(crate) struct RotatedFiles {
    dir: PathBuf,
    host: Host,
    extension: &'static str,
    bounds: Bounds,
    /// The number of the current file.
    part: u32,
}

impl RotatedFiles {
    /// The first file must exist already.
    pub(crate) fn new(dir: &Path, host: &Host, extension: &'static str, bounds: Bounds) -> Self {
        Self { dir: dir.to_owned(), host: host.clone(), extension, bounds, part: 1 }
    }

    /// The current file.
    pub(crate) fn path(&self) -> PathBuf {
        self.path_of(self.part)
    }

    fn path_of(&self, part: u32) -> PathBuf {
        self.dir.join(file_name(self.host.as_str(), part, self.extension))
    }

    /// Whether a file of this size is full.
    pub(crate) fn is_full(&self, bytes: u64) -> bool {
        bytes >= self.bounds.part_bytes
    }

    /// Starts the next file, and removes the oldest if there are too many.
    pub(crate) fn rotate(&mut self) -> io::Result<File> {
        let path = self.path_of(self.part + 1);
        let file = File::options().append(true).create_new(true).mode(0o600).open(path)?;
        self.part += 1;
        let kept = self.bounds.parts.max(1);
        if self.part > kept {
            // Ignore errors, because the user may have removed the file already.
            let _ = fs::remove_file(self.path_of(self.part - kept));
        }
        Ok(file)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_run_gets_a_new_name() {
        let dir = tempfile::tempdir().unwrap();
        let claim = || claim(dir.path(), "node-1", "govec").unwrap().0;
        assert_eq!((claim().as_str(), claim().as_str()), ("node-1.1", "node-1.2"));
        // The first file of run 7 has been removed, and only a Chrome trace remains of run 9.
        fs::write(dir.path().join("node-1.7.0004.govec"), "").unwrap();
        assert_eq!(claim().as_str(), "node-1.8");
        fs::write(dir.path().join("node-1.9.trace.json"), "").unwrap();
        fs::write(dir.path().join("node-10.99.govec"), "").unwrap();
        assert_eq!(claim().as_str(), "node-1.10");
        fs::write(dir.path().join("node-1.4294967295.govec"), "").unwrap();
        assert_eq!(claim().as_str(), "node-1.4294967296");
    }

    #[test]
    fn the_oldest_file_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        let (host, _) = claim(dir.path(), "n", "govec").unwrap();
        let bounds = Bounds { part_bytes: 1, parts: 2 };
        let mut parts = RotatedFiles::new(dir.path(), &host, "govec", bounds);
        for _ in 0..3 {
            parts.rotate().unwrap();
        }
        let mut left: Vec<_> =
            fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        left.sort();
        assert_eq!(left, ["n.1.0003.govec", "n.1.0004.govec"]);
    }

    #[test]
    fn a_name_that_leaves_the_directory_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["", "../node", "a/b", ".hidden", "a b", &"n".repeat(70)] {
            assert!(matches!(claim(dir.path(), name, "govec"), Err(TraceError::BadName { .. })));
        }
    }
}
