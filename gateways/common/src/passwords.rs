//! Checks passwords and tokens against a user's record, for all gateways.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::LazyLock;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use quorate_client::Revision;
use quorate_protocol::access::{NAME_BYTES_MAX, Name, Principal, Proof, User};
use quorate_protocol::ids::ClusterId;
use quorate_protocol::metrics::now_ms;
use quorate_transport::admission::account::accounts;
use quorate_transport::admission::audit::{self, Origin};
use quorate_transport::admission::owner::SourceAddress;
use quorate_transport::password::{self, PasswordKey, WRONG_PASSWORD_DELAY};
use quorate_transport::sync::Mutex;

/// The default and maximum lifetime of a token. When a token expires, etcd clients log in again automatically.
pub const TOKEN_TTL: Duration = Duration::from_secs(24 * 3_600);

/// The maximum length of a token: a name, two 20-digit numbers, three dots, and 64 bytes in Base64.
pub(crate) const TOKEN_BYTES_MAX: usize = NAME_BYTES_MAX + 2 * 20 + 3 + 86;

/// A password that is used this often from one address needs no turn, so guesses from there cannot delay it.
pub(crate) const PASSWORD_LASTS_MS: u64 = 600_000;

/// The maximum number of entries in [`VERIFIED`].
const VERIFIED_MAX: usize = 1 << 13;

/// A correct password.
#[derive(Clone, Copy)]
struct Verified {
    digest: u64,
    salt: ClusterId,
    key: PasswordKey,
    used_ms: u64,
}

/// The correct passwords of users, by source address. `None` stands for any address.
type VerifiedPasswords = HashMap<(Option<SourceAddress>, Name), Verified>;

static VERIFIED: LazyLock<Mutex<VerifiedPasswords>> = LazyLock::new(Mutex::default);

/// Returns the logged-in principal and the password's key, if this is the user's password.
///
/// A password that was correct recently is not hashed again. From a new address, it still waits for its turn. Otherwise
/// anybody could guess without limit, by hanging up on each guess that is not accepted at once.
pub async fn check_password(
    name: &Name,
    user: &User,
    password: &str,
    from: &Origin,
) -> Option<(Principal, PasswordKey)> {
    let salt = user.password?.salt;
    if password::is_generated(password) {
        let key = PasswordKey::derive(salt, name.as_str(), password);
        return Some((key.log_in(name.clone(), user)?, key));
    }
    let digest = digest_of(password);
    let known_key =
        move |entry: &_| recall(entry, digest).filter(|it| it.salt == salt).map(|it| it.key);
    let [here, anywhere] = [Some(SourceAddress::of(from.ip())), None].map(|at| (at, name.clone()));
    let key = match known_key(&here) {
        Some(key) => key,
        None => {
            let (entry, password) = (anywhere.clone(), password.to_owned());
            let derive = move || {
                known_key(&entry)
                    .unwrap_or_else(|| PasswordKey::derive(salt, entry.1.as_str(), &password))
            };
            password::in_turn(name.as_str(), Some(from.ip()), derive).await
        }
    };
    let who = key.log_in(name.clone(), user)?;
    let mut verified = VERIFIED.lock();
    if verified.len() >= VERIFIED_MAX {
        // A user who fills the cache from many addresses loses only its own entries.
        verified.retain(|(_, other), _| other != name);
        if verified.len() > VERIFIED_MAX / 4 * 3 {
            verified.clear();
        }
    }
    verified.extend(
        [here, anywhere].map(|entry| (entry, Verified { digest, salt, key, used_ms: now_ms() })),
    );
    Some((who, key))
}

/// Returns whether [`check_password`] needs no turn for this password.
pub(crate) fn is_recent(name: &Name, password: &str, from: &Origin) -> bool {
    recall(&(Some(SourceAddress::of(from.ip())), name.clone()), digest_of(password)).is_some()
}

fn recall(entry: &(Option<SourceAddress>, Name), digest: u64) -> Option<Verified> {
    let known = *VERIFIED.lock().get(entry)?;
    (known.digest == digest && now_ms().abs_diff(known.used_ms) < PASSWORD_LASTS_MS)
        .then_some(known)
}

/// A keyed hash keeps the time of a comparison from revealing the password.
pub(crate) fn digest_of(password: &str) -> u64 {
    static HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::new);
    HASHER.hash_one(password)
}

/// Writes a wrong password to the audit log, and delays the response. `name` is `None` if there is no such user.
pub async fn reject_password(name: Option<&Name>, from: &Origin) {
    let why = format!("rejected a login: {}", audit::wrong_password(name));
    audit::refusal(from, &Principal::Unauthenticated, why);
    // A request holds memory during the delay, which the other clients of a proxy need. So only some are delayed.
    let account = accounts().of(&Principal::Unauthenticated, from.ip());
    if let Some(_waiting) = account.wait_for_login(None) {
        tokio::time::sleep(WRONG_PASSWORD_DELAY).await;
    }
}

/// Returns a new token, and its expiry time.
pub(crate) fn sign_token(
    name: &Name,
    user: &User,
    key: &PasswordKey,
    ttl: Duration,
) -> (String, u64) {
    let until_ms = now_ms() + ttl.min(TOKEN_TTL).as_millis() as u64;
    let claim = format!("{name}.{}.{until_ms}", user.password_set_at);
    (format!("{claim}.{}", BASE64.encode(key.sign(&claim))), until_ms)
}

/// A token of the form `NAME.SET_AT.UNTIL_MS.SIGNATURE`.
pub(crate) struct ParsedToken<'a> {
    /// The signed part of the token: everything before the last dot.
    claim: &'a str,
    pub(crate) name: Name,
    /// The revision at which the password was set.
    set_at: Revision,
    until_ms: u64,
    signature: Vec<u8>,
}

impl<'a> ParsedToken<'a> {
    pub(crate) fn parse(token: &'a str) -> Option<Self> {
        let (claim, signature) = token.rsplit_once('.')?;
        // The name may contain dots.
        let mut parts = claim.rsplitn(3, '.');
        Some(Self {
            claim,
            until_ms: parts.next()?.parse().ok()?,
            set_at: parts.next()?.parse().ok()?,
            name: parts.next()?.parse().ok()?,
            signature: BASE64.decode(signature).ok()?,
        })
    }

    /// Returns the token's principal and expiry time, if the user's password has signed it and it has not expired.
    pub(crate) fn verify(self, user: &User) -> Option<(Principal, u64)> {
        let is_signed = password::is_signed(&user.password?.hash, self.claim, &self.signature);
        let who = Principal::user(self.name, Proof::Password(self.set_at));
        (is_signed && now_ms() < self.until_ms).then_some((who, self.until_ms))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use futures::FutureExt as _;
    use quorate_protocol::access::Password;

    use super::*;

    #[tokio::test]
    async fn a_verified_password_needs_no_turn_at_its_address_and_no_hashing_elsewhere() {
        let (name, salt) = ("ann".parse().unwrap(), ClusterId(1));
        let began = Instant::now();
        let hash = PasswordKey::derive(salt, "ann", "right").hash();
        let hashing = began.elapsed();
        let user = User { password: Some(Password { salt, hash }), ..User::default() };
        let check = async |password, host| {
            let from = Origin::at(([10, 0, 0, host], 1).into());
            check_password(&name, &user, password, &from).await.is_some()
        };
        assert!(check("right", 0).await && !check("wrong", 0).await);
        assert_eq!(check("right", 0).now_or_never(), Some(true));
        let began = Instant::now();
        for host in 1..=200 {
            assert!(check("right", host).await);
        }
        assert!(began.elapsed() < 100 * hashing);
    }
}
