//! Injects the faults of a ledger run, other than Byzantine behaviour.

use quorate_ledger::format::VoteKind;

use super::check::Checks;
use super::host::Host;
use super::plan::Conduct;
use super::world::{Weather, World};
use crate::rng::RngExt;

impl World {
    pub(super) fn cause_fault(&mut self) {
        self.mistreat_disks();
        let host = self.rng.below(self.hosts.len() as u64) as usize;
        let name = match self.rng.below(100) {
            ..10 => {
                self.crash(host, 100, 2_000);
                "crash"
            }
            10..18 => {
                let kept = self.rng.below(100);
                self.crash(host, kept, 2_000);
                "power cut"
            }
            18..22 => {
                (0..self.hosts.len()).for_each(|host| self.crash(host, 0, 500));
                "power cut of all"
            }
            22..37 => {
                self.partition();
                "partition"
            }
            37..43 => {
                self.weather.loss_percent = self.rng.between(5, 50);
                "loss"
            }
            43..51 => {
                self.weather.slow_percent = self.rng.between(5, 60);
                "delay"
            }
            51..66 => {
                let kind = self.rng.one_of(&[VoteKind::Prevote, VoteKind::Precommit]);
                self.weather.lost_votes = Some((kind, self.rng.between(30, 90)));
                "lost votes"
            }
            66..72 => {
                self.weather.restart_after_lock_percent = 30;
                return;
            }
            72..76 => {
                self.weather.torn_permille = 30;
                return;
            }
            76..80 => {
                self.crash(host, 100, 500);
                self.hosts[host].damage_votes(self.rng.below(100));
                "damaged votes"
            }
            80..83 => return drop(self.audit(&[])),
            _ => return self.heal(),
        };
        self.trace.log(|| format!("{} fault: {name}; {:?}", self.scheduler.now(), self.weather));
        self.figures.fault(name);
    }

    /// Copies and restores the disks of the machines that are rolled back, and gives stopped machines the newest file.
    fn mistreat_disks(&mut self) {
        let Checks { file, amended_at, .. } = &self.checks;
        let has_file = |host: &&Host| {
            let is_member = file.seat_of(&host.key.public()).is_some();
            is_member && host.conduct == Conduct::Honest && host.disk.blocks.len() > *amended_at
        };
        // A machine with the newest file catches up only from `f + 1` machines that have it.
        let is_spread = self.hosts.iter().filter(has_file).count() >= file.weak_quorum();
        let newest = is_spread.then(|| file.clone());
        for at in 0..self.hosts.len() {
            match (self.hosts[at].conduct, self.rng.below(4), &newest) {
                (Conduct::RollsBack, 0, _) => self.hosts[at].copy_disk(),
                (Conduct::RollsBack, 1, _) => self.roll_back(at),
                (_, 2, Some(file)) => self.hosts[at].file = file.clone(),
                _ => {}
            }
        }
    }

    /// Partitions the network into two sides. The two machines of a twin pair end up on opposite sides.
    fn partition(&mut self) {
        for at in 0..self.hosts.len() {
            let is_second_twin =
                at > 0 && self.hosts[at - 1].key.public() == self.hosts[at].key.public();
            self.hosts[at].side =
                if is_second_twin { 1 - self.hosts[at - 1].side } else { self.rng.below(2) as u8 };
        }
        self.callers.iter_mut().for_each(|caller| caller.side = self.rng.below(2) as u8);
    }

    /// Partitions the network so that each side has one machine of each twin pair, half of the honest machines, and a
    /// client.
    pub(super) fn split_evenly(&mut self) {
        for conduct in [Conduct::Twins, Conduct::Honest] {
            let hosts = self.hosts.iter_mut().filter(|host| host.conduct == conduct);
            hosts.zip([0, 1].into_iter().cycle()).for_each(|(host, side)| host.side = side);
        }
        self.callers[2].side = 1;
    }

    pub(super) fn heal(&mut self) {
        self.trace.log(|| format!("{} the network is good", self.scheduler.now()));
        self.weather = Weather::default();
        self.hosts.iter_mut().for_each(|host| host.side = 0);
        self.callers.iter_mut().for_each(|caller| caller.side = 0);
    }
}
