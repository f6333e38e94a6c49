//! Lost and rolled back disks, and states of the past.

use std::collections::BTreeSet;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorate_client::Client;
use quorate_harness::attacks::web;
use quorate_harness::s3::S3;
use quorate_harness::{Fleet, free_address, stdout, succeeds, wait_until};
use quorate_protocol::metrics::now_ms;
use quorate_protocol::seeded::SeededRng;
use serde_json::Value as Json;
use tokio::runtime::Runtime;

use super::Archived;

fn setting(variable: &str, default: u64) -> u64 {
    std::env::var(variable).map_or(default, |it| it.parse().unwrap())
}

/// Clients that write about 200 times a second, until this value is dropped.
pub(super) struct Load {
    /// The acknowledged keys, and when each was acknowledged.
    written: Arc<Mutex<Vec<(String, Instant)>>>,
    _runtime: Runtime,
}

impl Load {
    /// `key` gives the key of each write. Every tenth write is followed by the deletion of another key.
    pub(super) fn start(
        all: &Archived,
        key: impl Fn(u64) -> String + Clone + Send + 'static,
    ) -> Self {
        let runtime = Runtime::new().unwrap();
        let client = runtime.block_on(Client::connect(&all.fleet.addresses)).unwrap();
        let written = Arc::new(Mutex::new(Vec::new()));
        for task in 0..4 {
            let (client, written, key) = (client.clone(), Arc::clone(&written), key.clone());
            runtime.spawn(async move {
                for number in (task..).step_by(4) {
                    if client.write(key(number), number.to_string()).await.is_ok() {
                        written.lock().push((key(number), Instant::now()));
                    }
                    if number % 10 == 0 {
                        drop(client.delete(format!("shared/{}", number % 499)).await);
                    }
                    tokio::time::sleep(Duration::from_millis(15)).await;
                }
            });
        }
        Self { written, _runtime: runtime }
    }
}

fn keys_of(export: &str) -> BTreeSet<String> {
    let key =
        |line| serde_json::from_str::<Json>(line).unwrap()["key"].as_str().unwrap().to_owned();
    export.lines().map(key).collect()
}

/// `.ci/long archive` runs fifty rounds.
#[test]
fn all_disks_are_lost_under_load_and_only_the_last_seconds_with_them() {
    let interval = Duration::from_secs(setting("QUORATE_INTERVAL", 1));
    let s3 = S3::start();
    let mut three = Archived::new(3, Some(&s3));
    three.fleet.env.push(("QUORATE_ARCHIVE_INTERVAL", format!("{}s", interval.as_secs())));
    three.start_all();
    three.fleet.wait_whole(3);
    three.expect("settings set value_bytes_max 7KiB", 0, "");
    let mut rng = SeededRng::new(setting("QUORATE_SEED", 1));
    let mut kept = BTreeSet::new();
    for round in 0..setting("QUORATE_ACTS", 2) {
        let first = three.archive("round", "v");
        let load = Load::start(&three, move |number| format!("{round}/{number}"));
        let allowed = interval + Duration::from_secs(2);
        std::thread::sleep(
            allowed + Duration::from_millis(rng.below(interval.as_millis() as u64 + 500)),
        );
        let (killed_at, killed_ms) = (Instant::now(), now_ms());
        three.lose_all();
        let written = load.written.lock().clone();
        drop(load);

        let said = three.expect("recover --yes", 0, "MAY BE LOST");
        let (_, time) = said.split_once("it has the writes up to ").unwrap();
        let time: jiff::Timestamp = time.trim().parse().unwrap();
        let said_ms = killed_ms.saturating_sub(time.as_millisecond() as u64);
        let keys = keys_of(&three.fleet.run_ok(&["export", "-"]));
        let lost = written
            .iter()
            .filter(|(key, _)| !keys.contains(key))
            .map(|(_, at)| killed_at - *at)
            .max();
        eprintln!("round {round}: {} writes, lost {lost:?}, and said {said_ms} ms", written.len());
        assert!(lost.is_none_or(|lost| lost <= allowed), "{lost:?}");
        // No write that was acknowledged before the stated time is lost. The clock counts whole milliseconds.
        assert!(lost.is_none_or(|lost| lost.as_millis() as u64 <= said_ms + 2), "{lost:?}: {said}");
        assert!(keys.is_superset(&kept) && keys.len() > kept.len() + 1);
        assert!(three.write("round", "v") > first + written.len() as u64);
        kept = keys;
    }
    three.expect("settings get value_bytes_max", 0, "7KiB");
}

