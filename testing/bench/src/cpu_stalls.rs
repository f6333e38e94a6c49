//! Stalls and slowdowns of the processors.
//!
//! On each processor, a thread with real-time priority sleeps for two milliseconds at a time. If it wakes late, no
//! other thread could run there either: the host had preempted the processor, or the kernel was busy. Not every host
//! reports that as steal time.
//!
//! Between sleeps the thread does a fixed amount of work. If that takes longer, the host has probably given the other
//! hyperthread of the core to another machine.

use std::hint::black_box;
use std::ops::Range;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use rustix::thread::{CpuSet, gettid, sched_setaffinity};
use serde::{Deserialize, Serialize};

/// How long the thread sleeps.
const STEP: Duration = Duration::from_millis(2);

/// Wake-ups are late by this much even on an idle machine.
const DELAY_IGNORED: Duration = Duration::from_millis(1);

/// About 30 microseconds of work.
const WORK_STEPS: u64 = 8_000;

/// The longest stalls of a processor.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct CpuStalls {
    /// The longest single stall.
    pub(crate) at_once_us: f64,
    /// The sum of the stalls in the worst second.
    pub(crate) in_a_second_us: f64,
    /// The time of the fixed work in the slowest second, divided by that in the fastest.
    #[serde(default)]
    pub(crate) slowed: f64,
}

impl CpuStalls {
    /// The maximum of each figure.
    pub(crate) fn max(self, other: Self) -> Self {
        Self {
            at_once_us: self.at_once_us.max(other.at_once_us),
            in_a_second_us: self.in_a_second_us.max(other.in_a_second_us),
            slowed: self.slowed.max(other.slowed),
        }
    }
}

/// One stall of a processor.
type Stall = Range<Instant>;

/// The record of one processor.
struct Record {
    longest: CpuStalls,
    stalls: Vec<Stall>,
    /// When the fixed work was done, and how long it took.
    works: Vec<(Instant, Duration)>,
    /// How long it took in the fastest second, in seconds.
    fastest: f64,
}

/// Stalls and slowdowns during one request.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct CpuInWindow {
    /// How long at least one processor was stalled.
    pub(crate) away_us: f64,
    /// The time of the fixed work on the slowest processor, divided by that in its fastest second. `None` if none was
    /// done.
    pub(crate) slowed: Option<f64>,
}

/// Monitors all processors in the background.
pub(crate) struct CpuMonitor {
    ended: Arc<AtomicBool>,
    threads: Vec<JoinHandle<Option<Record>>>,
}

impl CpuMonitor {
    pub(crate) fn start() -> Self {
        let ended = Arc::new(AtomicBool::new(false));
        let processors = thread::available_parallelism().map_or(1, usize::from);
        let spawn = |processor| {
            let ended = Arc::clone(&ended);
            thread::spawn(move || monitor(processor, &ended))
        };
        let threads = (0..processors).map(spawn).collect();
        Self { ended, threads }
    }

    /// Returns the longest stalls of any processor, and the stalls within `time`. `None` if real-time threads are not
    /// allowed.
    pub(crate) fn finish(self, time: &Range<Instant>) -> Option<(CpuStalls, CpuInWindow)> {
        self.ended.store(true, Ordering::Relaxed);
        let records = self.threads.into_iter().map(|thread| thread.join().ok().flatten());
        let records = records.collect::<Option<Vec<_>>>()?;
        let slowed = records.iter().filter_map(|record| record.slowed_in(time)).reduce(f64::max);
        let longest = records.iter().map(|record| record.longest).reduce(CpuStalls::max)?;
        let stalls = records.into_iter().flat_map(|record| record.stalls).collect();
        let away_us = covered(time, stalls).as_secs_f64() * 1e6;
        Some((longest, CpuInWindow { away_us, slowed }))
    }
}

impl Record {
    /// The slowdown within `time`.
    fn slowed_in(&self, time: &Range<Instant>) -> Option<f64> {
        let works = self.works.iter().filter(|(at, _)| time.contains(at));
        let mut took: Vec<_> = works.map(|(_, took)| *took).collect();
        Some(median(&mut took)?.as_secs_f64() / self.fastest)
    }
}

/// The median ignores times that an interrupt has lengthened.
fn median(times: &mut [Duration]) -> Option<Duration> {
    times.sort_unstable();
    times.get(times.len() / 2).copied()
}

