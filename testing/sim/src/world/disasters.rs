//! Losses of data that only an operator can recover from.

use quorate_node::driver::Driver;

use super::recovery::{Manner, Recovery};
use super::{Due, World};
use crate::message::Endpoint;
use crate::rng::RngExt;

/// The disks that are lost at one moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Disaster {
    pub(crate) nodes: LostNodes,
    pub(crate) loses_servers: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LostNodes {
    None,
    /// Each node loses its disk with a probability of one half.
    Some,
    AllBut(u32),
    All,
}

impl Disaster {
    pub(crate) fn name(self) -> &'static str {
        match (self.nodes, self.loses_servers) {
            (LostNodes::None, false) => "forced recovery",
            (LostNodes::None, true) => "registry lost",
            (LostNodes::Some, _) => "some nodes lost",
            (LostNodes::AllBut(_), false) => "majority lost",
            (LostNodes::AllBut(_), true) => "majority and registry lost",
            (LostNodes::All, false) => "all nodes lost",
            (LostNodes::All, true) => "everything lost",
        }
    }
}

impl World {
    /// Returns whether the registry has durably agreed on one view, and no operator is recovering the cluster.
    pub(crate) fn is_settled(&self) -> bool {
        let has_one_view =
            self.registry().is_some_and(|state| state.active.is_some() && state.proposed.is_none());
        self.recovery.is_none() && has_one_view && self.registry_is_durable()
    }

    /// Returns the driver of a node that runs normally, and will continue to do so.
    pub(crate) fn steady_driver(&self, host: u32) -> Option<&Driver> {
        let host = &self.hosts[&host];
        let driver = &host.process.as_ref()?.driver;
        let is_steady = host.paused_until.is_none() && !driver.is_stopping();
        (is_steady && !driver.node().replica().is_copying()).then_some(driver)
    }

    /// The first part of [`Fault::Disaster`](crate::fault::Fault::Disaster): takes a backup, and usually isolates a node
    /// that may survive, so that it lags.
    pub(super) fn prepare_disaster(&mut self, host: u32) -> bool {
        if self.recovery.is_some() {
            return false;
        }
        self.back_up(host);
        if self.rng.percent(70) {
            self.isolate(Endpoint::Host(host));
        }
        let survives = LostNodes::AllBut(host);
        let nodes = self.rng.one_of(&[
            LostNodes::None,
            LostNodes::Some,
            survives,
            survives,
            survives,
            LostNodes::All,
        ]);
        let disaster = Disaster { nodes, loses_servers: self.rng.percent(50) };
        let after_ms = self.rng.between(1, 600);
        self.after_ms(after_ms, Due::Disaster(disaster));
        true
    }

    /// The second part of that fault.
    pub(super) fn disaster_strikes(&mut self, disaster: Disaster) {
        if self.healed || self.recovery.is_some() {
            return;
        }
        self.figures.fault(disaster.name());
        let is_forced = disaster == Disaster { nodes: LostNodes::None, loses_servers: false };
        self.suffer(disaster, Manner::Hasty { is_forced });
    }

    /// Destroys the disks. The operator then runs `quorate recover`.
    pub(crate) fn suffer(&mut self, disaster: Disaster, manner: Manner) {
        let now = self.scheduler.now();
        self.checks.trace.log(|| format!("{now} {disaster:?}"));
        self.damaged = Some(self.frontier());
        self.damages += 1;
        for host in 1..=self.hosts.len() as u32 {
            let is_lost = match disaster.nodes {
                LostNodes::None => false,
                LostNodes::Some => self.rng.percent(50),
                LostNodes::AllBut(survivor) => host != survivor,
                LostNodes::All => true,
            };
            if is_lost {
                self.kill(host, true);
                let Self { hosts, rng, .. } = self;
                hosts.get_mut(&host).expect("hosts are never removed").wipe(rng);
            }
        }
        for server_id in (1..=self.plan.server_count).filter(|_| disaster.loses_servers) {
            self.kill_server(server_id, 5);
            let Self { servers, rng, plan, .. } = self;
            servers
                .get_mut(&server_id)
                .expect("servers are never removed")
                .lose_disk(plan.cluster, rng);
        }
        if manner == Manner::Careful || self.rng.percent(80) {
            self.net.heal();
        }
        self.recovery = Some(Recovery::new(manner));
        let after_ms = self.rng.between(1, 600);
        self.after_ms(after_ms, Due::Recover);
    }
}
