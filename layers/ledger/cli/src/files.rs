//! The files that ledger users handle: the ledger file, secret keys, and receipts.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use quorate_ledger::{LedgerFile, SecretKey};
use tempfile::NamedTempFile;

use quorate_cli_io::exit::Failure;
use quorate_ledger::format::SignedMotion;

/// The key files that commands use to sign requests to a local ledger. They are in the data directory of `quorate ledger
/// up`.
pub(crate) const LOCAL_WRITER: &str = "writer.key";
pub(crate) const LOCAL_ADMINISTRATOR: &str = "administrator.key";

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

pub(crate) fn read_motion(path: &Path) -> Result<SignedMotion, Failure> {
    let shown = path.display();
    let bytes =
        fs::read(path).map_err(|why| Failure::usage(format!("cannot read {shown}: {why}")))?;
    SignedMotion::from_text(&String::from_utf8_lossy(&bytes)).ok_or_else(|| {
        Failure::usage(format!("{shown} is not a motion, or is damaged; --out creates a motion"))
    })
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

    /// Like [`public`](Self::public), but overwrites only an empty file or one that starts with `mark`, so that a mistyped
    /// path cannot destroy a secret key. `kind` names such a file.
    pub(crate) fn replacing(path: &Path, mark: &str, kind: &str) -> Result<Self, Failure> {
        let file = Self::public(path)?;
        let mut start = Vec::new();
        let _ =
            File::open(path).and_then(|old| old.take(mark.len() as u64).read_to_end(&mut start));
        if path.metadata().is_ok_and(|old| old.len() > 0) && start != mark.as_bytes() {
            let why =
                format!("{} already exists and is not {kind}; choose another file", path.display());
            return Err(Failure::usage(why));
        }
        Ok(file)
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
