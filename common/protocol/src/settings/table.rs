//! The table of settings: name, format, bounds and meaning of each.

use super::{ROWS, Settings};
use crate::time::Millis;
use crate::units::{self, SIZES, TIMES};

/// The maximum length of a pattern or text setting.
const PATTERN_BYTES_MAX: usize = 1 << 10;

/// One setting.
pub(super) struct Row {
    /// The name of the setting's field in [`Settings`].
    pub(super) field: &'static str,
    pub(super) kind: Kind,
    pub(super) meaning: &'static str,
}

/// The type of a setting: its lower and upper bound, and its field in [`Settings`].
pub(super) enum Kind {
    Time(u64, u64, fn(&mut Settings) -> &mut Millis),
    Size(u64, u64, fn(&mut Settings) -> &mut u64),
    Count(u32, u32, fn(&mut Settings) -> &mut u32),
    Pattern(fn(&mut Settings) -> &mut String),
    Text(fn(&mut Settings) -> &mut String),
    Switch(fn(&mut Settings) -> &mut bool),
}

impl Row {
    /// Finds a setting by name.
    pub(super) fn find(name: &str) -> Result<&'static Self, String> {
        ROWS.iter().find(|row| row.name() == name).ok_or_else(|| {
            let known: Vec<_> = ROWS.iter().map(Self::name).collect();
            format!("unknown setting '{name}'; the settings are {}", known.join(", "))
        })
    }

    /// Returns the name that operators use. It has no unit suffix, because values include their unit.
    pub(super) fn name(&self) -> &'static str {
        self.field.trim_end_matches("_ms")
    }

    /// The value in `settings`, as an operator types it.
    pub(super) fn read(&self, settings: &Settings) -> String {
        // The accessor needs `&mut`, so make a copy. Settings are small and rarely printed.
        let mut copy = settings.clone();
        match self.kind {
            Kind::Time(_, _, at) => units::format(at(&mut copy).0, TIMES),
            Kind::Size(_, _, at) => units::format(*at(&mut copy), SIZES),
            Kind::Count(_, _, at) => at(&mut copy).to_string(),
            Kind::Pattern(at) | Kind::Text(at) => at(&mut copy).clone(),
            Kind::Switch(at) => if *at(&mut copy) { "on" } else { "off" }.to_owned(),
        }
    }

    /// Parses `value` and writes it into `settings`, if it is within the setting's own bounds.
    pub(super) fn write(&self, settings: &mut Settings, value: &str) -> Result<(), String> {
        let written = match self.kind {
            Kind::Time(least, most, at) => units::parse(value, TIMES)
                .filter(|time| (least..=most).contains(time))
                .map(|time| *at(settings) = Millis(time)),
            Kind::Size(least, most, at) => units::parse(value, SIZES)
                .filter(|size| (least..=most).contains(size))
                .map(|size| *at(settings) = size),
            Kind::Count(least, most, at) => (value.parse().ok())
                .filter(|count| (least..=most).contains(count))
                .map(|count| *at(settings) = count),
            Kind::Pattern(at) | Kind::Text(at) => {
                (value.len() <= PATTERN_BYTES_MAX).then(|| value.clone_into(at(settings)))
            }
            Kind::Switch(at) => {
                matches!(value, "on" | "off").then(|| *at(settings) = value == "on")
            }
        };
        written.ok_or_else(|| {
            let bounds = self.bounds();
            let fix = match self.kind {
                Kind::Time(..) => {
                    format!("use a duration from {bounds}, with a unit (ms, s, m, h, d)")
                }
                Kind::Size(..) => {
                    format!("use a size from {bounds}, with a unit (B, KiB, MiB, GiB)")
                }
                Kind::Count(..) => format!("use a whole number from {bounds}"),
                Kind::Pattern(_) => format!("use a regular expression of at most {bounds}"),
                Kind::Text(_) => format!("use at most {bounds}"),
                Kind::Switch(_) => format!("use {bounds}"),
            };
            format!("{} cannot be '{value}': {fix}", self.name())
        })
    }

    /// The bounds, as text.
    fn bounds(&self) -> String {
        let range = |least, most, table| {
            format!("{} to {}", units::format(least, table), units::format(most, table))
        };
        match self.kind {
            Kind::Time(least, most, _) => range(least, most, TIMES),
            Kind::Size(least, most, _) => range(least, most, SIZES),
            Kind::Count(least, most, _) => format!("{least} to {most}"),
            Kind::Pattern(_) | Kind::Text(_) => format!("{PATTERN_BYTES_MAX} bytes"),
            Kind::Switch(_) => "on or off".to_owned(),
        }
    }
}

/// The table in `docs/reference/settings.md`.
#[must_use]
pub fn docs_table() -> String {
    let defaults = Settings::default();
    let rows = ROWS.iter().map(|row| {
        let default = match row.read(&defaults) {
            empty if empty.is_empty() => "(empty)".to_owned(),
            default => format!("`{default}`"),
        };
        let up_to =
            if matches!(row.kind, Kind::Pattern(_) | Kind::Text(_)) { "up to " } else { "" };
        let name = row.name();
        let bounds = row.bounds();
        let meaning = row.meaning.trim_start();
        format!("| `{name}` | {default} | {up_to}{bounds} | {meaning} |\n")
    });
    let head = "| setting | default | allowed values | description |\n| --- | --- | --- | --- |\n"
        .to_owned();
    [head].into_iter().chain(rows).collect()
}
