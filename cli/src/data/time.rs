//! Times of changes: how they are printed, and which revision `--at` means.

use std::fmt::Write as _;

use jiff::Zoned;
use jiff::tz::TimeZone;
use quorate_client::command::Range;
use quorate_client::shards::core::one_revision;
use quorate_client::{Client, ReadOptions, Revision};
use quorate_protocol::time::Timestamp;
use quorate_protocol::units::TIMES;

use crate::args::At;
use quorate_cli_common::exit::Failure;
use quorate_cli_common::output::print_message;

/// The revision at which to read a range; `None` for the newest.
pub(crate) async fn revision(
    client: &Client,
    at: Option<At>,
    range: &Range,
    options: ReadOptions,
) -> Result<Option<Revision>, Failure> {
    Ok(match at {
        None => None,
        Some(At::Revision(revision)) => Some(Revision(revision)),
        Some(At::Time(when)) => {
            let ms = when.ms(&Zoned::now());
            let ms = ms.ok_or_else(|| {
                Failure::usage("--at is in the future or before 1970; name a recent time")
            })?;
            let parts = client.parts(range.clone(), options).await?;
            let [owner] = &parts[..] else { return Err(one_revision(range).into()) };
            let revision = owner.client.revision_at(Timestamp(ms), options).await?;
            if revision <= Revision(1) {
                let time = local(Timestamp(ms));
                print_message(&format!("warning: nothing had been written yet at {time}"));
            }
            Some(revision)
        }
    })
}

/// For people: in the local time zone, and in a form that `--at` takes.
pub(crate) fn local(time: Timestamp) -> String {
    // A ledger has no times.
    if time == Timestamp(0) {
        return "-".to_owned();
    }
    exact(time).to_zoned(TimeZone::system()).strftime("%Y-%m-%dT%H:%M:%S%.3f%:z").to_string()
}

/// A duration for people: `12.3s` below a minute, and whole seconds above, as in `1h29m58s`.
pub(crate) fn span(ms: u64) -> String {
    if ms < 60_000 {
        return format!("{}.{}s", ms / 1_000, ms % 1_000 / 100);
    }
    let (mut left, mut text) = (ms.saturating_add(500) / 1_000 * 1_000, String::new());
    for (unit, factor) in TIMES.iter().rev() {
        if left >= *factor {
            let _ = write!(text, "{}{unit}", left / factor);
            left %= factor;
        }
    }
    text
}

/// For JSON.
pub(crate) fn utc(time: Timestamp) -> Option<String> {
    (time != Timestamp(0)).then(|| format!("{:.3}", exact(time)))
}

/// For JSON: a device's own time.
pub(crate) fn utc_micros(micros: u64) -> String {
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
