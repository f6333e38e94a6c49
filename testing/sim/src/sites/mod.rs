//! A simulation of spools and sinks over one store. It runs the real logic of `quorate_delivery`.
//!
//! Three sinks of different speeds follow a history of a few revisions. Requests are lost, delayed or left unanswered,
//! processes restart, databases go back to old dumps, devices are cloned, and the cluster loses data. No line may be
//! deleted before a database has it. Once the faults end, every spool must become empty.
//!
//! * `cluster`: the store, with its log and its delayed requests.
//! * `device`, `site`: a spool with its lines, and a sink with its database.

mod cluster;
mod device;
mod site;

use quorate_protocol::command::Txn;
use quorate_protocol::time::{Millis, Moment};

use self::cluster::Cluster;
use self::device::Device;
use self::site::Site;
use crate::check::Violation;
use crate::figures::Figures;
use crate::rng::RngExt;
use crate::world::Outcome;

const TICK: Millis = Millis(100);

/// The time by which every spool must be empty, including the time with faults.
const END: Millis = Millis(3_600_000);

/// The time after which an operator resolves a conflict between two copies of a spool.
const OPERATOR_DELAY: Millis = Millis(60_000);

const DEVICES_MAX: usize = 6;

struct World {
    cluster: Cluster,
    devices: Vec<Device>,
    sites: [Site; 3],
}

/// Runs one seed.
pub(crate) fn run(seed: u64, is_traced: bool) -> Outcome {
    let mut cluster = Cluster::new(seed, is_traced);
    let count = cluster.rng.between(1, 3);
    let devices = (0..count).map(|number| Device::new(number, &mut cluster)).collect();
    let sites = [100, 700, 4_000].map(|ms| Site::new(Millis(cluster.rng.between(ms / 2, ms))));
    let mut world = World { cluster, devices, sites };
    let violation = world.run().err();
    let figures = Figures { seeds: 1, ..world.cluster.figures };
    Outcome { figures, violation, trace: world.cluster.trace.take() }
}

impl World {
    fn run(&mut self) -> Result<(), Violation> {
        let calm_at = Moment(0) + Millis(self.cluster.rng.between(10_000, 90_000));
        while self.cluster.now < Moment(0) + END {
            self.cluster.advance(TICK, calm_at);
            if !self.cluster.is_calm {
                self.inject();
            } else if self.devices.iter().all(Device::is_empty) {
                return Ok(());
            } else if self.cluster.figures.steps.is_multiple_of(OPERATOR_DELAY.0 / TICK.0) {
                self.resolve_conflict();
            }
            for device in &mut self.devices {
                device.step(&mut self.cluster)?;
            }
            self.sites.iter_mut().for_each(|site| site.step(&mut self.cluster));
        }
        let what = format!("lines are still waiting: {:?}", self.devices);
        Err(Violation { checker: "liveness", what })
    }

    fn inject(&mut self) {
        let Self { cluster, devices, sites } = self;
        if !cluster.rng.percent(4) {
            return;
        }
        let device = cluster.rng.below(devices.len() as u64) as usize;
        let site = &mut sites[cluster.rng.below(3) as usize];
        let fault = cluster.rng.one_of(&[
            "restart-spool",
            "clone-device",
            "stop-sink",
            "stop-sinks",
            "dump-database",
            "load-dump",
            "lose-cluster-data",
            "delete-position",
            "restore-position",
        ]);
        *cluster.figures.faults.entry(fault).or_default() += 1;
        cluster.log(|| format!("fault: {fault}"));
        match fault {
            "restart-spool" => devices[device].restart(cluster),
            "clone-device" if devices.len() < DEVICES_MAX => {
                let copy = devices[device].copy(cluster);
                devices.push(copy);
            }
            "stop-sink" => site.stop(cluster),
            "stop-sinks" => sites.iter_mut().for_each(|site| site.stop(cluster)),
            "dump-database" => site.dump(),
            "load-dump" => site.load_dump(),
            "lose-cluster-data" => {
                cluster.lose_data();
                sites.iter_mut().for_each(|site| site.adopt(cluster));
            }
            "delete-position" => drop(cluster.apply(Txn::delete(devices[device].position_key()))),
            "restore-position" => cluster.restore(&devices[device].position_key()),
            _ => {}
        }
    }

    /// Deletes the position key of a spool that asks for it, as the spool's message advises.
    fn resolve_conflict(&mut self) {
        let is_busy = |key| {
            self.devices
                .iter()
                .any(|it| it.position_key() == key && !it.is_empty() && !it.has_conflict)
        };
        let stuck = self.devices.iter().filter(|it| it.has_conflict && !it.is_empty());
        for key in stuck.map(Device::position_key).filter(|key| !is_busy(key.clone())) {
            self.cluster.count("conflict resolved");
            self.cluster.apply(Txn::delete(key));
        }
    }
}
