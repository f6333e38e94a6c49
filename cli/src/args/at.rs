//! The option `--at`: a revision, or a time.

use std::str::FromStr;
use std::time::Duration;

use jiff::civil::{DateTime, Time};
use jiff::{SignedDuration, Timestamp, ZonedDateTime};
use quorate_cli_io::exit::Failure;
use quorate_protocol::time;
use quorate_protocol::units::{self, TIMES};

/// The maximum amount by which the cluster's clock is assumed to be ahead of this machine's clock. This tolerance
/// prevents a time that the cluster printed from being rejected as a future time.
const CLOCKS_DIFFER: SignedDuration = SignedDuration::from_secs(60);

/// The point in history to read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum At {
    Revision(u64),
    Time(When),
}

/// A time as the user typed it. It is resolved when the command runs, not when it is parsed, because a script can run
/// the command much later.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum When {
    Ago(Duration),
    /// The most recent occurrence of this local time of day.
    Clock(Time),
    /// This local time on the day before today.
    Yesterday(Time),
    Local(DateTime),
    Exact(Timestamp),
}

impl FromStr for At {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if let Ok(revision) = text.parse() {
            return Ok(Self::Revision(revision));
        }
        let when = if let Some(span) = text.strip_suffix("ago") {
            units::parse(span.trim_end(), TIMES).map(|ms| When::Ago(Duration::from_millis(ms)))
        } else if text.contains('-') {
            text.parse().map(When::Exact).or_else(|_| text.parse().map(When::Local)).ok()
        } else if let Some(time) = text.strip_prefix("yesterday ") {
            time_of_day(time.trim_start()).map(When::Yesterday)
        } else {
            time_of_day(text).map(When::Clock)
        };
        when.map(Self::Time).ok_or(
            "expected a revision such as 17, or a time such as 14:30, 'yesterday 14:30', '10m ago' or 2030-01-31T14:30:00Z",
        )
    }
}

fn time_of_day(text: &str) -> Option<Time> {
    // The library wants two digits for the hour.
    let zero = if text.find(':') == Some(1) { "0" } else { "" };
    let is_clock = text.contains(':') && !text.contains('+');
    format!("{zero}{text}").parse().ok().filter(|_| is_clock)
}

impl When {
    pub(crate) fn resolve(self) -> Result<time::Timestamp, Failure> {
        self.ms(&ZonedDateTime::now()).map(time::Timestamp).ok_or_else(|| {
            Failure::usage("the time is in the future or before 1970; specify a time in the past")
        })
    }

    /// Returns the time in milliseconds since 1970, or `None` if it is in the future or before 1970.
    fn ms(self, now: &ZonedDateTime) -> Option<u64> {
        let latest = now.checked_add(CLOCKS_DIFFER).ok()?;
        let local = |time: DateTime| {
            Some(time.to_zoned_datetime(now.time_zone().clone()).ok()?.timestamp())
        };
        let time = match self {
            Self::Ago(span) => now.timestamp().checked_sub(span).ok()?,
            Self::Clock(time) if time <= latest.time() => local(latest.date().to_datetime(time))?,
            Self::Clock(time) => local(latest.date().yesterday().ok()?.to_datetime(time))?,
            Self::Yesterday(time) => local(now.date().yesterday().ok()?.to_datetime(time))?,
            Self::Local(time) => local(time)?,
            Self::Exact(time) => time,
        };
        u64::try_from(time.as_millisecond()).ok().filter(|_| time <= latest.timestamp())
    }
}

#[cfg(test)]
mod tests {
    use jiff::tz::{TimeZone, offset};

    use super::*;

    /// Resolves `text` at 15:00 local time in the time zone UTC+2.
    fn meaning(text: &str) -> Option<String> {
        let now: Timestamp = "2030-01-31T13:00:00Z".parse().unwrap();
        let Ok(At::Time(when)) = text.parse() else { panic!("{text}") };
        let ms = when.ms(&now.to_zoned_datetime(TimeZone::fixed(offset(2))))?;
        Some(Timestamp::from_millisecond(ms.try_into().unwrap()).unwrap().to_string())
    }

    #[test]
    fn a_time_is_local_unless_it_says_otherwise() {
        let table = [
            ("14:30", "2030-01-31T12:30:00Z"),
            ("9:05:07", "2030-01-31T07:05:07Z"),
            ("15:00:30", "2030-01-31T13:00:30Z"),
            ("23:00", "2030-01-30T21:00:00Z"),
            ("yesterday 9:05", "2030-01-30T07:05:00Z"),
            ("10m ago", "2030-01-31T12:50:00Z"),
            ("1500 ms ago", "2030-01-31T12:59:58.5Z"),
            ("2030-01-30 14:30", "2030-01-30T12:30:00Z"),
            ("2030-01-30T14:30:00Z", "2030-01-30T14:30:00Z"),
            ("2030-01-30T14:30:00.123-05:00", "2030-01-30T19:30:00.123Z"),
        ];
        for (text, wanted) in table {
            assert_eq!(meaning(text).as_deref(), Some(wanted), "{text}");
        }
        for text in ["2030-01-31 15:02", "1969-01-01T00:00:00Z", "99999999999d ago"] {
            assert_eq!(meaning(text), None, "{text}");
        }
    }

    #[test]
    fn a_bare_number_is_a_revision() {
        assert_eq!("1430".parse(), Ok(At::Revision(1430)));
        for text in ["", "-1", "10m", "10 ago", "ago", "25:00", "14:30+02", "14:30-02", "noon"] {
            assert!(text.parse::<At>().is_err(), "{text}");
        }
    }
}
