//! The clock and the event queue of every simulation.
//!
//! Time moves only when the owner takes the next event. Events of the same moment run in the order in which they were
//! scheduled, so a seed always produces the same run.

use std::collections::BTreeMap;

use quorate_protocol::time::Moment;

/// A place in the queue: a time, and a serial number that breaks ties.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Slot {
    pub(crate) at: Moment,
    serial: u64,
}

/// Simulated time, and the events that have not happened yet. No event is earlier than `now`.
pub(crate) struct Scheduler<Event> {
    now: Moment,
    last_serial: u64,
    /// Events are large. Without the box, a tenth of a run is spent on moving them within the map.
    events: BTreeMap<Slot, Box<Event>>,
}

impl<Event> Default for Scheduler<Event> {
    fn default() -> Self {
        Self { now: Moment(0), last_serial: 0, events: BTreeMap::new() }
    }
}

impl<Event> Scheduler<Event> {
    pub(crate) fn now(&self) -> Moment {
        self.now
    }

    /// The whole milliseconds since the run began.
    pub(crate) fn now_ms(&self) -> u64 {
        self.now.since(Moment(0)).0
    }

    /// A number that is unique in this run. Simulations also use it to name tasks, calls, leases and sockets.
    pub(crate) fn next_serial(&mut self) -> u64 {
        self.last_serial += 1;
        self.last_serial
    }

    /// Schedules an event. A time in the past means now.
    pub(crate) fn schedule(&mut self, at: Moment, event: Event) {
        let slot = self.reserve(at);
        self.fill(slot, event);
    }

    /// Reserves a place for an event that is supplied later, or may be cancelled.
    pub(crate) fn reserve(&mut self, at: Moment) -> Slot {
        Slot { at: at.max(self.now), serial: self.next_serial() }
    }

    /// Sets or replaces the event of a slot.
    pub(crate) fn fill(&mut self, slot: Slot, event: Event) {
        assert!(slot.at >= self.now, "no event is in the past");
        self.events.insert(slot, Box::new(event));
    }

    pub(crate) fn cancel(&mut self, slot: Slot) {
        self.events.remove(&slot);
    }

    /// Whether an event is due at or before `end`.
    pub(crate) fn has_event_by(&self, end: Moment) -> bool {
        self.next_at().is_some_and(|at| at <= end)
    }

    /// Returns the time of the next event.
    pub(crate) fn next_at(&self) -> Option<Moment> {
        self.events.first_key_value().map(|(slot, _)| slot.at)
    }

    /// Advances the clock to the time of another scheduler that runs beside this one. Events may be due at that time,
    /// but not before.
    pub(crate) fn advance_to(&mut self, now: Moment) {
        assert!(now >= self.now, "time does not run backwards");
        assert!(self.next_at().is_none_or(|at| at >= now), "no event is skipped");
        self.now = now;
    }

    /// Takes the next event, and moves the clock to its time.
    pub(crate) fn pop(&mut self) -> Option<Event> {
        let (slot, event) = self.events.pop_first()?;
        self.now = slot.at;
        Some(*event)
    }

    /// Advances the clock to `end`. No event must be due by then.
    pub(crate) fn skip_to(&mut self, end: Moment) {
        assert!(end >= self.now, "time does not run backwards");
        assert!(!self.has_event_by(end), "no event is skipped");
        self.now = end;
    }
}
