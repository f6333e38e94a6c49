//! Backups: all keys as of one revision, as lines of JSON.
//!
//! ```text
//! {"quorate_backup":1,"revision":R}
//! {"key":"k","value":"v",...}              one line for each key, in key order
//! {"keys":N,"crc32c":"..."}                the checksum of all lines before
//! ```
//!
//! Keys with a lease are left out: their owners write them again.

use std::io::{self, BufRead};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use quorate_protocol::command::{Get, Item, Range};
use quorate_protocol::ids::{LeaseId, Revision};
use quorate_protocol::record::{Key, Value};
use serde_json::{Value as Json, json};

use crate::client::Client;
use crate::error::Error;
use crate::options::ReadOptions;
use crate::read::Listing;

/// A backup under way.
#[derive(Debug)]
pub struct Backup {
    listing: Listing,
    keys: u64,
    expiring: u64,
    checksum: u32,
    is_plain: bool,
    is_whole: bool,
}

impl Client {
    /// Makes a backup of these keys, as of the first call to [`Backup::next`].
    #[must_use]
    pub fn backup(&self, range: Range, options: ReadOptions) -> Backup {
        let listing = self.list(Get::of(range), options);
        Backup { listing, keys: 0, expiring: 0, checksum: 0, is_plain: false, is_whole: false }
    }
}

impl Backup {
    /// Leaves out the first and the last line. The others can then be edited, but damage is not noticed.
    #[must_use]
    pub fn plain(mut self) -> Self {
        self.is_plain = true;
        self
    }

    /// The next lines; `None` once the backup is complete.
    pub async fn next(&mut self) -> Result<Option<Vec<u8>>, Error> {
        if self.is_whole {
            return Ok(None);
        }
        let is_first = self.listing.first().is_none();
        let items = self.listing.next().await?;
        let mut lines = String::new();
        if is_first && !self.is_plain {
            lines += &self.line(&json!({ "quorate_backup": 1, "revision": self.revision().0 }));
        }
        match items {
            None => {
                if !self.is_plain {
                    let checksum = format!("{:08x}", self.checksum);
                    lines += &self.line(&json!({ "keys": self.keys, "crc32c": checksum }));
                }
                self.is_whole = true;
            }
            Some(items) => {
                for item in items {
                    if item.lease == LeaseId::NONE {
                        lines += &self.line(&item_json(&item, Some(&item.value)));
                        self.keys += 1;
                    } else {
                        self.expiring += 1;
                    }
                }
            }
        }
        Ok(Some(lines.into_bytes()))
    }

    fn line(&mut self, fields: &Json) -> String {
        let line = format!("{fields}\n");
        self.checksum = crc32c::crc32c_append(self.checksum, line.as_bytes());
        line
    }

    /// The revision of the backup, once its first lines are here.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.listing.first().map(|first| first.result.revision).unwrap_or_default()
    }

    /// How many keys it has so far.
    #[must_use]
    pub fn keys(&self) -> u64 {
        self.keys
    }

    /// How many keys were left out because they have a lease.
    #[must_use]
    pub fn expiring(&self) -> u64 {
        self.expiring
    }
}

/// Reads a backup.
#[derive(Debug)]
pub struct BackupReader<R> {
    from: R,
    line: u64,
    checksum: u32,
    revision: Option<Revision>,
    keys: u64,
}

/// Why a backup cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum BadBackup {
    /// An I/O error.
    #[error("cannot be read: {0}")]
    Unreadable(#[from] io::Error),
    /// Not a backup, or one in a newer format.
    #[error("is no backup that this release knows")]
    Foreign,
    /// Lines were changed or lost.
    #[error(
        "is damaged: line {line} {why}; use another backup. To edit keys, use `quorate export`, or \
         delete the first and the last line"
    )]
    Damaged {
        /// The number of the line, from one.
        line: u64,
        /// What is wrong with it.
        why: &'static str,
    },
}

impl<R: BufRead> BackupReader<R> {
    /// Reads a backup from here.
    pub fn new(from: R) -> Self {
        Self { from, line: 0, checksum: 0, revision: None, keys: 0 }
    }

    /// The next key with its value; `None` at the end of a complete backup.
    ///
    /// # Errors
    /// When the backup is damaged, or ends too early.
    pub fn next_key(&mut self) -> Result<Option<(Key, Value)>, BadBackup> {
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
            if self.revision.is_none() {
                let found = fields["revision"].as_u64().filter(|_| fields["quorate_backup"] == 1);
                self.revision = Some(Revision(found.ok_or(BadBackup::Foreign)?));
                self.checksum = crc32c::crc32c(&text);
                continue;
            }
            if let Some(checksum) = fields["crc32c"].as_str() {
                let is_whole = fields["keys"].as_u64() == Some(self.keys)
                    && checksum == format!("{:08x}", self.checksum);
                if !is_whole {
                    return Err(damaged("does not match the lines before it"));
                }
                // Empty lines and a second checksum may follow, from `etcdctl snapshot save`.
                return match self.from.fill_buf()?.starts_with(b"{") {
                    true => Err(damaged("ends a backup, but another follows")),
                    false => Ok(None),
                };
            }
            self.checksum = crc32c::crc32c_append(self.checksum, &text);
            self.keys += 1;
            let key = take_bytes(&fields, "key").zip(take_bytes(&fields, "value"));
            let (key, value) = key.ok_or_else(|| damaged("has no key or no value"))?;
            return Ok(Some((key.into(), value.into())));
        }
    }

    /// The revision of the backup, once the first key was read.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.revision.unwrap_or_default()
    }

    /// How many keys were read.
    #[must_use]
    pub fn keys(&self) -> u64 {
        self.keys
    }
}

/// A key as JSON, perhaps with its value: the format of backups and of the command line.
#[must_use]
pub fn item_json(item: &Item, value: Option<&Value>) -> Json {
    let mut fields = json!({ "revision": item.modified.0, "created": item.created.0 });
    put_bytes(&mut fields, "key", item.key.as_bytes());
    if let Some(value) = value {
        put_bytes(&mut fields, "value", value.as_bytes());
    }
    if item.lease != LeaseId::NONE {
        fields["lease"] = json!(item.lease.to_string());
    }
    fields
}

/// Sets a field to these bytes. If they are not UTF-8, the field is called `NAME_base64`.
pub fn put_bytes(fields: &mut Json, name: &str, bytes: &[u8]) {
    match std::str::from_utf8(bytes) {
        Ok(text) => fields[name] = json!(text),
        Err(_) => fields[format!("{name}_base64")] = json!(BASE64.encode(bytes)),
    }
}

/// Reads a field that [`put_bytes`] has set.
#[must_use]
pub fn take_bytes(fields: &Json, name: &str) -> Option<Vec<u8>> {
    if let Some(text) = fields[name].as_str() {
        return Some(text.as_bytes().to_vec());
    }
    BASE64.decode(fields[format!("{name}_base64")].as_str()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_that_are_no_text_come_back_as_they_were() {
        for bytes in [&b"text\n"[..], b"\xff\x00", b""] {
            let mut fields = json!({});
            put_bytes(&mut fields, "value", bytes);
            assert_eq!(take_bytes(&fields, "value").as_deref(), Some(bytes));
        }
    }
}