/// `.ci/long archive` runs for an hour, and compares a hundred times.
#[test]
fn the_archive_has_the_state_of_any_time_during_failovers() {
    let (seconds, count) = (setting("QUORATE_SECONDS", 12), setting("QUORATE_TIMES", 8));
    let s3 = S3::start();
    let mut three = Archived::new(3, Some(&s3));
    three
        .fleet
        .env
        .push(("QUORATE_ARCHIVE_INTERVAL", format!("{}s", setting("QUORATE_INTERVAL", 1))));
    three.start_all();
    three.fleet.wait_whole(3);
    three.archive("first", "v");
    let load = Load::start(&three, |number| format!("shared/{}", number % 500));
    let mut rng = SeededRng::new(setting("QUORATE_SEED", 1));
    let began = now_ms();
    let times = BTreeSet::from_iter((0..count).map(|_| began + rng.below(seconds * 1_000)));
    let at = |ms| jiff::Timestamp::from_millisecond(ms as i64).unwrap().to_string();
    for (number, time) in times.iter().enumerate() {
        std::thread::sleep(Duration::from_millis(time.saturating_sub(now_ms())));
        if number % 2 == 0 {
            let coordinator = three.fleet.coordinator();
            three.fleet.kill(coordinator);
            three.start(coordinator, &[]);
            three.fleet.wait_whole(3);
        }
        // This write follows every write that was in flight at that time.
        three.write("marker", "v");
        three.expect(&format!("backup {time}.jsonl --at {}", at(*time)), 0, "");
    }
    drop(load);
    three.archive("last", "v");
    for time in &times {
        three.expect(
            &format!("backup archived.jsonl --force --from URL --at {}", at(*time)),
            0,
            "",
        );
        // The first and the last line of a backup depend on when it was made.
        let [own, archived] = [&format!("{time}.jsonl"), "archived.jsonl"].map(|file| {
            let text = std::fs::read_to_string(three.fleet.dir().join(file)).unwrap();
            let lines: Vec<_> = text.lines().map(str::to_owned).collect();
            (
                serde_json::from_str::<Json>(&lines[0]).unwrap()["revision"].clone(),
                lines[1..lines.len() - 1].to_vec(),
            )
        });
        assert!(own.0.is_u64() && own == archived, "{}: {own:?}\n{archived:?}", at(*time));
    }
    eprintln!("{} times agree: {}", times.len(), three.expect("verify URL", 0, "can restore"));
}

#[test]
fn empty_machines_wait_for_a_recovery_and_go_back_to_an_earlier_time() {
    let mut one = Archived::founded(1, None);
    one.archive("k", "good");
    let time = jiff::Timestamp::now();
    std::thread::sleep(Duration::from_millis(5));
    let last = one.archive("k", "bad");
    let cluster = one.cluster();
    one.expect(&format!("recover --yes --at {time}"), 3, "the cluster is available");
    one.kill_all();
    one.fleet.wipe(0);
    let http = free_address();
    one.start(0, &["--http", &http]);
    wait_until("the log names the command", || one.fleet.log(0).contains("run `quorate recover`"));
    // The server writes that line, possibly before the node has opened its files.
    wait_until("it is healthy without a cluster", || web::get(&http, "/healthz", "").0 == 200);
    one.expect("write k v --timeout 1s", 5, "");

    one.expect(&format!("recover --yes --at {time}"), 0, &format!("(revisions {last} to {last})"));
    one.expect("read k", 0, "good");
    assert!(one.archive("after", "v") > last);
    // The next disaster needs no choice, and the writes that were given up remain readable.
    one.lose_all();
    one.expect("recover --yes", 0, "2 keys");
    one.expect("read k", 0, "good");
    one.expect(&format!("export - --from URL/{cluster}"), 0, "bad");
    let lost = format!("of {}/{} ", one.url, one.cluster());
    one.archive("last", "v");
    let elsewhere = format!("recover --dry-run --from {} --at {time}", one.url);
    Archived::founded(1, None).expect(&elsewhere, 0, &lost);
}

#[test]
fn no_cluster_is_founded_until_the_archive_answers() {
    let mut s3 = S3::start();
    s3.kill();
    let [mut one, mut trial] = [(); 2].map(|()| Archived::new(1, Some(&s3)));
    one.fleet.runs_init = false;
    one.start_all();
    one.expect("init --timeout 3s", 5, "may have the data of a cluster");
    let serve = ["serve", "--listen", &trial.fleet.addresses[0]];
    trial.fleet.start_command(0, &mut trial.fleet.command(&serve));
    trial.wait_for_finding("cluster_unavailable", "the archive, which may have the data");
    s3.restart();
    trial.fleet.wait_whole(1);
    trial.archive("k", "v");
    wait_until("the other machine sees the data", || {
        stdout(&one.fleet.run(&["status"])).contains("the archive has data")
    });
    one.expect("init", 3, "has the data of a cluster");
}

#[test]
fn the_nodes_of_a_trial_server_wait_while_their_archive_has_data() {
    let mut old = Archived::founded(1, None);
    old.archive("k", "v");
    old.kill_all();
    let mut new = Fleet::new(2);
    new.env = old.fleet.env.clone();
    let [server, node] = [0, 1].map(|at| new.addresses[at].clone());
    new.start_command(0, &mut new.command(&["server", "--listen", &server]));
    new.start_command(1, &mut new.command(&["node", "--listen", &node, "--server", &server]));
    wait_until("the node waits", || new.log(1).contains("the archive has data"));
    assert_eq!(new.run(&["read", "k", "--timeout", "2s"]).status.code(), Some(5));
    new.run_ok(&["recover", "--yes"]);
    assert_eq!(new.run_ok(&["read", "k"]), "v\n");
}

