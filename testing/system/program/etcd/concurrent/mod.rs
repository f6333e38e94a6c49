//! Runs concurrent clients against three machines, while the machines are killed and paused in turn.
//!
//! Writers, readers, watchers and a compactor record what they see. Afterwards, the state at each revision is derived
//! from the writes alone, and every event, progress notification and read is compared with it. The same clients also
//! run against etcd. This shows that the checks require only what etcd provides, apart from the exceptions in
//! [`ETCD_FAILS`].
//!
//! `QUORATE_FAULTS` sets the number of faults, and so the length of a run. `QUORATE_SEED` decides what each client asks
//! for, but not how the clients interleave.
//!
//! * `history`: the history that the clients record.
//! * `truth`: the state at each revision; `check`: the comparison; `doctored`: tests that each check can fail.
//! * `cluster`: the processes; `run`: the clients' shared state; `clients` and `watcher`: the clients.

mod history;
mod truth;
mod check;
mod doctored;
mod cluster;
mod run;
mod clients;
mod watcher;

use std::collections::BTreeMap;
use std::rc::Rc;

use futures::future::try_join_all;
use quorate_protocol::seeded::SeededRng;
use rustix::process::Signal;
use tokio::task::{LocalSet, spawn_local};

use cluster::{Cluster, MACHINES};
use history::{Fault, History, Seen};
use run::{Run, in_time, pause};

/// The checks that etcd 3.4 does not pass.
const ETCD_FAILS: &[Fault] = &[
    // etcd responds to a progress request immediately, regardless of which events its watches have sent.
    Fault::NoticeBehind,
    Fault::NoticeAhead,
    // If a compaction removes revisions that a watch has not delivered yet, the watch can continue without some events
    // or previous values.
    Fault::CompactedEvent,
    Fault::CompactedPrevious,
    // etcd does not guarantee that serializable reads are monotonic across a restart.
    Fault::BackAfterRestart,
];

#[tokio::test]
async fn watches_and_reads_are_exact_through_kills_and_compactions() {
    test(Cluster::of_quorate(), &[]).await;
}

#[tokio::test]
async fn etcd_passes_the_same_checks_but_for_its_known_faults() {
    test(Cluster::of_etcd(), ETCD_FAILS).await;
}

async fn test(mut cluster: Cluster, tolerated: &[Fault]) {
    let seed = setting("QUORATE_SEED", 1);
    let faults = setting("QUORATE_FAULTS", 4);
    eprintln!("QUORATE_SEED={seed} QUORATE_FAULTS={faults}");
    let run = Rc::new(Run::new(cluster.ports, tolerated));
    LocalSet::new().run_until(drive(&mut cluster, &run, SeededRng::new(seed), faults)).await;
    cluster.stop();
    let history = run.history.take();
    summarize(&history);
    let mut found = BTreeMap::<_, Vec<_>>::new();
    for (fault, detail) in check::check(&history) {
        found.entry(fault).or_default().push(detail);
    }
    for (fault, details) in &found {
        eprintln!("{fault:?}, {} times. The first: {}", details.len(), details[0]);
    }
    let failed: Vec<_> = found.keys().filter(|fault| !tolerated.contains(fault)).collect();
    assert!(failed.is_empty(), "{failed:?} with QUORATE_SEED={seed} QUORATE_FAULTS={faults}");
}

fn setting(name: &str, default: u64) -> u64 {
    let Ok(text) = std::env::var(name) else { return default };
    text.parse().unwrap_or_else(|_| panic!("{name} must be a number, not '{text}'"))
}

/// Runs the clients while faults are injected, and then until every watch has seen the last write.
async fn drive(cluster: &mut Cluster, run: &Rc<Run>, mut rng: SeededRng, faults: u64) {
    in_time("there is a leader", clients::leader(run)).await;
    let mut fork = || SeededRng::new(rng.next_u64());
    let mut clients = vec![spawn_local(clients::compact(run.clone(), fork()))];
    let mut watchers = Vec::new();
    for machine in 0..MACHINES {
        clients.push(spawn_local(clients::read(run.clone(), machine, fork())));
        for is_slow in [false, true] {
            clients.push(spawn_local(clients::write(run.clone(), machine, fork())));
            watchers.push(spawn_local(watcher::watch(run.clone(), machine, is_slow, fork())));
        }
    }
    for round in 0..faults {
        in_time("writes continue", run.more_writes(100)).await;
        if round.is_multiple_of(4) {
            in_time("a flood is written", clients::flood(run, &mut rng)).await;
        }
        fault(cluster, run, round, &mut rng).await;
    }
    in_time("writes continue", run.more_writes(100)).await;
    run.is_ending.set(true);
    in_time("the clients end", try_join_all(clients)).await.unwrap();
    in_time("the last writes are made", clients::write_last(run)).await;
    in_time("all watches see the last writes", try_join_all(watchers)).await.unwrap();
    in_time("the history can be read", clients::read_last_gaps(run)).await;
}

/// Kills or pauses the leader or another machine for a while. Occasionally the fault affects a majority of the
/// machines.
async fn fault(cluster: &mut Cluster, run: &Run, round: u64, rng: &mut SeededRng) {
    let leader = in_time("there is a leader", clients::leader(run)).await;
    let first = if round.is_multiple_of(2) { leader } else { leader + 1 + rng.below(2) as usize };
    let count = *rng.pick(&[1, 1, 1, 1, 2, MACHINES]).unwrap();
    let victims: Vec<_> = (first..first + count).map(|machine| machine % MACHINES).collect();
    let kills = round % 4 < 2;
    for &machine in &victims {
        if kills {
            cluster.kill(machine);
            run.note_kill(machine);
        } else {
            cluster.signal(machine, Signal::STOP);
        }
    }
    pause(rng, 300..2_000).await;
    for &machine in &victims {
        if kills {
            cluster.start(machine);
        } else {
            cluster.signal(machine, Signal::CONT);
        }
    }
}

/// Prints the amount of recorded data, and fails if there is nothing to check.
fn summarize(history: &History) {
    let mut counts = BTreeMap::from([
        ("acknowledged writes", history.acknowledged.len()),
        ("unknown outcomes", history.unknown.len()),
        ("reads", history.reads.len()),
        ("watches", history.watches.len()),
    ]);
    for seen in history.watches.iter().flat_map(|watch| &watch.seen) {
        let (what, count) = match seen {
            Seen::Resumed(_) => ("resumptions", 1),
            Seen::Events(events) => ("events", events.len()),
            Seen::Notice(_) => ("notices", 1),
            Seen::Compacted(_) => ("compacted watches", 1),
            Seen::Compaction(_) => continue,
        };
        *counts.entry(what).or_default() += count;
    }
    eprintln!("{counts:?}");
    for what in ["reads", "events", "notices", "resumptions"] {
        assert!(counts.get(what).is_some_and(|count| *count > 0), "there were no {what}");
    }
}
