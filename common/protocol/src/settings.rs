//! The cluster's settings: stored by the server, sent to every node, changed at run time.
//!
//! [`Settings`] is the struct that is sent over the wire. Operators access it through a table with one row per setting
//! ([`Settings::set`], [`Settings::get`], [`Settings::iter`], [`docs_table`]). Each row has a name without a unit
//! (`suspect_after`), a value with a unit (`500ms`, `64MiB`), and bounds. A change must also be consistent with the
//! other settings. [`Patterns`] validates keys and values. The coordinator always runs these checks, whether or not the
//! client did.
//!
//! The server sends its settings with each registration and each `report_live` answer. The higher version
//! wins.

mod patterns;
mod table;

use serde::{Deserialize, Serialize};

pub use self::patterns::Patterns;
pub use self::table::docs_table;
use self::table::{Kind, Row};
use crate::access::Serial;
use crate::entry::FRAME_BODY_BYTES_MAX;
use crate::ids::ShardId;
use crate::lineage::Lineage;
use crate::list;
use crate::shard::ShardIdentity;
use crate::time::Millis;

/// The maximum number of revoked certificates of machines and of root.
pub const REVOKED_MAX: usize = 4_096;

/// Letters and digits only, for keys and values.
pub const ALPHANUMERIC: &str = "[A-Za-z0-9]+";

