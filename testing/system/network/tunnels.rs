//! Clients without a direct route: behind a load balancer, behind one forwarded port, and cut off from the coordinator.

use quorate_harness::{Daemon, wait_until};

use super::address::{HUB, Host, LAPTOP};
use super::promises::{FAULTS, check_pause, inject, repair};
use super::scene::Scene;
use super::users::Users;

/// The port of HAProxy in the hub.
const PORT: u16 = 5_000;

pub(crate) async fn the_promise_of_short_pauses_holds_behind_a_load_balancer(scene: &mut Scene) {
    let (_haproxy, users) = behind_haproxy(scene, &scene.cluster.nodes()).await;
    for fault in FAULTS {
        let coordinator = scene.cluster.coordinator().await;
        for host in [vec![coordinator], scene.cluster.followers().await].concat() {
            check_pause(scene, &users, fault, host).await;
        }
    }
}

pub(crate) async fn the_promise_of_short_pauses_holds_behind_one_forwarded_port(scene: &mut Scene) {
    // Connect through the node with the highest id. The lowest id wins an election, so one of the other two nodes will
    // be the coordinator.
    let entrance = scene.cluster.newest_node();
    if scene.cluster.coordinator().await == entrance {
        inject(scene, FAULTS[0], entrance).await;
        scene.load.progress(1).await;
        repair(scene, FAULTS[0], entrance).await;
    }
    let (_haproxy, users) = behind_haproxy(scene, &[entrance]).await;
    for fault in FAULTS {
        let coordinator = scene.cluster.coordinator().await;
        let victims = [vec![coordinator], scene.cluster.followers().await].concat();
        for host in victims.into_iter().filter(|host| *host != entrance) {
            check_pause(scene, &users, fault, host).await;
        }
    }
}

pub(crate) async fn the_promise_of_short_pauses_holds_without_a_route_to_the_coordinator(
    scene: &mut Scene,
) {
    // The users know only the coordinator's machine, and must discover the others by themselves.
    let coordinator = scene.cluster.coordinator().await;
    let users = Users::start(LAPTOP, vec![coordinator.address()]).await;
    users.forget_pauses();
    scene.cluster.network.hide(coordinator, LAPTOP);
    users.outlast_longest_pause().await;
    users.check_pauses("no route to the coordinator").await;
    assert_eq!(scene.cluster.coordinator().await, coordinator);
}

/// Starts users who can reach only HAProxy. HAProxy is configured without health checks, so it also routes users to a
/// machine that hangs.
async fn behind_haproxy(scene: &Scene, machines: &[Host]) -> (Daemon, Users) {
    let address = format!("{}:{PORT}", HUB.ip());
    let mut config = format!(
        "global\n maxconn 1000\nlisten quorate\n mode tcp\n bind {address}\n balance roundrobin\n \
         timeout connect 5s\n timeout client 1m\n timeout server 1m\n"
    );
    for machine in machines {
        config += &format!(" server machine{} {}\n", machine.0, machine.address());
    }
    let file = scene.cluster.dir().join("haproxy.cfg");
    std::fs::write(&file, config).unwrap();
    let log = scene.cluster.dir().join("log-haproxy");
    let haproxy = Daemon::started(HUB.command("haproxy").arg("-f").arg(file), log);
    wait_until("HAProxy listens", || std::net::TcpStream::connect(&address).is_ok());
    for machine in scene.cluster.nodes() {
        scene.cluster.network.hide(machine, LAPTOP);
    }
    (haproxy, Users::start(LAPTOP, vec![address]).await)
}
