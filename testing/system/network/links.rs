//! The scenarios that need the proxy: links with delays and losses, and half-open connections.

use std::time::{Duration, Instant};

use quorate_harness::{ask, within};

use super::address::{HUB, Host};
use super::cluster::{HEAL_TIMEOUT, SERVER};
use super::proxy::Faults;
use super::scene::{SOME, Scene, hold_fault};

impl Scene {
    /// All hosts, including that of the clients.
    fn all_hosts(&self) -> Vec<Host> {
        self.cluster.all().into_iter().chain([HUB]).collect()
    }

    /// Sets these faults in some directions for one or two seconds, under load.
    async fn run_with(&mut self, directions: &[(Host, Host)], faults: Faults) {
        for (from, to) in directions {
            self.cluster.network.proxy().set(*from, *to, faults);
        }
        hold_fault(Duration::from_millis(1_000 + self.rng.below(1_000))).await;
        self.load.progress(SOME).await;
        self.healed().await;
    }

    /// Both directions between coordinator and follower, and between coordinator and server.
    async fn directions(&mut self) -> [(Host, Host); 4] {
        let coordinator = self.cluster.coordinator().await;
        let follower = self.follower().await;
        let pairs = [(coordinator, follower), (coordinator, SERVER)];
        [pairs[0], flipped(pairs[0]), pairs[1], flipped(pairs[1])]
    }

    /// Both directions between any two hosts.
    fn all_directions(&self) -> Vec<(Host, Host)> {
        let hosts = self.all_hosts();
        let from_one = |from: &Host| {
            let from = *from;
            let others = hosts.iter().copied().filter(move |to| *to != from);
            others.map(move |to| (from, to)).collect::<Vec<_>>()
        };
        hosts.iter().flat_map(from_one).collect()
    }
}

fn flipped((one, other): (Host, Host)) -> (Host, Host) {
    (other, one)
}

pub(crate) async fn a_link_may_delay_data(scene: &mut Scene) {
    check_proxy(scene).await;
    // 800 ms is longer than the time after which a silent node is suspected.
    for n in 0..4 {
        let direction = scene.directions().await[n];
        let delay_ms = [800, 100][n % 2];
        let faults = Faults { delay_ms, jitter_ms: delay_ms / 2, ..Faults::default() };
        scene.run_with(&[direction], faults).await;
    }
    let all = scene.all_directions();
    scene.run_with(&all, Faults { delay_ms: 10, jitter_ms: 20, ..Faults::default() }).await;
}

/// Checks that the faults of the proxy have an effect.
async fn check_proxy(scene: &Scene) {
    let network = &scene.cluster.network;
    let server = SERVER.address();
    let late = Duration::from_millis(300);
    let set = |faults| network.proxy().set(HUB, SERVER, faults);
    set(Faults { delay_ms: 300, ..Faults::default() });
    let begun = Instant::now();
    ask::server(&server).await.unwrap();
    assert!(begun.elapsed() >= late, "it answered after {:?}", begun.elapsed());
    set(Faults { lost_per_mille: 1_000, ..Faults::default() });
    ask::server(&server).await.unwrap_err();
    set(Faults { reset_per_mille: 1_000, ..Faults::default() });
    ask::server(&server).await.unwrap_err();
    network.cut(HUB, SERVER);
    ask::server(&server).await.unwrap_err();
    network.heal();
    network.cut(SERVER, HUB);
    ask::server(&server).await.unwrap_err();
    network.heal();
    ask::server(&server).await.unwrap();
}

pub(crate) async fn a_link_may_lose_data(scene: &mut Scene) {
    let lossy = Faults { lost_per_mille: 100, ..Faults::default() };
    let breaking = Faults { reset_per_mille: 20, ..Faults::default() };
    for n in 0..4 {
        let direction = scene.directions().await[n];
        let faults = [lossy, breaking][scene.rng.below(2) as usize];
        scene.run_with(&[direction], faults).await;
    }
    let all = scene.all_directions();
    let poor = Faults { lost_per_mille: 10, reset_per_mille: 2, jitter_ms: 5, ..Faults::default() };
    scene.run_with(&all, poor).await;
}

pub(crate) async fn a_connection_may_be_half_open(scene: &mut Scene) {
    for n in 0..6 {
        let coordinator = scene.cluster.coordinator().await;
        let other = [scene.follower().await, SERVER, HUB][n / 2];
        let (one, other) = [(coordinator, other), (other, coordinator)][n % 2];
        let is_lost = scene.rng.below(2) == 0;
        let proxy = scene.cluster.network.proxy();
        let asked = Instant::now();
        // After the last fault, the two hosts may not have a healthy connection yet.
        let what = format!("{one:?} and {other:?} are connected");
        let connections = within(HEAL_TIMEOUT, &what, async || {
            match if is_lost { proxy.lose_ends(one, other) } else { proxy.mute(one, other) } {
                0 => Err("they are not".to_owned()),
                connections => Ok(connections),
            }
        });
        let connections = connections.await;
        let waited = asked.elapsed();
        let begun = Instant::now();
        hold_fault(Duration::from_millis(500 + scene.rng.below(1_000))).await;
        scene.load.progress(SOME).await;
        // `healed` does not repair half-open connections: the processes must notice and replace them.
        scene.healed().await;
        let what = if is_lost { "lost" } else { "muted" };
        let took = begun.elapsed();
        eprintln!(
            "  {one:?} {what} for {other:?}: {connections} connections after {waited:.1?}, healed \
             after {took:.1?}"
        );
    }
}

/// Injects one of four kinds of faults between two random hosts.
pub(crate) async fn random_link_fault(scene: &mut Scene, kind: u64) {
    let hosts = scene.all_hosts();
    let one = *scene.rng.pick(&hosts).expect("there are some");
    let other = *scene.rng.pick(&hosts).expect("there are some");
    let much = scene.rng.below(500);
    let proxy = scene.cluster.network.proxy();
    match kind {
        0 => proxy.set(one, other, Faults { delay_ms: much, jitter_ms: much, ..Faults::default() }),
        1 => proxy.set(
            one,
            other,
            Faults { lost_per_mille: much, reset_per_mille: much / 10, ..Faults::default() },
        ),
        2 => drop(proxy.lose_ends(one, other)),
        _ => drop(proxy.mute(one, other)),
    }
}