/// Declares each setting once: its meaning, its field, its default, and its type with the bounds.
macro_rules! settings {
    ($(
        $(#[doc = $meaning:literal])+
        $(#[serde($($wire:tt)+)])?
        $field:ident: $type:ty = $default:expr, $kind:ident($($bound:expr),*);
    )+) => {
        /// The settings of one cluster.
        #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
        pub struct Settings {
            /// Rises with each change. Nodes keep the settings with the highest version.
            pub version: u64,
            /// The revoked certificates of machines and of root. The revoked certificates of other users are stored in
            /// their user records.
            #[serde(deserialize_with = "list::at_most::<_, _, REVOKED_MAX>")]
            pub revoked: Vec<Serial>,
            /// Set by the coordinator once the cluster is a shard, and never cleared.
            pub shard: Option<ShardIdentity>,
            /// Set when the cluster is founded, and never changed.
            pub lineage: Lineage,
            $(
                $(#[doc = $meaning])+
                $(#[serde($($wire)+)])?
                pub $field: $type,
            )+
        }

        impl Default for Settings {
            fn default() -> Self {
                Self { version: 1, revoked: Vec::new(), shard: None, lineage: Lineage::default(), $($field: $default,)+ }
            }
        }

        /// All settings, in the order in which they are printed.
        const ROWS: &[Row] = &[$(Row {
            field: stringify!($field),
            kind: Kind::$kind($($bound,)* |s| &mut s.$field),
            meaning: concat!($($meaning),+),
        }),+];
    };
}

// With the defaults, a dead machine is replaced in under a second, but a machine that is busy for a few hundred
// milliseconds is not. The declaration order is the wire order, so add new settings at the end.
settings! {
    /// The interval at which each node sends a heartbeat to every other node.
    // Ten nodes make a thousand small calls per second, which is cheap.
    heartbeat_ms: Millis = Millis(100), Time(10, 10 * SECOND);

    /// The time without heartbeats after which a node is suspected to have failed. A coordinator
    /// whose disk stalls for this long hands over its role. Must be at least three heartbeats.
    suspect_after_ms: Millis = Millis(500), Time(30, 60 * SECOND);

    /// The time during which the server collects reports of the same failure. Must be at least two
    /// heartbeats.
    // All nodes notice an unresponsive node within two heartbeats.
    voting_window_ms: Millis = Millis(500), Time(20, 60 * SECOND);

    /// The time that a newly appointed coordinator has to take over. It doubles after each failed
    /// attempt. Must be at least `suspect_after`.
    // A takeover is two fsyncs and two round trips; a slow disk takes 100 ms for each.
    activation_timeout_ms: Millis = Millis(1_500), Time(100, 600 * SECOND);

    /// The interval at which the coordinator reports the live nodes to the server.
    // With this default, a coordinator learns within half a second that it was deposed, and the server learns new
    // floors.
    update_interval_ms: Millis = Millis(500), Time(20, 60 * SECOND);

    /// The number of times that the coordinator tries to reach an unreachable server, once per
    /// `update_interval`, before it notifies its nodes.
    // This is five seconds at the default interval, which is longer than a server takes to restart.
    reconnect_attempts: u32 = 10, Count(1, 100_000);

    /// The time after which a coordinator that cannot commit resigns. Must be at least twice
    /// `suspect_after`.
    // Longer than a healthy disk stalls, and longer than one eviction takes.
    resign_after_ms: Millis = Millis(2_000), Time(100, 600 * SECOND);

    /// The maximum time that a coordinator waits for its successor when it shuts down.
    // A successor activates well within this time, even at the second attempt.
    stop_timeout_ms: Millis = Millis(5_000), Time(0, 600 * SECOND);

    /// The time for which a node remains a member after it has announced its shutdown.
    // Long enough to restart a machine's services one by one.
    stop_grace_ms: Millis = Millis(15_000), Time(0, 24 * HOUR);

    /// A regular expression that every key must fully match. Empty allows all keys.
    key_pattern: String = String::new(), Pattern();

    /// A regular expression that every value must fully match. Empty allows all values.
    value_pattern: String = String::new(), Pattern();

    /// The maximum size of a key.
    key_bytes_max: u64 = 8 << 10, Size(1, KEY_BYTES_LIMIT);

    /// The maximum size of a value.
    value_bytes_max: u64 = 3 << 19, Size(1, VALUE_BYTES_LIMIT);

    /// The minimum time for which old values can be read and watched before they are compacted. See
    /// also `history_bytes_min`.
    // A watcher that lost its node reconnects well within this time.
    history_keep_ms: Millis = Millis(600 * SECOND), Time(0, 24 * HOUR);

    /// The maximum memory for old values. At this limit, the oldest are compacted, even if they are
    /// newer than `history_keep`. `0B` means a quarter of the limit on the state.
    history_bytes: u64 = 0, Size(0, 1 << 40);

    /// The maximum memory for the state. At this limit, old values are compacted. If that is not
    /// enough, writes are refused, but deletes still work. `0B` derives the limit from the memory
    /// of the smallest machine.
    state_bytes_max: u64 = 0, Size(0, 1 << 44);

    /// The amount of log that each node keeps for lagging members. A member that lags further needs
    /// a snapshot transfer.
    log_tail_bytes: u64 = 64 * MIB, Size(MIB, 1 << 40);

    /// The maximum size of a node's log. At this limit, writes wait. Must be at least twice
    /// `log_tail_bytes`.
    log_bytes_max: u64 = 4 << 30, Size(LOG_BYTES_MAX_MIN, 1 << 44);

    /// Allows failed nodes to be voted out until only one member remains. The cluster then stays
    /// available through more failures, but a write may be stored on only one disk, and is lost if
    /// that disk fails.
    one_copy: bool = false, Switch();

    /// The prefix that turns an MQTT topic into a key. It can be changed only until the first
    /// device connects; after that, `settings set` refuses the change.
    mqtt_prefix: String = "mqtt/".to_owned(), Text();

    /// The maximum memory for MQTT messages that are queued for devices. At this limit, the users
    /// with the largest backlogs lose their oldest messages. If `state_bytes_max` is set, at most a
    /// quarter of it is used.
    mqtt_log_bytes: u64 = 64 * MIB, Size(MIB, 1 << 40);

    /// The maximum time for which an MQTT message is queued for a device before it is dropped.
    mqtt_log_keep_ms: Millis = Millis(7 * 24 * HOUR), Time(SECOND, 3_650 * 24 * HOUR);

    /// The amount of recent history that is kept even if it is older than `history_keep`, so that
    /// changes can be undone. The `history_bytes` limit and explicit compaction still drop it.
    history_bytes_min: u64 = 16 * MIB, Size(0, 1 << 40);
}

const SECOND: u64 = 1_000;
const HOUR: u64 = 3_600 * SECOND;
const MIB: u64 = 1 << 20;

/// The upper bound for `value_bytes_max`. An entry with the longest key and value takes two thirds of a
/// frame; the rest is reserved for the other fields.
const VALUE_BYTES_LIMIT: u64 = 15 * MIB;

/// The upper bound for `key_bytes_max`.
const KEY_BYTES_LIMIT: u64 = 65_000;

const _: () = assert!(
    VALUE_BYTES_LIMIT + KEY_BYTES_LIMIT <= FRAME_BODY_BYTES_MAX as u64 / 3 * 2,
    "an entry of the largest key and value fits a frame"
);

/// The lower bound for `log_bytes_max`. The log must have space for two segments: one segment always exists, and a
/// segment can be as long as the largest group write.
pub const LOG_BYTES_MAX_MIN: u64 = 64 * MIB;

/// `suspect_after` is at least this many heartbeats.
const SUSPECT_BEATS_MIN: u64 = 3;

/// `log_bytes_max` is at least this many entries of the largest size.
const LOG_ENTRIES_MIN: u64 = 8;

impl Settings {
    /// The defaults, with keys and values limited to letters and digits.
    #[must_use]
    pub fn alphanumeric() -> Self {
        Self {
            key_pattern: ALPHANUMERIC.to_owned(),
            value_pattern: ALPHANUMERIC.to_owned(),
            ..Self::default()
        }
    }

    /// Returns the size limit of the history, given the size limit of the state and the `live_bytes` that keys and
    /// leases use.
    #[must_use]
    pub fn history_bytes_max(&self, state_bytes_max: u64, live_bytes: u64) -> u64 {
        let bytes_max = match self.history_bytes {
            0 => state_bytes_max / 4,
            bytes => bytes,
        };
        bytes_max.min(state_bytes_max.saturating_sub(live_bytes))
    }

    /// Sets `name` to `value`, as typed, and raises the version. Setting the same value again changes nothing.
    ///
    /// # Errors
    /// Fails if there is no such setting, or if the value is invalid. The settings are then unchanged.
    pub fn set(&mut self, name: &str, value: &str) -> Result<(), String> {
        let row = Row::find(name)?;
        let mut changed = self.clone();
        row.write(&mut changed, value.trim())?;
        if changed == *self {
            return Ok(());
        }
        changed.check(row)?;
        changed.version += 1;
        *self = changed;
        Ok(())
    }

    /// Takes every value that an operator can set from `other`, and raises the version if that changes anything.
    ///
    /// # Errors
    /// Fails if those values are invalid. The settings are then unchanged.
    pub fn copy_from(&mut self, other: &Self) -> Result<(), String> {
        self.set_all(other.iter())
    }

    /// Sets several settings at once, so that their order does not matter.
    ///
    /// # Errors
    /// Fails like [`set`](Self::set).
    pub fn set_all<'a>(
        &mut self,
        rows: impl IntoIterator<Item = (&'a str, impl AsRef<str>)>,
    ) -> Result<(), String> {
        let mut changed = self.clone();
        for (name, value) in rows {
            Row::find(name)?.write(&mut changed, value.as_ref())?;
        }
        if changed != *self {
            changed.check(&ROWS[0])?;
            changed.version += 1;
            *self = changed;
        }
        Ok(())
    }

    /// Returns whether these are the settings of a shard that gets them from the first shard.
    #[must_use]
    pub fn is_copy(&self) -> bool {
        self.shard.is_some_and(|it| it.id != ShardId::FIRST)
    }

    /// Adds a certificate to the revoked ones, and raises the version.
    ///
    /// # Errors
    /// Fails if the list of revoked certificates is full.
    pub fn revoke(&mut self, serial: Serial) -> Result<(), String> {
        if self.revoked.contains(&serial) {
            return Ok(());
        }
        if self.revoked.len() >= REVOKED_MAX {
            return Err(format!(
                "the limit of {REVOKED_MAX} revoked certificates has been reached; replace the \
                 certificate authority instead"
            ));
        }
        self.revoked.push(serial);
        self.version += 1;
        Ok(())
    }

    /// The value of the setting called `name`, as an operator types it.
    ///
    /// # Errors
    /// Fails if there is no such setting.
    pub fn get(&self, name: &str) -> Result<String, String> {
        Row::find(name).map(|row| row.read(self))
    }

    /// Every setting's name and value, in the order of the table.
    pub fn iter(&self) -> impl Iterator<Item = (&'static str, String)> + '_ {
        ROWS.iter().map(|row| (row.name(), row.read(self)))
    }

    /// Checks the constraints between settings after a change to `row`.
    /// Returns the time after which a process that answers no call is suspected, whatever it sends.
    #[must_use]
    pub fn unreachable_after(&self) -> Millis {
        self.suspect_after_ms.times(4)
    }

    fn check(&self, row: &Row) -> Result<(), String> {
        Patterns::compile(self)?;
        let Self { heartbeat_ms, suspect_after_ms, log_tail_bytes, log_bytes_max, .. } = self;
        let entry_bytes = self.key_bytes_max + self.value_bytes_max;
        let rule: &str = if *suspect_after_ms < heartbeat_ms.times(SUSPECT_BEATS_MIN) {
            &format!(
                "suspect_after ({suspect_after_ms}) must be at least {SUSPECT_BEATS_MIN} \
                 heartbeats (of {heartbeat_ms} each), or one late packet could cause a failover; \
                 raise suspect_after or lower heartbeat"
            )
        } else if self.voting_window_ms < heartbeat_ms.times(2) {
            "voting_window must be at least two heartbeats, or the reports of one failure may not \
             be counted together; raise voting_window or lower heartbeat"
        } else if self.activation_timeout_ms < *suspect_after_ms {
            "activation_timeout must be at least suspect_after, or one unresponsive member makes \
             every takeover fail; raise activation_timeout or lower suspect_after"
        } else if self.resign_after_ms < suspect_after_ms.times(2) {
            "resign_after must be at least twice suspect_after, so that the coordinator can \
             detect a failed member before it resigns; raise resign_after or lower suspect_after"
        } else if log_tail_bytes.saturating_mul(2) > *log_bytes_max {
            "log_bytes_max must be at least twice log_tail_bytes, or writes can wait forever for \
             space in the log; raise log_bytes_max or lower log_tail_bytes"
        } else if entry_bytes.saturating_mul(LOG_ENTRIES_MIN) > *log_bytes_max {
            &format!(
                "log_bytes_max must hold at least {LOG_ENTRIES_MIN} entries of the largest key \
                 and value; raise log_bytes_max or lower value_bytes_max"
            )
        } else {
            return Ok(());
        };
        Err(format!("{} cannot be {}: {rule}", row.name(), row.read(self)))
    }
}

#[cfg(test)]
mod tests;
