//! The data directory of a machine.
//!
//! ```text
//! key          the machine's secret key and, after the first start, the ledger that it belongs to
//! blocks       every decided block with its certificate; never truncated
//! votes        the consensus inputs of the newest heights, which keep the machine from voting twice
//! voted        the place of the machine's last signature in `votes`
//! checkpoint   the state after some block; used only to speed up a restart
//! ledger.json  the newest ledger file, after an amendment; determines the other machines if blocks are lost
//! evidence     proof of misbehaviour by other machines
//! ```
//!
//! Lost or damaged blocks are fetched again from the other machines. The files `votes` and `voted` cannot be fetched in
//! that way. If one of them is missing, the machine's key can no longer be used.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;

use quorate_disk::{DirError, DirectoryOwner, RecordFile};
use quorate_protocol::exact;
use tracing::{info, warn};

use super::records::{self, Read};
use super::votes::{VOTES, VoteLog};
use crate::core::{Effect, Recovered};
use crate::format::{
    BLOCKS_AT_ONCE_BYTES, Decided, Hash, Height, LedgerFile, PublicKey, SecretKey, encode,
};
use crate::state::{Limits, State};

const OWNER: DirectoryOwner = DirectoryOwner { role: "ledger machine", file: KEY, lock: "lock" };
const KEY: &str = "key";
const BLOCKS: &str = "blocks";
const CHECKPOINT: &str = "checkpoint";
const FILE: &str = "ledger.json";
const EVIDENCE: &str = "evidence";

/// The number of blocks between two entries of the offset index.
const INDEX_STEP: u64 = 64;

/// The minimum number of bytes appended to the block file between two checkpoints. If the last checkpoint is larger,
/// its size is the minimum instead.
const CHECKPOINT_AFTER_BYTES: u64 = 8 << 20;

#[derive(Debug, thiserror::Error)]
pub enum DiskError {
    #[error(transparent)]
    Dir(#[from] DirError),
    #[error(
        "{0} contains no key; create one in an empty directory with `quorate ledger keygen --data \
         DIR`"
    )]
    NoKey(PathBuf),
    #[error(
        "{0} is damaged; give the machine a new directory and key, and run `quorate ledger replace`"
    )]
    BadKey(PathBuf),
    #[error(
        "{0} belongs to another ledger; specify that ledger's file with --ledger, or use a new \
         directory and key"
    )]
    OtherLedger(PathBuf),
    #[error(
        "{0} or its companion `voted` is missing or damaged, so this key might vote twice; give the \
         machine a new directory and key, and run `quorate ledger replace`"
    )]
    VotesLost(PathBuf),
    #[error(
        "block {1} in {0} is damaged, or belongs to another ledger; check --ledger, or use another machine's directory"
    )]
    BadBlock(PathBuf, Height),
    #[error("{0} ends before the last replacement of a machine; use another machine's directory")]
    MissedReplacement(PathBuf),
}

/// Creates a machine's key in its directory, unless one exists. Returns the public key.
pub fn make_key(dir: &Path) -> Result<PublicKey, DiskError> {
    if !dir.join(KEY).exists() {
        let _lock = quorate_disk::claim(dir, OWNER)?;
        let text = SecretKey::generate().to_text();
        quorate_disk::replace(dir, KEY, text.as_bytes()).map_err(DirError::at(dir))?;
    }
    Ok(read_key(dir)?.0.public())
}

/// Verifies and replays the blocks in a machine's directory, and changes nothing there. `progress` gets each height.
pub fn replay(
    dir: &Path,
    file: &LedgerFile,
    progress: impl Fn(Height),
) -> Result<State, DiskError> {
    let path = dir.join(BLOCKS);
    let opened = fs::metadata(&path).and_then(|it| RecordFile::reopen(&path, it.len()));
    let blocks = opened.map_err(DirError::at(&path))?;
    let mut state = State::new(file, Limits::REAL);
    let mut at = 0;
    loop {
        at = match records::read::<Decided>(&blocks, at).map_err(DirError::at(&path))? {
            Read::Record(decided, next) if state.check_decided(&decided).is_ok() => {
                state.apply(&decided.block);
                progress(state.tip().height);
                next
            }
            Read::End => break,
            _ => return Err(DiskError::BadBlock(path, state.next_height())),
        };
    }
    // Retired keys may have forged a history. A block of their successors vouches for all blocks before it.
    if state.confirmed_file().has_retired_keys(file) {
        return Err(DiskError::MissedReplacement(path));
    }
    Ok(state)
}

