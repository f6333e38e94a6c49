//! Creates and opens backup files. A new file gets its final name only when it is complete, so a partial backup never
//! appears under that name.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use quorate_admin::backup::{AsOf, BadBackup, left_out};
use quorate_protocol::units::counted;

use crate::exit::Failure;
use crate::output::{print_message, progress};

/// A backup file being written. Dropping it deletes the incomplete file.
pub struct BackupFile<'a> {
    path: &'a Path,
    force: bool,
    /// The file under its temporary name. `None` for standard output.
    partial: Option<(PathBuf, File)>,
}

impl<'a> BackupFile<'a> {
    /// Creates the file. The path `-` means standard output.
    pub fn create(path: &'a Path, force: bool) -> Result<Self, Failure> {
        let mut made = Self { path, force, partial: None };
        if path.as_os_str() != "-" {
            check_replaceable(path, force)?;
            let mut name = path.as_os_str().to_owned();
            name.push(format!(".{}.partial", std::process::id()));
            // The file contains all values, so only its owner may read it.
            let opened =
                File::options().create(true).truncate(true).write(true).mode(0o600).open(&name);
            made.partial = Some((name.into(), opened.map_err(|error| made.cannot(&error))?));
        }
        Ok(made)
    }

    /// Appends `lines`. `keys` is the total number of keys so far, including these lines.
    pub fn write(&mut self, lines: &[u8], keys: u64) -> Result<(), Failure> {
        let written = match &mut self.partial {
            Some((_, file)) => file.write_all(lines),
            None => io::stdout().write_all(lines),
        };
        progress(&counted(keys, "key"));
        written.map_err(|error| self.cannot(&error))
    }

    /// Syncs the file, gives it its final name, and prints a summary.
    pub fn finish(self, keys: u64, as_of: &AsOf, expiring: u64) -> Result<(), Failure> {
        if let Some((name, file)) = &self.partial {
            file.sync_all().map_err(|error| self.cannot(&error))?;
            // Check again, because another process may have created the destination file during the backup.
            check_replaceable(self.path, self.force)?;
            std::fs::rename(name, self.path).map_err(|error| self.cannot(&error))?;
            // Sync the directory, or a power loss could undo the rename. Ignore errors: we may lack permission to open
            // it.
            let _ = quorate_disk::sync(quorate_disk::parent(self.path));
        }
        drop(self);
        print_message(&format!(
            "wrote {keys} as of {as_of}{}",
            left_out(expiring),
            keys = counted(keys, "key")
        ));
        Ok(())
    }

    fn cannot(&self, error: &io::Error) -> Failure {
        Failure::unavailable(format!("cannot write {}: {error}", self.path.display()))
    }
}

impl Drop for BackupFile<'_> {
    fn drop(&mut self) {
        progress("");
        if let Some((name, _)) = &self.partial {
            // The temporary file no longer exists if it was renamed.
            let _ = std::fs::remove_file(name);
        }
    }
}

/// Opens a file so that it can be read twice. A pipe is first copied to an anonymous temporary file. Also returns the
/// name to use in messages.
pub fn open(path: &Path) -> Result<(File, &Path), Failure> {
    let spool = |from: &mut dyn io::Read| {
        let copied = tempfile::tempfile().and_then(|mut to| io::copy(from, &mut to).map(|_| to));
        copied.map_err(|error| {
            let shown = path.display();
            Failure::usage(format!(
                "cannot copy {shown} to a temporary file: {error}; set TMPDIR to a writable directory \
                 with enough space"
            ))
        })
    };
    if path.as_os_str() == "-" {
        return Ok((spool(&mut io::stdin().lock())?, Path::new("standard input")));
    }
    let mut file = File::open(path).map_err(|error| {
        Failure::usage(format!("{} {}", path.display(), BadBackup::from(error)))
    })?;
    let is_pipe = file.metadata().is_ok_and(|found| !found.is_file() && !found.is_dir());
    Ok((if is_pipe { spool(&mut file)? } else { file }, path))
}

/// Refuses to overwrite a file without `--force`, unless the file is empty, like one from `mktemp`.
fn check_replaceable(file: &Path, force: bool) -> Result<(), Failure> {
    let why = match file.metadata() {
        Ok(found) if !found.is_file() => {
            "is not a regular file; specify a file, or - for standard output"
        }
        Ok(found) if found.len() > 0 && !force => "already exists; add --force to overwrite it",
        _ => return Ok(()),
    };
    Err(Failure::usage(format!("{} {why}", file.display())))
}
