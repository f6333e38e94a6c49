//! Writes the lines of a backup.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use quorate_protocol::access::SystemKey;
use quorate_protocol::command::{Cursor, Item, Range};
use quorate_protocol::ids::LeaseId;
use quorate_protocol::record::Key;
use quorate_protocol::settings::Settings;
use serde::Serialize;
use serde_json::Value as Json;

use super::{AsOf, Ttls};
use crate::json::{RangeFields, item_json, to_json};

/// The format that this release writes.
const FORMAT: u32 = 2;

/// Produces the lines of a backup. Call the methods in the order in which they are declared. Calling only
/// [`keys`](Self::keys) produces an export.
#[derive(Debug, Default)]
pub struct BackupWriter {
    lines: Vec<u8>,
    keys: u64,
    expiring: u64,
    checksum: u32,
    pub(super) ttls: Ttls,
    /// The ranges that a partial backup lacks.
    pub(super) missing: Vec<Range>,
}

#[derive(Serialize)]
struct FirstLine<'a> {
    quorate_backup: u32,
    #[serde(flatten)]
    as_of: Json,
    /// The name sorts after `quorate_backup`, with which a backup must start.
    #[serde(rename = "unavailable", skip_serializing_if = "Vec::is_empty")]
    missing: Vec<RangeFields<'a>>,
}

#[derive(Serialize)]
struct SystemLine<'a> {
    system: &'a str,
    value_base64: String,
}

#[derive(Serialize)]
struct SettingsLine {
    settings: BTreeMap<&'static str, String>,
    revoked: Vec<String>,
}

#[derive(Serialize)]
struct LastLine {
    keys: u64,
    crc32c: String,
}

impl BackupWriter {
    /// Writes the first line and the cursors.
    pub fn begin(&mut self, as_of: &AsOf, ttls: Ttls, cursors: &[Cursor]) {
        self.ttls = ttls;
        let missing = self.missing.iter().map(RangeFields::of).collect();
        self.line(&to_json(FirstLine { quorate_backup: FORMAT, as_of: as_of.json(), missing }));
        for cursor in cursors {
            self.line(&super::cursors::to_line(cursor));
        }
    }

    /// Writes the next keys. Omits keys whose lease is no TTL and was not passed to [`begin`](Self::begin).
    pub fn keys(&mut self, items: &[Item]) {
        for item in items {
            let mut fields = item_json(item, Some(&item.value));
            match item.ttl.as_ref().or(self.ttls.get(&item.lease)) {
                Some(ttl) => fields["ttl_ms"] = ttl.0.into(),
                None if item.lease == LeaseId::NONE => {}
                None => {
                    self.expiring += 1;
                    continue;
                }
            }
            self.keys += 1;
            self.line(&fields);
        }
    }

    /// Writes the next system keys from [`SystemKey::all`].
    pub fn users(&mut self, items: &[Item]) {
        // The state machine version is specific to this cluster, so it is not backed up.
        for item in items
            .iter()
            .filter(|item| SystemKey::of(&item.key) != Some(SystemKey::StateMachineVersion))
        {
            let path = String::from_utf8_lossy(&item.key.as_bytes()[Key::SYSTEM_PREFIX.len()..]);
            let value_base64 = BASE64.encode(item.value.as_bytes());
            self.line(&to_json(SystemLine { system: &path, value_base64 }));
        }
    }

    /// Writes the settings and the revoked certificates.
    pub fn settings(&mut self, settings: &Settings) {
        let revoked: Vec<_> = settings.revoked.iter().map(ToString::to_string).collect();
        let settings = settings.iter().collect();
        self.line(&to_json(SettingsLine { settings, revoked }));
    }

    /// Writes the last line.
    pub fn end(&mut self) {
        self.line(&to_json(LastLine { keys: self.keys, crc32c: format!("{:08x}", self.checksum) }));
    }

    /// Returns the lines written since the last call.
    pub fn take_lines(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.lines)
    }

    /// Returns the number of keys written so far.
    #[must_use]
    pub fn key_count(&self) -> u64 {
        self.keys
    }

    /// Returns the number of keys that were omitted because they have a lease.
    #[must_use]
    pub fn expiring(&self) -> u64 {
        self.expiring
    }

    fn line(&mut self, fields: &Json) {
        let line = format!("{fields}\n");
        self.checksum = crc32c::crc32c_append(self.checksum, line.as_bytes());
        self.lines.extend(line.into_bytes());
    }
}
