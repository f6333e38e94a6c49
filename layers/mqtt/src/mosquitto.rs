//! Mosquitto's password file, and the check of a password against its hashes.
//!
//! ```text
//! NAME:$6$SALT$DIGEST                                SHA-512 of the password and the salt (Mosquitto 1)
//! NAME:$7$ITERATIONS$SALT$DIGEST                     PBKDF2 with HMAC-SHA-512 (Mosquitto 2)
//! NAME:$argon2id$v=19$m=KIB,t=N,p=N$SALT$DIGEST      Argon2id (some builds of Mosquitto 2.1)
//! ```
//!
//! Salts and digests are in Base64.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::num::NonZeroU32;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD as BASE64;
use quorate_protocol::access::Name;
use quorate_transport::password::{ArgonCost, argon2id, in_turn};
use quorate_transport::sync::Mutex;
use ring::digest::{SHA256, SHA512, digest};
use ring::pbkdf2;
use subtle::ConstantTimeEq as _;

/// Limits on the cost of a hash, because an unauthenticated client can make a gateway compute it. Mosquitto's defaults
/// are at most 210,000 iterations, or one pass over 46 MiB.
const ITERATIONS_MAX: u32 = 1_000_000;
const ARGON_COST_MAX: ArgonCost = ArgonCost { memory_kib: 64 << 10, passes: 4, lanes: 8 };

/// The number of iterations up to which a hash is computed on the gateway's thread. The 101 iterations of Mosquitto 2.0
/// take about as long as the check of a generated password.
const CHEAP_ITERATIONS_MAX: u32 = 128;

/// The maximum length of a hash in its text form.
const HASH_BYTES_MAX: usize = 400;

/// The maximum number of passwords that a gateway remembers as correct.
const VERIFIED_MAX: usize = 65_536;

/// One line of a password file.
pub(crate) struct PasswordLine<'a> {
    pub(crate) number: usize,
    pub(crate) login: &'a str,
    /// A text that [`MosquittoHash::parse`] accepts.
    pub(crate) hash: &'a str,
}

/// Parses a password file.
///
/// # Errors
/// Fails with a description of each invalid line. The descriptions never contain a password or a hash.
pub(crate) fn parse_file(bytes: &[u8]) -> Result<Vec<PasswordLine<'_>>, Vec<String>> {
    let mut lines = Vec::new();
    let mut errors = Vec::new();
    let mut seen = BTreeMap::new();
    for (number, line) in (1..).zip(bytes.split(|byte| *byte == b'\n')) {
        let line = line.trim_ascii();
        if line.is_empty() || line.starts_with(b"#") {
            continue;
        }
        match parse_line(number, line) {
            Err(why) => errors.push(format!("line {number}: {why}")),
            Ok(line) => match seen.insert(line.login, number) {
                Some(first) => errors.push(format!("line {number}: same user as line {first}")),
                None => lines.push(line),
            },
        }
    }
    if errors.is_empty() { Ok(lines) } else { Err(errors) }
}

fn parse_line(number: usize, line: &[u8]) -> Result<PasswordLine<'_>, &'static str> {
    let line = std::str::from_utf8(line).map_err(|_| "the line is not valid UTF-8")?;
    let (login, hash) = line.split_once(':').ok_or("expected NAME:HASH")?;
    let hash = hash.trim_ascii();
    MosquittoHash::parse(hash)?;
    Ok(PasswordLine { number, login: login.trim_ascii(), hash })
}

/// A password hash whose cost is within the limits.
pub(crate) struct MosquittoHash {
    scheme: HashScheme,
    salt: Vec<u8>,
    digest: Vec<u8>,
}

#[derive(Clone, Copy)]
enum HashScheme {
    Sha512,
    Pbkdf2(NonZeroU32),
    Argon2id(ArgonCost),
}

const MALFORMED: &str = "the hash is malformed; set this password again with `mosquitto_passwd`";
const TOO_COSTLY: &str = "the hash takes too much time or memory to check; set this password again \
    with the default options of `mosquitto_passwd`";
const NOT_A_HASH: &str = "the password is in plain text, or has an unknown kind of hash; to hash a \
    plain-text file, run `mosquitto_passwd -U FILE`";

