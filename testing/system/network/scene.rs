//! The setup that every scenario starts with, and the checks that run when it ends.

use std::time::Duration;

use quorate_harness::SmallDisk;
use quorate_protocol::seeded::SeededRng;

use super::address::Host;
use super::cluster::{Cluster, Segments, hosts};
use super::hosts::{Network, Topology};
use super::load::{Figures, Load};

/// The number of acknowledged changes that counts as progress.
pub(crate) const SOME: usize = 200;

/// The cluster that a scenario needs.
#[derive(Clone, Copy)]
pub(crate) struct Setup {
    pub(crate) topology: Topology,
    pub(crate) segments: Segments,
    /// If set, one host runs `quorate server` and the others `quorate node`. Otherwise, all run `quorate serve`.
    pub(crate) has_own_server: bool,
}

/// A cluster under load, and the random choices of its scenario.
pub(crate) struct Scene {
    pub(crate) cluster: Cluster,
    pub(crate) load: Load,
    pub(crate) rng: SeededRng,
    /// The number of processes killed so far.
    pub(crate) kills: usize,
    /// The last field, so that it is unmounted after the processes end.
    pub(crate) disk: Option<SmallDisk>,
}

impl Scene {
    /// Starts three nodes and a load.
    pub(crate) async fn start(setup: Setup, seed: u64) -> Self {
        let Setup { topology, segments, has_own_server } = setup;
        let network = Network::enter(&hosts(), topology);
        let network = network.expect("this test needs root and `ip`, to create network namespaces");
        let cluster = Cluster::start(network, segments, has_own_server, 3).await;
        let load = Load::start(&cluster, seed).await;
        load.progress(SOME).await;
        Self { cluster, load, rng: SeededRng::new(seed), kills: 0, disk: None }
    }

    /// Repairs all faults, and waits until the cluster is healed. Then checks that all operations are linearizable, and
    /// that every node has the same contents.
    pub(crate) async fn end(self) -> Figures {
        self.cluster.healed().await;
        self.load.progress(SOME).await;
        let (contents, figures) = self.load.finish(self.cluster.dir()).await;
        self.cluster.all_have(&contents).await;
        self.cluster.end();
        figures
    }

    /// Waits until the cluster is healed and the load makes progress.
    pub(crate) async fn healed(&self) {
        self.cluster.healed().await;
        self.load.progress(SOME).await;
    }

    /// Kills a process, and restarts it once the load has made progress without it.
    pub(crate) async fn kill_and_restart(&mut self, host: Host) {
        self.cluster.kill(host);
        self.kills += 1;
        self.load.progress(SOME).await;
        self.cluster.restart(host).await;
    }

    /// A random follower.
    pub(crate) async fn follower(&mut self) -> Host {
        let followers = self.cluster.followers().await;
        *self.rng.pick(&followers).expect("there are two")
    }
}

/// Lets a fault last for a while.
pub(crate) async fn hold_fault(length: Duration) {
    tokio::time::sleep(length).await;
}
