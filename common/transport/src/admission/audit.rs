//! The audit log: logins, refusals, and changes by administrators. Every entry has the client's address and certificate.
//!
//! Logins and refusals are rate limited, because otherwise any client could fill the disk. Lines beyond an allowance are
//! dropped, and the next line that is written reports how many.

use std::fmt::{self, Display};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use quorate_protocol::access::{AUDIT, Principal, Serial};

use crate::sync::Mutex;

/// The number of lines that may be written in a burst, and the interval between further lines.
const BURST: u32 = 500;
const INTERVAL: Duration = Duration::from_millis(100);

/// The maximum length of a line. Longer lines are truncated.
const LINE_CHARS_MAX: usize = 400;

/// Each kind of entry has its own allowance, so that a flood of one kind does not hide the others.
static ANONYMOUS_REFUSALS: Mutex<LogAllowance> = Mutex::new(LogAllowance::FULL);
static USER_REFUSALS: Mutex<LogAllowance> = Mutex::new(LogAllowance::FULL);
static LOGINS: Mutex<LogAllowance> = Mutex::new(LogAllowance::FULL);

/// The other end of a connection. The default is this process itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Origin {
    /// For a relayed connection, this is the client's address as the relay saw it.
    pub address: Option<SocketAddr>,
    /// The machine that relays the connection.
    pub relay: Option<SocketAddr>,
    /// The certificate that the client has presented.
    pub certificate: Option<Serial>,
}

impl Origin {
    #[must_use]
    pub fn at(address: SocketAddr) -> Self {
        Self { address: Some(address), ..Self::default() }
    }

    #[must_use]
    pub fn ip(&self) -> IpAddr {
        self.address.map_or(Ipv4Addr::UNSPECIFIED.into(), |address| address.ip())
    }

    fn certificate_text(&self) -> String {
        self.certificate.map_or_else(|| "none".to_owned(), |serial| serial.to_string())
    }
}

impl Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.address, self.relay) {
            (None, _) => f.write_str("this process"),
            (Some(address), None) => write!(f, "{address}"),
            (Some(address), Some(relay)) => write!(f, "{address} (relayed by {relay})"),
        }
    }
}

/// Logs that `who` was refused something.
pub fn refusal(from: &Origin, who: &Principal, what: impl Display) {
    let allowance = if who.name().is_some() { &USER_REFUSALS } else { &ANONYMOUS_REFUSALS };
    let Some((line, left_out)) = line(allowance, &what) else { return };
    let certificate = from.certificate_text();
    tracing::warn!(target: AUDIT, address = %from, %certificate, left_out, "{line}");
}

/// Logs that a user or an observer has logged in, or was given a token. `what` completes a sentence about `who`.
pub fn login(from: &Origin, who: &Principal, what: impl Display) {
    if !matches!(who, Principal::User(_) | Principal::Observer) {
        return;
    }
    let Some((line, left_out)) = line(&LOGINS, &what) else { return };
    let certificate = from.certificate_text();
    tracing::info!(target: AUDIT, address = %from, %certificate, left_out, "{who} {line}");
}

/// Logs a change of users, settings or machines. `event` says how far the change has come.
pub fn change(from: &Origin, who: &Principal, event: &str, what: &str) {
    let certificate = from.certificate_text();
    tracing::info!(target: AUDIT, %who, what, address = %from, %certificate, "{event}");
}

/// Returns the line to write and the number of lines dropped before it, or `None` if this line must be dropped too.
fn line(allowance: &Mutex<LogAllowance>, what: &dyn Display) -> Option<(String, Option<u64>)> {
    let left_out = allowance.lock().take(Instant::now())?;
    let line = what.to_string().chars().take(LINE_CHARS_MAX).collect();
    Some((line, (left_out > 0).then_some(left_out)))
}

struct LogAllowance {
    /// The time at which the allowance will be fully replenished.
    full_at: Option<Instant>,
    left_out: u64,
}

impl LogAllowance {
    const FULL: Self = Self { full_at: None, left_out: 0 };

    /// Takes one line from the allowance. Returns the number of lines dropped before this one, or `None` if this line
    /// must be dropped too.
    fn take(&mut self, now: Instant) -> Option<u64> {
        let full_at = self.full_at.map_or(now, |at| at.max(now));
        if full_at >= now + INTERVAL * BURST {
            self.left_out += 1;
            return None;
        }
        self.full_at = Some(full_at + INTERVAL);
        Some(std::mem::take(&mut self.left_out))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_beyond_the_allowance_are_counted() {
        let mut allowance = LogAllowance::FULL;
        let now = Instant::now();
        let written = (0..BURST + 70).filter_map(|_| allowance.take(now)).count();
        assert_eq!(written, BURST as usize);
        assert_eq!(allowance.take(now + INTERVAL), Some(70));
        assert_eq!(allowance.take(now + INTERVAL), None);
    }
}
