//! The audit log: logins, refusals, and changes by administrators. Every entry has the client's address and certificate.
//!
//! Logins and refusals are rate limited, because otherwise any client could fill the disk. Lines beyond an allowance are
//! dropped, and the next line that is written reports how many. Each user and each source address also has a few lines of
//! its own, so that a flood from others does not hide it. A login that only repeats a recent one is logged at the level `debug`.

use std::collections::BTreeMap;
use std::fmt::{self, Display};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use quorate_protocol::access::{AUDIT, Name, Principal, Serial};

use super::owner::{Owner, SourceAddress};
use crate::sync::Mutex;

/// The number of lines that may be written in a burst, and the interval between further lines.
const BURST: u32 = 500;
const INTERVAL: Duration = Duration::from_millis(100);

/// The maximum length of a line. Longer lines are truncated.
const LINE_CHARS_MAX: usize = 400;

/// The same for the lines of one owner, and the maximum number of owners that have such lines at a time.
const OWN_BURST: u32 = 10;
const OWN_INTERVAL: Duration = Duration::from_secs(10);
const OWNERS_MAX: usize = 256;

/// For this long after a login was logged, an equal one from the same host is a repetition.
const LOGIN_REPEATS_FOR: Duration = Duration::from_secs(3_600);

/// The maximum number of logins that are remembered. At the limit, all are forgotten.
const LOGINS_REMEMBERED_MAX: usize = 16_384;

/// The time at which each recent login was logged, by its host, its certificate, its text, and its principal, which
/// includes the version of the password.
type LoggedLogins = BTreeMap<(IpAddr, Option<Serial>, String, String), Instant>;

static LOGGED_LOGINS: Mutex<LoggedLogins> = Mutex::new(BTreeMap::new());

/// Each kind of entry has its own allowances, so that a flood of one kind does not hide the others.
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
    let Some((line, left_out)) = line(allowance, (from, who), &what) else { return };
    let certificate = from.certificate_text();
    tracing::warn!(target: AUDIT, address = %from, %certificate, left_out, "{line}");
}

/// Logs that a user or an observer has logged in, or was given a token. `what` completes a sentence about `who`.
pub fn login(from: &Origin, who: &Principal, what: impl Display) {
    if !matches!(who, Principal::User(_) | Principal::Observer) {
        return;
    }
    let certificate = from.certificate_text();
    let login = (from.ip(), from.certificate, format!("{who} {what}"), format!("{who:?}"));
    if LOGGED_LOGINS.lock().get(&login).is_some_and(|at| at.elapsed() < LOGIN_REPEATS_FOR) {
        return tracing::debug!(target: AUDIT, address = %from, %certificate, "{}", login.2);
    }
    let Some((line, left_out)) = line(&LOGINS, (from, who), &login.2) else { return };
    tracing::info!(target: AUDIT, address = %from, %certificate, left_out, "{line}");
    let mut logged = LOGGED_LOGINS.lock();
    if logged.len() >= LOGINS_REMEMBERED_MAX {
        logged.clear();
    }
    logged.insert(login, Instant::now());
}

/// Describes a failed login. `user` is `None` unless the user exists, because any other name may be a mistyped password.
#[must_use]
pub fn wrong_password(user: Option<&Name>) -> String {
    user.map_or_else(|| "no such user".to_owned(), |name| format!("wrong password for user {name}"))
}

/// Logs a change of users, settings or machines. `event` says how far the change has come.
pub fn change(from: &Origin, who: &Principal, event: &str, what: &str) {
    let certificate = from.certificate_text();
    tracing::info!(target: AUDIT, %who, what, address = %from, %certificate, "{event}");
}

/// Returns the line to write and the number of lines dropped before it, or `None` if this line must be dropped too.
fn line(
    allowance: &Mutex<LogAllowance>,
    (from, who): (&Origin, &Principal),
    what: &dyn Display,
) -> Option<(String, Option<u64>)> {
    let owner = Owner::of(who, SourceAddress::of(from.ip()));
    let left_out = allowance.lock().take(owner, Instant::now())?;
    let line = what.to_string().chars().take(LINE_CHARS_MAX).collect();
    Some((line, (left_out > 0).then_some(left_out)))
}

struct LogAllowance {
    /// The time at which the shared allowance will be fully replenished.
    full_at: Option<Instant>,
    /// The same for each owner that has used its own allowance.
    own_full_at: BTreeMap<Owner, Instant>,
    left_out: u64,
}

impl LogAllowance {
    const FULL: Self = Self { full_at: None, own_full_at: BTreeMap::new(), left_out: 0 };

    /// Takes one line from the allowance. Returns the number of lines dropped before this one, or `None` if this line
    /// must be dropped too.
    fn take(&mut self, owner: Owner, now: Instant) -> Option<u64> {
        if spend(self.full_at.get_or_insert(now), (BURST, INTERVAL), now)
            || self.spend_own(owner, now)
        {
            return Some(std::mem::take(&mut self.left_out));
        }
        self.left_out += 1;
        None
    }

    fn spend_own(&mut self, owner: Owner, now: Instant) -> bool {
        self.own_full_at.retain(|_, full_at| *full_at > now);
        let has_room = self.own_full_at.len() < OWNERS_MAX || self.own_full_at.contains_key(&owner);
        has_room
            && spend(self.own_full_at.entry(owner).or_insert(now), (OWN_BURST, OWN_INTERVAL), now)
    }
}

fn spend(full_at: &mut Instant, (burst, interval): (u32, Duration), now: Instant) -> bool {
    let is_left = *full_at < now + interval * burst;
    if is_left {
        *full_at = now.max(*full_at) + interval;
    }
    is_left
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_beyond_the_allowance_are_counted_and_hide_no_other_address() {
        let [flood, other] =
            [1, 2].map(|it| Owner::Source(SourceAddress::of([10, 0, 0, it].into())));
        let mut allowance = LogAllowance::FULL;
        let now = Instant::now();
        let written =
            (0..BURST + OWN_BURST + 70).filter_map(|_| allowance.take(flood.clone(), now));
        assert_eq!(written.count(), (BURST + OWN_BURST) as usize);
        assert_eq!(allowance.take(other, now), Some(70));
        assert_eq!(allowance.take(flood.clone(), now), None);
        assert_eq!(allowance.take(flood, now + INTERVAL), Some(1));
    }
}
