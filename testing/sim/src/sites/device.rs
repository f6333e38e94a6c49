//! A device: a sensor, a spool's lines, and the spool's real logic.

use std::io;

use quorate_delivery::{Confirmation, Found, Lines, Next, Sender, receipt_key};
use quorate_protocol::command::Publish;
use quorate_protocol::record::{Headers, Key, Value};
use quorate_protocol::seeded::SeededRng;

use super::cluster::Cluster;
use crate::check::Violation;
use crate::rng::RngExt;

#[derive(Debug)]
pub(super) struct Device {
    key: String,
    disk: Disk,
    sender: Sender,
    pub(super) has_conflict: bool,
}

#[derive(Clone, Debug)]
struct Disk {
    id: String,
    lines: Vec<Line>,
    deleted: u64,
}

#[derive(Clone, Debug)]
struct Line {
    /// No two lines of a run have the same value.
    value: Value,
    sum: u32,
    /// Whether the cluster refuses this value.
    is_invalid: bool,
}

impl Lines for Disk {
    fn deleted(&self) -> u64 {
        self.deleted
    }

    fn newest(&self) -> u64 {
        self.lines.len() as u64
    }

    fn sum_of(&self, line: u64) -> io::Result<Option<u32>> {
        Ok(Some(self.lines[..line as usize].last().map_or(0, |it| it.sum)))
    }

    fn delete_through(&mut self, line: u64) -> io::Result<()> {
        self.deleted = line;
        Ok(())
    }
}

fn new_id(cluster: &mut Cluster) -> String {
    format!("{:016x}", cluster.rng.below(u64::MAX))
}

impl Device {
    pub(super) fn new(number: u64, cluster: &mut Cluster) -> Self {
        let disk = Disk { id: new_id(cluster), lines: Vec::new(), deleted: 0 };
        Self::start(format!("sensors/{number}"), disk, cluster)
    }

    fn start(key: String, disk: Disk, cluster: &mut Cluster) -> Self {
        let rng = SeededRng::new(cluster.rng.below(u64::MAX));
        let position_key = format!("{key}.spool").into();
        let sender = Sender::new(position_key, disk.id.clone(), Confirmation::Receipt, rng);
        Self { key, disk, sender, has_conflict: false }
    }

    pub(super) fn copy(&self, cluster: &mut Cluster) -> Self {
        Self::start(self.key.clone(), self.disk.clone(), cluster)
    }

    /// Restarts after a power failure, which can bring deleted lines back.
    pub(super) fn restart(&mut self, cluster: &mut Cluster) {
        self.disk.deleted = self.disk.deleted.saturating_sub(cluster.rng.one_of(&[0, 0, 1, 30]));
        *self = self.copy(cluster);
    }

    pub(super) fn position_key(&self) -> Key {
        format!("{}.spool", self.key).into()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.disk.deleted() == self.disk.newest()
    }

    pub(super) fn step(&mut self, cluster: &mut Cluster) -> Result<(), Violation> {
        if !cluster.is_calm && cluster.rng.percent(10) {
            for _ in 0..cluster.rng.one_of(&[1, 1, 3, 20]) {
                cluster.figures.operations += 1;
                self.disk.lines.push(Line {
                    value: cluster.figures.operations.to_string().into(),
                    sum: cluster.rng.below(1 << 32) as u32,
                    is_invalid: cluster.rng.permille(5),
                });
            }
        }
        let before = self.disk.deleted as usize;
        self.act(cluster).expect("the simulated disk does not fail");
        let deleted = &self.disk.lines[before..self.disk.deleted as usize];
        cluster.figures.acknowledged += deleted.len() as u64;
        match deleted.iter().find(|it| !it.is_invalid && !cluster.stored.contains(&it.value)) {
            Some(line) => {
                let what = format!("{} deletes {line:?}, which no database has", self.key);
                Err(Violation { checker: "receipts", what })
            }
            None => Ok(()),
        }
    }

    fn act(&mut self, cluster: &mut Cluster) -> io::Result<()> {
        let (now, key) = (cluster.now, self.position_key());
        let Self { disk, sender, .. } = self;
        match sender.next(disk, now) {
            Next::Read => match sender.read(
                disk,
                [&key, &receipt_key(&key)].map(|it| cluster.read(it)),
                now,
            )? {
                Found::Ours(_) => self.has_conflict = false,
                Found::NeedsId => {
                    disk.id = new_id(cluster);
                    sender.take_id(disk.id.clone());
                    self.has_conflict = false;
                    cluster.count("new id");
                }
                Found::Conflict(_) => self.has_conflict = true,
            },
            Next::Publish { lines_max } => self.publish(lines_max, cluster)?,
            Next::Wait { .. } | Next::Idle if cluster.rng.percent(5) => sender.forget_position(),
            Next::Wait { .. } => {
                let Some(receipt) = cluster.read(&receipt_key(&key)) else { return Ok(()) };
                if sender.read_receipt(disk, &receipt, now)?.is_some() {
                    sender.forget_position();
                }
            }
            Next::Idle => {}
        }
        Ok(())
    }

    fn publish(&mut self, lines_max: usize, cluster: &mut Cluster) -> io::Result<()> {
        let waiting = &self.disk.lines[self.disk.deleted as usize..];
        let lines = &waiting[..lines_max.min(waiting.len())];
        let count = lines.len();
        if count > 1 && lines.iter().any(|it| it.is_invalid) {
            self.sender.failed(count);
            return Ok(());
        }
        let events = lines.iter().filter(|it| !it.is_invalid).map(|line| Publish {
            key: self.key.as_str().into(),
            value: line.value.clone(),
            headers: Headers::default(),
        });
        let last = (self.disk.deleted + count as u64, lines[count - 1].sum);
        let (txn, position) = self.sender.batch(events.collect(), last);
        match cluster.request(txn) {
            Some(true) => {
                self.sender.published(&mut self.disk, &position, (cluster.now, cluster.now))?;
                if self.sender.is_overdue() {
                    cluster.count("line published again");
                }
            }
            Some(false) => self.sender.forget_position(),
            None => self.sender.failed(count),
        }
        Ok(())
    }
}
