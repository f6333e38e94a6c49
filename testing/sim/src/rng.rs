//! Random choices. A run draws all of them from one seeded generator.

use quorate_protocol::seeded::SeededRng;

/// The distributions that the simulator draws from.
pub(crate) trait RngExt {
    /// True with a probability of `percent` / 100.
    fn percent(&mut self, percent: u64) -> bool;
    /// True with a probability of `permille` / 1000.
    fn permille(&mut self, permille: u64) -> bool;
    /// A number from `low` to `high`, inclusive.
    fn between(&mut self, low: u64, high: u64) -> u64;
    /// Returns a random element of `choices`, which must not be empty.
    fn one_of<T: Clone>(&mut self, choices: &[T]) -> T;
}

impl RngExt for SeededRng {
    fn percent(&mut self, percent: u64) -> bool {
        self.below(100) < percent
    }

    fn permille(&mut self, permille: u64) -> bool {
        self.below(1_000) < permille
    }

    fn between(&mut self, low: u64, high: u64) -> u64 {
        low + self.below(high - low + 1)
    }

    fn one_of<T: Clone>(&mut self, choices: &[T]) -> T {
        self.pick(choices).expect("there is something to choose from").clone()
    }
}
