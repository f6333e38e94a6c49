//! The adapter for peers that speak protocol 21 (release 1.0), where some refusals differ only in their wording.
//!
//! Such a peer is sent the error texts that release 1.0 used, and the texts that it sends are decoded to the types of
//! protocol 22. The conversion is part of serialization, so an observer can forward a response between connections of
//! different versions. All other code must avoid branching on the wording of another process's error. Delete this
//! module when support for protocol 21 ends.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::access::{AccessError, Forbidden};
use crate::command::CommandError;
use crate::rpc::kv::Refused;
use crate::since::wire_version;

const INVALID_VALUE: &str = "invalid value: ";
const VALUE_TOO_LARGE: &str = "invalid value: it has ";
const BEFORE_CURSOR: &str = "use the cursor ";
const AFTER_CURSOR: &str = " of another user";

fn is_spoken() -> bool {
    wire_version() <= 21
}

impl Serialize for Refused {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::InvalidValue { why, .. } if is_spoken() => {
                Self::serialize(&Self::Invalid { why: why.clone() }, to)
            }
            Self::NotShard(_) | Self::NoLink { .. } | Self::PrepareLater if is_spoken() => {
                Self::serialize(&Self::NotServing, to)
            }
            _ => Self::serialize(self, to),
        }
    }
}

impl<'de> Deserialize<'de> for Refused {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        Ok(match Self::deserialize(from)? {
            Self::Invalid { why } if is_spoken() && why.starts_with(INVALID_VALUE) => {
                Self::InvalidValue { is_too_large: why.starts_with(VALUE_TOO_LARGE), why }
            }
            refused => refused,
        })
    }
}

impl Serialize for CommandError {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        match self {
            // A client of release 1.0 treats this variant as a final error, and shows only its text.
            Self::Limit(why) if is_spoken() => {
                Self::serialize(&Self::Access(AccessError::Invalid(why.to_string())), to)
            }
            _ => Self::serialize(self, to),
        }
    }
}

impl<'de> Deserialize<'de> for CommandError {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        Self::deserialize(from)
    }
}

impl Serialize for Forbidden {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        match self {
            _ if !is_spoken() => Self::serialize(self, to),
            Self::Other(what) => to.serialize_str(what),
            Self::ForeignCursor { name } => {
                to.serialize_str(&[BEFORE_CURSOR, name, AFTER_CURSOR].concat())
            }
        }
    }
}

impl<'de> Deserialize<'de> for Forbidden {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        if !is_spoken() {
            return Self::deserialize(from);
        }
        let what = String::deserialize(from)?;
        Ok(match what.strip_prefix(BEFORE_CURSOR).and_then(|it| it.strip_suffix(AFTER_CURSOR)) {
            Some(name) => Self::ForeignCursor { name: name.to_owned() },
            None => Self::Other(what),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::Denial;
    use crate::since::with_protocol_version;

    /// Returns each refusal with its encoding in release 1.0.
    fn refusals() -> Vec<(Refused, Vec<u8>)> {
        let invalid = |why: &str| postcard::to_stdvec(&(3u8, why)).unwrap();
        let value = |why: &str, is_too_large| {
            (Refused::InvalidValue { why: why.to_owned(), is_too_large }, invalid(why))
        };
        let no_right = |what, text: &str| {
            let denial = Denial::NoRight { user: "ann".parse().unwrap(), what };
            (Refused::Denied(denial), postcard::to_stdvec(&(4u8, 3u8, "ann", text)).unwrap())
        };
        let long_key = "invalid key: it has 5 bytes; key_bytes_max is 4";
        vec![
            value("invalid value: it has 5 bytes; value_bytes_max is 4", true),
            value("invalid value: it is empty; the whole must match value_pattern .+", false),
            value(
                "invalid value: byte 0 ('x') or what follows does not fit; the whole must match \
                 value_pattern value_bytes_max",
                false,
            ),
            (Refused::Invalid { why: long_key.to_owned() }, invalid(long_key)),
            no_right(
                Forbidden::ForeignCursor { name: "c".to_owned() },
                "use the cursor c of another user",
            ),
            no_right("use lease l1 of another user".into(), "use lease l1 of another user"),
            (Refused::CutOff, vec![9]),
        ]
    }

    #[test]
    fn release_1_0_gets_its_own_bytes_and_its_wording_is_decoded_to_types() {
        for (refused, bytes) in refusals() {
            with_protocol_version(21, || {
                assert_eq!(postcard::to_stdvec(&refused).unwrap(), bytes, "{refused}");
                assert_eq!(postcard::from_bytes(&bytes), Ok(refused));
            });
        }
    }

    #[test]
    fn release_1_0_gets_a_limit_as_an_error_that_it_knows() {
        let limit = CommandError::from(crate::command::LimitError::DeletedKeys);
        let bytes = with_protocol_version(21, || postcard::to_stdvec(&limit).unwrap());
        assert_eq!(bytes, postcard::to_stdvec(&(8u8, 7u8, limit.to_string())).unwrap());
    }

    #[test]
    fn in_protocol_22_the_wording_decides_nothing() {
        let user = "ann".parse().unwrap();
        let misleading = [
            Refused::Invalid { why: "invalid value: it has 5 bytes".to_owned() },
            Refused::InvalidValue { why: "too long".to_owned(), is_too_large: true },
            Denial::NoRight { user, what: "use the cursor c of another user".into() }.into(),
        ];
        for refused in refusals().into_iter().map(|(it, _)| it).chain(misleading) {
            let bytes = postcard::to_stdvec(&refused).unwrap();
            assert_eq!(postcard::from_bytes(&bytes), Ok(refused));
        }
    }
}
