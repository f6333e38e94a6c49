//! A sink while its database fails, and two sinks at once.

use quorate_harness::postgres::give_away;
use quorate_harness::{SmallDisk, wait_until};

use super::site::{Site, put, reading};
use crate::sites::observers::signal;

const COUNT: &str = "SELECT count(*) FROM changes";

#[test]
fn a_sink_waits_with_one_line_and_goes_on_from_the_databases_position() {
    let mut site = Site::start();
    let sink = site.spawn(&site.postgres.url(), &[]);
    let first = site.apply([put("a", "1")]);
    site.apply([put("a", "2")]);
    site.wait_for(COUNT, "2");

    site.postgres.kill();
    site.apply([put("a", "3")]);
    sink.wait_for_retries();
    assert_eq!(sink.metric("up"), Some(0));
    assert!(sink.get("/readyz").contains(" 503 "));
    site.postgres.restart();
    site.wait_for(COUNT, "3");
    sink.wait_for_log("resumed");
    assert_eq!(sink.log().matches("waiting for the database").count(), 1);
    assert!(sink.get("/readyz").contains(" 200 "));

    // Move the database back, as a restore from a backup would.
    site.postgres.query(&format!(
        "UPDATE sink SET revision = {first}; DELETE FROM changes WHERE revision > {first}"
    ));
    site.apply([put("a", "4")]);
    site.wait_for("SELECT string_agg(value_text, ' ' ORDER BY revision) FROM changes", "1 2 3 4");
}

#[test]
fn a_sink_leaves_a_backend_that_hangs() {
    let site = Site::start();
    let url = format!("{}?options=-csearch_path%3Dmissing", site.postgres.url());
    let mut refused = site.spawn(&url, &[]);
    assert_eq!(refused.wait(), 3);
    assert!(refused.log().contains("CREATE SCHEMA NAME AUTHORIZATION"));

    let sink = site.spawn(&site.postgres.url(), &["--database-timeout", "1s"]);
    sink.wait_for_log("caught up");
    let sql = "SELECT pid FROM pg_stat_activity WHERE application_name = 'quorate sink'
        ORDER BY backend_start DESC LIMIT 1";
    let backend = site.postgres.query(sql).parse().unwrap();
    signal(backend, "STOP");
    site.apply([put("a", "1")]);
    sink.wait_for_log("waiting for the database: no response within 1s");
    signal(backend, "CONT");
    site.wait_for(COUNT, "1");
}

#[test]
fn two_sinks_on_one_database_write_each_change_once() {
    let site = Site::start();
    let url = site.postgres.url();
    let mut sinks = [site.spawn(&url, &[]), site.spawn(&url, &[])];
    sinks.iter().for_each(|sink| sink.wait_for_log("caught up"));
    for n in 1..=100 {
        site.apply([reading("r", n, "v"), put("last", n.to_string())]);
        if n == 50 {
            wait_until("they meet", || {
                sinks.iter().any(|sink| sink.log().contains("another sink"))
            });
            assert!(sinks.iter().all(|sink| sink.metric("errors_total") == Some(0)));
            sinks[0] = site.spawn(&url, &[]);
        }
    }
    site.wait_for("SELECT value_text FROM current", "100");
    assert_eq!(site.postgres.query(COUNT), "200");
    assert_eq!(site.cursors().len(), 1);
}

#[test]
fn a_missing_right_or_a_full_disk_is_named_and_nothing_is_skipped() {
    let disk = SmallDisk::mount(1);
    let site = Site::start();
    site.postgres.query("CREATE ROLE sink LOGIN; REVOKE CREATE ON SCHEMA public FROM PUBLIC");
    let url = site.postgres.url_of("sink", "postgres");
    let mut refused = site.spawn(&url, &[]);
    assert_eq!(refused.wait(), 3);
    assert!(refused.log().contains("must be allowed to create its tables"));

    site.postgres.query("GRANT CREATE ON SCHEMA public TO sink");
    let sink = site.spawn(&url, &[]);
    sink.wait_for_log("caught up");
    site.postgres.query("REVOKE INSERT ON current FROM sink");
    site.apply([put("a", "1")]);
    sink.wait_for_retries();
    assert_eq!(sink.log().matches("permission denied for table current").count(), 1);
    assert_eq!(site.postgres.query(COUNT), "0");
    site.postgres.query("GRANT INSERT ON current TO sink");
    site.wait_for(COUNT, "1");

    give_away(disk.path());
    site.postgres.query(&format!("CREATE TABLESPACE small LOCATION '{}'", disk.path().display()));
    site.postgres.query("ALTER TABLE changes SET TABLESPACE small");
    let mut noise = vec![0; 1_200_000];
    getrandom::fill(&mut noise).unwrap();
    site.apply([put("b", noise)]);
    site.apply([put("c", "3")]);
    sink.wait_for_log("No space left on device; free some space");
    disk.resize(16);
    site.wait_for(
        "SELECT string_agg(length(value)::text, ' ' ORDER BY revision) FROM changes",
        "1 1200000 1",
    );
    assert_eq!(sink.log().matches("No space left").count(), 1);
}
