//! Checks passwords and tokens against a user's record, for all gateways.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use quorate_client::Revision;
use quorate_protocol::access::{NAME_BYTES_MAX, Name, Principal, Proof, User};
use quorate_protocol::metrics::now_ms;
use quorate_transport::admission::account::accounts;
use quorate_transport::admission::audit::{self, Origin};
use quorate_transport::password::{self, PasswordKey, WRONG_PASSWORD_DELAY};

/// The lifetime of a token. When a token expires, etcd clients log in again automatically.
const TOKEN_LASTS_MS: u64 = 24 * 3_600 * 1_000;

/// The maximum length of a token: a name, two 20-digit numbers, three dots, and 64 bytes in Base64.
pub(crate) const TOKEN_BYTES_MAX: usize = NAME_BYTES_MAX + 2 * 20 + 3 + 86;

/// Returns the logged-in principal and the password's key, if this is the user's password.
pub async fn check_password(
    name: &Name,
    user: &User,
    password: &str,
    from: &Origin,
) -> Option<(Principal, PasswordKey)> {
    let salt = user.password?.salt;
    let key = PasswordKey::derive_in_turn(salt, name.as_str(), password, Some(from.ip())).await;
    Some((key.log_in(name.clone(), user)?, key))
}

/// Writes a wrong password to the audit log, and delays the response. `name` is `None` if the client sent an invalid
/// user name.
pub async fn reject_password(name: Option<&Name>, from: &Origin) {
    let name = name.map_or("with an invalid name", Name::as_str);
    let why = format!("rejected a login: wrong password for user {name}");
    audit::refusal(from, &Principal::Unauthenticated, why);
    // A request holds memory during the delay, which the other clients of a proxy need. So only some are delayed.
    let account = accounts().of(&Principal::Unauthenticated, from.ip());
    if let Some(_waiting) = account.wait_for_login(None) {
        tokio::time::sleep(WRONG_PASSWORD_DELAY).await;
    }
}

/// Returns a new token, and its expiry time.
pub(crate) fn sign_token(name: &Name, user: &User, key: &PasswordKey) -> (String, u64) {
    let until_ms = now_ms() + TOKEN_LASTS_MS;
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
