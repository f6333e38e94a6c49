//! Follows `docs/guides/sites.md`.

use quorate_harness::{assert_frozen_metrics, free_address, quorate, stderr, wait_until};

use super::site::{Running, Site, put, reading};
use crate::sites::device::Device;

const PAGE: &str = include_str!("../../../../docs/guides/sites.md");

/// 2026-03-01 12:00 UTC.
const NOON: u64 = 1_772_366_400;

fn blocks(language: &str) -> Vec<&'static str> {
    let all = PAGE.split("```").skip(1).step_by(2);
    all.filter_map(|block| block.strip_prefix(language)?.strip_prefix('\n'))
        .map(str::trim)
        .collect()
}

#[test]
fn the_commands_and_the_sql_of_the_page_work() {
    let site = Site::start();
    let sql = blocks("sql");
    let [database, reader, queries @ ..] = &sql[..] else { panic!("the page has its SQL") };
    database.lines().for_each(|statement| drop(site.postgres.query(statement)));
    let url = |user| site.postgres.url_of(user, "history");
    site.postgres.try_query_at(&url("postgres"), reader).unwrap();
    let table = [(3_600, "30"), (1_200, "21"), (0, "20"), (1_200, "99"), (2_400, "\"broken\"")];
    for (seconds, celsius) in table {
        site.apply([reading(
            "boiler/water",
            NOON + seconds,
            &format!("{{\"celsius\": {celsius}}}"),
        )]);
    }
    site.apply([put("boiler/limit", "80")]);

    let run_as = |user: &str, args: &[&str]| {
        let mut command = site.fleet.command(args);
        command.envs([
            ("QUORATE_PASSWORD", "a long secret"),
            ("QUORATE_NEW_PASSWORD", "a long secret"),
        ]);
        let output =
            command.args(["--user", user].iter().filter(|_| !user.is_empty())).output().unwrap();
        assert!(output.status.success(), "{args:?}: {}", stderr(&output));
        stderr(&output)
    };
    run_as("", &["user", "add", "root"]);
    let users =
        blocks("sh").into_iter().find(|block| block.starts_with("quorate user add sink")).unwrap();
    for line in users.lines() {
        run_as("root", &line.replace('\'', "").split_whitespace().skip(1).collect::<Vec<_>>());
    }
    run_as("root", &["write", "sensors/boiler/limit", "90"]);
    let sink = ["sink", "postgres", &url("sink"), "--prefix", "sensors/", "--once"];
    let mut spool = site.fleet.command(&["spool", "sensors/boiler/air", "--dir", "air"]);
    spool.args(["--user", "boiler"]).env("QUORATE_PASSWORD", "a long secret");
    let mut device = Device::spawn(&site.fleet, "air", spool);
    device.write("18\n");
    wait_until("the line is confirmed", || {
        run_as("sink", &sink);
        device.status()["read"] == 1 && device.status()["waiting"] == 0
    });
    run_as("root", &["user", "grant", "boiler", "sink"]);
    let mut other = site.fleet.command(&sink);
    other.args(["--user", "boiler"]).env("QUORATE_PASSWORD", "a long secret");
    let said = stderr(&other.output().unwrap());
    assert!(said.contains("of another user; start the sink as the same user as before"), "{said}");

    let read = |sql: &str| site.postgres.try_query_at(&url("reader"), sql);
    let expected = [
        "2026-03-01 12:20:00+00|{\"celsius\": 21}",
        "2026-03-01 12:00:00+00|20\n2026-03-01 12:20:00+00|21\n2026-03-01 12:40:00+00|\"broken\"",
        "2026-03-01 12:00:00+00|20.50\n2026-03-01 13:00:00+00|30.00",
        "put|90|root",
    ];
    assert_eq!(queries.iter().map(|sql| read(sql).unwrap()).collect::<Vec<_>>(), expected);
    assert!(read("DELETE FROM changes").unwrap_err().contains("permission denied"));
}

#[test]
fn the_page_and_the_alerts_name_metrics_that_exist() {
    let dir = tempfile::tempdir().unwrap();
    let nowhere = free_address();
    let args = [
        "sink",
        "postgres",
        &format!("postgres://sink@{nowhere}"),
        "--prefix=",
        "--server",
        &nowhere,
    ];
    let sink = Running::start(quorate(dir.path(), &args), dir.path());
    sink.wait_for_log("waiting for the database");
    let metrics = sink.get("/metrics");
    assert_frozen_metrics(&metrics, "sink");
    for file in [PAGE, include_str!("../../../../deploy/prometheus/sink-alerts.yaml")] {
        let words = file.split(|it: char| !it.is_ascii_alphanumeric() && it != '_');
        for name in words.filter(|word| word.starts_with("quorate_sink_")) {
            assert!(metrics.contains(&format!("# TYPE {name} ")), "{name}");
        }
    }
}
