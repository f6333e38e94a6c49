//! The objects of a simulated bucket, and its faults.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_protocol::seeded::SeededRng;
use quorate_protocol::time::{Millis, Moment, Timestamp};

use crate::rng::RngExt;

/// The time after which the caller gives up a request.
const TIMEOUT: Millis = Millis(30_000);

#[derive(Debug, Default)]
pub(super) struct Objects {
    pub(super) stored: BTreeMap<String, (Bytes, Timestamp)>,
    /// The number of uploads so far.
    pub(super) uploads: u64,
    /// The number of the uploaders' requests so far.
    pub(super) requests: u64,
    /// The current fault, and when it ends.
    trouble: Option<(&'static str, Moment)>,
}

/// What happens to one request.
#[derive(Clone, Copy, Debug)]
pub(super) struct Fate {
    /// The time until the request has its effect. `None` if it has none.
    pub(super) effect: Option<Millis>,
    /// The time until the caller gets an error. `None` if the request succeeds.
    pub(super) error: Option<Millis>,
}

impl Objects {
    pub(super) fn inject(&mut self, fault: &'static str, until: Moment, rng: &mut SeededRng) {
        let paths: Vec<_> = self.stored.keys().cloned().collect();
        // The newest objects matter most.
        let mut by_age = paths.clone();
        by_age.sort_by_key(|path| self.stored[path].1);
        let mut pick = || {
            let choices = if rng.percent(50) {
                &by_age[by_age.len().saturating_sub(2)..]
            } else {
                &paths[..]
            };
            rng.pick(choices).cloned()
        };
        match (fault, pick(), pick()) {
            ("outage" | "hang" | "slow" | "errors", ..) => self.trouble = Some((fault, until)),
            ("lose", Some(path), _) => drop(self.stored.remove(&path)),
            ("truncate" | "flip", Some(path), _) => {
                let (bytes, _) = self.stored.get_mut(&path).expect("it was listed");
                let mut changed = bytes.to_vec();
                let at = rng.below(changed.len().max(1) as u64) as usize;
                match changed.get_mut(at) {
                    Some(byte) if fault == "flip" => *byte ^= 1 << rng.below(8),
                    _ => changed.truncate(at),
                }
                *bytes = changed.into();
            }
            ("swap", Some(one), Some(other)) => {
                let contents = [&one, &other].map(|path| self.stored[path].clone());
                self.stored.extend([other, one].into_iter().zip(contents));
            }
            _ => {}
        }
    }

    pub(super) fn fate(&mut self, now: Moment, rng: &mut SeededRng) -> Fate {
        self.requests += 1;
        let quick = Millis(rng.between(1, 80));
        match self.trouble.filter(|(_, until)| now < *until).map(|(fault, _)| fault) {
            Some("outage") => Fate { effect: None, error: Some(quick) },
            Some("hang") => Fate {
                effect: rng.percent(50).then(|| Millis(rng.below(45_000))),
                error: Some(TIMEOUT),
            },
            Some("slow") => Fate { effect: Some(Millis(rng.below(8_000))), error: None },
            Some(_) if rng.percent(30) => {
                Fate { effect: rng.percent(50).then_some(quick), error: Some(quick) }
            }
            _ => Fate { effect: Some(quick), error: None },
        }
    }
}
