//! The cluster's settings: stored by the server, sent to every node, changed at run time.
//!
//! [`Settings`] is the data that is sent. Operators see it through a table with one row per setting
//! ([`Settings::set`], [`Settings::get`], [`Settings::iter`], [`docs_table`]): a name without a unit
//! (`suspect_after`), a value with one (`500ms`, `64MiB`), and bounds. A change must also fit the other
//! settings. [`Patterns`] checks keys and values; the coordinator applies it, whatever the client did.
//!
//! The server sends its settings with each registration and each `report_live` answer. The higher version
//! wins.

mod patterns;
mod table;

use serde::{Deserialize, Deserializer, Serialize};

pub use self::patterns::Patterns;
pub use self::table::docs_table;
use self::table::{Kind, Row};
use crate::access::Serial;
use crate::entry::FRAME_BODY_BYTES_MAX;
use crate::list;
use crate::since::wire_version;
use crate::time::Millis;

/// The most revoked certificates of machines and of root.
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
            /// The revoked certificates of machines and of root. Those of other users are in their records.
            #[serde(deserialize_with = "list::at_most::<_, _, REVOKED_MAX>")]
            pub revoked: Vec<Serial>,
            $(
                $(#[doc = $meaning])+
                $(#[serde($($wire)+)])?
                pub $field: $type,
            )+
        }

        impl Default for Settings {
            fn default() -> Self {
                Self { version: 1, revoked: Vec::new(), $($field: $default,)+ }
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

// With the defaults, a dead machine is replaced in under a second; one that is busy for a few hundred
// milliseconds is not. The order is the one on the wire, so new settings come last.
settings! {
    /// How often each node sends a heartbeat to every other.
    // Ten nodes make a thousand small calls per second, which is cheap.
    heartbeat_ms: Millis = Millis(100), Time(10, 10 * SECOND);

    /// How long a node may be silent before it is suspected; at least three heartbeats.
    suspect_after_ms: Millis = Millis(500), Time(30, 60 * SECOND);

    /// How long the server collects reports of one failure; at least two heartbeats.
    // All nodes notice a silent one within two heartbeats.
    voting_window_ms: Millis = Millis(500), Time(20, 60 * SECOND);

    /// How long an appointed coordinator may take to activate its view; doubled after each failure.
    /// At least `suspect_after`.
    // A takeover is two fsyncs and two round trips; a slow disk takes 100 ms for each.
    activation_timeout_ms: Millis = Millis(1_500), Time(100, 600 * SECOND);

    /// How often the coordinator reports the live nodes to the server.
    // So a coordinator learns within half a second that it was deposed, and the server learns new floors.
    update_interval_ms: Millis = Millis(500), Time(20, 60 * SECOND);

    /// How many times a coordinator tries to reach a lost server, once per `update_interval`, before
    /// it tells its nodes.
    // Five seconds at the default interval: a server restarts faster.
    reconnect_attempts: u32 = 10, Count(1, 100_000);

    /// How long a coordinator may fail to commit before it resigns; at least twice `suspect_after`.
    // Longer than a healthy disk stalls, and longer than one eviction takes.
    resign_after_ms: Millis = Millis(2_000), Time(100, 600 * SECOND);

    /// How long a stopping coordinator waits for its successor.
    // A successor activates well within this, even at the second attempt.
    stop_timeout_ms: Millis = Millis(5_000), Time(0, 600 * SECOND);

    /// How long a node that announced its stop stays a member.
    // Long enough to restart a machine's services one by one.
    stop_grace_ms: Millis = Millis(15_000), Time(0, 24 * HOUR);

    /// The regular expression for whole keys; empty allows all.
    key_pattern: String = String::new(), Pattern();

    /// The regular expression for whole values; empty allows all.
    value_pattern: String = String::new(), Pattern();

    /// The longest key.
    key_bytes_max: u64 = 1 << 10, Size(1, KEY_BYTES_LIMIT);

    /// The longest value.
    value_bytes_max: u64 = 3 << 19, Size(1, VALUE_BYTES_LIMIT);

    /// How long old values can at least be read and watched. See also `history_bytes_min`.
    // A watcher that lost its node reconnects well within this.
    history_keep_ms: Millis = Millis(600 * SECOND), Time(0, 24 * HOUR);

    /// How much memory old values may take. At the limit the oldest are dropped, even before
    /// `history_keep` is over. `0B` is a quarter of what the state may take.
    history_bytes: u64 = 0, Size(0, 1 << 40);

    /// How much memory the state may take. At the limit old values are dropped. If that is not enough, writes are
    /// refused, but deletes are not.
    /// `0B` is the memory of the smallest machine.
    state_bytes_max: u64 = 0, Size(0, 1 << 44);

    /// How much log each node keeps for members that lag. A member that lags more copies the state.
    log_tail_bytes: u64 = 64 * MIB, Size(MIB, 1 << 40);

    /// How large a node's log may get. At the limit writes wait. At least twice `log_tail_bytes`.
    log_bytes_max: u64 = 4 << 30, Size(LOG_BYTES_MAX_MIN, 1 << 44);

    /// The most requests per second of one client connection; further ones wait. `0` is no limit.
    client_rate: u32 = 0, Count(0, 10_000_000);

    /// Lets failed nodes be voted out down to one. The cluster then serves for longer, but a write may be on one
    /// disk only, and is lost with it.
    one_copy: bool = false, Switch();

    /// What comes before an MQTT topic in its key. It counts only until the first device has connected;
    /// `settings set` refuses it after that.
    mqtt_prefix: String = "mqtt/".to_owned(), Text();

    /// How much memory the MQTT messages may take that wait for devices. At the limit the oldest are lost.
    mqtt_log_bytes: u64 = 64 * MIB, Size(MIB, 1 << 40);

    /// How long an MQTT message waits for a device. Then it is lost.
    mqtt_log_keep_ms: Millis = Millis(7 * 24 * HOUR), Time(SECOND, 3_650 * 24 * HOUR);

    /// How much of the newest history stays even when `history_keep` is over, so that old changes can be undone.
    /// `history_bytes` and an explicit compaction still drop it.
    #[serde(serialize_with = "crate::since::Since::<22>::serialize", deserialize_with = "history_bytes_min")]
    history_bytes_min: u64 = HISTORY_BYTES_MIN, Size(0, 1 << 40);
}

const HISTORY_BYTES_MIN: u64 = 16 * MIB;

/// Protocol 21 lacks this setting, which then has its default.
fn history_bytes_min<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
    if wire_version() < 22 { Ok(HISTORY_BYTES_MIN) } else { u64::deserialize(from) }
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

/// The lower bound for `log_bytes_max`. A log always has one segment, which can be as long as the largest
/// group write; there must be room for another.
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

    /// Whether release 1.0 has a setting of this name.
    #[must_use]
    pub fn is_in_release_1_0(name: &str) -> bool {
        name != "history_bytes_min"
    }

    /// How large the history may be in a state with this limit, of which keys and leases take `live_bytes`.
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
    /// If there is no such setting, or the value is invalid. Then nothing has changed.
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

    /// Adds a certificate to the revoked ones, and raises the version.
    ///
    /// # Errors
    /// If the list is full.
    pub fn revoke(&mut self, serial: Serial) -> Result<(), String> {
        if self.revoked.contains(&serial) {
            return Ok(());
        }
        if self.revoked.len() >= REVOKED_MAX {
            return Err(format!(
                "{REVOKED_MAX} certificates are revoked, which is the limit; change the authority instead"
            ));
        }
        self.revoked.push(serial);
        self.version += 1;
        Ok(())
    }

    /// The value of the setting called `name`, as an operator types it.
    ///
    /// # Errors
    /// If there is no such setting.
    pub fn get(&self, name: &str) -> Result<String, String> {
        Row::find(name).map(|row| row.read(self))
    }

    /// Every setting's name and value, in the order of the table.
    pub fn iter(&self) -> impl Iterator<Item = (&'static str, String)> + '_ {
        ROWS.iter().map(|row| (row.name(), row.read(self)))
    }

    /// Checks the rules between settings after a change of `row`.
    fn check(&self, row: &Row) -> Result<(), String> {
        Patterns::compile(self)?;
        let Self { heartbeat_ms, suspect_after_ms, log_tail_bytes, log_bytes_max, .. } = self;
        let entry_bytes = self.key_bytes_max + self.value_bytes_max;
        let rule: &str = if *suspect_after_ms < heartbeat_ms.times(SUSPECT_BEATS_MIN) {
            &format!(
                "suspect_after ({suspect_after_ms}) must be at least {SUSPECT_BEATS_MIN} \
                 heartbeats (of {heartbeat_ms}), or one late packet deposes a coordinator; \
                 raise suspect_after or lower heartbeat"
            )
        } else if self.voting_window_ms < heartbeat_ms.times(2) {
            "voting_window must be at least two heartbeats, or reports of one failure miss one \
             another; raise voting_window or lower heartbeat"
        } else if self.activation_timeout_ms < *suspect_after_ms {
            "activation_timeout must be at least suspect_after, or one silent member fails every \
             takeover; raise activation_timeout or lower suspect_after"
        } else if self.resign_after_ms < suspect_after_ms.times(2) {
            "resign_after must be at least twice suspect_after, so that a failure is noticed \
             before it is acted on; raise it or lower suspect_after"
        } else if log_tail_bytes.saturating_mul(2) > *log_bytes_max {
            "log_bytes_max must be at least twice log_tail_bytes, or writes can wait forever for \
             room in the log; raise log_bytes_max or lower log_tail_bytes"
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
