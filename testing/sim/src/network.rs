//! The network of every simulation: decides whether and when a message arrives.
//!
//! A simulation describes the current conditions as a [`Network`], and schedules the arrivals that it returns. Which
//! machines can reach each other is for the simulation to decide.
//!
//! Some tests rely on fixed seeds, so the number, order and range of the random draws in this module must not change.
//! [`Chance`] and [`Delay`] have a variant for each unit because converting units would change the range of a draw.

use quorate_protocol::seeded::SeededRng;
use quorate_protocol::time::{Millis, Moment};

use crate::rng::RngExt;

/// The probability of a fault.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Chance {
    /// The fault never occurs. Unlike a probability of zero, this variant draws no random number.
    Never,
    Percent(u64),
    Permille(u64),
}

impl Chance {
    /// Returns a probability of `permille` if `is_enabled` is set, and `Never` otherwise.
    pub(crate) fn permille_if(is_enabled: bool, permille: u64) -> Self {
        if is_enabled { Self::Permille(permille) } else { Self::Never }
    }

    fn draw(self, rng: &mut SeededRng) -> bool {
        match self {
            Self::Never => false,
            Self::Percent(percent) => rng.percent(percent),
            Self::Permille(permille) => rng.permille(permille),
        }
    }
}

/// A random duration. Both bounds are inclusive.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Delay {
    Micros(u64, u64),
    Millis(u64, u64),
    /// A duration between one microsecond and a limit chosen randomly from this list.
    UpToOneOf(&'static [Millis]),
}

impl Delay {
    fn draw_us(self, rng: &mut SeededRng) -> u64 {
        match self {
            Self::Micros(low, high) => rng.between(low, high),
            Self::Millis(low, high) => rng.between(low, high) * 1_000,
            Self::UpToOneOf(limits) => {
                let longest = rng.one_of(limits);
                rng.between(1, longest.0 * 1_000)
            }
        }
    }
}

/// The current network conditions.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Network {
    pub(crate) latency: Delay,
    /// The chance that a message is slow, and the latency that it then has instead of `latency`.
    pub(crate) slow: Option<(Chance, Delay)>,
    /// The chance that a message is held up, and the delay that is then added to its latency.
    pub(crate) late: Option<(Chance, Delay)>,
    pub(crate) loss: Chance,
    pub(crate) duplication: Chance,
}

impl Network {
    /// A network without faults.
    pub(crate) fn reliable(latency: Delay) -> Self {
        Self { latency, slow: None, late: None, loss: Chance::Never, duplication: Chance::Never }
    }

    /// Returns the arrival times of a message sent now: none if it is lost, and two if it is duplicated.
    pub(crate) fn arrivals(&self, now: Moment, rng: &mut SeededRng) -> Vec<Moment> {
        if self.draw_loss(rng) {
            return Vec::new();
        }
        let copies = if self.duplication.draw(rng) { 2 } else { 1 };
        (0..copies).map(|_| self.arrival(now, rng)).collect()
    }

    /// Returns the arrival time of a message that is sent now and not lost.
    pub(crate) fn arrival(&self, now: Moment, rng: &mut SeededRng) -> Moment {
        let latency_us = self.draw_latency_us(rng);
        Moment(now.0 + latency_us + self.draw_lateness_us(rng).unwrap_or(0))
    }

    pub(crate) fn draw_loss(&self, rng: &mut SeededRng) -> bool {
        self.loss.draw(rng)
    }

    pub(crate) fn draw_latency_us(&self, rng: &mut SeededRng) -> u64 {
        match self.slow {
            Some((chance, latency)) if chance.draw(rng) => latency.draw_us(rng),
            _ => self.latency.draw_us(rng),
        }
    }

    /// Draws the additional delay of a message. Returns `None` if the message is not held up.
    pub(crate) fn draw_lateness_us(&self, rng: &mut SeededRng) -> Option<u64> {
        let (chance, delay) = self.late?;
        chance.draw(rng).then(|| delay.draw_us(rng))
    }
}