impl MosquittoHash {
    pub(crate) fn parse(text: &str) -> Result<Self, &'static str> {
        let (scheme, salt, digest) = match text.split('$').collect::<Vec<_>>()[..] {
            ["", "6", salt, digest] => (HashScheme::Sha512, salt, digest),
            ["", "7", count, salt, digest] => (parse_iterations(count)?, salt, digest),
            ["", "argon2id", "v=19", cost, salt, digest] => (parse_cost(cost)?, salt, digest),
            ["", "6" | "7" | "argon2id", ..] => return Err(MALFORMED),
            _ => return Err(NOT_A_HASH),
        };
        let decode = |text: &str| BASE64.decode(text.trim_end_matches('=')).map_err(|_| MALFORMED);
        let hash = Self { scheme, salt: decode(salt)?, digest: decode(digest)? };
        let has_digest = match scheme {
            HashScheme::Sha512 | HashScheme::Pbkdf2(_) => hash.digest.len() == 64,
            HashScheme::Argon2id(_) => hash.digest.len() >= 16,
        };
        let is_valid = has_digest && hash.salt.len() >= 8 && text.len() <= HASH_BYTES_MAX;
        if is_valid { Ok(hash) } else { Err(MALFORMED) }
    }

    /// Checks a password that was sent from the address `from`. An expensive hash is computed on another thread, in
    /// turn with the other logins.
    pub(crate) async fn verify(self, password: &[u8], user: &Name, from: IpAddr) -> bool {
        let is_cheap = match self.scheme {
            HashScheme::Sha512 => true,
            HashScheme::Pbkdf2(iterations) => iterations.get() <= CHEAP_ITERATIONS_MAX,
            HashScheme::Argon2id(_) => false,
        };
        if is_cheap {
            return self.matches(password);
        }
        let password = password.to_vec();
        in_turn(user.as_str(), Some(from), move || self.matches_or_matched(&password)).await
    }

    /// Like [`matches`](Self::matches), but remembers correct passwords, because a whole fleet often shares one. Call
    /// this only during a turn. An attacker could otherwise test guesses against the remembered passwords at no cost.
    fn matches_or_matched(&self, password: &[u8]) -> bool {
        static VERIFIED: Mutex<BTreeSet<Vec<u8>>> = Mutex::new(BTreeSet::new());
        let pair = [digest(&SHA256, &self.digest).as_ref(), password].concat();
        let pair = digest(&SHA256, &pair).as_ref().to_vec();
        if VERIFIED.lock().contains(&pair) {
            return true;
        }
        if !self.matches(password) {
            return false;
        }
        let mut verified = VERIFIED.lock();
        if verified.len() >= VERIFIED_MAX {
            verified.pop_first();
        }
        verified.insert(pair);
        true
    }

    fn matches(&self, password: &[u8]) -> bool {
        let mut computed = vec![0; self.digest.len()];
        match self.scheme {
            HashScheme::Sha512 => {
                let salted = [password, &self.salt].concat();
                computed.copy_from_slice(digest(&SHA512, &salted).as_ref());
            }
            HashScheme::Pbkdf2(iterations) => {
                let algorithm = pbkdf2::PBKDF2_HMAC_SHA512;
                pbkdf2::derive(algorithm, iterations, &self.salt, password, &mut computed);
            }
            HashScheme::Argon2id(cost) => {
                if argon2id(cost, password, &self.salt, &mut computed).is_err() {
                    return false;
                }
            }
        }
        computed.ct_eq(&self.digest).into()
    }
}

fn parse_iterations(text: &str) -> Result<HashScheme, &'static str> {
    let iterations: NonZeroU32 = text.parse().map_err(|_| MALFORMED)?;
    if iterations.get() > ITERATIONS_MAX {
        return Err(TOO_COSTLY);
    }
    Ok(HashScheme::Pbkdf2(iterations))
}

fn parse_cost(text: &str) -> Result<HashScheme, &'static str> {
    let [memory, passes, lanes] = text.split(',').collect::<Vec<_>>()[..] else {
        return Err(MALFORMED);
    };
    let number = |field: &str, name: &str, max: u32| match field
        .strip_prefix(name)
        .and_then(|digits| digits.parse::<u32>().ok())
    {
        None | Some(0) => Err(MALFORMED),
        Some(number) if number > max => Err(TOO_COSTLY),
        Some(number) => Ok(number),
    };
    let cost = ArgonCost {
        memory_kib: number(memory, "m=", ARGON_COST_MAX.memory_kib)?,
        passes: number(passes, "t=", ARGON_COST_MAX.passes)?,
        lanes: number(lanes, "p=", ARGON_COST_MAX.lanes)?,
    };
    // Argon2 needs at least 8 KiB for each lane.
    if cost.memory_kib < 8 * cost.lanes { Err(MALFORMED) } else { Ok(HashScheme::Argon2id(cost)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Hashes of the password `secret`. `mosquitto_passwd` wrote the first three. The last comes from libargon2, with
    /// the parameters of Mosquitto 2.1.
    const FILE: &str = include_str!("mosquitto_passwords.txt");

    #[test]
    fn each_kind_of_hash_accepts_only_its_password() {
        let lines = parse_file(FILE.as_bytes()).unwrap();
        assert_eq!(lines.len(), 4);
        for line in lines {
            let hash = MosquittoHash::parse(line.hash).unwrap();
            assert!(hash.matches(b"secret"), "{}", line.login);
            for password in ["Secret", "secret", "secret", "secret ", ""] {
                let is_correct = hash.matches_or_matched(password.as_bytes());
                assert_eq!(is_correct, password == "secret", "{}", line.login);
            }
        }
    }

    #[test]
    fn an_invalid_line_is_reported_without_its_password() {
        for (from, to, why) in [
            ("$7$2000$", "$7$1000001$", TOO_COSTLY),
            ("$7$2000$", "$7$0$", MALFORMED),
            ("m=47104", "m=4710400", TOO_COSTLY),
            ("t=1", "t=100", TOO_COSTLY),
            ("m=47104", "m=7", MALFORMED),
            ("29Llg==", "", MALFORMED),
            ("sha512:", "plain:secret\nsha512:", NOT_A_HASH),
            ("sha512:", "secret\nsha512:", "expected NAME:HASH"),
            ("sha512:", "pbkdf2:", "same user as line 1"),
        ] {
            let errors = parse_file(FILE.replace(from, to).as_bytes()).err().unwrap();
            assert!(errors.len() == 1 && errors[0].ends_with(why), "{to}: {errors:?}");
        }
    }
}
