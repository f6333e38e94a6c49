//! Vector clocks, and the hosts whose events they count.

use std::cmp::Ordering;
use std::fmt;
use std::sync::Arc;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The maximum length of a host name.
pub const HOST_BYTES_MAX: usize = 64;

/// The maximum number of hosts in a vector clock. A full clock ignores new hosts, but still orders the events of the
/// hosts that it has. Every event and every message carries a clock, so a higher limit would make traces with many
/// short-lived processes much larger.
pub const CLOCK_HOSTS_MAX: usize = 64;

/// The name of one process in a trace: printable ASCII without spaces, quotes or backslashes, so
/// that no trace format has to escape it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Host(Arc<str>);

/// An invalid host name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{name:?} is not a valid host name for a trace: use 1 to {HOST_BYTES_MAX} printable ASCII characters \
     without spaces, quotes or backslashes"
)]
pub struct BadHost {
    /// The name as given, truncated if it is too long.
    pub name: String,
}

impl Host {
    /// Checks a host name.
    ///
    /// # Errors
    /// Fails if the name is empty, too long, or contains a character that is not allowed.
    pub fn new(name: &str) -> Result<Self, BadHost> {
        let plain = |b: u8| b.is_ascii_graphic() && !matches!(b, b'"' | b'\'' | b'\\');
        if name.is_empty() || name.len() > HOST_BYTES_MAX || !name.bytes().all(plain) {
            return Err(BadHost { name: name.chars().take(HOST_BYTES_MAX).collect() });
        }
        Ok(Self(name.into()))
    }

    /// Returns the name as a string.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl Serialize for Host {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.0)
    }
}

impl<'de> Deserialize<'de> for Host {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        // Use a visitor, because deserializing a `String` first would cost an extra allocation for each host of each
        // message.
        struct Visitor;

        impl serde::de::Visitor<'_> for Visitor {
            type Value = Host;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a host name")
            }

            fn visit_str<E: serde::de::Error>(self, name: &str) -> Result<Host, E> {
                Host::new(name).map_err(E::custom)
            }
        }

        deserializer.deserialize_str(Visitor)
    }
}

/// A vector clock: the number of known events of each host. A missing host counts as zero.
///
/// `a < b` means that `a` happened before `b`: no counter of `a` is higher than the same counter of `b`, and at least
/// one is lower. `partial_cmp` returns `None` for concurrent events.
///
/// Invariants: no count is zero (so equal clocks have equal lists), the list is sorted by host, each
/// host is in it once, and it has at most [`CLOCK_HOSTS_MAX`] entries.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct VectorClock {
    // A sorted list is cheaper to copy than a map, and every message carries a copy.
    counts: Vec<(Host, u64)>,
}

impl VectorClock {
    /// The clock before any event.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Increments the counter of `host`, and returns its new value. Returns 0 if the clock is full and does not contain
    /// `host`.
    ///
    /// The counter saturates, because a decoded clock can already contain `u64::MAX`.
    pub fn tick(&mut self, host: &Host) -> u64 {
        let Some(count) = self.entry(host) else { return 0 };
        *count = count.saturating_add(1);
        *count
    }

    /// Merges `other` into this clock, keeping the higher counter for each host.
    pub fn merge(&mut self, other: &Self) {
        for (host, theirs) in &other.counts {
            if let Some(mine) = self.entry(host) {
                *mine = (*mine).max(*theirs);
            }
        }
    }

    /// Merges the clock of a message that `host` receives, and counts the receipt as an event. The
    /// sender's count for `host` itself is ignored: only `host` counts its own events.
    pub fn receive(&mut self, host: &Host, sender: &Self) {
        // Insert `host` before merging, because the sender's hosts could fill the clock.
        let own = self.entry(host).map(|count| *count);
        self.merge(sender);
        if let (Some(own), Some(count)) = (own, self.entry(host)) {
            *count = own;
        }
        self.tick(host);
    }

    /// Returns the number of known events of `host`.
    #[must_use]
    pub fn get(&self, host: &Host) -> u64 {
        self.index(host).map_or(0, |index| self.counts[index].1)
    }

