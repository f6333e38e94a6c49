//! Stalls of the machine that no store can avoid: of its disk, and of its processors.
//!
//! The kernel counts the requests that are in flight at each block device, and those it has completed. While requests
//! are in flight and none completes, the disk stalls, or the host has paused the whole machine.

use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use serde::{Deserialize, Serialize};

use crate::cpu_stalls::{CpuInWindow, CpuMonitor, CpuStalls};
use crate::machine::device;
use crate::processes::stolen_cpu;

/// How often to read the counters, which is also the precision of the result.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct MachineStalls {
    /// The longest stall of the disk. `None` if the kernel has no counters for it.
    pub(crate) disk_us: Option<f64>,
    /// How many processors the host took from the machine on average (steal time).
    pub(crate) stolen: f64,
    /// `None` if real-time threads are not allowed.
    pub(crate) absence: Option<CpuStalls>,
    /// The processors during the slowest request.
    #[serde(default)]
    pub(crate) in_slowest: Option<CpuInWindow>,
}

/// Monitors disk and processors in the background.
pub(crate) struct Monitor {
    end: Sender<()>,
    /// Returns the longest stall of the disk.
    thread: JoinHandle<Option<Duration>>,
    processors: CpuMonitor,
    began: Instant,
    stolen: Duration,
}

impl Monitor {
    /// Monitors the processors, and the disk that holds a directory.
    pub(crate) fn start(dir: &Path) -> Result<Self> {
        let (major, minor) = device(dir)?;
        let stat = PathBuf::from(format!("/sys/dev/block/{major}:{minor}/stat"));
        let (end, ended) = mpsc::channel();
        let thread = std::thread::Builder::new().name("disk".to_owned()).spawn(move || {
            let read = || counts(&fs::read_to_string(&stat).ok()?);
            let mut disk = read().map(|first| DiskStalls::new(Instant::now(), first));
            while ended.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                if let (Some(disk), Some(counts)) = (&mut disk, read()) {
                    disk.observe(Instant::now(), counts);
                }
            }
            disk.map(|disk| disk.longest)
        })?;
        let processors = CpuMonitor::start();
        Ok(Self { end, thread, processors, began: Instant::now(), stolen: stolen_cpu() })
    }

    /// Returns all stalls, and those of the processors during the slowest request.
    pub(crate) fn finish(self, slowest: &Range<Instant>) -> Result<MachineStalls> {
        let stolen = stolen_cpu().saturating_sub(self.stolen);
        let stolen = stolen.as_secs_f64() / self.began.elapsed().as_secs_f64();
        drop(self.end);
        let longest = self.thread.join().map_err(|_| anyhow!("the disk monitor panicked"))?;
        let disk_us = longest.map(|longest| longest.as_secs_f64() * 1e6);
        let (absence, in_slowest) = self.processors.finish(slowest).unzip();
        Ok(MachineStalls { disk_us, stolen, absence, in_slowest })
    }
}

/// How many requests of any kind a block device has completed, and whether some are in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Counts {
    completed: u64,
    is_busy: bool,
}

/// Parses the `stat` file of a block device.
fn counts(stat: &str) -> Option<Counts> {
    let fields: Vec<u64> = stat.split_whitespace().map_while(|field| field.parse().ok()).collect();
    // Reads, writes, discards and flushes. Old kernels lack the last two.
    let of = |at: usize| fields.get(at).copied().unwrap_or(0);
    let is_busy = *fields.get(8)? > 0;
    Some(Counts { completed: of(0) + of(4) + of(11) + of(15), is_busy })
}

/// Finds the longest stall of a disk.
struct DiskStalls {
    last: Counts,
    /// The start of the current stall, if there is one: the last time that the disk was idle or made progress.
    since: Instant,
    longest: Duration,
}

impl DiskStalls {
    fn new(now: Instant, first: Counts) -> Self {
        Self { last: first, since: now, longest: Duration::ZERO }
    }

    fn observe(&mut self, now: Instant, counts: Counts) {
        if self.last.is_busy && counts.completed == self.last.completed {
            self.longest = self.longest.max(now - self.since);
        } else {
            self.since = now;
        }
        self.last = counts;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_stalls_while_it_is_busy_and_completes_nothing() {
        let ms = Duration::from_millis;
        let start = Instant::now();
        let busy = |completed| Counts { completed, is_busy: true };
        let idle = |completed| Counts { completed, is_busy: false };
        let mut disk = DiskStalls::new(start, idle(1));
        disk.observe(start + ms(500), idle(1));
        disk.observe(start + ms(505), busy(1));
        assert_eq!(disk.longest, ms(0), "it was idle");
        disk.observe(start + ms(510), busy(1));
        disk.observe(start + ms(515), busy(1));
        assert_eq!(disk.longest, ms(10));
        disk.observe(start + ms(520), busy(2));
        disk.observe(start + ms(525), busy(3));
        assert_eq!(disk.longest, ms(10), "it makes progress");
        disk.observe(start + ms(540), busy(3));
        assert_eq!(disk.longest, ms(15));
    }

    #[test]
    fn counters_of_old_and_new_kernels_are_parsed() {
        let old = "10 0 0 0 20 0 0 0 3 0 0\n";
        assert_eq!(counts(old), Some(Counts { completed: 30, is_busy: true }));
        let new = "10 0 0 0 20 0 0 0 0 0 0 5 0 0 0 7 0\n";
        assert_eq!(counts(new), Some(Counts { completed: 42, is_busy: false }));
        assert_eq!(counts("nothing"), None);
    }
}
