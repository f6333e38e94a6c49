//! The identity of a caller, and how the caller authenticated.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::missing_grant::MissingGrant;
use crate::ids::Revision;
use crate::record::Key;
use crate::time::Timestamp;

/// The name of the administrator, and of the role that makes any user an administrator.
pub const ROOT: &str = "root";

/// The role that makes a user a device. A device acts only through a layer's gateway, which limits its work.
pub const DEVICE_ROLE: &str = "quorate-device";

/// The account that owns the sessions, leases and cursors of observers. No user can have this name.
const OBSERVER: &str = "quorate-observer";

/// The maximum length of a user name or role name. A user name becomes part of a DNS name in a certificate.
pub const NAME_BYTES_MAX: usize = 32;

/// The name of a user or a role: short, and safe to write to a log.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "Key")]
pub struct Name(Key);

impl Name {
    /// The characters that a name may contain, unless a role uses them as a separator after the name.
    pub const SEPARATORS: [char; 3] = ['_', '.', '@'];

    #[must_use]
    pub fn root() -> Self {
        Self(ROOT.into())
    }

    #[must_use]
    pub fn is_root(&self) -> bool {
        self.0.as_bytes() == ROOT.as_bytes()
    }

    /// The account of all observers.
    #[must_use]
    pub fn observer() -> Self {
        Self(OBSERVER.into())
    }

    #[must_use]
    pub fn as_str(&self) -> &str {
        std::str::from_utf8(self.0.as_bytes()).expect("a name is ASCII")
    }

    /// Returns whether this byte is a letter, a digit or `-`. A name may also contain [separators](Self::SEPARATORS).
    #[must_use]
    pub fn may_contain(byte: u8) -> bool {
        byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-'
    }
}

impl TryFrom<Key> for Name {
    type Error = String;

    fn try_from(name: Key) -> Result<Self, String> {
        let bytes = name.as_bytes();
        let has_length = (1..=NAME_BYTES_MAX).contains(&bytes.len());
        let mut ends = bytes.first().into_iter().chain(bytes.last());
        let has_plain_ends = ends.all(|byte| !b"-.@".contains(byte));
        let is_allowed =
            |byte: &u8| Self::may_contain(*byte) || Self::SEPARATORS.contains(&char::from(*byte));
        if has_length && has_plain_ends && bytes.iter().all(is_allowed) {
            return Ok(Self(name));
        }
        Err(format!(
            "'{name}' is not a valid name; use 1 to {NAME_BYTES_MAX} characters from a-z, 0-9, _, \
             -, . and @, with none of the last three at either end"
        ))
    }
}

impl FromStr for Name {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        Key::from(name).try_into()
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl fmt::Debug for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self.as_str(), f)
    }
}

/// Identifies a certificate and all its renewals.
///
/// A serial from `quorate certs issue` starts with a marker byte and the 48-bit time of issue. The remaining bytes are
/// random.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Serial(pub [u8; 16]);

impl Serial {
    const MARKER: u8 = b'Q';

    /// A time in the year 2109. One in 128 random serials of another tool begins with the marker, and nearly all of those
    /// continue with a later time.
    const ISSUED_MAX: u64 = 1 << 42;

    #[must_use]
    pub fn new(issued: Timestamp, mut random: [u8; 16]) -> Self {
        random[0] = Self::MARKER;
        random[1..7].copy_from_slice(&issued.0.min(Self::ISSUED_MAX).to_be_bytes()[2..]);
        Self(random)
    }

    /// Returns the time when the certificate was first issued. Certificates from other tools count as older than any
    /// that Quorate issued.
    #[must_use]
    pub fn issued(self) -> Timestamp {
        let [marker, a, b, c, d, e, f, ..] = self.0;
        let issued = u64::from_be_bytes([0, 0, a, b, c, d, e, f]);
        Timestamp(if marker == Self::MARKER && issued <= Self::ISSUED_MAX { issued } else { 0 })
    }
}

impl fmt::Display for Serial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.0))
    }
}

impl fmt::Debug for Serial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for Serial {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let number = u128::from_str_radix(text, 16).ok().filter(|_| text.len() == 32);
        let number = number.ok_or("a certificate serial number must have 32 hexadecimal digits")?;
        Ok(Self(number.to_be_bytes()))
    }
}

