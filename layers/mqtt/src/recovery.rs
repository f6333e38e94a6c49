//! Prepares the broker's records for a new cluster, which has none of the old one's history.

use quorate_protocol::access::encode;
use quorate_protocol::command::{Item, KeyChange, Range};
use quorate_protocol::exact;
use quorate_protocol::ids::Revision;

use crate::core::Mirror;
use crate::core::message::Place;
use crate::core::records::{Head, ParsedKey, Progress, SessionPart};
use crate::core::work::Work;

/// What a saved state knows of the changes that the router has not read.
#[derive(Debug)]
pub enum Unread {
    Changes(Vec<KeyChange>),
    /// They have left the history.
    Compacted,
    /// The state is a backup, which has no history.
    Unknown,
}

/// Returns the records that must change, if a state that ends at revision `end` continues at revision `start`. `items` are all
/// keys of the broker. `unread` is asked for the changes of a range after a revision.
pub fn rewrite(
    items: Vec<Item>,
    (end, start): (Revision, Revision),
    unread: impl FnOnce(&Range, Revision) -> Unread,
) -> Vec<Item> {
    let mut mirror = Mirror::load(String::new(), &items, end);
    let Some(head) = mirror.head().copied() else { return Vec::new() };
    let has_queued_all = match unread(&Range::prefix(&mirror.prefix().into()), mirror.revision()) {
        Unread::Changes(changes) => {
            let work = Work::default();
            changes.into_iter().for_each(|change| drop(mirror.apply(change, &work)));
            mirror.unrouted().is_empty()
        }
        Unread::Compacted => false,
        // A running router lacks only the messages of the last moment. They are lost like the writes after the backup.
        Unread::Unknown => mirror.router().is_some(),
    };
    let rewritten = |item: Item| {
        let value = match ParsedKey::of(&item.key)? {
            // Otherwise the next router finds a gap, and marks every session.
            ParsedKey::Head if has_queued_all => {
                encode(&Head { routed: Place::end_of(start), ..head })
            }
            // The device may have released these ids since, and a new message with one of them would pass for a duplicate.
            ParsedKey::Session(_, SessionPart::Progress) => {
                let progress: Progress = exact::decode(item.value.as_bytes())?;
                encode(&Progress { received: Vec::new(), ..progress })
            }
            _ => return None,
        };
        Some(Item { value, ..item })
    };
    items.into_iter().filter_map(rewritten).collect()
}