/// How much of `time` is covered by stalls. Overlapping ones count once.
fn covered(time: &Range<Instant>, mut stalls: Vec<Stall>) -> Duration {
    stalls.sort_unstable_by_key(|stall| stall.start);
    let (mut sum, mut from) = (Duration::ZERO, time.start);
    for stall in stalls {
        let end = stall.end.min(time.end);
        sum += end.saturating_duration_since(stall.start.max(from));
        from = from.max(end);
    }
    sum
}

fn monitor(processor: usize, ended: &AtomicBool) -> Option<Record> {
    let mut only = CpuSet::new();
    only.set(processor);
    sched_setaffinity(None, &only).ok()?;
    // Real-time priority. The system call needs unsafe code, which is forbidden here, so this runs `chrt`.
    let me = gettid().as_raw_nonzero().to_string();
    let chrt =
        Command::new("chrt").args(["--fifo", "--pid", "1", &me]).stderr(Stdio::null()).status();
    chrt.ok().filter(|status| status.success())?;
    let mut stalls = Vec::new();
    let (mut longest, mut second, mut stalled) =
        (CpuStalls::default(), Instant::now(), Duration::ZERO);
    // The times of the fixed work in the current second.
    let (mut in_second, mut fastest, mut slowest) = (Vec::<Duration>::new(), f64::MAX, 0.0_f64);
    let mut works = Vec::new();
    while !ended.load(Ordering::Relaxed) {
        let begun = Instant::now();
        thread::sleep(STEP);
        let woke = Instant::now();
        let late = (woke - begun).saturating_sub(STEP);
        if second.elapsed() >= Duration::from_secs(1) {
            (second, stalled) = (begun, Duration::ZERO);
            if let Some(median) = median(&mut in_second).as_ref().map(Duration::as_secs_f64) {
                (fastest, slowest) = (fastest.min(median), slowest.max(median));
            }
            in_second.clear();
        }
        if late > DELAY_IGNORED {
            stalled += late;
            stalls.push(woke - late..woke);
        }
        let us = |time: Duration| time.as_secs_f64() * 1e6;
        let (at_once_us, in_a_second_us) = (us(late), us(stalled));
        longest = longest.max(CpuStalls { at_once_us, in_a_second_us, slowed: 0.0 });
        let begun = Instant::now();
        work();
        let took = begun.elapsed();
        in_second.push(took);
        works.push((begun, took));
    }
    let longest = CpuStalls { slowed: slowest / fastest, ..longest };
    Some(Record { longest, stalls, works, fastest })
}

/// The fixed work. Eight independent sums keep the core busy enough that its other hyperthread slows them down.
fn work() {
    let mut sums = black_box([1_u64, 2, 3, 5, 7, 11, 13, 17]);
    for step in 0..WORK_STEPS {
        for sum in &mut sums {
            *sum = (*sum ^ step).rotate_left(7).wrapping_add(*sum >> 3);
        }
    }
    black_box(sums);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_that_wakes_on_time_sees_no_stall() {
        let monitor = CpuMonitor::start();
        thread::sleep(10 * STEP);
        let now = Instant::now();
        assert!(monitor.finish(&(now..now)).is_none_or(|(longest, _)| longest.at_once_us < 5e6));
    }

    #[test]
    fn slowdown_is_relative_to_the_fastest_second() {
        let (start, ms) = (Instant::now(), Duration::from_millis);
        let works = [(0, 1), (10, 1), (20, 3), (30, 90), (40, 2), (50, 1)];
        let works = works.map(|(at, took)| (start + ms(at), ms(took))).to_vec();
        let longest = CpuStalls::default();
        let record = Record { longest, stalls: Vec::new(), works, fastest: 0.001 };
        let slowed_in = |from, to| record.slowed_in(&(start + ms(from)..start + ms(to)));
        assert_eq!(slowed_in(20, 50), Some(3.0));
        assert_eq!(slowed_in(0, 20), Some(1.0));
        assert_eq!(slowed_in(21, 29), None);
    }

    #[test]
    fn overlapping_stalls_count_once() {
        let (start, ms) = (Instant::now(), Duration::from_millis);
        let span = |from, to| start + ms(from)..start + ms(to);
        let covered = |stalls: &[Stall]| covered(&span(100, 200), stalls.to_vec());
        assert_eq!(covered(&[]), ms(0));
        assert_eq!(covered(&[span(10, 90), span(210, 220)]), ms(0));
        assert_eq!(covered(&[span(150, 170), span(90, 110)]), ms(30));
        assert_eq!(covered(&[span(120, 180), span(130, 140), span(170, 190)]), ms(70));
        assert_eq!(covered(&[span(0, 300), span(150, 160)]), ms(100));
    }
}
