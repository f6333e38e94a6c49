//! The links between machines: partitions, clogs and resets on top of the shared [`Network`].

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::seeded::SeededRng;
use quorate_protocol::time::{Millis, Moment};

use crate::message::Endpoint;
use crate::network::{Delay, Network};

/// The latency once all faults have ended.
const HEALTHY_LATENCY: Delay = Delay::Micros(50, 300);

/// The state of all links. Links are directional: a pair of endpoints means from the first to the second.
pub(crate) struct Net {
    network: Network,
    /// Each link delivers messages in the order sent.
    in_order: bool,
    cuts: BTreeSet<(Endpoint, Endpoint)>,
    /// For each clogged link, the time before which no message arrives.
    clogs: BTreeMap<(Endpoint, Endpoint), Moment>,
    /// Additional latency of everything that a machine sends or receives.
    slow_ms: BTreeMap<Endpoint, u64>,
    /// The processes that accept no connections.
    deaf: BTreeSet<Endpoint>,
    /// The bandwidth of the machines that have a narrow link.
    bytes_per_ms: BTreeMap<Endpoint, u64>,
    /// The time at which each narrow link has carried all that was sent.
    busy_until: BTreeMap<(Endpoint, Endpoint), Moment>,
    last_arrival: BTreeMap<(Endpoint, Endpoint), Moment>,
    /// The number of times that the connections between two machines were reset.
    resets: BTreeMap<(Endpoint, Endpoint), u64>,
}

impl Net {
    pub(crate) fn new(network: Network, in_order: bool) -> Self {
        Self {
            network,
            in_order,
            cuts: BTreeSet::new(),
            clogs: BTreeMap::new(),
            slow_ms: BTreeMap::new(),
            deaf: BTreeSet::new(),
            bytes_per_ms: BTreeMap::new(),
            busy_until: BTreeMap::new(),
            last_arrival: BTreeMap::new(),
            resets: BTreeMap::new(),
        }
    }

    pub(crate) fn cut(&mut self, from: Endpoint, to: Endpoint) {
        if from != to {
            self.cuts.insert((from, to));
        }
    }

    pub(crate) fn clog(&mut self, from: Endpoint, to: Endpoint, until: Moment) {
        self.clogs.insert((from, to), until);
    }

    pub(crate) fn slow(&mut self, end: Endpoint, ms: u64) {
        self.slow_ms.insert(end, ms);
    }

    pub(crate) fn deafen(&mut self, end: Endpoint) {
        self.deaf.insert(end);
    }

    pub(crate) fn is_deaf(&self, end: Endpoint) -> bool {
        self.deaf.contains(&end)
    }

    pub(crate) fn narrow(&mut self, end: Endpoint, bytes_per_ms: u64) {
        self.bytes_per_ms.insert(end, bytes_per_ms);
    }

    /// Queues a message of this size on a narrow link, and returns how long it takes until its last byte is sent.
    pub(crate) fn transmit(
        &mut self,
        now: Moment,
        link: (Endpoint, Endpoint),
        bytes: usize,
    ) -> Millis {
        let rates = [link.0, link.1].into_iter().filter_map(|end| self.bytes_per_ms.get(&end));
        let Some(rate) = rates.min() else { return Millis(0) };
        let busy_until = self.busy_until.entry(link).or_default();
        *busy_until = now.max(*busy_until) + Millis(bytes as u64 / rate);
        busy_until.since(now)
    }

    pub(crate) fn heal(&mut self) {
        self.deaf.clear();
        self.bytes_per_ms.clear();
        self.busy_until.clear();
        self.cuts.clear();
        self.clogs.clear();
        self.slow_ms.clear();
    }

    /// Stops message loss, duplication and delay from now on.
    pub(crate) fn stop_losses(&mut self) {
        self.network = Network::reliable(HEALTHY_LATENCY);
        self.in_order = true;
    }

    pub(crate) fn is_cut(&self, from: Endpoint, to: Endpoint) -> bool {
        self.cuts.contains(&(from, to))
    }

    /// Resets the connections between two machines. Messages in flight are lost.
    pub(crate) fn reset(&mut self, a: Endpoint, b: Endpoint) {
        *self.resets.entry((a.min(b), a.max(b))).or_default() += 1;
    }

    /// Returns a number that changes whenever the connections between two machines are reset.
    pub(crate) fn generation(&self, a: Endpoint, b: Endpoint) -> u64 {
        self.resets.get(&(a.min(b), a.max(b))).copied().unwrap_or_default()
    }

    /// Returns the arrival times of a message sent now: none if it is lost, and two if it is duplicated.
    pub(crate) fn arrivals(
        &mut self,
        now: Moment,
        from: Endpoint,
        to: Endpoint,
        rng: &mut SeededRng,
    ) -> Vec<Moment> {
        let arrivals = self.network.arrivals(now, rng);
        arrivals.into_iter().map(|at| self.delay_on_link(at, from, to)).collect()
    }

    /// Postpones an arrival if its link is slow or clogged, or must keep its order.
    fn delay_on_link(&mut self, mut at: Moment, from: Endpoint, to: Endpoint) -> Moment {
        if !self.slow_ms.is_empty() {
            for end in [from, to] {
                at = at + Millis(self.slow_ms.get(&end).copied().unwrap_or_default());
            }
        }
        if let Some(until) = self.clogs.get(&(from, to)) {
            at = at.max(*until);
        }
        if self.in_order {
            let last = self.last_arrival.entry((from, to)).or_default();
            at = at.max(*last);
            *last = at;
        }
        at
    }
}
