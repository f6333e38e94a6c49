//! The scenarios. Each injects a fault under load, checks that the load makes progress if the cluster should tolerate
//! the fault, and repairs the fault. [`Scene::end`] runs the checks that are common to all scenarios.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use quorate_admin::Operator;
use quorate_harness::SmallDisk;
use quorate_protocol::seeded::SeededRng;
use rustix::process::Signal;

use super::address::Host;
use super::cluster::{Cluster, HEAL_TIMEOUT, SERVER};
use super::links;
use super::scene::{SOME, Scene, hold_fault};
use super::sync_error::SyncError;

pub(crate) async fn any_one_process_may_be_killed(scene: &mut Scene) {
    let coordinator = scene.cluster.coordinator().await;
    let follower = scene.follower().await;
    let registry = scene.cluster.registry(None).await;
    for host in [coordinator, follower, registry] {
        scene.kill_and_restart(host).await;
        scene.healed().await;
    }
}

pub(crate) async fn all_processes_may_be_killed_at_once(scene: &mut Scene) {
    for _ in 0..2 {
        let all = scene.cluster.all();
        scene.cluster.kill_everything();
        scene.kills += all.len();
        for host in all {
            scene.cluster.restart(host).await;
        }
        scene.healed().await;
    }
}

pub(crate) async fn any_one_process_may_be_paused(scene: &mut Scene) {
    pause_each(scene, 1_000, 4_000).await;
}

pub(crate) async fn any_one_process_may_be_paused_for_long(scene: &mut Scene) {
    pause_each(scene, 5_000, 30_000).await;
}

/// Pauses coordinator, follower and server in turn, each for `least_ms` to `most_ms`.
async fn pause_each(scene: &mut Scene, least_ms: u64, most_ms: u64) {
    let coordinator = scene.cluster.coordinator().await;
    let follower = scene.follower().await;
    let registry = scene.cluster.registry(None).await;
    for host in [coordinator, follower, registry] {
        let pause_ms = least_ms + scene.rng.below(most_ms - least_ms + 1);
        scene.cluster.process(host).pause().await;
        hold_fault(Duration::from_millis(pause_ms)).await;
        scene.load.progress(SOME).await;
        scene.cluster.process(host).signal(Signal::CONT);
        scene.healed().await;
    }
}

pub(crate) async fn a_link_may_be_cut_in_one_direction(scene: &mut Scene) {
    for n in 0..4 {
        let coordinator = scene.cluster.coordinator().await;
        let follower = scene.follower().await;
        let registry = scene.cluster.registry(Some(coordinator)).await;
        let pairs = [
            (coordinator, follower),
            (follower, coordinator),
            (coordinator, registry),
            (registry, coordinator),
        ];
        let (from, to) = pairs[n];
        scene.cluster.network.cut(from, to);
        hold_fault(Duration::from_millis(1_000 + scene.rng.below(2_000))).await;
        scene.load.progress(SOME).await;
        scene.healed().await;
    }
}

pub(crate) async fn a_link_may_be_cut_in_both_directions(scene: &mut Scene) {
    for n in 0..3 {
        let coordinator = scene.cluster.coordinator().await;
        let followers = scene.cluster.followers().await;
        let registry = scene.cluster.registry(Some(coordinator)).await;
        let pairs =
            [(coordinator, followers[0]), (coordinator, registry), (followers[0], followers[1])];
        let (one, other) = pairs[n];
        scene.cluster.network.cut_both(one, other);
        hold_fault(Duration::from_millis(1_000 + scene.rng.below(2_000))).await;
        scene.load.progress(SOME).await;
        scene.healed().await;
    }
}

pub(crate) async fn a_process_may_be_cut_off(scene: &mut Scene) {
    for n in 0..3 {
        let coordinator = scene.cluster.coordinator().await;
        let registry = scene.cluster.registry(None).await;
        let alone = [coordinator, scene.follower().await, registry][n];
        for other in scene.cluster.all().into_iter().filter(|other| *other != alone) {
            scene.cluster.network.cut_both(alone, other);
        }
        hold_fault(Duration::from_millis(1_000 + scene.rng.below(2_000))).await;
        scene.load.progress(SOME).await;
        scene.healed().await;
    }
}