/// Returns the secret key, and the remaining text of the key file.
fn read_key(dir: &Path) -> Result<(SecretKey, String), DiskError> {
    let path = dir.join(KEY);
    let bytes = fs::read(&path).map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => DiskError::NoKey(dir.to_owned()),
        _ => DirError::at(&path)(error).into(),
    })?;
    let text = String::from_utf8_lossy(&bytes);
    let key = SecretKey::from_text(&text).ok_or(DiskError::BadKey(path))?;
    Ok((key, text.split_once('\n').unwrap_or_default().1.to_owned()))
}

#[derive(Debug)]
pub(super) struct Disk {
    dir: PathBuf,
    _lock: File,
    blocks: RecordFile,
    votes: VoteLog,
    evidence: RecordFile,
    index: Vec<u64>,
    /// The height of the last stored block.
    height: Height,
    /// The next checkpoint is due when `blocks` has this length.
    checkpoint_at: u64,
    saving: Option<JoinHandle<()>>,
}

impl Disk {
    pub(super) fn open(dir: &Path, file: &LedgerFile) -> Result<(Self, SecretKey), DiskError> {
        read_key(dir)?;
        let lock = quorate_disk::claim(dir, OWNER)?;
        let (key, bound_to) = read_key(dir)?;
        let binding = format!("ledger {} {}\n", file.id(), key.public());
        match bound_to.trim_end().rsplit_once(' ') {
            _ if bound_to.is_empty() || bound_to == binding => {}
            Some((_, public)) if public.parse() == Ok(key.public()) => {
                return Err(DiskError::OtherLedger(dir.to_owned()));
            }
            _ => return Err(DiskError::BadKey(dir.join(KEY))),
        }
        let open =
            |name| RecordFile::recover(&dir.join(name)).map_err(DirError::at(&dir.join(name)));
        let blocks = open(BLOCKS)?;
        let evidence = open(EVIDENCE)?;
        if bound_to.is_empty() {
            let bind = || {
                VoteLog::create(dir, &binding)?;
                quorate_disk::replace(dir, KEY, (key.to_text() + &binding).as_bytes())
            };
            bind().map_err(DirError::at(dir))?;
        }
        quorate_disk::sync(dir).map_err(DirError::at(dir))?;
        let votes = VoteLog::open(dir, &binding).map_err(DirError::at(dir))?;
        let votes = votes.ok_or_else(|| DiskError::VotesLost(dir.join(VOTES)))?;
        let disk = Self {
            dir: dir.to_owned(),
            _lock: lock,
            blocks,
            votes,
            evidence,
            index: Vec::new(),
            height: Height(0),
            checkpoint_at: 0,
            saving: None,
        };
        Ok((disk, key))
    }

    /// The newer of the operator's file and the one that this machine has saved.
    pub(super) fn newest_file(&self, given: LedgerFile) -> LedgerFile {
        let saved = fs::read_to_string(self.dir.join(FILE)).ok();
        let saved = saved.and_then(|text| LedgerFile::from_json(&text).ok());
        saved.filter(|saved| saved.extends(&given)).unwrap_or(given)
    }

    pub(super) fn save_file(&self, file: &LedgerFile) -> io::Result<()> {
        quorate_disk::replace(&self.dir, FILE, file.to_json().as_bytes())
    }

    /// Reads the checkpoint and the blocks after it. The first invalid block and all later blocks are moved to a
    /// separate file.
    pub(super) fn recover(&mut self, file: &LedgerFile) -> io::Result<Recovered> {
        let (mut state, mut at) = self.read_checkpoint(file).unwrap_or_else(|| {
            self.index.clear();
            (State::new(file, Limits::REAL), 0)
        });
        self.checkpoint_at = at + CHECKPOINT_AFTER_BYTES;
        self.height = state.tip().height;
        while let Read::Record(decided, next) = records::read::<Decided>(&self.blocks, at)? {
            if state.check_decided(&decided).is_err() {
                break;
            }
            state.apply(&decided.block);
            self.note_block(at);
            at = next;
        }
        if at < self.blocks.end() {
            // A power failure can also leave an invalid tail. Still, save the tail instead of dropping it, because it
            // may hold the only copy of later blocks.
            let aside = self.dir.join(format!("{BLOCKS}-from-{}.damaged", self.height.next()));
            warn!(file = %aside.display(), "a stored block is incomplete or invalid; fetching it \
                and all later blocks again");
            self.blocks.copy_tail(at, &aside)?;
            self.blocks.truncate(at)?;
        }
        let (log, voted) = self.votes.recover()?;
        Ok(Recovered { state, log, voted, evidence: records::read_all(&mut self.evidence, 0)? })
    }

