//! Carries the MQTT sessions into the new cluster.

use quorate_mqtt::core::records;
use quorate_mqtt::recovery::{Unread, rewrite};
use quorate_protocol::command::{Range, WatchPosition, WatchScope};
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::Revision;
use quorate_store::Store;

/// Adapts the sessions of a state that will continue at revision `start`.
pub(super) fn carry_over(store: &mut Store, start: Revision) {
    let items = store.items(&records::all_keys()).collect();
    for item in
        rewrite(items, (store.revision(), start), |range, after| unread(store, range, after))
    {
        store.insert_saved(item, None);
    }
}

fn unread(store: &Store, range: &Range, after: Revision) -> Unread {
    if store.applied() == EntryId::ZERO {
        return Unread::Unknown;
    }
    let mut all = Vec::new();
    let mut position = WatchPosition { revision: after, changes: 0 };
    while position.revision < store.revision() {
        let found = store.changes_after(position, (range, WatchScope::Events), 1 << 20);
        let Ok((changes, next)) = found else { return Unread::Compacted };
        all.extend(changes);
        position = next;
    }
    Unread::Changes(all)
}