pub(crate) async fn nodes_may_be_restarted_one_after_the_other(scene: &mut Scene) {
    for host in scene.cluster.nodes() {
        scene.cluster.stop(host).await;
        scene.load.progress(SOME).await;
        scene.cluster.restart(host).await;
        scene.healed().await;
    }
}

/// Cuts off and kills each initial machine in turn, and replaces it with a new machine.
pub(crate) async fn every_machine_may_be_replaced(scene: &mut Scene) {
    for (n, old) in scene.cluster.nodes().into_iter().enumerate() {
        if n == 2 {
            // Wait for the clients to discover the new machines, which they do every ten seconds. Afterwards they no
            // longer need the initial machines.
            hold_fault(Duration::from_secs(11)).await;
        }
        for other in scene.cluster.all().into_iter().filter(|other| *other != old) {
            scene.cluster.network.cut_both(old, other);
        }
        scene.load.progress(SOME).await;
        scene.cluster.kill(old);
        scene.kills += 1;
        scene.cluster.network.heal();
        scene.load.progress(SOME).await;
        let new = scene.cluster.replace(old).await;
        assert!(!scene.cluster.nodes().contains(&old) && new != old);
        scene.healed().await;
    }
    scene.load.reconnect(&scene.cluster).await;
}

pub(crate) async fn the_server_may_be_away(scene: &mut Scene) {
    outage(scene, Duration::from_secs(5)).await;
}

pub(crate) async fn the_server_may_be_away_for_a_minute(scene: &mut Scene) {
    outage(scene, Duration::from_secs(60)).await;
}

async fn outage(scene: &mut Scene, length: Duration) {
    let view = scene.cluster.healed().await;
    scene.cluster.kill(SERVER);
    scene.kills += 1;
    let back = Instant::now() + length;
    while Instant::now() < back {
        scene.load.progress(SOME).await;
    }
    // Check the view before restarting the server. No election can happen while the server is down, but one can happen
    // right after it returns: nodes that reconnect before the coordinator can vote the coordinator out
    // (docs/internals/protocol.md, section 5).
    scene.cluster.assert_view(&view).await;
    scene.cluster.restart(SERVER).await;
    scene.healed().await;
}

pub(crate) async fn a_disk_may_be_full(scene: &mut Scene) {
    // Enough space for one file of a log, but not for two.
    let disk = SmallDisk::mount(28);
    let host = scene.cluster.join_with(disk.path().join("node")).await;
    let disk = scene.disk.insert(disk);
    scene.cluster.healed().await;
    scene.load.set_value_bytes(128 << 10);
    let status = scene.cluster.wait_for_exit(host).await;
    scene.load.set_value_bytes(64);
    let last = scene.cluster.last_log_line(host);
    assert!(status.code().is_some_and(|code| code > 0), "{host:?}: {status}: {last}");
    assert!(last.contains("No space left"), "{host:?}: {status}: {last}");
    scene.load.progress(SOME).await;
    disk.resize(400);
    scene.cluster.restart(host).await;
    scene.healed().await;
}

pub(crate) async fn a_disk_may_fail_to_sync(scene: &mut Scene) {
    // The log uses fdatasync often. Checkpoints and new log files use fsync rarely.
    for (n, (call, calls)) in [("fdatasync", 20), ("fsync", 3)].repeat(2).into_iter().enumerate() {
        let coordinator = scene.cluster.coordinator().await;
        let host = [coordinator, scene.follower().await][n / 2];
        let pid = scene.cluster.process(host).pid();
        let when = 1 + scene.rng.below(calls);
        let _strace = SyncError::attach(pid, call, when).await;
        let status = scene.cluster.wait_for_exit(host).await;
        let last = scene.cluster.last_log_line(host);
        assert!(status.code().is_some_and(|code| code > 0), "{host:?}: {status}: {last}");
        scene.load.progress(SOME).await;
        scene.cluster.restart(host).await;
        scene.healed().await;
    }
}

