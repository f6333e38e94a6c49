//! Reads and verifies the lines of a backup.

use std::io::{self, BufRead};

use quorate_protocol::access::AccessChange;
use quorate_protocol::command::{Lifetime, Put, Range};
use quorate_protocol::ids::Revision;
use quorate_protocol::record::Key;
use quorate_protocol::time::Millis;
use serde_json::Value as Json;

use super::{AsOf, BackupSetup, Ttls, cursors};
use crate::json::{put_from_json, take_bytes, take_range};

/// Reads a backup.
#[derive(Debug)]
pub struct BackupReader<R> {
    from: R,
    line: u64,
    checksum: u32,
    as_of: Option<AsOf>,
    keys: u64,
    setup: BackupSetup,
    ttls: Ttls,
    missing: Vec<Range>,
}

/// The reason why a backup cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum BadBackup {
    /// An I/O error.
    #[error("cannot be read: {0}")]
    Unreadable(#[from] io::Error),
    /// The file is not a backup, or has a newer format.
    #[error(
        "is not a backup that this release can read; if a newer release created it, use that release"
    )]
    Foreign,
    /// Lines were changed or lost.
    #[error(
        "is damaged: line {line} {why}; use another backup. To edit keys, use `quorate export` \
         instead of a backup"
    )]
    Damaged {
        /// The line number, starting at 1.
        line: u64,
        /// The problem with the line.
        why: &'static str,
    },
}

impl<R: BufRead> BackupReader<R> {
    /// Creates a reader for the backup in `from`.
    pub fn new(from: R) -> Self {
        let (setup, ttls) = Default::default();
        Self { from, line: 0, checksum: 0, as_of: None, keys: 0, setup, ttls, missing: Vec::new() }
    }

    /// Returns the write that restores the next key, or `None` at the end of a complete backup.
    ///
    /// # Errors
    /// Fails if the backup is corrupt or truncated.
    pub fn next_key(&mut self) -> Result<Option<Put>, BadBackup> {
        let mut text = Vec::new();
        loop {
            text.clear();
            self.line += 1;
            let line = self.line;
            let damaged = |why| BadBackup::Damaged { line, why };
            if self.from.read_until(b'\n', &mut text)? == 0 {
                return Err(damaged("is missing"));
            }
            let fields: Json = serde_json::from_slice(&text).map_err(|_| match line {
                1 => BadBackup::Foreign,
                _ => damaged("is not valid JSON"),
            })?;
            if self.as_of.is_none() {
                let found = AsOf::take(&fields)
                    .filter(|_| matches!(fields["quorate_backup"].as_u64(), Some(1 | 2)));
                self.as_of = Some(found.ok_or(BadBackup::Foreign)?);
                let missing =
                    fields["unavailable"].as_array().into_iter().flatten().map(take_range);
                self.missing = missing.collect::<Option<_>>().ok_or(BadBackup::Foreign)?;
                self.checksum = crc32c::crc32c(&text);
                continue;
            }
            if let Some(checksum) = fields["crc32c"].as_str() {
                let is_whole = fields["keys"].as_u64() == Some(self.keys)
                    && checksum == format!("{:08x}", self.checksum);
                if !is_whole {
                    return Err(damaged(
                        "has a checksum or key count that does not match the preceding lines",
                    ));
                }
                // `etcdctl snapshot save` may append empty lines and a second checksum.
                return match self.from.fill_buf()?.starts_with(b"{") {
                    true => Err(damaged("is the end of a backup, but another backup follows")),
                    false => Ok(None),
                };
            }
            self.checksum = crc32c::crc32c_append(self.checksum, &text);
            if !fields["cursor"].is_null() {
                let cursor = cursors::of_line(&fields);
                self.setup.cursors.push(cursor.ok_or_else(|| damaged("has an invalid cursor"))?);
                continue;
            }
            if !fields["system"].is_null() || !fields["settings"].is_null() {
                self.setup.add(&fields).ok_or_else(|| damaged("has invalid users or settings"))?;
                continue;
            }
            self.keys += 1;
            let put = put_from_json(&fields).ok_or_else(|| damaged("has no key or no value"))?;
            let Some(lease) = fields["lease"].as_str() else {
                let lifetime = Lifetime::of_ttl(fields["ttl_ms"].as_u64().map(Millis));
                return Ok(Some(Put { lifetime, ..put }));
            };
            let lease = lease.parse().ok().zip(fields["ttl_ms"].as_u64());
            let (lease, ttl) = lease.ok_or_else(|| damaged("has an invalid lease"))?;
            self.ttls.insert(lease, Millis(ttl));
            return Ok(Some(put.with_lease(lease)));
        }
    }

    /// Returns the leases of the keys read so far.
    #[must_use]
    pub fn ttls(&self) -> &Ttls {
        &self.ttls
    }

    /// Returns the point in time of the backup. Valid once the first key has been read.
    #[must_use]
    pub fn as_of(&self) -> AsOf {
        self.as_of.clone().unwrap_or(AsOf::Revision(Revision(0)))
    }

    /// Returns the ranges that a partial backup lacks. Valid once the first key has been read.
    #[must_use]
    pub fn missing(&self) -> &[Range] {
        &self.missing
    }

    /// Returns the cursors, users and settings. Call this after all keys have been read.
    #[must_use]
    pub fn into_setup(self) -> BackupSetup {
        self.setup
    }

    /// Returns the number of keys read so far.
    #[must_use]
    pub fn keys(&self) -> u64 {
        self.keys
    }
}

impl BackupSetup {
    /// Adds the contents of one backup line. Returns `None` if the line is invalid.
    fn add(&mut self, fields: &Json) -> Option<()> {
        if let Some(path) = fields["system"].as_str() {
            let key = [Key::SYSTEM_PREFIX, path.as_bytes()].concat().into();
            self.access
                .push(AccessChange::Restore { key, value: take_bytes(fields, "value")?.into() });
            return Some(());
        }
        for (name, value) in fields["settings"].as_object()? {
            self.settings.push((name.clone(), value.as_str()?.to_owned()));
        }
        for serial in fields["revoked"].as_array()? {
            self.revoked.push(serial.as_str()?.parse().ok()?);
        }
        Some(())
    }
}
