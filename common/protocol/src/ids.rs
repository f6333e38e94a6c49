//! Ids and counters: nodes, disks, clusters, epochs, indexes.
//!
//! Each is a newtype, so that an epoch is never passed where an index is meant.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

macro_rules! number {
    ($(#[$doc:meta])* $name:ident($inner:ty), $prefix:literal) => {
        number!($(#[$doc])* $name($inner), $prefix, without Display);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!($prefix, "{}"), self.0)
            }
        }
    };
    ($(#[$doc:meta])* $name:ident($inner:ty), $prefix:literal, without Display) => {
        $(#[$doc])*
        #[derive(
            Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
        )]
        #[serde(transparent)]
        pub struct $name(pub $inner);

        impl $name {
            /// The number after this one.
            ///
            /// # Panics
            /// Panics on overflow, which no cluster runs long enough to reach. For numbers from a peer, use
            /// [`follows`](Self::follows).
            #[must_use]
            pub fn next(self) -> Self {
                Self(self.0.checked_add(1).expect("ids never wrap"))
            }

            /// Whether this is the number after `before`. Never panics, whatever a peer sent.
            #[must_use]
            pub fn follows(self, before: Self) -> bool {
                before.0.checked_add(1) == Some(self.0)
            }
        }

        impl FromStr for $name {
            type Err = std::num::ParseIntError;

            fn from_str(text: &str) -> Result<Self, Self::Err> {
                text.strip_prefix($prefix).unwrap_or(text).parse().map(Self)
            }
        }
    };
}

number!(
    /// A node id. The server issues ids in increasing order and never reuses them. An observer chooses its own id, from
    /// a range that the server never uses.
    NodeId(u32),
    "n",
    without Display
);
number!(
    /// The number of a proposed view. Only the server issues epochs, in strictly increasing order. Zero means that none
    /// has been issued.
    Epoch(u64),
    "e"
);
number!(
    /// An entry's index in the log. It increases by one per entry, even across epochs. Zero is the position before the
    /// first entry.
    Index(u64),
    "i"
);
number!(
    /// A client's sequence number for its requests.
    RequestNumber(u64),
    "r"
);
number!(
    /// Counts the commands that changed at least one key. All changes of one command share a
    /// revision. A new store is at 1.
    Revision(u64),
    ""
);
number!(
    /// A lease id, chosen by the client. Zero means no lease.
    LeaseId(u64),
    "l"
);

number!(
    /// The number of a shard. The first shard is number 1, and numbers are never reused.
    ShardId(u32),
    "shard "
);

impl ShardId {
    /// The first shard, which stores the shard map and the users. A cluster becomes this shard when it is first
    /// sharded.
    pub const FIRST: Self = Self(1);

    /// The highest shard number that fits in a client id.
    pub const LAST: Self = Self(u16::MAX as u32);
}

impl NodeId {
    const OBSERVERS: u32 = 1 << 31;

    /// The id of the observer with this data directory.
    #[must_use]
    pub fn of_observer(disk_id: DiskId) -> Self {
        Self(Self::OBSERVERS | disk_id.0 as u32)
    }

    #[must_use]
    pub fn is_observer(self) -> bool {
        self.0 >= Self::OBSERVERS
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0.checked_sub(Self::OBSERVERS) {
            Some(number) => write!(f, "o-{number:08x}"),
            None => write!(f, "n{}", self.0),
        }
    }
}

impl LeaseId {
    pub const NONE: Self = Self(0);
}

macro_rules! name128 {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub u128);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:032x}", self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!(stringify!($name), "({:032x})"), self.0)
            }
        }

        impl FromStr for $name {
            type Err = std::num::ParseIntError;

            fn from_str(text: &str) -> Result<Self, Self::Err> {
                u128::from_str_radix(text, 16).map(Self)
            }
        }
    };
}

name128!(
    /// The random id of one attempt at a cross-shard transaction.
    AttemptId
);
name128!(
    /// The random id of a data directory. An emptied directory gets a new id, so its node never returns under its old
    /// node id.
    DiskId
);
name128!(
    /// The random id of a cluster, created with its registry. Processes of other clusters are refused.
    ClusterId
);
name128!(
    /// A random id for each start of a process. It lets a receiver tell whether a message is a retry, or comes from a
    /// different process.
    ProcessId
);
name128!(
    /// A random id for each start of a client.
    ClientId
);
name128!(
    /// A hash of the whole state. States with equal contents have equal fingerprints, regardless of their history.
    Fingerprint
);
