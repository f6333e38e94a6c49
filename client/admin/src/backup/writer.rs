//! Writes the lines of a backup.

use std::collections::BTreeMap;

use quorate_protocol::command::{Item, Range};
use quorate_protocol::ids::LeaseId;
use quorate_protocol::record::Key;
use quorate_protocol::settings::Settings;
use serde::Serialize;
use serde_json::Value as Json;

use super::{AsOf, Provenance, Ttls};
use crate::json::{ItemJson, RangeFields, to_json};

/// The format that this release writes.
const FORMAT: u32 = 2;

/// Returns the system keys that a backup contains: those of access control, of cursors and of layers.
#[must_use]
pub fn system_range() -> Range {
    Range::Span(Key::system(&[]), Range::prefix(&Key::LAYER_PREFIX.into()).end())
}

/// Produces the lines of a backup. Call the methods in the order in which they are declared. Calling only
/// [`keys`](Self::keys) produces an export.
#[derive(Debug, Default)]
pub struct BackupWriter {
    lines: Vec<u8>,
    keys: u64,
    expiring: u64,
    /// The checksum of the lines that were taken.
    checksum: u32,
    pub(super) ttls: Ttls,
    /// The ranges that a partial backup lacks.
    pub(super) missing: Vec<Range>,
    /// The ranges whose keys the backup was meant to have.
    ranges: Vec<Range>,
}

#[derive(Serialize)]
struct FirstLine<'a> {
    quorate_backup: u32,
    #[serde(flatten)]
    as_of: Json,
    /// These names sort after `quorate_backup`, with which a backup must start.
    ranges: Vec<RangeFields<'a>>,
    source: SourceJson<'a>,
    #[serde(rename = "unavailable", skip_serializing_if = "Vec::is_empty")]
    missing: Vec<RangeFields<'a>>,
}

#[derive(Serialize)]
struct SourceJson<'a> {
    cluster: String,
    /// Each with the revision up to which the cluster contains it.
    predecessors: Vec<(String, u64)>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    shards: BTreeMap<u32, String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    parts: Vec<(RangeFields<'a>, u64)>,
    time_ms: u64,
}

#[derive(Serialize)]
struct SystemLine<'a> {
    system: ItemJson<'a>,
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
    /// Starts a backup of all keys in these ranges.
    #[must_use]
    pub fn of(ranges: Vec<Range>) -> Self {
        Self { ranges, ..Self::default() }
    }

    /// Writes the first line.
    pub fn begin(&mut self, as_of: &AsOf, provenance: &Provenance, ttls: Ttls) {
        self.ttls = ttls;
        let missing = self.missing.iter().map(RangeFields::of).collect();
        let predecessors = provenance.lineage.predecessors.iter();
        let source = SourceJson {
            cluster: provenance.cluster.to_string(),
            predecessors: predecessors.map(|it| (it.cluster.to_string(), it.revision.0)).collect(),
            shards: provenance.shards.iter().map(|(id, it)| (id.0, it.to_string())).collect(),
            parts: provenance
                .parts
                .iter()
                .map(|(range, at)| (RangeFields::of(range), at.0))
                .collect(),
            time_ms: provenance.time.0,
        };
        self.line(&to_json(FirstLine {
            quorate_backup: FORMAT,
            as_of: as_of.json(),
            ranges: self.ranges.iter().map(RangeFields::of).collect(),
            source,
            missing,
        }));
    }

    /// Writes the next keys. Omits keys whose lease is no TTL and was not passed to [`begin`](Self::begin).
    pub fn keys(&mut self, items: &[Item]) {
        for item in items {
            match self.fields(item) {
                Some(fields) => {
                    self.keys += 1;
                    self.line(&fields);
                }
                None => self.expiring += 1,
            }
        }
    }

    /// Writes the next system keys from [`system_range`].
    pub fn system(&mut self, items: &[Item]) {
        for item in items {
            if let Some(system) = self.fields(item) {
                self.line(&SystemLine { system });
            }
        }
    }

    fn fields<'a>(&self, item: &'a Item) -> Option<ItemJson<'a>> {
        let mut fields = ItemJson::new(item, Some(&item.value));
        if item.lease != LeaseId::NONE {
            fields.ttl_ms = Some(item.ttl.as_ref().or(self.ttls.get(&item.lease))?.0);
        }
        Some(fields)
    }

    /// Writes the settings and the revoked certificates.
    pub fn settings(&mut self, settings: &Settings) {
        let revoked: Vec<_> = settings.revoked.iter().map(ToString::to_string).collect();
        let settings = settings.iter().collect();
        self.line(&to_json(SettingsLine { settings, revoked }));
    }

    /// Writes the last line.
    pub fn end(&mut self) {
        let checksum = crc32c::crc32c_append(self.checksum, &self.lines);
        self.line(&to_json(LastLine { keys: self.keys, crc32c: format!("{checksum:08x}") }));
    }

    /// Returns the lines written since the last call.
    pub fn take_lines(&mut self) -> Vec<u8> {
        self.checksum = crc32c::crc32c_append(self.checksum, &self.lines);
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

    fn line(&mut self, fields: &impl Serialize) {
        serde_json::to_writer(&mut self.lines, fields).expect("a backup is plain data");
        self.lines.push(b'\n');
    }
}
