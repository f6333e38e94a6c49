//! Checks that the simulator is deterministic, and runs a few seeds as part of the ordinary tests.

use quorate_sim::{Subject, count_costs, run_one, run_seeds};

#[test]
fn the_same_seed_gives_the_same_trace_to_the_last_byte() {
    for seed in [3, 17, 44, 1_587, 5_372] {
        let (figures, violation, trace) = run_one(Subject::Cluster, seed, true);
        let again = run_one(Subject::Cluster, seed, true);
        let trace = trace.expect("it was asked for");
        assert!(trace.len() > 10_000, "the trace of seed {seed} is almost empty");
        assert_eq!(Some(&trace), again.2.as_ref(), "two runs of seed {seed} differ");
        assert_eq!((figures, violation), (again.0, again.1));
    }
}

#[test]
fn a_few_seeds_run_without_a_violation() {
    let batch = run_seeds(Subject::Cluster, 1..161, 2, false);
    let failed: Vec<_> = batch.failed.iter().map(|it| (it.seed, &it.violation)).collect();
    assert!(failed.is_empty(), "cargo run --release -p quorate-sim -- --seed SEED: {failed:?}");
    let figures = &batch.figures;
    assert!(figures.acknowledged > 5_000 && figures.reads > 5_000, "{figures}");
    assert!(figures.views > 300 && figures.faults.len() > 20, "{figures}");
    let seen = |event: &str| figures.events.get(event).copied().unwrap_or(0);
    assert!(seen("permissions changed") > 300 && seen("denied when applied") > 10, "{figures}");
    assert!(seen("action of the specification") > 50_000, "{figures}");
    assert!(seen("TTL expired") > 50, "{figures}");
    assert!(seen("refused by a quota") > 10, "{figures}");
    assert!(seen("applied at a gateway's word") > 100, "{figures}");
    assert!(seen("permissions of a writer checked") > 500, "{figures}");
    assert!(seen("permissions of a reader checked") > 500, "{figures}");
    for event in [
        "late copy of a change",
        "copy of a stalled change",
        "repeated after an unknown outcome",
        "token asked for",
        "cancelled",
        "expired",
    ] {
        assert!(seen(event) > 200, "{event}: {figures}");
    }
    for answer in
        ["stale read at", "majority read at", "watch at", "change through", "keepalive through"]
    {
        assert!(seen(&format!("{answer} an observer")) > 100, "{answer}: {figures}");
    }
    assert!(
        seen("age of an observer checked") > 30 && seen("copied by an observer") > 10,
        "{figures}"
    );
    assert!(seen("run with a recovery") >= 70, "{figures}");
    for event in [
        "recovered from the proposed source",
        "recovered from a backup or an observer",
        "recovery not needed",
        "retirement interrupted",
        "founding interrupted",
        "observer retired",
    ] {
        assert!(seen(event) > 2, "{event}: {figures}");
    }
    assert!(seen("setting changed") > 0, "{figures}");
    // Few runs recover without a loss, so some further seeds that do are added.
    let mut lossless = seen("recovered without a loss");
    for seed in [223, 261, 291] {
        let (figures, violation, _) = run_one(Subject::Cluster, seed, false);
        assert_eq!(violation, None, "seed {seed}");
        lossless += figures.events.get("recovered without a loss").copied().unwrap_or(0);
    }
    assert!(lossless > 2, "only {lossless} runs have recovered without a loss");
}

/// Regression test: the only address that the clients were given is taken away, before they have followed a recovery.
#[test]
fn a_majority_is_not_expected_to_serve_clients_that_cannot_find_it() {
    assert_eq!(run_one(Subject::Cluster, 179_943_366_702_516, false).1, None);
}

/// Regression test: two of three members survive, but a view with five members then becomes active.
#[test]
fn a_recovery_that_becomes_necessary_after_a_refusal_succeeds() {
    assert_eq!(run_one(Subject::Cluster, 179_889_725_411_262, false).1, None);
}

/// Regression test: the source of a snapshot transfer restarts, and opens a transfer for another node.
#[test]
fn a_transfer_does_not_continue_with_another_snapshot() {
    assert_eq!(run_one(Subject::Cluster, 179_914_008_516_011, false).1, None);
}

#[test]
fn the_same_mqtt_seed_gives_the_same_trace() {
    for seed in [2, 9] {
        let (_, _, trace) = run_one(Subject::Mqtt, seed, true);
        assert!(trace.as_ref().is_some_and(|it| it.len() > 10_000), "seed {seed} is almost empty");
        assert_eq!(trace, run_one(Subject::Mqtt, seed, true).2, "two runs of seed {seed} differ");
    }
}

/// Regression test: a full store delivered a QoS 2 removal with QoS 1, and its duplicate replaced a later value.
#[test]
fn a_removal_in_a_full_store_keeps_its_qos() {
    assert_eq!(run_one(Subject::Mqtt, 1_798_558_979, false).1, None);
}

