//! Tests the guarantees in the README with the client library. These scenarios are part of the CI gate.

use std::time::Duration;

use quorate_client::router::ChangeOptions;
use quorate_client::router::command::Txn;
use rustix::process::Signal;

use super::address::{HUB, Host};
use super::scene::{Scene, hold_fault};
use super::users::Users;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Fault {
    Killed,
    /// SIGTERM.
    Stopped,
    /// SIGSTOP.
    Hangs,
    /// The machine can reach the clients, but no other machine.
    CutFromMachines,
    CutFromAll,
}

pub(crate) const FAULTS: [Fault; 5] =
    [Fault::Killed, Fault::Stopped, Fault::Hangs, Fault::CutFromMachines, Fault::CutFromAll];

pub(crate) async fn the_promise_of_short_pauses_holds_for_every_kind_of_request(scene: &mut Scene) {
    let users = Users::start(HUB, scene.cluster.servers()).await;
    for fault in FAULTS {
        // Fail each machine in turn, starting with the coordinator, because every client stays connected to one of
        // them.
        let coordinator = scene.cluster.coordinator().await;
        for host in [vec![coordinator], scene.cluster.followers().await].concat() {
            check_pause(scene, &users, fault, host).await;
        }
    }
}

/// Injects and repairs a fault. Checks that neither the fault nor the repair makes any user wait long.
pub(crate) async fn check_pause(scene: &mut Scene, users: &Users, fault: Fault, host: Host) {
    users.forget_pauses();
    inject(scene, fault, host).await;
    users.outlast_longest_pause().await;
    repair(scene, fault, host).await;
    users.check_pauses(&format!("{fault:?} {host:?}")).await;
}

pub(crate) async fn inject(scene: &mut Scene, fault: Fault, host: Host) {
    match fault {
        Fault::Killed => {
            scene.cluster.kill(host);
            scene.kills += 1;
        }
        Fault::Stopped => scene.cluster.stop(host).await,
        Fault::Hangs => scene.cluster.process(host).pause().await,
        Fault::CutFromMachines => isolate(scene, host),
        Fault::CutFromAll => {
            isolate(scene, host);
            scene.cluster.network.cut(host, HUB);
        }
    }
}

/// Undoes [`inject`], and waits until the cluster is healed.
pub(crate) async fn repair(scene: &mut Scene, fault: Fault, host: Host) {
    match fault {
        Fault::Killed | Fault::Stopped => scene.cluster.restart(host).await,
        Fault::Hangs => scene.cluster.process(host).signal(Signal::CONT),
        Fault::CutFromMachines | Fault::CutFromAll => {}
    }
    scene.healed().await;
}

fn isolate(scene: &Scene, host: Host) {
    for other in scene.cluster.all().into_iter().filter(|other| *other != host) {
        scene.cluster.network.cut_both(host, other);
    }
}

/// Cuts off the nodes one after another, but not their servers. The registry therefore stays available, and could evict
/// each node in turn.
pub(crate) async fn the_promise_of_two_copies_holds_while_nodes_fail_in_turn(scene: &mut Scene) {
    let client = scene.cluster.client().await;
    let followers = scene.cluster.followers().await;
    for host in &followers {
        client.write("before", "yes").await.unwrap();
        scene.cluster.block_node(*host);
        hold_fault(Duration::from_secs(3)).await;
    }
    let options = ChangeOptions::default().timeout(Duration::from_secs(3));
    let written = client.router().txn_with(Txn::put("alone", "yes"), options).await;
    assert!(written.is_err(), "one machine of three acknowledged a write");
    // Any second machine is enough, even the one that was evicted and lacks the newest writes.
    scene.cluster.network.unblock(followers[0]);
    client.write("again", "yes").await.unwrap();
    scene.cluster.network.unblock(followers[1]);
}
