//! The counters and gauges of a gateway, for its metrics.

/// Totals since the process began.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Connections that were accepted.
    pub connected: u64,
    /// Connections that were refused in CONNACK.
    pub refused: u64,
    /// Connections that ended because of a malformed packet, or one that is not allowed.
    pub malformed: u64,
    /// Messages from devices that were committed.
    pub published: u64,
    /// Messages that were sent to devices.
    pub delivered: u64,
    /// Wills that were published.
    pub wills: u64,
    dropped: [u64; Dropped::ALL.len()],
}

/// The reason why a message was dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Dropped {
    /// The publisher lacks permission.
    Denied,
    /// The store does not allow the message's key, its value or the size of its properties.
    Invalid,
    /// The store is full.
    Full,
    /// A retained message would exceed the quota of its topic.
    Quota,
    /// The publisher's connection ended before the message was acknowledged.
    Unacknowledged,
    /// The message expired before it could be sent.
    Expired,
    /// The message is larger than the subscriber's maximum packet size.
    TooLarge,
    /// The subscriber was too slow. This applies only to messages that are delivered directly from the feed, not
    /// through the log.
    Slow,
}

impl Dropped {
    pub const ALL: [Self; 8] = [
        Self::Denied,
        Self::Invalid,
        Self::Full,
        Self::Quota,
        Self::Unacknowledged,
        Self::Expired,
        Self::TooLarge,
        Self::Slow,
    ];

    /// The label in metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Denied => "denied",
            Self::Invalid => "invalid",
            Self::Full => "full",
            Self::Quota => "quota",
            Self::Unacknowledged => "unacknowledged",
            Self::Expired => "expired",
            Self::TooLarge => "too_large",
            Self::Slow => "slow",
        }
    }
}

impl Counts {
    /// Returns the number of messages dropped for this reason.
    #[must_use]
    pub fn dropped(&self, why: Dropped) -> u64 {
        self.dropped[why as usize]
    }

    pub(crate) fn note_dropped(&mut self, why: Dropped, count: usize) {
        self.dropped[why as usize] += count as u64;
    }
}

/// The current state of a running gateway.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Gauges {
    /// The number of connections to this gateway.
    pub connections: usize,
    /// The memory used by messages queued for those connections, excluding the message log.
    pub queued_bytes: usize,
    pub is_router: bool,
    /// The sessions of all gateways, online or not.
    pub sessions: usize,
    /// Messages that wait for the router.
    pub unrouted: usize,
    /// The revisions of the first and the last of them.
    pub unrouted_revisions: Option<[quorate_protocol::ids::Revision; 2]>,
    pub log_messages: usize,
    pub log_bytes: usize,
    pub log_bytes_max: u64,
    /// See [`Head`](super::records::Head).
    pub cut: u64,
    pub gaps: u64,
}