    /// The number of hosts in the clock.
    #[must_use]
    pub fn len(&self) -> usize {
        self.counts.len()
    }

    /// Whether the clock counts no event.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.counts.is_empty()
    }

    /// The counts, sorted by host.
    pub fn iter(&self) -> impl Iterator<Item = (&Host, u64)> {
        self.counts.iter().map(|(host, count)| (host, *count))
    }

    /// Builds a clock. If a host is listed twice, its last count wins. `None` if there are too many hosts.
    pub(crate) fn from_counts(mut counts: Vec<(Host, u64)>) -> Option<Self> {
        counts.sort_by(|(a, _), (b, _)| a.cmp(b));
        counts.dedup_by(|next, kept| {
            let same = next.0 == kept.0;
            if same {
                kept.1 = next.1;
            }
            same
        });
        counts.retain(|(_, count)| *count > 0);
        (counts.len() <= CLOCK_HOSTS_MAX).then_some(Self { counts })
    }

    /// Builds a clock from counts that are sorted by host, none of them zero.
    pub(crate) fn from_sorted(counts: Vec<(Host, u64)>) -> Self {
        debug_assert!(counts.is_sorted_by(|(a, _), (b, _)| a < b));
        assert!(counts.len() <= CLOCK_HOSTS_MAX, "a clock is bounded");
        Self { counts }
    }

    /// Returns the count of `host`, inserting the host if the clock is not full. The caller must set the count above
    /// zero.
    fn entry(&mut self, host: &Host) -> Option<&mut u64> {
        let index = match self.index(host) {
            Ok(index) => index,
            Err(_) if self.counts.len() >= CLOCK_HOSTS_MAX => return None,
            Err(index) => {
                self.counts.insert(index, (host.clone(), 0));
                index
            }
        };
        Some(&mut self.counts[index].1)
    }

    /// The index of `host`, or where to insert it.
    fn index(&self, host: &Host) -> Result<usize, usize> {
        self.counts.binary_search_by(|(known, _)| known.cmp(host))
    }

    /// Returns whether every counter of this clock is less than or equal to the same counter of `other`.
    fn within(&self, other: &Self) -> bool {
        self.counts.iter().all(|(host, count)| *count <= other.get(host))
    }
}

impl PartialOrd for VectorClock {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        match (self.within(other), other.within(self)) {
            (true, true) => Some(Ordering::Equal),
            (true, false) => Some(Ordering::Less),
            (false, true) => Some(Ordering::Greater),
            (false, false) => None,
        }
    }
}

/// The format of the trace viewers: `{"a":1, "b":2}`, sorted by host.
impl fmt::Display for VectorClock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("{")?;
        for (index, (host, count)) in self.iter().enumerate() {
            let comma = if index == 0 { "" } else { ", " };
            write!(f, "{comma}\"{host}\":{count}")?;
        }
        f.write_str("}")
    }
}

/// Serialized as a map from host to count.
impl Serialize for VectorClock {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.counts.iter().map(|(host, count)| (host, count)))
    }
}

impl<'de> Deserialize<'de> for VectorClock {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let counts = bounded_counts(deserializer, CLOCK_HOSTS_MAX)?;
        Self::from_counts(counts).ok_or_else(|| D::Error::custom("too many hosts"))
    }
}

