//! The tracing data that a message carries: the event that sent it, and the sender's clock.

use std::fmt;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::clock::{CLOCK_HOSTS_MAX, HOST_BYTES_MAX, Host, VectorClock, bounded_counts};

/// The maximum size of an encoded stamp, reached when every host has the longest name and the highest count.
pub const STAMP_BYTES_MAX: usize = 1 + CLOCK_HOSTS_MAX * (1 + HOST_BYTES_MAX + 10);

/// Identifies the event that sent a message, and contains the sender's clock.
///
/// A stamp is encoded as the sender's name, the sender's own counter, and a map of the other counters. Decoding
/// validates the stamp, because it comes from a peer. Decoding fails if there are more than [`CLOCK_HOSTS_MAX`] hosts,
/// if a [`Host`] is invalid, or if the sender's counter is zero.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stamp {
    host: Host,
    /// Invariant: the clock counts at least one event of `host`.
    clock: VectorClock,
}

/// The error for a vector clock that cannot be attached to a message, because the sender's own counter is zero.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the vector clock of a message has no event of its sender {host}; tick the clock before \
     sending"
)]
pub struct NoSendEvent {
    /// The sender.
    pub host: Host,
}

impl Stamp {
    /// Creates the stamp for a message from `host`, whose vector clock is `clock`.
    ///
    /// # Errors
    /// Fails if the clock counts no event of `host`.
    pub fn of(host: &Host, clock: &VectorClock) -> Result<Self, NoSendEvent> {
        Self::new(host.clone(), clock.clone())
    }

    pub(crate) fn new(host: Host, clock: VectorClock) -> Result<Self, NoSendEvent> {
        if clock.get(&host) == 0 {
            return Err(NoSendEvent { host });
        }
        Ok(Self { host, clock })
    }

    /// The sender of the message.
    #[must_use]
    pub fn host(&self) -> &Host {
        &self.host
    }

    /// The number of the send event in the sender's clock.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.clock.get(&self.host)
    }

    /// The sender's clock at the send.
    #[must_use]
    pub fn clock(&self) -> &VectorClock {
        &self.clock
    }
}

/// The name of the send event, `HOST:COUNT`. The receiver logs it, so that readers can pair send and receive.
impl fmt::Display for Stamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.host, self.count())
    }
}

impl Serialize for Stamp {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        struct OtherCounts<'a>(&'a Stamp);

        impl Serialize for OtherCounts<'_> {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                use serde::ser::SerializeMap;
                let mut map = serializer.serialize_map(Some(self.0.clock.len() - 1))?;
                for (host, count) in self.0.clock.iter().filter(|(host, _)| **host != self.0.host) {
                    map.serialize_entry(host, &count)?;
                }
                map.end()
            }
        }

        (&self.host, self.count(), OtherCounts(self)).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Stamp {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct OtherCounts(Vec<(Host, u64)>);

        impl<'de> Deserialize<'de> for OtherCounts {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                bounded_counts(deserializer, CLOCK_HOSTS_MAX - 1).map(OtherCounts)
            }
        }

        let (host, count, OtherCounts(mut counts)): (Host, u64, OtherCounts) =
            Deserialize::deserialize(deserializer)?;
        counts.push((host.clone(), count));
        let clock = VectorClock::from_counts(counts).expect("the number of hosts is checked");
        Self::new(host, clock).map_err(D::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn host(number: usize) -> Host {
        Host::new(&format!("{number:0>HOST_BYTES_MAX$}")).unwrap()
    }

    fn clock(hosts: usize) -> VectorClock {
        let mut clock = VectorClock::new();
        for number in 0..hosts {
            clock.tick(&host(number));
        }
        clock
    }

    #[test]
    fn the_largest_stamp_is_within_its_limit() {
        let largest = Stamp::of(&host(5), &clock(CLOCK_HOSTS_MAX)).unwrap();
        let bytes = postcard::to_vec(&largest).unwrap();
        assert!(bytes.len() <= STAMP_BYTES_MAX);
        assert_eq!(postcard::from_bytes::<Stamp>(&bytes).unwrap(), largest);

        let others: std::collections::BTreeMap<_, _> =
            (0..CLOCK_HOSTS_MAX).map(|at| (host(at), 1)).collect();
        let bytes = postcard::to_vec(&("a", 1, others)).unwrap();
        assert!(postcard::from_bytes::<Stamp>(&bytes).is_err());
    }

    #[test]
    fn a_stamp_names_the_event_that_sent_it() {
        let mut clock = clock(3);
        clock.tick(&host(1));
        let stamp = Stamp::of(&host(1), &clock).unwrap();
        assert_eq!((stamp.host(), stamp.count()), (&host(1), 2));
        assert_eq!(stamp.to_string(), format!("{}:2", host(1)));
        assert_eq!(Stamp::of(&host(9), &clock), Err(NoSendEvent { host: host(9) }));
    }

    #[test]
    fn a_sender_with_a_count_of_zero_is_refused() {
        let others = std::collections::BTreeMap::from([("b", 0)]);
        let decode = |count: u64| {
            let bytes = postcard::to_vec(&("a", count, &others)).unwrap();
            postcard::from_bytes::<Stamp>(&bytes)
        };
        assert!(decode(0).is_err());
        assert_eq!(decode(7).unwrap().clock().len(), 1, "a host with a count of zero is left out");
    }

    proptest! {
        #[test]
        fn garbage_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let _ = postcard::from_bytes::<Stamp>(&bytes);
        }
    }
}