pub(crate) async fn a_bit_of_a_stopped_node_may_flip(scene: &mut Scene) {
    for _ in 0..4 {
        damage(scene, flip).await;
    }
}

pub(crate) async fn a_file_of_a_stopped_node_may_be_cut_short(scene: &mut Scene) {
    for _ in 0..4 {
        damage(scene, cut_short).await;
    }
}

/// Damages one file of a killed node, which must recover by itself.
async fn damage(scene: &mut Scene, how: fn(&Path, u64, &mut SeededRng) -> String) {
    let host = *scene.rng.pick(&scene.cluster.nodes()).expect("there are three");
    scene.cluster.kill(host);
    scene.kills += 1;
    let dir = scene.cluster.data(host);
    let mut files = written(&dir.join("log"));
    files.extend(written(&dir).into_iter().filter(|(path, _)| path.ends_with("checkpoint")));
    let (path, bytes) = scene.rng.pick(&files).expect("there are some");
    let damage = how(path, *bytes, &mut scene.rng);
    eprintln!("  {damage} of {}, which has {bytes} bytes of data", path.display());
    scene.load.progress(SOME).await;
    scene.cluster.restart(host).await;
    scene.healed().await;
}

pub(crate) async fn a_link_may_be_slow(scene: &mut Scene) {
    let coordinator = scene.cluster.coordinator().await;
    let follower = scene.follower().await;
    for (host, rate) in [(follower, "64kbit"), (coordinator, "2mbit")] {
        scene.cluster.network.limit(host, rate);
        scene.load.set_value_bytes(1 << 10);
        scene.load.progress(2 * SOME).await;
        scene.load.set_value_bytes(64);
        scene.healed().await;
    }
}

pub(crate) async fn processes_may_be_killed_again_and_again(scene: &mut Scene) {
    kill_again_and_again(scene, 40).await;
}

pub(crate) async fn processes_may_be_killed_five_hundred_times(scene: &mut Scene) {
    kill_again_and_again(scene, 500).await;
}

/// Kills processes at random times. Large values and small log files ensure that kills also interrupt the creation of
/// log files, checkpoints and snapshot transfers. The next kill does not wait until the cluster has healed.
async fn kill_again_and_again(scene: &mut Scene, kills: usize) {
    let client = scene.cluster.client().await;
    // Lower the maximum value size first, because the log's size limits depend on it.
    let settings =
        [("value_bytes_max", "64KiB"), ("log_tail_bytes", "1MiB"), ("log_bytes_max", "64MiB")];
    for (name, value) in settings {
        Operator::new(client.router()).set_setting(name, value, HEAL_TIMEOUT).await.unwrap();
    }
    scene.load.set_value_bytes(16 << 10);
    while scene.kills < kills {
        let all = scene.cluster.all();
        // Mostly one process, sometimes two or all.
        let victims = match scene.rng.below(10) {
            0 => all,
            1..3 => {
                let first = *scene.rng.pick(&all).expect("there are some");
                let others: Vec<_> = all.into_iter().filter(|host| *host != first).collect();
                vec![first, *scene.rng.pick(&others).expect("there are some")]
            }
            _ => vec![*scene.rng.pick(&all).expect("there are some")],
        };
        for host in &victims {
            scene.cluster.kill(*host);
        }
        scene.kills += victims.len();
        for host in victims {
            scene.cluster.restart(host).await;
        }
        let more = 1 + scene.rng.below(40);
        scene.load.progress(usize::try_from(more).unwrap()).await;
    }
    for host in scene.cluster.nodes() {
        let data = scene.cluster.data(host);
        let segment = newest_segment(&data.join("log"));
        eprintln!("  {host:?} has reached segment {segment}");
        assert!(segment >= 10, "the files are not small");
    }
}

pub(crate) async fn everything_may_happen_at_once(scene: &mut Scene) {
    random_faults(scene).await;
}

