//! Clusters of real processes on separate hosts, with real network and disk faults.
//!
//! Each scenario creates hosts from network namespaces, starts `quorate serve` on them, puts the cluster under load,
//! and breaks something: a process, a network link, a disk, a file. Then all faults are repaired. Within a time limit,
//! every node must be a member, the load must make progress, every node must have everything acknowledged, and the
//! recorded operations must be linearizable.
//!
//! The gate runs the scenarios that have `promise` in their names, and `.ci/long network` runs the others too.
//! `QUORATE_SEED` sets the seed. It chooses victims, durations and flipped bits, but does not control timing.
//!
//! * [`hosts`]: the hosts, their network, and cuts in it.
//! * [`proxy`]: delays, losses and half-open connections.
//! * [`cluster`]: the processes, and the conditions under which they count as healed.
//! * [`load`]: clients that record every operation, for the linearizability check.
//! * [`sync_error`]: failing disks.
//! * [`scenarios`], [`links`]: the scenarios; those in `links` need the proxy.
//! * [`promises`]: scenarios that test the guarantees in the README; [`users`]: their watches, locks and leases.
//! * [`tunnels`]: the same guarantees for clients without a direct route.
//! * [`mqtt`]: the scenarios of the MQTT broker; [`devices`]: their devices.
//! * [`observers`]: observers behind a slow link.

mod address;
mod cluster;
mod devices;
mod hosts;
mod links;
mod load;
mod mqtt;
mod observers;
mod promises;
mod proxy;
mod scenarios;
mod scene;
mod sync_error;
mod tunnels;
mod users;

use std::time::Duration;

use parking_lot::Mutex;

use self::cluster::Segments;
use self::hosts::Topology;
use self::scene::{Scene, Setup};

/// The timeout of one scenario. The longest takes some minutes.
const SCENARIO_TIMEOUT: Duration = Duration::from_secs(15 * 60);

const USUAL: Setup =
    Setup { topology: Topology::Direct, segments: Segments::Normal, has_own_server: false };

/// The proxy is between all hosts.
const BY_PROXY: Setup = Setup { topology: Topology::Proxied, has_own_server: true, ..USUAL };

const OWN_SERVER: Setup = Setup { has_own_server: true, ..USUAL };

/// The log files are small, so that a node has many of them within seconds.
const SMALL_SEGMENTS: Setup = Setup { segments: Segments::Small, ..USUAL };

/// Defines one test for each scenario.
macro_rules! scenarios {
    ($($setup:ident: $module:ident::$name:ident,)+) => {$(
        #[test]
        fn $name() {
            run($setup, $module::$name);
        }
    )+};
}

scenarios! {
    USUAL: promises::the_promise_of_two_copies_holds_while_nodes_fail_in_turn,
    USUAL: promises::the_promise_of_short_pauses_holds_for_every_kind_of_request,
    USUAL: tunnels::the_promise_of_short_pauses_holds_behind_a_load_balancer,
    USUAL: tunnels::the_promise_of_short_pauses_holds_behind_one_forwarded_port,
    USUAL: tunnels::the_promise_of_short_pauses_holds_without_a_route_to_the_coordinator,
    USUAL: mqtt::the_promise_to_devices_holds_through_a_kill_a_pause_and_a_partition,
    BY_PROXY: observers::stale_reads_stay_fast_behind_a_slow_link_and_a_cut_one,
    USUAL: mqtt::devices_lose_nothing_through_fifty_faults,
    USUAL: scenarios::any_one_process_may_be_killed,
    USUAL: scenarios::all_processes_may_be_killed_at_once,
    SMALL_SEGMENTS: scenarios::processes_may_be_killed_again_and_again,
    USUAL: scenarios::any_one_process_may_be_paused,
    USUAL: scenarios::a_link_may_be_cut_in_one_direction,
    USUAL: scenarios::a_link_may_be_cut_in_both_directions,
    USUAL: scenarios::a_process_may_be_cut_off,
    BY_PROXY: links::a_link_may_delay_data,
    BY_PROXY: links::a_link_may_lose_data,
    BY_PROXY: links::a_connection_may_be_half_open,
    USUAL: scenarios::a_link_may_be_slow,
    USUAL: scenarios::nodes_may_be_restarted_one_after_the_other,
    USUAL: scenarios::every_machine_may_be_replaced,
    OWN_SERVER: scenarios::the_server_may_be_away,
    USUAL: scenarios::a_disk_may_be_full,
    SMALL_SEGMENTS: scenarios::a_disk_may_fail_to_sync,
    SMALL_SEGMENTS: scenarios::a_bit_of_a_stopped_node_may_flip,
    SMALL_SEGMENTS: scenarios::a_file_of_a_stopped_node_may_be_cut_short,
    SMALL_SEGMENTS: scenarios::everything_may_happen_at_once,
    BY_PROXY: scenarios::everything_may_happen_to_links_at_once,
    SMALL_SEGMENTS: scenarios::processes_may_be_killed_five_hundred_times,
    USUAL: scenarios::any_one_process_may_be_paused_for_long,
    OWN_SERVER: scenarios::the_server_may_be_away_for_a_minute,
}

/// Runs a scenario in a thread of its own, because only that thread enters the network namespace.
fn run(setup: Setup, scenario: impl AsyncFnOnce(&mut Scene) + Send + 'static) {
    // The names of the namespaces contain the pid, so a process runs one scenario at a time.
    static NAMESPACES: Mutex<()> = Mutex::new(());
    let _namespaces = NAMESPACES.lock();
    hosts::delete_leftovers();
    let seed = std::env::var("QUORATE_SEED").map_or(1, |seed| seed.parse().unwrap());
    eprintln!("QUORATE_SEED={seed}");
    let whole = async move || {
        let mut scene = Scene::start(setup, seed).await;
        scenario(&mut scene).await;
        let kills = scene.kills;
        eprintln!("{}; {kills} kills", scene.end().await);
    };
    let thread = std::thread::spawn(move || {
        crate::block_on(async {
            // Pin the future here, so that a timeout drops it during the panic. The cluster then prints its logs.
            let mut whole = std::pin::pin!(whole());
            let ended = tokio::time::timeout(SCENARIO_TIMEOUT, whole.as_mut()).await;
            ended.expect("a scenario ends in time");
        });
    });
    thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
}
