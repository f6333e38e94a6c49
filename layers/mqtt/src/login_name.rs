//! Maps the name with which a device logs in to the name of a user.

use quorate_protocol::access::Name;
use ring::digest::{SHA256, digest};

/// The maximum length of a device's user name.
const USER_BYTES_MAX: usize = 25;

/// The number of bytes of the hash in a derived name. Each takes two characters.
const HASH_BYTES: usize = 8;

/// Returns the user for a login name. A name that is not a valid user name, or is `root`, maps to a sanitised prefix
/// and a hash.
pub(crate) fn user_of(login: &str) -> Name {
    let same = login.parse::<Name>().ok();
    if let Some(name) = same.filter(|name| login.len() <= USER_BYTES_MAX && !name.is_root()) {
        return name;
    }
    let letters = login.chars().filter(char::is_ascii_alphanumeric);
    let mut name: String = letters.take(USER_BYTES_MAX - 2 * HASH_BYTES - 1).collect();
    name.make_ascii_lowercase();
    if !name.is_empty() {
        name.push('-');
    }
    for byte in &digest(&SHA256, login.as_bytes()).as_ref()[..HASH_BYTES] {
        name += &format!("{byte:02x}");
    }
    name.parse().expect("it has only letters, digits and an inner dash")
}
