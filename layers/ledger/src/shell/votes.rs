//! The files that keep a machine from voting twice (INV-18).
//!
//! `votes` logs the inputs of consensus. A damaged end of that file looks like a write that a power cut has interrupted.
//! So the small file `voted` says how many inputs the machine's last signature depends on. It is synced after `votes`,
//! and before the signature is sent.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use quorate_disk::RecordFile;
use tracing::warn;

use super::records::{self, Read};
use crate::core::{Input, Voted};
use crate::format::Height;

pub(super) const VOTES: &str = "votes";
const VOTED: &str = "voted";

/// The inputs of earlier heights are dropped once they exceed this size, and four times that of the last height's.
const OBSOLETE_BYTES_MAX: u64 = 4 << 20;

/// The length of `voted`: a height, a count and a checksum. It is overwritten in place, within one sector.
const VOTED_BYTES: usize = 16;

#[derive(Debug)]
pub(super) struct VoteLog {
    dir: PathBuf,
    votes: RecordFile,
    /// The offset of the first input. A header before it identifies the ledger and the key.
    start: u64,
    /// The height of the last input, and the offset of that height's first input.
    last: (Height, u64),
    voted_file: File,
    voted: Voted,
}

impl VoteLog {
    /// Creates the files of a key that has never voted.
    pub(super) fn create(dir: &Path, binding: &str) -> io::Result<()> {
        quorate_disk::replace(dir, VOTED, &encode(Voted::default()))?;
        quorate_disk::replace(dir, VOTES, &records::encode(&binding))
    }

    /// Returns `None` if the files do not show where the key has voted.
    pub(super) fn open(dir: &Path, binding: &str) -> io::Result<Option<Self>> {
        let votes = RecordFile::recover(&dir.join(VOTES))?;
        let start = match records::read::<String>(&votes, 0)? {
            Read::Record(first, next) if first == binding => next,
            _ => return Ok(None),
        };
        let voted_file = match File::options().read(true).write(true).open(dir.join(VOTED)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            opened => opened?,
        };
        // The previous process may have written data that it never synced.
        voted_file.sync_data()?;
        let mut bytes = [0; VOTED_BYTES];
        let voted = voted_file.read_exact_at(&mut bytes, 0).ok().and_then(|()| decode(bytes));
        let dir = dir.to_owned();
        let last = (Height(0), start);
        let mut log =
            Self { dir, votes, start, last, voted_file, voted: voted.unwrap_or_default() };
        if voted.is_none() {
            let (inputs, end) = log.read()?;
            if end < log.votes.end() {
                return Ok(None);
            }
            warn!("the file {VOTED} is damaged; restoring it from the file {VOTES}");
            let height = log.last.0;
            let inputs = inputs.iter().filter(|(its, _)| *its == height).count() as u32;
            log.note(Voted { height, inputs })?;
        }
        Ok(Some(log))
    }

    /// Returns the inputs up to the first invalid record, and the offset of that record.
    fn read(&mut self) -> io::Result<(Vec<(Height, Input)>, u64)> {
        let mut inputs = Vec::new();
        let mut at = self.start;
        self.last = (Height(0), at);
        while let Read::Record((height, input), next) = records::read(&self.votes, at)? {
            self.note_input(height, at);
            inputs.push((height, input));
            at = next;
        }
        Ok((inputs, at))
    }

    pub(super) fn recover(&mut self) -> io::Result<(Vec<(Height, Input)>, Voted)> {
        let (inputs, end) = self.read()?;
        self.votes.truncate(end)?;
        if !self.voted.is_covered_by(&inputs) {
            warn!(
                block = %self.voted.height,
                "the file {VOTES} is damaged; this machine votes again once it has that block"
            );
        }
        Ok((inputs, self.voted))
    }

    fn note_input(&mut self, height: Height, at: u64) {
        if self.last.0 != height {
            self.last = (height, at);
        }
    }

    pub(super) fn append(&mut self, height: Height, input: &Input) {
        self.note_input(height, self.votes.end());
        records::append(&mut self.votes, &(height, input));
    }

    /// Writes the appended inputs. If the machine has signed something, also makes them durable.
    pub(super) fn write(&mut self, signed: Option<Voted>) -> io::Result<()> {
        let Some(voted) = signed else { return self.votes.write() };
        self.votes.sync()?;
        self.note(voted)?;
        let (height, at) = self.last;
        let kept_bytes = self.votes.end() - at;
        if height == voted.height && at > OBSOLETE_BYTES_MAX.max(4 * kept_bytes) {
            self.shorten()?;
        }
        Ok(())
    }

    fn note(&mut self, voted: Voted) -> io::Result<()> {
        self.voted = self.voted.max(voted);
        self.voted_file.write_all_at(&encode(self.voted), 0)?;
        self.voted_file.sync_data()
    }

    /// Atomically drops the inputs of all heights but the last.
    fn shorten(&mut self) -> io::Result<()> {
        let at = self.last.1;
        let mut bytes = vec![0; (self.start + self.votes.end() - at) as usize];
        let (header, inputs) = bytes.split_at_mut(self.start as usize);
        self.votes.read_exact_at(header, 0)?;
        self.votes.read_exact_at(inputs, at)?;
        quorate_disk::replace(&self.dir, VOTES, &bytes)?;
        self.votes = RecordFile::reopen(&self.dir.join(VOTES), bytes.len() as u64)?;
        self.last.1 = self.start;
        Ok(())
    }
}

fn encode(Voted { height, inputs }: Voted) -> Vec<u8> {
    let fields = [&height.0.to_le_bytes()[..], &inputs.to_le_bytes()].concat();
    [&fields[..], &crc32c::crc32c(&fields).to_le_bytes()].concat()
}

fn decode(bytes: [u8; VOTED_BYTES]) -> Option<Voted> {
    let (height, rest) = bytes.split_first_chunk()?;
    let inputs = u32::from_le_bytes(*rest.first_chunk()?);
    Some(Voted { height: Height(u64::from_le_bytes(*height)), inputs })
        .filter(|voted| encode(*voted) == bytes)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::core::Timer;

    const INPUT: Input = Input::Timeout(Timer::Propose);

    fn flip_last_byte(path: &Path) {
        let mut bytes = fs::read(path).unwrap();
        *bytes.last_mut().unwrap() ^= 1;
        fs::write(path, bytes).unwrap();
    }

    #[test]
    fn the_last_height_survives_shortening_and_damage_to_either_file() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let open = || VoteLog::open(dir, "key").unwrap();
        VoteLog::create(dir, "key").unwrap();
        let mut log = open().unwrap();
        while log.votes.end() <= OBSOLETE_BYTES_MAX {
            log.append(Height(1), &INPUT);
        }
        let voted = Voted { height: Height(2), inputs: 2 };
        (0..2).for_each(|_| log.append(voted.height, &INPUT));
        log.write(Some(voted)).unwrap();
        let whole = (vec![(voted.height, INPUT); 2], voted);
        assert_eq!(open().unwrap().recover().unwrap(), whole);

        flip_last_byte(&dir.join(VOTED));
        assert_eq!(open().unwrap().recover().unwrap(), whole);

        let intact = fs::read(dir.join(VOTES)).unwrap();
        flip_last_byte(&dir.join(VOTES));
        let (inputs, found) = open().unwrap().recover().unwrap();
        assert!(found == voted && !voted.is_covered_by(&inputs));

        fs::write(dir.join(VOTES), intact).unwrap();
        [VOTES, VOTED].into_iter().for_each(|name| flip_last_byte(&dir.join(name)));
        assert!(open().is_none());
    }
}
