//! User names for clients whose own names a user cannot have. Stored users depend on them, so they must never change.

use quorate_protocol::access::Name;
use ring::digest::{SHA256, digest};

/// The maximum length of a derived user name. The name of a device's own role is 7 bytes longer.
const USER_BYTES_MAX: usize = 25;

/// The number of hexadecimal digits at the end of a mapped name.
const HASH_DIGITS: usize = 12;

/// Returns a short name that consists of the first letters and digits of `login`, followed by a hash of all of it.
#[must_use]
pub fn derived(login: &str) -> Name {
    let words = login.split(|it: char| !it.is_ascii_alphanumeric()).filter(|it| !it.is_empty());
    let mut start = words.collect::<Vec<_>>().join("-").to_ascii_lowercase();
    start.truncate(USER_BYTES_MAX - HASH_DIGITS - 1);
    let start = if start.is_empty() { "device" } else { start.trim_end_matches('-') };
    let hash = digest(&SHA256, login.as_bytes());
    let hash = hash.as_ref()[..HASH_DIGITS / 2].iter().fold(0, |sum, it| sum << 8 | u64::from(*it));
    format!("{start}-{hash:0HASH_DIGITS$x}").parse().expect("all of its characters are valid")
}