/// The credential with which a user logged in. The store checks it against the user's record on every request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Proof {
    /// The user logged in with the password that was set at this revision.
    Password(Revision),
    Certificate(Serial),
}

/// A user who has logged in.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Identity {
    pub name: Name,
    pub proof: Proof,
}

/// The identity of the caller that makes a request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Principal {
    /// An unauthenticated client on a port without TLS. It has all permissions while access control is off.
    #[default]
    Unknown,
    /// An unauthenticated client on a port with TLS. It never has any permission.
    Unauthenticated,
    /// A process of the cluster.
    Machine,
    User(Arc<Identity>),
    /// A process with an observer's certificate. It can read everything, and can act on behalf of users.
    Observer,
}

impl Principal {
    #[must_use]
    pub fn user(name: Name, proof: Proof) -> Self {
        Self::User(Arc::new(Identity { name, proof }))
    }

    /// Returns the user name, if this principal is a user.
    #[must_use]
    pub fn name(&self) -> Option<&Name> {
        match self {
            Self::User(identity) => Some(&identity.name),
            Self::Unknown | Self::Unauthenticated | Self::Machine | Self::Observer => None,
        }
    }

    /// Returns the certificate with which a user has logged in.
    #[must_use]
    pub fn certificate(&self) -> Option<Serial> {
        let Self::User(identity) = self else { return None };
        let Proof::Certificate(serial) = identity.proof else { return None };
        Some(serial)
    }

    /// Returns the account that owns what this principal creates and is charged for its work. A machine's account is
    /// root.
    #[must_use]
    pub fn account(&self) -> Option<Name> {
        match self {
            Self::Machine => Some(Name::root()),
            Self::Observer => Some(Name::observer()),
            _ => self.name().cloned(),
        }
    }

    /// Returns whether this principal can use only a limited share of a process's memory and calls. The other
    /// principals are not limited, because they have permission to stop the cluster anyway.
    #[must_use]
    pub fn is_limited(&self) -> bool {
        match self {
            Self::Unknown | Self::Machine | Self::Observer => false,
            Self::Unauthenticated => true,
            Self::User(identity) => !identity.name.is_root(),
        }
    }
}

impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unknown | Self::Unauthenticated => f.write_str("an unauthenticated client"),
            Self::Machine => f.write_str("a machine"),
            Self::Observer => f.write_str("an observer"),
            Self::User(identity) => write!(f, "user {}", identity.name),
        }
    }
}

/// The principal on whose behalf a request is made, and the route that the request took.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Author {
    /// The principal whose permissions apply to the request.
    pub who: Principal,
    pub via: Via,
}

/// The sender of a request: the author, or a process that acts on the author's behalf.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Via {
    /// The author sent the request directly.
    #[default]
    Direct,
    /// A machine's gateway sent the request. The token belongs to the gateway.
    Gateway,
    /// An observer forwarded the request. The token belongs to the author.
    Observer,
    /// An observer's gateway sent the request. The token belongs to the gateway.
    ObserverGateway,
}

impl Via {
    #[must_use]
    pub fn is_gateway(self) -> bool {
        matches!(self, Self::Gateway | Self::ObserverGateway)
    }
}

impl Author {
    /// The author of the coordinator's own entries.
    pub const MACHINE: Self = Self { who: Principal::Machine, via: Via::Direct };

    /// Returns the author of a request from `peer`. `on_behalf` is ignored unless `peer` is a machine.
    #[must_use]
    pub fn of(peer: &Principal, on_behalf: Option<Principal>) -> Self {
        match on_behalf.filter(|_| *peer == Principal::Machine) {
            Some(who) => Self { who, via: Via::Gateway },
            None => Self { who: peer.clone(), via: Via::Direct },
        }
    }

    /// Returns the effective author when an observer forwards a request from this author. An observer is not a machine,
    /// and cannot act on behalf of one.
    #[must_use]
    pub fn forwarded(self) -> Self {
        let via = if self.via.is_gateway() { Via::ObserverGateway } else { Via::Observer };
        let who = if self.who == Principal::Machine { Principal::Observer } else { self.who };
        Self { who, via }
    }

    /// Returns whether an observer made or forwarded the request.
    #[must_use]
    pub fn involves_observer(&self) -> bool {
        self.who == Principal::Observer || matches!(self.via, Via::Observer | Via::ObserverGateway)
    }
}

