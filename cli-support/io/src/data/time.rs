//! Formats times and durations.

use std::fmt::Write as _;

use jiff::tz::TimeZone;
use quorate_protocol::time::Timestamp;
use quorate_protocol::units::TIMES;

/// Formats a time for display in the local time zone, in a form that `--at` accepts.
pub fn local(time: Timestamp) -> String {
    // The change has no time.
    if time == Timestamp(0) {
        return "-".to_owned();
    }
    exact(time)
        .to_zoned_datetime(TimeZone::system())
        .strftime("%Y-%m-%dT%H:%M:%S%.3f%:z")
        .to_string()
}

/// Like [`local`], without the fraction of a second.
pub fn to_the_second(time: Timestamp) -> String {
    exact(time).to_zoned_datetime(TimeZone::system()).strftime("%Y-%m-%dT%H:%M:%S%:z").to_string()
}

/// Formats a duration for display: `12.3s` below a minute, and whole seconds above, as in `1h29m58s`.
pub fn span(ms: u64) -> String {
    if ms < 60_000 {
        return format!("{}.{}s", ms / 1_000, ms % 1_000 / 100);
    }
    let mut left = ms.saturating_add(500) / 1_000 * 1_000;
    let mut text = String::new();
    for (unit, factor) in TIMES.iter().rev() {
        if left >= *factor {
            let _ = write!(text, "{}{unit}", left / factor);
            left %= factor;
        }
    }
    text
}

/// Formats a time in UTC, for JSON output.
pub fn utc(time: Timestamp) -> Option<String> {
    (time != Timestamp(0)).then(|| format!("{:.3}", exact(time)))
}

/// Formats a device's own timestamp in UTC, for JSON output.
pub fn utc_micros(micros: u64) -> String {
    let micros = i64::try_from(micros).unwrap_or(i64::MAX);
    format!("{:.6}", jiff::Timestamp::from_microsecond(micros).unwrap_or(jiff::Timestamp::MAX))
}

fn exact(time: Timestamp) -> jiff::Timestamp {
    let ms = i64::try_from(time.0).unwrap_or(i64::MAX);
    jiff::Timestamp::from_millisecond(ms).unwrap_or(jiff::Timestamp::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_spans_have_large_units() {
        for (ms, text) in [(12_345, "12.3s"), (5_398_000, "1h29m58s"), (86_399_990, "1d")] {
            assert_eq!(span(ms), text);
        }
    }
}
