//! The files that ledger users handle: the ledger file, secret keys, and receipts.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use quorate_ledger::{LedgerFile, SecretKey};
use tempfile::NamedTempFile;

use quorate_cli_common::exit::Failure;
use quorate_ledger::format::RECEIPT_MARK;

/// The name of the key file that commands use to sign requests to a local ledger. The file is in the data directory of
/// `quorate ledger up`.
pub(crate) const LOCAL_IDENTITY: &str = "administrator.key";

pub(crate) fn read_file(path: &Path) -> Result<LedgerFile, Failure> {
    let shown = path.display();
    let text = fs::read_to_string(path).map_err(|error| {
        Failure::usage(format!(
            "cannot read {shown}: {error}; create a ledger file with `quorate ledger init`"
        ))
    })?;
    LedgerFile::from_json(&text)
        .map_err(|why| Failure::usage(format!("{shown} is not a valid ledger file: {why}")))
}

pub(crate) fn read_identity(path: &Path) -> Result<SecretKey, Failure> {
    let wrong =
        |why: String| Failure::usage(format!("cannot use the key in {}: {why}", path.display()));
    let unreadable = |error: io::Error| {
        wrong(format!("{error}; create a key with `quorate ledger keygen FILE`"))
    };
    let key = SecretKey::from_text(&fs::read_to_string(path).map_err(unreadable)?);
    let key = key.ok_or_else(|| {
        wrong("it is not a secret key created by `quorate ledger keygen`".to_owned())
    })?;
    match fs::metadata(path).map_err(unreadable)?.permissions().mode() & 0o077 {
        0 => Ok(key),
        _ => Err(wrong("other users can read it; run `chmod 600` on it".to_owned())),
    }
}

/// A file that is written atomically. Create it before sending the request, so that a result is never lost because its
/// path is not writable.
#[derive(Debug)]
pub(crate) struct NewFile {
    temporary: NamedTempFile,
    path: PathBuf,
}

impl NewFile {
    pub(crate) fn public(path: &Path) -> Result<Self, Failure> {
        Self::with_mode(path, 0o644)
    }

    pub(crate) fn secret(path: &Path) -> Result<Self, Failure> {
        Self::with_mode(path, 0o600)
    }

    fn with_mode(path: &Path, mode: u32) -> Result<Self, Failure> {
        let wrong = |why| {
            Failure::usage(format!("cannot write {}: {why}; choose another file", path.display()))
        };
        if path.metadata().is_ok_and(|found| !found.is_file()) {
            return Err(wrong(io::Error::other("it is not a regular file")));
        }
        let mut builder = tempfile::Builder::new();
        let temporary = builder
            .permissions(fs::Permissions::from_mode(mode))
            .tempfile_in(quorate_disk::parent(path));
        Ok(Self {
            temporary: temporary.map_err(|error| wrong(error.kind().into()))?,
            path: path.to_owned(),
        })
    }

    pub(crate) fn save(self, bytes: impl AsRef<[u8]>) -> Result<(), Failure> {
        let Self { mut temporary, path } = self;
        let save = || {
            temporary.write_all(bytes.as_ref())?;
            temporary.as_file().sync_all()?;
            temporary.persist(&path)?;
            quorate_disk::sync(quorate_disk::parent(&path))
        };
        save().map_err(Failure::cannot(format!("write {}", path.display())))
    }
}

/// Creates the file for a receipt. Refuses to overwrite a non-empty file that is not a receipt, so that a mistyped path
/// cannot destroy a secret key.
pub(crate) fn new_receipt(path: &Path) -> Result<NewFile, Failure> {
    let file = NewFile::public(path)?;
    let mut start = Vec::new();
    let _ = File::open(path)
        .and_then(|old| old.take(RECEIPT_MARK.len() as u64).read_to_end(&mut start));
    let is_other =
        path.metadata().is_ok_and(|old| old.len() > 0) && start != RECEIPT_MARK.as_bytes();
    if is_other {
        return Err(Failure::usage(format!(
            "{} already exists and is not a receipt; choose another file",
            path.display()
        )));
    }
    Ok(file)
}