/// Injects random faults into a cluster of five nodes, without waiting for the cluster to recover between faults.
pub(crate) async fn random_faults(scene: &mut Scene) {
    const STEPS: usize = 40;
    // The last four kinds need the proxy.
    let kinds = if scene.cluster.network.has_proxy() { 12 } else { 8 };
    for _ in 0..2 {
        scene.cluster.join().await;
    }
    scene.cluster.healed().await;
    let mut paused = BTreeSet::new();
    for _ in 0..STEPS {
        let all = scene.cluster.all();
        let host = *scene.rng.pick(&all).expect("there are some");
        let other = *scene.rng.pick(&all).expect("there are some");
        match scene.rng.below(kinds) {
            0 | 1 if scene.cluster.is_up(host) => {
                scene.cluster.kill(host);
                scene.kills += 1;
                paused.remove(&host);
            }
            2 if scene.cluster.is_up(host) => {
                scene.cluster.process(host).pause().await;
                paused.insert(host);
            }
            3 => resume_all(&scene.cluster, &mut paused),
            4 if host != other => scene.cluster.network.cut(host, other),
            5 => scene.cluster.network.heal(),
            kind @ 8.. => links::random_link_fault(scene, kind - 8).await,
            _ if !scene.cluster.is_up(host) => scene.cluster.restart(host).await,
            _ => {}
        }
        hold_fault(Duration::from_millis(scene.rng.below(600))).await;
    }
    resume_all(&scene.cluster, &mut paused);
    for host in scene.cluster.all() {
        if !scene.cluster.is_up(host) {
            scene.cluster.restart(host).await;
        }
    }
}

fn resume_all(cluster: &Cluster, paused: &mut BTreeSet<Host>) {
    for host in std::mem::take(paused) {
        cluster.process(host).signal(Signal::CONT);
    }
}

/// Flips a random bit in the first `written` bytes of a file. Returns a description.
fn flip(path: &Path, written: u64, rng: &mut SeededRng) -> String {
    let at = rng.below(written);
    let bit = rng.below(8);
    let file = File::options().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, at).unwrap();
    file.write_all_at(&[byte[0] ^ 1 << bit], at).unwrap();
    file.sync_all().unwrap();
    format!("flipped bit {bit} of byte {at}")
}

/// Truncates a file to a random part of its `written` bytes. Returns a description.
fn cut_short(path: &Path, written: u64, rng: &mut SeededRng) -> String {
    let left = rng.below(written);
    let file = File::options().write(true).open(path).unwrap();
    file.set_len(left).unwrap();
    file.sync_all().unwrap();
    format!("left {left} bytes")
}

/// All files below `dir` in order, with their lengths without the zeros at the end.
fn written(dir: &Path) -> Vec<(PathBuf, u64)> {
    let with_length = |path: PathBuf| {
        let bytes = std::fs::read(&path).unwrap();
        bytes.iter().rposition(|byte| *byte != 0).map(|last| (path, last as u64 + 1))
    };
    files(dir).into_iter().filter_map(with_length).collect()
}

/// Returns the highest log file number below `dir`, which is also the number of log files created so far.
fn newest_segment(dir: &Path) -> u64 {
    let numbers = files(dir).into_iter().filter_map(|path| {
        let name = path.file_stem()?.to_string_lossy().into_owned();
        name.trim_start_matches("log-").parse().ok()
    });
    numbers.max().unwrap_or_default()
}

/// Returns the sorted paths of all files below `dir`, except for damaged log files that were set aside. Tolerates a
/// running process that deletes files and directories during the listing.
fn files(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut left = vec![dir.to_owned()];
    while let Some(dir) = left.pop() {
        let entries = match std::fs::read_dir(&dir) {
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            entries => entries.unwrap(),
        };
        for entry in entries {
            let path = entry.unwrap().path();
            if path.is_dir() {
                left.push(path);
            } else if !path.file_name().unwrap().to_string_lossy().starts_with("lost-") {
                found.push(path);
            }
        }
    }
    found.sort();
    found
}

pub(crate) async fn everything_may_happen_to_links_at_once(scene: &mut Scene) {
    random_faults(scene).await;
}
