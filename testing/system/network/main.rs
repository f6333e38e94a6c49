//! Clusters of real processes on separate hosts, with real network and disk faults.
//!
//! Each scenario creates hosts from network namespaces, starts `quorate serve` on them, puts the cluster under load,
//! and breaks something: a process, a network link, a disk, a file. Then all faults are repaired. Within a time limit,
//! every node must be a member, the load must make progress, every node must have everything acknowledged, and the
//! recorded operations must be linearizable.
//!
//! ```text
//! QUORATE_NETWORK=1 cargo test --test network                   # each scenario once; a part of .ci/long
//! QUORATE_NETWORK=1 cargo test --test network -- promise        # scenarios whose name has this word; part of .ci/run
//! QUORATE_NETWORK=long cargo test --release --test network      # seed after seed, for 20 minutes
//! ```
//!
//! The tests only run if `QUORATE_NETWORK` is set, since they need root, the program `ip`, and some minutes. They are
//! skipped if the machine allows no network namespaces. `QUORATE_NETWORK_SEED` sets the seed. It chooses victims,
//! durations and flipped bits, but does not control timing.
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

#![allow(clippy::unwrap_used, reason = "test helpers may panic, like tests")]
#![allow(clippy::print_stderr, reason = "the tests print measurements and logs")]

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

use std::pin::Pin;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use crate::address::Host;
use crate::cluster::Segments;
use crate::hosts::{Network, Topology};
use crate::load::Figures;
use crate::scene::{Scene, Skipped};

/// The timeout of one scenario. The longest takes some minutes.
const SCENARIO_TIMEOUT: Duration = Duration::from_secs(15 * 60);

/// The long run starts no scenario after this time, so it takes about 20 minutes.
const LONG_MAX: Duration = Duration::from_secs(18 * 60);

type ScenarioFuture<'a> = Pin<Box<dyn Future<Output = Result<(), Skipped>> + 'a>>;

/// A scenario, and the cluster that it needs.
struct Scenario {
    name: &'static str,
    topology: Topology,
    segments: Segments,
    /// If set, one host runs `quorate server` and the others `quorate node`. Otherwise, all run `quorate serve`.
    has_own_server: bool,
    run: for<'a> fn(&'a mut Scene) -> ScenarioFuture<'a>,
}

macro_rules! scenario {
    ($module:ident::$name:ident) => {
        Scenario {
            name: stringify!($name),
            topology: Topology::Direct,
            segments: Segments::Normal,
            has_own_server: false,
            run: |scene| Box::pin($module::$name(scene)),
        }
    };
}

/// Defines a scenario with the proxy between all hosts.
macro_rules! by_proxy {
    ($module:ident::$name:ident) => {
        Scenario { topology: Topology::Proxied, has_own_server: true, ..scenario!($module::$name) }
    };
}

/// Defines a scenario in which the server has its own host.
macro_rules! own_server {
    ($name:ident) => {
        Scenario { has_own_server: true, ..scenario!(scenarios::$name) }
    };
}

/// Defines a scenario with small log files, so that a node has many of them within seconds.
macro_rules! small_segments {
    ($name:ident) => {
        Scenario { segments: Segments::Small, ..scenario!(scenarios::$name) }
    };
}

const SHORT: [Scenario; 28] = [
    scenario!(promises::the_promise_of_two_copies_holds_while_nodes_fail_in_turn),
    scenario!(promises::the_promise_of_short_pauses_holds_for_every_kind_of_request),
    scenario!(tunnels::the_promise_of_short_pauses_holds_behind_a_load_balancer),
    scenario!(tunnels::the_promise_of_short_pauses_holds_behind_one_forwarded_port),
    scenario!(tunnels::the_promise_of_short_pauses_holds_without_a_route_to_the_coordinator),
    scenario!(mqtt::the_promise_to_devices_holds_through_a_kill_a_pause_and_a_partition),
    by_proxy!(observers::weak_reads_stay_fast_behind_a_slow_link_and_a_cut_one),
    scenario!(mqtt::devices_lose_nothing_through_fifty_faults),
    scenario!(scenarios::any_one_process_may_be_killed),
    scenario!(scenarios::all_processes_may_be_killed_at_once),
    small_segments!(processes_may_be_killed_again_and_again),
    scenario!(scenarios::any_one_process_may_be_paused),
    scenario!(scenarios::a_link_may_be_cut_in_one_direction),
    scenario!(scenarios::a_link_may_be_cut_in_both_directions),
    scenario!(scenarios::a_process_may_be_cut_off),
    by_proxy!(links::a_link_may_delay_data),
    by_proxy!(links::a_link_may_lose_data),
    by_proxy!(links::a_connection_may_be_half_open),
    scenario!(scenarios::a_link_may_be_slow),
    scenario!(scenarios::nodes_may_be_restarted_one_after_the_other),
    scenario!(scenarios::every_machine_may_be_replaced),
    own_server!(the_server_may_be_away),
    scenario!(scenarios::a_disk_may_be_full),
    small_segments!(a_disk_may_fail_to_sync),
    small_segments!(a_bit_of_a_stopped_node_may_flip),
    small_segments!(a_file_of_a_stopped_node_may_be_cut_short),
    small_segments!(everything_may_happen_at_once),
    by_proxy!(scenarios::everything_may_happen_to_links_at_once),
];