#[test]
fn a_few_mqtt_seeds_run_without_a_violation() {
    let batch = run_seeds(Subject::Mqtt, 1..31, 2, false);
    if let Some(failed) = batch.failed.first() {
        panic!("{:?}; replay: {}", failed.violation, Subject::Mqtt.replay(failed.seed));
    }
    let figures = &batch.figures;
    assert!(figures.acknowledged > 1_000 && figures.delivered > 2_000, "{figures}");
    assert!(figures.faults.len() >= 12, "{figures}");
    let seen = |event| figures.events.get(event).copied().unwrap_or(0);
    assert!(seen("session resumed") > 100 && seen("will delivered") > 100, "{figures}");
    assert!(seen("run with a reported loss") > 0, "{figures}");
    assert!(seen("revision cut") > 500 && seen("orphan removed") > 0, "{figures}");
}

#[test]
fn the_same_seed_of_shards_gives_the_same_trace() {
    for seed in [2, 9] {
        let (_, _, trace) = run_one(Subject::Shards, seed, true);
        assert!(trace.as_ref().is_some_and(|it| it.len() > 10_000), "seed {seed} is almost empty");
        assert_eq!(trace, run_one(Subject::Shards, seed, true).2, "two runs of seed {seed} differ");
    }
}

/// Regression test: a watch follows keys back to a former owner, and arrives before them.
#[test]
fn a_watch_waits_for_keys_that_return_to_a_shard() {
    assert_eq!(run_one(Subject::Shards, 179_944_214_306_675, false).1, None);
}

/// Regression test: a deposed coordinator of the first shard answers a resumed shard with a map that lists its predecessor.
#[test]
fn a_stale_map_does_not_suspend_a_resumed_shard() {
    assert_eq!(run_one(Subject::Shards, 179_956_705_405_945, false).1, None);
}

#[test]
fn a_few_seeds_of_shards_run_without_a_violation() {
    let batch = run_seeds(Subject::Shards, 1..101, 2, false);
    if let Some(failed) = batch.failed.first() {
        panic!("{:?}; replay: {}", failed.violation, Subject::Shards.replay(failed.seed));
    }
    let figures = &batch.figures;
    assert!(figures.acknowledged > 1_000 && figures.reads > 500, "{figures}");
    for fault in
        ["majority and registry lost", "majority lost", "all nodes lost", "shard gone", "restore"]
    {
        assert!(figures.faults.get(fault).is_some_and(|count| *count > 2), "{fault}: {figures}");
    }
    let seen = |event| figures.events.get(event).copied().unwrap_or(0);
    for event in ["shard.commit", "shard.take", "change watched", "locked", "moved"] {
        assert!(seen(event) > 300, "{event}: {figures}");
    }
    for event in [
        "shard.resolve",
        "lease moved",
        "shard removed",
        "shard resumed",
        "successor admitted",
        "resumed without an older copy",
        "denied",
        "refused by a quota",
    ] {
        assert!(seen(event) > 2, "{event}: {figures}");
    }
    // A move that waits for a lock must not fill the log.
    assert!(seen("locked") < 5 * figures.operations, "{figures}");
}

#[test]
fn a_change_in_one_shard_or_two_costs_the_same_with_more_shards() {
    let messages = |shards| {
        let costs = count_costs(shards, 1).unwrap();
        let of = |name| costs.iter().find(|(work, _)| *work == name).unwrap().1.messages;
        ["write a key", "write to two shards", "write to all shards"].map(of)
    };
    assert_eq!(messages(3), [2, 10, 14]);
    assert_eq!(messages(12), [2, 10, 50]);
}

#[test]
fn the_same_seed_of_a_ledger_gives_the_same_trace() {
    let (_, _, trace) = run_one(Subject::Ledger, 3, true);
    assert!(trace.as_ref().is_some_and(|it| it.len() > 10_000), "the seed is almost empty");
    assert_eq!(trace, run_one(Subject::Ledger, 3, true).2);
}

#[test]
fn a_few_seeds_of_a_ledger_run_without_a_violation() {
    let batch = run_seeds(Subject::Ledger, 1..201, 2, false);
    if let Some(failed) = batch.failed.first() {
        panic!("{:?}; replay: {}", failed.violation, Subject::Ledger.replay(failed.seed));
    }
    let figures = &batch.figures;
    assert!(figures.acknowledged > 1_000 && figures.reads > 1_000, "{figures}");
    let misled = "audit beside a misled machine";
    for event in
        ["evidence", "false answer noticed", "fork named", "read ordered", "replacement", misled]
    {
        assert!(figures.events.contains_key(event), "{event}: {figures}");
    }
}

#[test]
fn no_spool_deletes_a_line_before_a_database_has_it() {
    let batch = run_seeds(Subject::Sites, 1..201, 2, false);
    if let Some(failed) = batch.failed.first() {
        panic!("{:?}; replay: {}", failed.violation, Subject::Sites.replay(failed.seed));
    }
    let figures = &batch.figures;
    for event in ["gap", "line published again", "conflict resolved", "new id"] {
        assert!(figures.events.get(event) > Some(&20), "{figures}");
    }
}

#[test]
fn an_archive_restores_only_states_that_its_cluster_had() {
    let batch = run_seeds(Subject::Archive, 1..201, 2, false);
    if let Some(failed) = batch.failed.first() {
        panic!("{:?}; replay: {}", failed.violation, Subject::Archive.replay(failed.seed));
    }
    let figures = &batch.figures;
    for event in
        ["restored", "not restorable", "gap", "damage found", "deletion", "uploads stopped"]
    {
        assert!(figures.events.get(event) > Some(&20), "{figures}");
    }
}
