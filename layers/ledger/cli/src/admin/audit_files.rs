//! The files of the audit: its state, the log of everything that it has verified, and the record of a fork.
//!
//! ```text
//! state:  hash of the rest | ledger id | height u64 LE | length of the log u64 LE | the audit's state
//! log:    one line of JSON for each change and each motion
//! fork:   the findings of the first audit that has proved a fork, as text
//! ```
//!
//! The log is written first. Any bytes beyond the length in the state come from an interrupted run, and do not count.

use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, Read as _, Seek as _, SeekFrom, Take, Write as _};
use std::path::{Path, PathBuf};

use quorate_cli_io::exit::Failure;
use quorate_ledger::LedgerFile;
use quorate_ledger::audit::Audit;
use quorate_ledger::format::{Hash, Height};

use crate::connect::FoundLedger;
use crate::files::NewFile;

const HEADER_BYTES: usize = 80;

/// The start of the state file.
struct Header {
    height: Height,
    log_bytes: u64,
}

pub(super) struct AuditFiles {
    state: PathBuf,
    log: PathBuf,
    fork: PathBuf,
}

impl AuditFiles {
    pub(super) fn of(found: &FoundLedger, state: Option<&Path>) -> Self {
        let state = state.map_or_else(|| found.path.with_added_extension("audit"), Path::to_owned);
        Self {
            log: state.with_added_extension("log"),
            fork: state.with_added_extension(format!("fork-{:.8}", found.file.id().to_string())),
            state,
        }
    }

    /// Returns a finding if an audit has ever proved a fork. The proof itself disappears when a machine is replaced.
    pub(super) fn earlier_fork(&self) -> Option<String> {
        self.fork.exists().then(|| {
            format!(
                "an earlier audit has proved that the ledger is broken; see {}",
                self.fork.display()
            )
        })
    }

    pub(super) fn save_fork(&self, findings: &[String]) -> Result<(), Failure> {
        NewFile::public(&self.fork)?.save(findings.join("\n") + "\n")
    }

    fn unusable(&self, why: impl std::fmt::Display) -> Failure {
        Failure::usage(format!(
            "cannot use {}: {why}; move it away to start over, or choose another file with \
             --audit-state",
            self.state.display()
        ))
    }

    fn header(&self, bytes: &[u8], file: &LedgerFile) -> Result<Header, Failure> {
        let bytes: &[u8; HEADER_BYTES] =
            bytes.first_chunk().ok_or_else(|| self.unusable("it is not an audit state file"))?;
        if bytes[32..64] != file.id().0 {
            return Err(self.unusable("it belongs to another ledger, or is damaged"));
        }
        let number = |at: usize| u64::from_le_bytes(std::array::from_fn(|more| bytes[at + more]));
        Ok(Header { height: Height(number(64)), log_bytes: number(72) })
    }

    /// Returns the verified part of the log, and the last block in it.
    pub(super) fn read_log(
        &self,
        file: &LedgerFile,
    ) -> Result<(BufReader<Take<File>>, Height), Failure> {
        let no_log = |why: io::Error| {
            Failure::usage(format!(
                "cannot read the verified history in {}: {why}; run `quorate ledger audit` first",
                self.log.display()
            ))
        };
        let mut bytes = [0; HEADER_BYTES];
        File::open(&self.state).and_then(|mut it| it.read_exact(&mut bytes)).map_err(no_log)?;
        let Header { height, log_bytes } = self.header(&bytes, file)?;
        let log = File::open(&self.log).map_err(no_log)?;
        if log.metadata().map_err(no_log)?.len() < log_bytes {
            return Err(no_log(io::ErrorKind::UnexpectedEof.into()));
        }
        Ok((BufReader::new(log.take(log_bytes)), height))
    }

    /// Locks the files for one run, and returns the earlier audit. Fails if its state is damaged. Silently starting over
    /// would discard the record of what the ledger has already signed.
    pub(super) fn begin(&self, file: &LedgerFile) -> Result<(AuditWriter, Option<Audit>), Failure> {
        let cannot = |why: io::Error| {
            Failure::usage(format!(
                "cannot write {}: {why}; use --audit-state to choose the file in which the audit saves \
                 its progress",
                self.log.display()
            ))
        };
        let log = File::options().append(true).create(true).open(&self.log).map_err(cannot)?;
        if !quorate_disk::lock(&log).map_err(cannot)? {
            let why =
                format!("another audit is using {}; wait for it to end", self.state.display());
            return Err(Failure::unavailable(why));
        }
        let (earlier, log_bytes) = match fs::read(&self.state) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => (None, 0),
            Err(error) => return Err(self.unusable(error)),
            Ok(bytes) => {
                let log_bytes = self.header(&bytes, file)?.log_bytes;
                let is_whole = Hash::of(&[&bytes[32..]]).0 == bytes[..32];
                let audit = is_whole.then(|| Audit::load(&bytes[HEADER_BYTES..])).flatten();
                (Some(audit.ok_or_else(|| self.unusable("it is damaged"))?), log_bytes)
            }
        };
        let writer = AuditWriter {
            has_lost_log: log.metadata().map_err(cannot)?.len() < log_bytes,
            state: NewFile::public(&self.state)?,
            log,
            log_bytes,
            lines: BufWriter::new(
                tempfile::tempfile_in(quorate_disk::parent(&self.log)).map_err(cannot)?,
            ),
            outcome: Ok(()),
        };
        Ok((writer, earlier))
    }
}

/// Collects the new lines of the log. They reach the log only if the audit succeeds.
pub(super) struct AuditWriter {
    /// Whether the log lacks lines of earlier runs, so that the audit must start over.
    pub(super) has_lost_log: bool,
    state: NewFile,
    log: File,
    /// The length of the part of the log that stays.
    log_bytes: u64,
    lines: BufWriter<File>,
    /// The first error while writing `lines`.
    outcome: io::Result<()>,
}

impl AuditWriter {
    /// Drops the lines of this run and, if the replay starts at block 0, those of earlier runs.
    pub(super) fn restart(&mut self, after: Height) {
        self.log_bytes = if after == Height(0) { 0 } else { self.log_bytes };
        let cleared = self.lines.rewind().and_then(|()| self.lines.get_ref().set_len(0));
        self.note(cleared);
    }

    pub(super) fn append(&mut self, line: &str) {
        let written = self.lines.write_all(line.as_bytes());
        self.note(written);
    }

    fn note(&mut self, outcome: io::Result<()>) {
        if self.outcome.is_ok() {
            self.outcome = outcome;
        }
    }

    pub(super) fn save(self, audit: &mut Audit) -> Result<(), Failure> {
        let Self { state, mut log, log_bytes, lines, outcome, .. } = self;
        let append = || {
            outcome?;
            let mut lines = lines.into_inner()?;
            lines.seek(SeekFrom::Start(0))?;
            log.set_len(log_bytes)?;
            let added = io::copy(&mut lines, &mut log)?;
            log.sync_all().map(|()| log_bytes + added)
        };
        let log_bytes = append().map_err(Failure::cannot("write the audit's log"))?;
        let id = audit.state().file().id().0;
        let height = audit.state().tip().height.0;
        let rest =
            [&id[..], &height.to_le_bytes(), &log_bytes.to_le_bytes(), &audit.save()].concat();
        state.save([&Hash::of(&[&rest]).0[..], &rest].concat())
    }
}
