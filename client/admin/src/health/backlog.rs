//! Backlogs kept for absent readers: the history that cursors retain, and the messages queued for MQTT devices.

use std::cmp::Reverse;

use quorate_protocol::command::CursorInfo;
use quorate_protocol::finding::{Finding, kinds};
use quorate_protocol::rpc::kv::DeviceCounts;

use super::Health;

/// The maximum number of cursors listed in one finding.
const NAMED_MAX: usize = 3;

impl Health {
    /// Returns whether any cursor needs attention. If none does, the caller can skip the RPC that fetches the cursor
    /// names.
    pub(super) fn has_late_cursors(&self) -> bool {
        self.newest_state().is_some_and(|it| it.cursors.far_behind > 0 || it.cursors.lost > 0)
    }

    /// Reports the cursors that are about to miss changes, and those that already have.
    pub(super) fn backlog_findings(&self) -> impl Iterator<Item = Finding> {
        [self.lost_cursors(), self.far_cursors()].into_iter().flatten()
    }

    /// Returns the MQTT broker's counts, with the connections summed over all responding gateways. Returns `None` if
    /// the broker is not in use.
    pub fn devices(&self) -> Option<DeviceCounts> {
        let nodes = self.found.nodes.iter().filter_map(|node| node.status.as_ref().ok());
        let gateways = nodes.filter_map(|status| Some((status.applied, status.devices?)));
        let (_, newest) = gateways.clone().max_by_key(|(applied, _)| *applied)?;
        let online = gateways.map(|(_, counts)| counts.online).fold(0, u64::saturating_add);
        Some(DeviceCounts { online, ..newest })
    }

    /// Returns the address of each responding MQTT gateway: its node's host with the MQTT port.
    pub fn mqtt_addresses(&self) -> Vec<String> {
        let addresses = self.found.nodes.iter().filter_map(|node| {
            let (host, _) = node.address.rsplit_once(':')?;
            Some(format!("{host}:{}", node.status.as_ref().ok()?.mqtt_port?))
        });
        addresses.collect()
    }

    fn far_cursors(&self) -> Option<Finding> {
        let state = self.newest_state()?;
        let count = Some(state.cursors.far_behind).filter(|count| *count > 0)?;
        let who = self.name_cursors(count, |it| it.is_far_behind(state.history_bytes_max));
        let verb = if count == 1 { "retains" } else { "retain" };
        Some(kinds::CURSOR_FAR_BEHIND.found(format!(
            "{who} {verb} more than half of the history limit, and will lose changes when the \
             history reaches {} KiB",
            state.history_bytes_max >> 10
        )))
    }

    fn lost_cursors(&self) -> Option<Finding> {
        let count = Some(self.newest_state()?.cursors.lost).filter(|count| *count > 0)?;
        let who = self.name_cursors(count, CursorInfo::has_lost);
        let verb = if count == 1 { "has" } else { "have" };
        let what =
            format!("{who} {verb} lost changes, because the history was full or was discarded");
        Some(kinds::CURSOR_LOST.found(what))
    }

    /// Describes `count` cursors for a finding, listing the names that the caller is allowed to see.
    fn name_cursors(&self, count: u32, is_meant: impl Fn(&CursorInfo) -> bool) -> String {
        let mut meant: Vec<_> = self.cursors.iter().filter(|it| is_meant(it)).collect();
        meant.sort_by_key(|it| Reverse(it.behind));
        meant.truncate(NAMED_MAX.min(count as usize));
        let names: Vec<_> = meant.iter().map(|it| it.cursor.name.as_str()).collect();
        match (count, names.join(", ")) {
            (1, names) if names.is_empty() => "a cursor".to_owned(),
            (1, name) => format!("the cursor {name}"),
            (_, names) if names.is_empty() => format!("{count} cursors"),
            (_, names) if meant.len() == count as usize => format!("the cursors {names}"),
            (_, names) => format!("{count} cursors ({names}, ...)"),
        }
    }
}