#[test]
fn a_rollback_of_all_disks_stops_the_uploads_until_a_recovery() {
    roll_back(|_| {});
}

#[test]
fn a_rollback_is_detected_after_the_log_has_dropped_the_entries() {
    roll_back(|one| drop(one.expect("purge --yes --wait 20s", 0, "")));
}

/// `meanwhile` runs before the cluster sees its archive again.
fn roll_back(meanwhile: impl Fn(&Archived)) {
    let mut one = Archived::founded(1, None);
    one.archive("early", "v");
    one.kill_all();
    succeeds(Command::new("cp").args(["-a", "data-0", "copy"]).current_dir(one.fleet.dir()));
    one.start_all();
    one.fleet.wait_whole(1);
    one.archive("late", "v");
    let cluster = one.cluster();
    one.kill_all();
    let before = one.objects(&cluster, "segments");
    one.fleet.wipe(0);
    std::fs::rename(one.fleet.dir().join("copy"), one.fleet.data(0)).unwrap();
    // Without the archive, the cluster overtakes it, and uses the ids of its entries again.
    one.start(0, &["--archive", ""]);
    one.fleet.wait_whole(1);
    for _ in 0..5 {
        one.write("stray", "v");
    }
    meanwhile(&one);
    for _ in 0..2 {
        one.kill_all();
        one.start_all();
        one.wait_for_finding("archive_stopped", "rolled back");
    }
    assert_eq!(one.objects(&cluster, "segments"), before);

    one.expect(&format!("recover --yes --force {cluster}"), 2, "each source lacks writes");
    let keep_machine =
        format!("recover --dry-run --force {cluster} --from {}", one.fleet.addresses[0]);
    one.expect(&keep_machine, 0, &format!("LOST: the writes that {}", one.url));
    one.expect(&format!("recover --yes --force {cluster} --from URL"), 0, "LOST");
    one.expect("read late", 0, "v");
    one.archive("after", "v");
}

#[test]
fn disks_from_before_a_recovery_are_reported() {
    let mut one = Archived::founded(1, None);
    one.archive("early", "v");
    one.kill_all();
    std::fs::rename(one.fleet.data(0), one.fleet.dir().join("copy")).unwrap();
    one.start_all();
    one.expect("recover --yes", 0, "recovered");
    one.archive("late", "v");
    one.kill_all();
    one.fleet.wipe(0);
    std::fs::rename(one.fleet.dir().join("copy"), one.fleet.data(0)).unwrap();
    one.start_all();
    one.wait_for_finding("archive_shared", "quorate recover");
}

#[test]
fn a_machine_that_has_joined_after_the_last_snapshot_continues_the_archive() {
    let mut two = Archived::new(2, None);
    two.fleet.start(0, 1, &[]);
    two.fleet.wait_whole(1);
    two.archive("early", "v");
    two.fleet.start(1, 1, &[]);
    two.fleet.wait_whole(2);
    two.archive("late", "v");
    two.kill_all();
    two.fleet.addresses.remove(0);
    two.fleet.wipe(0);
    two.start_all();
    two.expect("recover --yes", 0, "2 keys");
    two.archive("after", "v");
}

#[test]
fn going_back_in_time_undoes_no_revocation_and_names_the_other_changes() {
    let mut one = Archived::new(1, None);
    for line in ["certs init", "certs issue machine", "certs issue --client ann bob"] {
        one.expect(line, 0, "");
    }
    one.fleet.env.push(("QUORATE_TLS", "quorate-certs/machine".to_owned()));
    one.fleet.runs_init = false;
    one.start_all();
    one.expect("init", 0, "founded");
    one.expect("role allow app app/", 0, "");
    for user in ["ann", "bob"] {
        one.expect(&format!("user add {user} --certificate"), 0, "");
        one.expect(&format!("user grant {user} app"), 0, "");
    }
    let before = one.archive("app/k", "v");
    one.expect("read app/k --tls quorate-certs/ann", 0, "v");
    one.expect("certs revoke quorate-certs/ann", 0, "");
    one.expect("user remove bob", 0, "");
    one.archive("later", "v");
    one.lose_all();
    let said = one.expect(&format!("recover --yes --at {before}"), 0, "recovered");
    for user in ["ann", "bob"] {
        one.expect(&format!("read app/k --tls quorate-certs/{user}"), 3, "");
    }
    assert!(said.contains("UNDONE: the later changes to user bob."), "{said}");
}

#[test]
fn a_time_after_the_end_of_the_archive_is_refused_if_a_machine_has_later_writes() {
    let mut one = Archived::new(1, None);
    one.start(0, &["--archive-interval", "1h"]);
    one.fleet.wait_whole(1);
    let cluster = one.cluster();
    wait_until("the first snapshot is stored", || !one.objects(&cluster, "snapshots").is_empty());
    one.write("k", "v");
    let now = jiff::Timestamp::now();
    one.expect(&format!("recover --yes --force {cluster} --at {now}"), 3, "has later writes");
    one.expect(&format!("export - --from URL --at {}", now.as_second()), 2, "a bare number");
}