    /// Returns the checkpoint's state and the offset of the next block, or `None` if there is no checkpoint that
    /// matches the blocks.
    fn read_checkpoint(&mut self, file: &LedgerFile) -> Option<(State, u64)> {
        let bytes = fs::read(self.dir.join(CHECKPOINT)).ok()?;
        let mut read = || {
            let (_, rest) =
                bytes.split_first_chunk().filter(|(it, rest)| Hash(**it) == Hash::of(&[rest]))?;
            let (index, state): (Vec<u64>, &[u8]) = exact::decode(rest)?;
            let state = State::load(state).filter(|it| it.file().id() == file.id())?;
            self.index = index;
            let at = self.offset_of(state.tip().height).ok()??;
            let Read::Record(last, next) = records::read::<Decided>(&self.blocks, at).ok()? else {
                return None;
            };
            (*last.block.hash() == state.tip().hash).then_some((state, next))
        };
        let found = read();
        if found.is_none() {
            warn!("the checkpoint is damaged, or does not match the blocks; replaying all blocks");
        }
        found
    }

    fn note_block(&mut self, at: u64) {
        if self.height.0.is_multiple_of(INDEX_STEP) {
            self.index.push(at);
        }
        self.height = self.height.next();
    }

    /// Returns the offset of a block, or `None` if the block file is damaged.
    fn offset_of(&self, height: Height) -> io::Result<Option<u64>> {
        let before = height.0.saturating_sub(1);
        let Some(mut at) = self.index.get((before / INDEX_STEP) as usize).copied() else {
            return Ok(None);
        };
        for _ in 0..before % INDEX_STEP {
            let Read::Record(_, next) = records::header(&self.blocks, at)? else { return Ok(None) };
            at = next;
        }
        Ok(Some(at))
    }

    /// Reads a batch of blocks starting at `from`. Returns `None` if one of them is damaged.
    pub(super) fn load(&self, from: Height, count_max: usize) -> io::Result<Option<Vec<Decided>>> {
        let mut blocks = Vec::new();
        let mut bytes = 0;
        if !(Height(1)..=self.height).contains(&from) {
            return Ok(Some(blocks));
        }
        let Some(mut at) = self.offset_of(from)? else { return Ok(None) };
        while at < self.blocks.end() && blocks.len() < count_max && bytes < BLOCKS_AT_ONCE_BYTES {
            let Read::Record(decided, next) = records::read::<Decided>(&self.blocks, at)? else {
                return Ok(None);
            };
            bytes += decided.block.bytes();
            blocks.push(decided);
            at = next;
        }
        Ok(Some(blocks))
    }

    /// Performs the disk writes in a batch of effects.
    pub(super) fn write(&mut self, effects: &[Effect]) -> io::Result<()> {
        for effect in effects {
            match effect {
                Effect::Keep(decided) => {
                    assert_eq!(decided.block.height, self.height.next(), "blocks come in order");
                    self.note_block(self.blocks.end());
                    records::append(&mut self.blocks, decided);
                }
                Effect::Accuse(evidence) => records::append(&mut self.evidence, evidence),
                _ => {}
            }
        }
        self.blocks.sync()?;
        self.evidence.sync()?;
        let mut signed = None;
        for effect in effects {
            match effect {
                Effect::Log(height, input) => self.votes.append(*height, input),
                Effect::Sync(voted) => signed = Some(*voted),
                _ => {}
            }
        }
        self.votes.write(signed)
    }

    pub(super) fn is_checkpoint_due(&self) -> bool {
        self.blocks.end() >= self.checkpoint_at
            && self.saving.as_ref().is_none_or(JoinHandle::is_finished)
    }

    /// Writes a checkpoint of the state after the last block, on another thread. A failure only makes the next start
    /// slower.
    pub(super) fn save_checkpoint(&mut self, state: Vec<u8>) {
        // Add jitter, so that the machines pause at different blocks and the ledger as a whole keeps running.
        let jitter = getrandom::u64().unwrap_or(0) % CHECKPOINT_AFTER_BYTES;
        self.checkpoint_at =
            self.blocks.end() + CHECKPOINT_AFTER_BYTES.max(state.len() as u64) + jitter;
        let dir = self.dir.clone();
        let index = self.index.clone();
        let height = self.height;
        self.saving = Some(std::thread::spawn(move || {
            let body = encode(&(index, bytes::Bytes::from(state)));
            match quorate_disk::replace(
                &dir,
                CHECKPOINT,
                &[&Hash::of(&[&body]).0[..], &body].concat(),
            ) {
                Ok(()) => info!(%height, "saved a checkpoint"),
                Err(error) => warn!(%error, "cannot save a checkpoint"),
            }
        }));
    }

    pub(super) fn remove_checkpoint(&mut self) -> io::Result<()> {
        self.finish_checkpoint();
        match fs::remove_file(self.dir.join(CHECKPOINT)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    pub(super) fn finish_checkpoint(&mut self) {
        // Ignore the result of the join, because the checkpoint thread does not panic.
        drop(self.saving.take().map(JoinHandle::join));
    }
}
