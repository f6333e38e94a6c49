//! Finds the ledger to connect to, and turns the errors of its client into exit codes.

use std::path::{Path, PathBuf};

use quorate_cli_io::connect::data_dir;
use quorate_cli_io::exit::{Code, Failure};
use quorate_cli_io::local::runtime::RuntimeFile;
use quorate_cli_io::local::{LEDGER_FILE, data_flag};
use quorate_ledger::{CallError, Error, Ledger, LedgerFile, SecretKey};

use crate::args::LedgerArgs;
use crate::files::{LOCAL_ADMINISTRATOR, LOCAL_WRITER, read_file, read_identity};

/// The ledger file and identity to use: those given by `--ledger` and `--identity`, or by default those of `quorate
/// ledger up`.
#[derive(Debug)]
pub(crate) struct FoundLedger {
    pub(crate) path: PathBuf,
    pub(crate) file: LedgerFile,
    identity: Option<PathBuf>,
    /// The data directory, if this is the local ledger of `quorate ledger up`.
    local: Option<PathBuf>,
}

impl FoundLedger {
    pub(crate) fn require(args: &LedgerArgs) -> Result<Self, Failure> {
        Self::with_local_key(args, LOCAL_WRITER)
    }

    pub(crate) fn for_administrator(args: &LedgerArgs) -> Result<Self, Failure> {
        Self::with_local_key(args, LOCAL_ADMINISTRATOR)
    }

    fn with_local_key(args: &LedgerArgs, key: &str) -> Result<Self, Failure> {
        let (path, local) = match &args.ledger {
            Some(path) => (path.clone(), None),
            None => (data_dir().join(LEDGER_FILE), Some(data_dir())),
        };
        if local.is_some() && !path.exists() {
            return Err(Failure::usage(
                "specify the ledger file with --ledger, or start a local ledger with `quorate \
                 ledger up`",
            ));
        }
        let identity = args.identity.clone().or_else(|| Some(local.as_ref()?.join(key)));
        Ok(Self { file: read_file(&path)?, path, identity, local })
    }

    pub(crate) fn identity(&self) -> Result<Option<SecretKey>, Failure> {
        self.identity.as_deref().map(read_identity).transpose()
    }

    pub(crate) fn connect(&self) -> Result<Ledger, Failure> {
        if let Some(dir) = &self.local {
            check_running(dir)?;
        }
        Ok(Ledger::new(self.file.clone(), self.identity()?))
    }
}

/// Fails if the local ledger that `quorate ledger up` created in `dir` is not running.
pub(crate) fn check_running(dir: &Path) -> Result<(), Failure> {
    if RuntimeFile::read(dir)?.is_some_and(|runtime| runtime.is_running()) {
        return Ok(());
    }
    Err(stopped(dir))
}

pub(crate) fn stopped(dir: &Path) -> Failure {
    let shown = dir.display();
    let flag = data_flag(dir);
    Failure::unavailable(format!(
        "the ledger in {shown} is stopped; start it with `quorate ledger up{flag}`"
    ))
}

/// The exit code and the message for a failed request.
pub(crate) fn failure(error: Error) -> Failure {
    match error {
        Error::NotApplied(why @ CallError::NoIdentity) => Failure::usage(why),
        Error::NotApplied(CallError::Unavailable(why)) => {
            Failure::unavailable(format!("unavailable: {why}"))
        }
        Error::Unknown { .. } => Failure::new(Code::Unknown, error),
        Error::NotApplied(_) | Error::Invalid(_) | Error::Failed { .. } | Error::Unreadable(_) => {
            Failure::refused(error)
        }
    }
}