/// Decodes a map of counts. Fails as soon as it has more than `hosts_max` entries, so that a hostile
/// message cannot fill the memory.
pub(crate) fn bounded_counts<'de, D: Deserializer<'de>>(
    deserializer: D,
    hosts_max: usize,
) -> Result<Vec<(Host, u64)>, D::Error> {
    struct Visitor {
        hosts_max: usize,
    }

    impl<'de> serde::de::Visitor<'de> for Visitor {
        type Value = Vec<(Host, u64)>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            write!(f, "a vector clock of at most {} hosts", self.hosts_max)
        }

        fn visit_map<A: serde::de::MapAccess<'de>>(
            self,
            mut map: A,
        ) -> Result<Self::Value, A::Error> {
            let mut counts = Vec::new();
            while let Some((host, count)) = map.next_entry()? {
                if counts.len() == self.hosts_max {
                    return Err(A::Error::invalid_length(self.hosts_max + 1, &self));
                }
                counts.push((host, count));
            }
            Ok(counts)
        }
    }

    deserializer.deserialize_map(Visitor { hosts_max })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn host(name: &str) -> Host {
        Host::new(name).unwrap()
    }

    prop_compose! {
        /// Generates clocks with few hosts and low counters, so that the tests see every possible outcome of a
        /// comparison.
        fn clock()(counts in prop::collection::btree_map("[a-d]", 0u64..4, 0..5)) -> VectorClock {
            let counts = counts.into_iter().map(|(name, count)| (host(&name), count)).collect();
            VectorClock::from_counts(counts).unwrap()
        }
    }

    proptest! {
        #[test]
        fn happened_before_is_a_partial_order(a in clock(), b in clock(), c in clock()) {
            prop_assert!(a <= a);
            prop_assert_eq!(a <= b && b <= a, a == b);
            prop_assert!(!(a <= b && b <= c) || a <= c);
            prop_assert_eq!(a.partial_cmp(&b), b.partial_cmp(&a).map(Ordering::reverse));
        }

        #[test]
        fn merge_is_the_least_upper_bound(a in clock(), b in clock(), c in clock()) {
            let merged = |x: &VectorClock, y: &VectorClock| {
                let mut x = x.clone();
                x.merge(y);
                x
            };
            let ab = merged(&a, &b);
            prop_assert!(a <= ab && b <= ab);
            prop_assert!(!(a <= c && b <= c) || ab <= c);
            prop_assert_eq!(&ab, &merged(&b, &a));
            prop_assert_eq!(&merged(&ab, &ab), &ab);
            prop_assert_eq!(merged(&ab, &c), merged(&a, &merged(&b, &c)));
        }

        #[test]
        fn ticks_and_receipts_move_a_clock_forward(a in clock(), b in clock(), name in "[a-d]") {
            let mut ticked = a.clone();
            ticked.tick(&host(&name));
            prop_assert!(ticked > a);
            let mut received = a.clone();
            let me = host(&name);
            received.receive(&me, &b);
            prop_assert!(received > a);
            // A receive increments the receiver's own counter by exactly one. Every other counter is at least as high
            // as in the sender's clock.
            prop_assert_eq!(received.get(&me), a.get(&me) + 1);
            prop_assert!(b.iter().all(|(other, count)| *other == me || received.get(other) >= count));
        }

        #[test]
        fn a_clock_survives_encoding(a in clock()) {
            let bytes = postcard::to_vec(&a).unwrap();
            prop_assert_eq!(&postcard::from_bytes::<VectorClock>(&bytes).unwrap(), &a);
            let text: VectorClock = serde_json::from_str(&a.to_string()).unwrap();
            prop_assert_eq!(&text, &a);
        }
    }

    #[test]
    fn invalid_host_names_are_refused() {
        let long = "n".repeat(HOST_BYTES_MAX + 1);
        for name in ["", "a b", "a\"b", "a\\b", "a\nb", "é", &long] {
            let error = Host::new(name).unwrap_err().to_string();
            assert!(error.contains("printable ASCII"), "{error}");
        }
        assert_eq!(host("node-1@10.0.0.1:4747").as_str(), "node-1@10.0.0.1:4747");
    }

    #[test]
    fn a_full_clock_ignores_new_hosts() {
        let mut clock = VectorClock::new();
        for number in 0..CLOCK_HOSTS_MAX {
            clock.tick(&host(&format!("h{number}")));
        }
        assert_eq!(clock.tick(&host("one-more")), 0);
        assert_eq!(clock.tick(&host("h0")), 2);
        assert_eq!(clock.len(), CLOCK_HOSTS_MAX);
    }

    #[test]
    fn counts_saturate() {
        let mut clock = VectorClock::from_counts([(host("a"), u64::MAX)].into()).unwrap();
        assert_eq!(clock.tick(&host("a")), u64::MAX);
    }
}