/// The reason why the store denied a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Denial {
    #[error(
        "this cluster requires a login; use --user NAME, with the password in QUORATE_PASSWORD or \
         at the prompt, or use --tls DIR with a user's certificate"
    )]
    NoLogin,
    #[error("wrong user or password")]
    WrongPassword,
    #[error(
        "the login of {user} is not valid: the user does not exist, the password has changed, or \
         the certificate was revoked; log in again, or ask the administrator"
    )]
    LoginEnded { user: Name },
    #[error(
        "permission denied: user {user} may not {}; log in as another user with --user NAME (for \
         a prompt: `quorate shell --user NAME`), or {}",
        describe_action(.what),
        .what.remedy(.user)
    )]
    NoPermission { user: Name, what: Forbidden },
    #[error(
        "an observer may not {}; use --server ADDR to send this request to a machine of the \
         cluster",
        describe_action(.what)
    )]
    Observer { what: String },
    #[error(
        "user {user} is a device, and may use only the broker's ports; for other ports, add a user with `quorate user add`"
    )]
    Device { user: Name },
}

/// The action that a user has no permission for. Its text completes the message "user ann may not ...".
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Forbidden {
    /// An action that no program needs to distinguish from other actions.
    #[error("{0}")]
    Other(String),
    /// Using a cursor that belongs to another user, or to the cluster.
    #[error("use the cursor {name} of another user")]
    ForeignCursor { name: String },
    #[error("{0}")]
    Keys(Box<MissingGrant>),
}

impl Forbidden {
    /// Returns how the administrator can allow this action.
    #[must_use]
    pub fn remedy(&self, user: &Name) -> String {
        match self {
            Self::Keys(missing) => missing.remedy(user.as_str()),
            _ => "ask the administrator".to_owned(),
        }
    }
}

impl From<&str> for Forbidden {
    fn from(what: &str) -> Self {
        Self::Other(what.to_owned())
    }
}

impl Denial {
    /// Returns the reason for the denial without the advice, for logs.
    #[must_use]
    pub fn brief(&self) -> String {
        match self {
            Self::NoLogin => "a client has not logged in".to_owned(),
            Self::WrongPassword => self.to_string(),
            Self::LoginEnded { user } => format!("the login of user {user} is not valid"),
            Self::NoPermission { user, what } => {
                format!("user {user} may not {}", describe_action(what))
            }
            Self::Device { user } => format!("device {user} may use only the broker's ports"),
            Self::Observer { what } => format!("an observer may not {}", describe_action(what)),
        }
    }
}

/// Returns the user-facing text for a forbidden action. The store's original text cannot be reworded, because it is
/// part of the state machine's results.
fn describe_action(what: &impl ToString) -> String {
    let what = what.to_string();
    match what.as_str() {
        "do what only root may" => "run an operation that requires the root role".to_owned(),
        "do what only a machine may" => "run an operation that is reserved for machines".to_owned(),
        _ => what,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_name_is_not_even_decoded() {
        for name in
            ["", "-a", "a-", "..", "a@", "Ann", "a\nforged", "a/b", &"a".repeat(NAME_BYTES_MAX + 1)]
        {
            assert!(name.parse::<Name>().is_err(), "{name}");
            let encoded = postcard::to_vec(&Key::from(name)).unwrap();
            assert!(postcard::from_bytes::<Name>(&encoded).is_err(), "{name}");
        }
        let encoded = postcard::to_vec(&Name::root()).unwrap();
        assert_eq!(postcard::from_bytes(&encoded), Ok(Name::root()));
    }

    #[test]
    fn a_serial_tells_when_it_was_issued() {
        let serial = Serial::new(Timestamp(1_800_000_000_000), [0xff; 16]);
        assert_eq!(serial.issued(), Timestamp(1_800_000_000_000));
        assert_eq!(serial.to_string().parse(), Ok(serial));
        assert_eq!(Serial([0xff; 16]).issued(), Timestamp(0));
        assert_eq!(Serial([Serial::MARKER; 16]).issued(), Timestamp(0));
    }

    #[test]
    fn only_a_machine_calls_on_behalf_of_others() {
        let ann = Principal::user("ann".parse().unwrap(), Proof::Password(Revision(2)));
        assert_eq!(Author::of(&ann, Some(Principal::Machine)).who, ann);
        assert_eq!(
            Author::of(&Principal::Machine, Some(Principal::Unknown)).who,
            Principal::Unknown
        );
    }
}
