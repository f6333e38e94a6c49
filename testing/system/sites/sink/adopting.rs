//! Tests sinks whose cluster was rolled back or restored from a backup, so that its history diverges from the history
//! in the sink's database.

use std::process::Command;

use quorate_harness::{Fleet, stderr};

use super::site::{Site, put};

/// The values of a schema's changes, and the reasons of its gaps.
fn story(site: &Site, schema: &str) -> String {
    site.postgres.query(&format!(
        "SELECT string_agg(what, ', ' ORDER BY history, revision) FROM (
            SELECT history, revision, value_text AS what FROM {schema}.changes
            UNION ALL SELECT history, revision, reason FROM {schema}.gaps
        ) AS everything"
    ))
}

/// Extracts the cluster id that an error message tells the operator to pass to `--adopt-cluster`.
#[track_caller]
pub(super) fn named_cluster(said: &str) -> String {
    let (_, rest) = said.split_once("--adopt-cluster ").unwrap_or_else(|| panic!("{said}"));
    rest.chars().take_while(char::is_ascii_hexdigit).collect()
}

#[test]
fn a_sink_stops_at_a_cluster_that_was_rolled_back_until_it_is_adopted() {
    let mut site = Site::start();
    let data = site.fleet.dir().join("data-0");
    let copy = site.fleet.dir().join("copy");
    let running = site.schema("running");
    let [away, unaware, mixed] = ["away", "unaware", "mixed"].map(|it| site.schema(it));
    let write = |fleet: &Fleet, value: &str| {
        fleet.run_ok(&["write", "sensors/a", value, "--timeout", "60s"]);
    };
    write(&site.fleet, "kept");
    [&unaware, &mixed].into_iter().for_each(|url| site.catch_up(url, &[]));
    site.fleet.kill(0);
    assert!(Command::new("cp").arg("-a").args([&data, &copy]).status().unwrap().success());
    site.fleet.start(0, 1, &[]);
    write(&site.fleet, "lost");
    site.catch_up(&away, &[]);
    let mut sink = site.spawn(&running, &[]);
    sink.wait_for_log("caught up");

    site.fleet.kill(0);
    site.fleet.wipe(0);
    std::fs::rename(copy, data).unwrap();
    site.fleet.start(0, 1, &[]);
    // The cluster's revision advances beyond the positions of both databases.
    let values = ["1", "2", "3", "4", "5", "6", "7", "8"];
    values.iter().for_each(|value| write(&site.fleet, value));
    assert_eq!(sink.wait(), 2);
    assert!(sink.log().contains("rolled back to an older state"));
    assert_eq!(story(&site, "running"), "kept, lost");

    let mut sink = site.spawn(&away, &[]);
    assert_eq!(sink.wait(), 2);
    assert!(sink.log().contains("differ from those of the cluster"));
    let adopt = ["--adopt-cluster", &named_cluster(&sink.log())];
    // In the second run, the sink has nothing to adopt.
    for _ in 0..2 {
        site.catch_up(&away, &adopt);
        let expected = format!("kept, lost, new history, kept, {}", values.join(", "));
        assert_eq!(story(&site, "away"), expected);
    }

    // These databases were stopped before the copy was made, so only a sibling can tell them of the rollback.
    site.catch_up(&unaware, &["--fill-from", &away]);
    assert_eq!(story(&site, "unaware"), story(&site, "away"));
    site.catch_up(&mixed, &[]);
    let mut sink = site.spawn(&mixed, &["--fill-from", &away]);
    assert_eq!(sink.wait(), 2);
    assert!(sink.log().contains("A site has missed an adoption"), "{}", sink.log());
}

#[test]
fn a_database_adopts_a_recovered_cluster_by_itself_and_its_siblings_follow() {
    let site = Site::start();
    let [first, late, new] = ["first", "late", "added"].map(|it| site.schema(it));
    site.apply([put("a", "saved")]);
    site.catch_up(&late, &[]);
    let backup = site.fleet.dir().join("all.jsonl");
    site.fleet.run_ok(&["backup", backup.to_str().unwrap()]);
    site.apply([put("b", "unsaved")]);
    site.catch_up(&first, &[]);

    let restored = Fleet::founded(1);
    restored.run_ok(&["recover", "--yes", "--from", backup.to_str().unwrap()]);
    let run = |url: &str, more: &[&str], code| {
        let mut sink = site.sink(url, &["--once", "--server", &restored.addresses[0]]);
        let output = sink.args(more).output().unwrap();
        assert_eq!(output.status.code(), Some(code), "{}", stderr(&output));
        stderr(&output)
    };
    run(&first, &[], 0);
    run(&late, &["--fill-from", &first], 0);
    run(&new, &["--fill-from", &first], 0);
    restored.run_ok(&["write", "sensors/c", "after"]);
    for (url, schema) in [(&first, "first"), (&late, "late"), (&new, "added")] {
        run(url, &[], 0);
        assert_eq!(story(&site, schema), "saved, unsaved, new history, after", "{schema}");
        let keys = format!("SELECT value_text FROM {schema}.current ORDER BY key");
        assert_eq!(site.postgres.query(&keys), "saved\nafter");
    }
}

#[test]
fn a_database_that_has_missed_one_of_two_restores_is_filled_from_its_sibling() {
    let site = Site::start();
    let [first, late] = ["first", "late"].map(|it| site.schema(it));
    site.apply([put("a", "old")]);
    [&first, &late].into_iter().for_each(|url| site.catch_up(url, &[]));
    let adopt = |url: &str, fleet: &Fleet, sibling: &str| {
        let run = |more: &[&str]| {
            let mut sink = site.sink(url, &["--once", "--server", &fleet.addresses[0]]);
            sink.args(["--fill-from", sibling]).args(more).output().unwrap()
        };
        let output = run(&["--adopt-cluster", &named_cluster(&stderr(&run(&[])))]);
        assert!(output.status.success(), "{}", stderr(&output));
    };
    let [second, third] = ["second", "third"].map(|value| {
        let fleet = Fleet::founded(1);
        fleet.run_ok(&["write", "sensors/a", value]);
        fleet
    });
    adopt(&first, &second, &late);
    adopt(&first, &third, &late);
    adopt(&late, &third, &first);
    assert_eq!(story(&site, "late"), "old, new history, second, new history, third");
}
