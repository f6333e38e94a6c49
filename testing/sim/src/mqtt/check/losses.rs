//! The messages whose loss the head of the log has counted.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use bytes::Bytes;
use quorate_mqtt::core::records::{Head, ParsedKey, decode_logged};
use quorate_protocol::command::KeyChange;
use quorate_protocol::exact;
use quorate_protocol::ids::Revision;

#[derive(Default)]
pub(super) struct Losses {
    head: Head,
    /// The payloads of the logged messages, and of those that were deleted since the head was last written.
    logged: BTreeMap<u64, Bytes>,
    deleted: Vec<Bytes>,
    /// The payloads that were deleted by a transaction that counted a cut.
    pub(super) cut: BTreeSet<Bytes>,
    /// The revisions that were passed by a transaction that counted a gap.
    pub(super) gaps: Vec<RangeInclusive<Revision>>,
}

impl Losses {
    pub(super) fn note(&mut self, change: &KeyChange) {
        match (ParsedKey::of(&change.key), &change.item) {
            (Some(ParsedKey::Logged(number)), Some(item)) => {
                let (.., content) = decode_logged(&item.value).expect("a router wrote it");
                self.logged.insert(number, content.payload);
            }
            (Some(ParsedKey::Logged(number)), None) => {
                self.deleted.extend(self.logged.remove(&number));
            }
            (Some(ParsedKey::Head), Some(item)) => {
                let head: Head = exact::decode(item.value.as_bytes()).expect("a router wrote it");
                self.cut.extend(self.deleted.drain(..).filter(|_| head.cut > self.head.cut));
                if head.gaps > self.head.gaps {
                    self.gaps.push(self.head.routed.revision..=head.routed.revision);
                }
                self.head = head;
            }
            _ => {}
        }
    }
}