/// The scenarios that only the long run executes, once each.
const LONG: [Scenario; 3] = [
    small_segments!(processes_may_be_killed_five_hundred_times),
    scenario!(scenarios::any_one_process_may_be_paused_for_long),
    own_server!(the_server_may_be_away_for_a_minute),
];

fn main() -> ExitCode {
    let asked = std::env::var("QUORATE_NETWORK").unwrap_or_default();
    let is_long = match asked.as_str() {
        "" => {
            eprintln!("network: skipped; QUORATE_NETWORK=1 runs it, as root, in some minutes");
            return ExitCode::SUCCESS;
        }
        "1" => false,
        "long" => true,
        other => {
            eprintln!("network: QUORATE_NETWORK is '{other}'; it may be '1' or 'long'");
            return ExitCode::from(2);
        }
    };
    hosts::delete_leftovers();
    let probe = std::thread::spawn(|| Network::enter(&[Host(1)], Topology::Proxied).map(drop));
    if let Err(why) = probe.join().expect("it does not panic") {
        quorate_harness::skip(&format!("this machine allows no network namespaces: {why}"));
        return ExitCode::SUCCESS;
    }
    let first = std::env::var("QUORATE_NETWORK_SEED")
        .map_or(1, |seed| seed.parse().expect("QUORATE_NETWORK_SEED must be a number"));
    let name = std::env::args().skip(1).find(|arg| !arg.starts_with('-')).unwrap_or_default();
    let mut run = Run::begin(asked);
    for seed in first.. {
        let longer = LONG.iter().filter(|_| is_long && seed == first);
        let scenarios = longer.chain(&SHORT).filter(|scenario| scenario.name.contains(&name));
        let before = run.passed;
        for scenario in scenarios {
            if !is_long || run.is_in_time() {
                run.run(scenario, seed);
            }
        }
        if !is_long || !run.is_in_time() || run.passed == before {
            break;
        }
    }
    run.end()
}

/// The results so far.
struct Run {
    /// The value of `QUORATE_NETWORK`.
    asked: String,
    begun: Instant,
    passed: usize,
    skipped: usize,
    failed: Vec<String>,
    kills: usize,
    total: Figures,
}

impl Run {
    fn begin(asked: String) -> Self {
        let begun = Instant::now();
        let failed = Vec::new();
        let total = Figures::default();
        Self { asked, begun, passed: 0, skipped: 0, failed, kills: 0, total }
    }

    fn is_in_time(&self) -> bool {
        self.begun.elapsed() < LONG_MAX
    }

    /// Runs a scenario, in a thread of its own: only that thread enters the network namespace.
    fn run(&mut self, scenario: &'static Scenario, seed: u64) {
        let begun = Instant::now();
        eprintln!("{} (seed {seed})", scenario.name);
        let thread = std::thread::Builder::new().name(scenario.name.to_owned());
        let outcome = thread.spawn(move || run_scenario(scenario, seed)).unwrap().join();
        let took = begun.elapsed().as_secs_f64();
        match outcome {
            Err(_) => {
                let name = scenario.name;
                let mode = &self.asked;
                let set = format!("QUORATE_NETWORK={mode} QUORATE_NETWORK_SEED={seed}");
                eprintln!("  FAILED after {took:.1} s; to repeat it with the same seed:");
                eprintln!("  {set} cargo test --test network -- {name}");
                self.failed.push(format!("{name} (seed {seed})"));
            }
            Ok(Err(why)) => {
                self.skipped += 1;
                quorate_harness::skip(&why);
            }
            Ok(Ok((kills, figures))) => {
                self.passed += 1;
                self.kills += kills;
                self.total.add(&figures);
                eprintln!("  ok in {took:.1} s: {figures}; {kills} kills");
            }
        }
    }

    fn end(self) -> ExitCode {
        let took = self.begun.elapsed().as_secs_f64();
        let Self { passed, skipped, failed, kills, total, .. } = self;
        eprintln!("in all: {total}; {kills} kills");
        failed.iter().for_each(|name| eprintln!("failed: {name}"));
        let failures = failed.len();
        eprintln!("network: {passed} passed, {skipped} skipped, {failures} failed in {took:.0} s");
        if failed.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
    }
}

/// Returns the number of kills, and the figures of the load.
fn run_scenario(scenario: &Scenario, seed: u64) -> Result<(usize, Figures), Skipped> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let whole = async {
        let mut scene = Scene::start(scenario, seed).await;
        (scenario.run)(&mut scene).await?;
        let kills = scene.kills;
        Ok((kills, scene.end().await))
    };
    let tasks = tokio::task::LocalSet::new();
    runtime.block_on(tasks.run_until(async {
        // Pin the future here, so that a timeout drops it during the panic. The cluster then prints its logs.
        let mut whole = std::pin::pin!(whole);
        let ended = tokio::time::timeout(SCENARIO_TIMEOUT, whole.as_mut()).await;
        ended.expect("a scenario ends in time")
    }))
}
