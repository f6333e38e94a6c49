//! The vector clock of this process, stored together with its formatted text.

use crate::clock::{CLOCK_HOSTS_MAX, Host, VectorClock};
use crate::stamp::Stamp;

/// The vector clock of this process, and the clock's text as it appears in the log. The counters behave like those of
/// [`VectorClock`]. Most events increment a single counter, so only the digits of that counter are rewritten in the
/// text.
///
/// Invariants: the entries are sorted by host, one of them is the process's own, there are at most
/// [`CLOCK_HOSTS_MAX`], and `text` is what [`VectorClock`] would display.
pub(crate) struct LocalClock {
    entries: Vec<Entry>,
    /// The index of the process's own entry.
    own: usize,
    text: Vec<u8>,
}

struct Entry {
    host: Host,
    count: u64,
    /// The position of the count's digits in `text`.
    digits: std::ops::Range<usize>,
}

impl LocalClock {
    /// The clock before the first event.
    pub(crate) fn new(host: Host) -> Self {
        let own = Entry { host, count: 0, digits: 0..0 };
        Self { entries: vec![own], own: 0, text: Vec::new() }
    }

    /// The clock in the format of the trace viewers. Empty before the first event.
    pub(crate) fn text(&self) -> &[u8] {
        &self.text
    }

    /// Counts one event of the process.
    pub(crate) fn tick(&mut self) {
        self.set_count(self.own, self.entries[self.own].count.saturating_add(1));
    }

    /// Merges the vector clock of a message's sender. A full clock ignores new hosts. Messages from those hosts can
    /// still be matched to their send events, because each receive event records the id of its send event.
    pub(crate) fn merge(&mut self, sender: &VectorClock) {
        let mut index = 0;
        for (host, count) in sender.iter() {
            while self.entries.get(index).is_some_and(|entry| entry.host < *host) {
                index += 1;
            }
            match self.entries.get(index) {
                // Never merge this process's own counter, because only its own events increment it. A higher value can
                // only come from another process with the same name.
                Some(entry) if entry.host == *host => {
                    let is_newer = index != self.own && entry.count < count;
                    if is_newer {
                        self.set_count(index, count);
                    }
                }
                _ if self.entries.len() < CLOCK_HOSTS_MAX => {
                    let host = host.clone();
                    self.entries.insert(index, Entry { host, count, digits: 0..0 });
                    self.own += usize::from(index <= self.own);
                    self.text.clear();
                }
                _ => {}
            }
        }
        if self.text.is_empty() {
            self.rewrite();
        }
    }

    /// Returns the stamp (host name and vector clock) for a message that is sent now.
    pub(crate) fn stamp(&self) -> Stamp {
        let known = self.entries.iter().filter(|entry| entry.count > 0);
        let counts = known.map(|entry| (entry.host.clone(), entry.count)).collect();
        let clock = VectorClock::from_sorted(counts);
        let host = self.entries[self.own].host.clone();
        Stamp::new(host, clock).expect("the send was counted before")
    }

    fn set_count(&mut self, index: usize, count: u64) {
        let entry = &mut self.entries[index];
        entry.count = count;
        let mut digits = [0; DIGITS_MAX];
        let digits = decimal(count, &mut digits);
        match self.text.get_mut(entry.digits.clone()) {
            Some(written) if written.len() == digits.len() => written.copy_from_slice(digits),
            // Rewrite the whole text, because the counter needs more digits or there is no text yet.
            _ => self.rewrite(),
        }
    }

    fn rewrite(&mut self) {
        self.text.clear();
        self.text.push(b'{');
        for (index, entry) in self.entries.iter_mut().enumerate() {
            let before: &[u8] = if index == 0 { b"\"" } else { b", \"" };
            self.text.extend_from_slice(before);
            self.text.extend_from_slice(entry.host.as_str().as_bytes());
            self.text.extend_from_slice(b"\":");
            let start = self.text.len();
            self.text.extend_from_slice(decimal(entry.count, &mut [0; DIGITS_MAX]));
            entry.digits = start..self.text.len();
        }
        self.text.push(b'}');
    }
}

/// The digits of `u64::MAX`.
pub(crate) const DIGITS_MAX: usize = 20;

/// Formats a number at the end of `buffer`.
pub(crate) fn decimal(mut number: u64, buffer: &mut [u8; DIGITS_MAX]) -> &[u8] {
    let mut start = DIGITS_MAX;
    loop {
        start -= 1;
        buffer[start] = b'0' + (number % 10) as u8;
        number /= 10;
        if number == 0 {
            return &buffer[start..];
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn host(name: &str) -> Host {
        Host::new(name).unwrap()
    }

    #[derive(Clone, Debug)]
    enum ClockUpdate {
        Tick,
        Receive(VectorClock),
    }

    fn step() -> impl Strategy<Value = ClockUpdate> {
        let sender = prop::collection::vec(("[a-p]", 1u64..2000), 0..8).prop_map(|counts| {
            let counts = counts.into_iter().map(|(name, count)| (host(&name), count));
            VectorClock::from_counts(counts.collect()).unwrap()
        });
        prop_oneof![Just(ClockUpdate::Tick), sender.prop_map(ClockUpdate::Receive)]
    }

    proptest! {
        #[test]
        fn the_text_matches_the_clock(steps in prop::collection::vec(step(), 0..60)) {
            let me = host("h");
            let mut local = LocalClock::new(me.clone());
            let mut clock = VectorClock::new();
            for step in steps {
                if let ClockUpdate::Receive(sender) = step {
                    local.merge(&sender);
                    clock.receive(&me, &sender);
                } else {
                    clock.tick(&me);
                }
                local.tick();
                prop_assert_eq!(std::str::from_utf8(local.text()).unwrap(), clock.to_string());
                let stamp = local.stamp();
                prop_assert_eq!((stamp.clock(), stamp.host()), (&clock, &me));
            }
        }
    }

    #[test]
    fn a_full_clock_ignores_new_hosts_and_counts_on() {
        let mut local = LocalClock::new(host("zz"));
        for number in 0..CLOCK_HOSTS_MAX + 10 {
            let count = vec![(host(&format!("h{number:03}")), 5)];
            local.merge(&VectorClock::from_counts(count).unwrap());
            local.tick();
        }
        let stamp = local.stamp();
        assert_eq!((stamp.clock().len(), stamp.count()), (CLOCK_HOSTS_MAX, 74));
        assert_eq!(stamp.clock().get(&host("h062")), 5, "the last that found room");
        local.merge(&VectorClock::from_counts(vec![(host("h000"), 6)]).unwrap());
        assert_eq!(local.stamp().clock().get(&host("h000")), 6);
    }

    #[test]
    fn numbers_are_written_whole() {
        for number in [0, 9, 10, 1_234_567_890, u64::MAX] {
            let written = decimal(number, &mut [0; DIGITS_MAX]).to_vec();
            assert_eq!(String::from_utf8(written).unwrap(), number.to_string());
        }
    }
}
