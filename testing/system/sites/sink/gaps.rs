//! Cursors, gaps, siblings, and `--keep`.

use quorate_client::router::command::{Delete, Operation, Range};
use quorate_harness::{free_address, stderr, stdout, wait_until};

use super::site::{Site, key, put, reading};

/// All rows of a schema that the sites must agree on.
fn rows(site: &Site, schema: &str) -> String {
    site.postgres.query(&format!(
        "SELECT * FROM {schema}.changes ORDER BY history, revision, ordinal;
        SELECT * FROM {schema}.current ORDER BY key"
    ))
}

fn gaps(site: &Site, schema: &str) -> String {
    site.postgres.query(&format!("SELECT reason FROM {schema}.gaps ORDER BY history, revision"))
}

#[test]
fn a_gap_is_filled_from_a_sibling_or_recorded_with_the_current_keys() {
    let site = Site::start();
    let [whole, filled, alone, new] = ["whole", "filled", "alone", "new"].map(|it| site.schema(it));
    site.apply([put("stays", "1"), put("goes", "1")]);
    for url in [&filled, &alone] {
        site.catch_up(url, &[]);
    }
    let away = site.cursors();
    assert_eq!(away.len(), 2, "each database has a cursor of its own");
    site.apply([Operation::Delete(Delete::of(Range::Key(key("goes")))), reading("r", 1, "missed")]);
    let missed = site.apply([put("comes", b"\xff".to_vec())]);
    for cursor in away {
        site.fleet.run_ok(&["cursor", "remove", cursor["cursor"].as_str().unwrap(), "--force"]);
    }
    site.catch_up(&whole, &[]);
    // The cursor of the sink `whole` keeps this change in the history.
    site.apply([reading("r", 2, "kept")]);
    site.drop_history(missed);

    // The gap, the position and the table `current` are written in one transaction.
    site.postgres.query("ALTER TABLE alone.current ADD CONSTRAINT broken CHECK (false) NOT VALID");
    let state = || (rows(&site, "alone"), site.postgres.query("SELECT * FROM alone.sink"));
    let before = state();
    let mut sink = site.spawn(&alone, &[]);
    sink.wait_for_log("broken");
    assert_eq!((state(), gaps(&site, "alone")), (before, String::new()));
    site.postgres.query("ALTER TABLE alone.current DROP CONSTRAINT broken");
    sink.wait_for_log("caught up");
    assert_eq!((gaps(&site, "alone").as_str(), sink.metric("gaps")), ("lost", Some(1)));
    let current =
        |schema| site.postgres.query(&format!("SELECT * FROM {schema}.current ORDER BY key"));
    assert_eq!(current("alone"), current("whole"));
    assert_eq!(site.postgres.query("SELECT value_text FROM alone.readings"), "kept");
    assert_eq!(sink.terminate(), 0);
    site.catch_up(&whole, &[]);
    assert_eq!(gaps(&site, "whole"), "");

    // An unreachable sibling does not stop the sink. The gap is filled later, when another sibling is available.
    let absent = format!("postgres://postgres@{}/postgres", free_address());
    site.catch_up(&filled, &["--fill-from", &alone, "--fill-from", &absent]);
    assert_eq!(gaps(&site, "filled"), "lost");
    let siblings = [&absent, &alone, &whole, &filled].map(|url| ["--fill-from", url]).concat();
    site.catch_up(&filled, &siblings);
    assert_eq!(
        (rows(&site, "filled"), gaps(&site, "filled")),
        (rows(&site, "whole"), String::new())
    );

    // A new database that is filled from a sibling inherits the sibling's gaps.
    site.catch_up(&new, &["--fill-from", &alone]);
    assert_eq!((rows(&site, "new"), gaps(&site, "new")), (rows(&site, "alone"), "lost".to_owned()));
    deleted_changes_are_a_gap_for_siblings(&site, &whole);
}

fn deleted_changes_are_a_gap_for_siblings(site: &Site, whole: &str) {
    // The sink compares its last change with the cluster's, so leave the time of the last change unmodified.
    site.apply([reading("r", 3, "last")]);
    site.catch_up(whole, &[]);
    site.postgres.query(
        "UPDATE whole.changes SET time = time - interval '91 days' WHERE coalesce(value_text, '') NOT IN ('kept', 'last');
        UPDATE whole.changes SET time = time - interval '89 days' WHERE value_text = 'kept';
        UPDATE whole.changes SET time = now() + interval '9 years' WHERE revision = (SELECT min(revision) FROM whole.changes)",
    );
    site.catch_up(whole, &["--keep", "90d"]);
    assert_eq!(
        site.postgres.query("SELECT value_text FROM whole.changes ORDER BY revision"),
        "kept\nlast"
    );
    assert_eq!(site.postgres.query("SELECT count(*) FROM whole.current"), "2");
    assert_eq!(gaps(site, "whole"), "keep");
    site.catch_up(&site.schema("late"), &["--fill-from", whole]);
    let late = site.postgres.query("SELECT value_text FROM late.changes ORDER BY revision");
    assert_eq!((late.as_str(), gaps(site, "late").as_str()), ("kept\nlast", "start"));
}

/// Writes a value that only the database `present` receives before the cluster drops it.
fn write_and_drop(site: &Site, value: &str, present: &str) {
    let revision = site.apply([put(value, value)]);
    site.catch_up(present, &[]);
    let kept = site.postgres.try_query_at(present, "SELECT cursor FROM sink").unwrap();
    for cursor in site.cursors().iter().filter(|it| it["cursor"] != kept) {
        site.fleet.run_ok(&["cursor", "remove", cursor["cursor"].as_str().unwrap(), "--force"]);
    }
    site.drop_history(revision);
}

#[test]
fn a_gap_is_filled_from_all_siblings_even_if_each_has_only_a_part() {
    let site = Site::start();
    let [first, second, away] = ["first", "second", "away"].map(|it| site.schema(it));
    [&first, &second, &away].into_iter().for_each(|url| site.catch_up(url, &[]));
    write_and_drop(&site, "1", &first);
    site.catch_up(&second, &[]);
    write_and_drop(&site, "2", &second);
    site.catch_up(&first, &[]);
    let values = |schema: &str| {
        format!("SELECT string_agg(value_text, ' ' ORDER BY revision) FROM {schema}.changes")
    };
    assert_eq!(["first", "second"].map(|it| site.postgres.query(&values(it))), ["1", "2"]);
    let siblings = [&first, &second, &away].map(|url| ["--fill-from", url]).concat();
    site.catch_up(&away, &siblings);
    assert_eq!(site.postgres.query(&values("away")), "1 2");
    assert_eq!(gaps(&site, "away"), "");
}

#[test]
fn a_running_sink_reports_an_unusable_sibling_and_fills_an_old_gap_when_it_returns() {
    let site = Site::start();
    let [whole, away] = ["whole", "away"].map(|it| site.schema(it));
    [&whole, &away].into_iter().for_each(|url| site.catch_up(url, &[]));
    write_and_drop(&site, "1", &whole);
    site.catch_up(&away, &[]);
    site.postgres.query("ALTER SCHEMA whole RENAME TO hidden");
    let sink = site.spawn(&away, &["--fill-from", &whole]);
    sink.wait_for_log("no sink tables");
    assert_eq!(sink.metric("gaps"), Some(1));
    site.postgres.query("ALTER SCHEMA hidden RENAME TO whole");
    wait_until("the gap is filled", || sink.metric("gaps") == Some(0));
    assert_eq!(rows(&site, "away"), rows(&site, "whole"));
}

#[test]
fn a_copy_of_a_database_is_filled_from_its_original_and_warns_of_the_shared_cursor() {
    let site = Site::start();
    let [original, copy] = ["original", "copied"].map(|it| site.schema(it));
    [&original, &copy].into_iter().for_each(|url| site.catch_up(url, &[]));
    site.postgres.query("UPDATE copied.sink SET cursor = (SELECT cursor FROM original.sink)");
    write_and_drop(&site, "1", &original);
    let run = |sibling: &str| {
        stderr(&site.sink(&copy, &["--once", "--fill-from", sibling]).output().unwrap())
    };
    let said = run(&original);
    assert_eq!(
        (rows(&site, "copied"), gaps(&site, "copied")),
        (rows(&site, "original"), String::new())
    );
    assert!(said.contains("it has the same cursor"), "{said}");
    assert!(!run(&copy).contains("problem with"));
}

#[test]
fn a_new_history_is_a_gap_and_its_rows_name_it() {
    let mut site = Site::start();
    let sink = site.spawn(&site.postgres.url(), &[]);
    site.apply([put("a", "old")]);
    site.wait_for("SELECT count(*) FROM changes", "1");

    site.fleet.kill(0);
    std::fs::remove_dir_all(site.fleet.dir().join("data-0/server")).unwrap();
    site.fleet.start(0, 1, &[]);
    wait_until("it needs a recovery", || {
        stdout(&site.fleet.run(&["status"])).contains("quorate recover")
    });
    site.fleet.run_ok(&["recover", "--yes"]);
    site.fleet.wait_whole(1);
    site.fleet.run_ok(&["write", "sensors/b", "new"]);

    let sql =
        "SELECT history - min(history) OVER (), value_text FROM changes ORDER BY history, revision";
    site.wait_for(sql, "0|old\n1|new");
    assert_eq!(gaps(&site, "public"), "new history");
    assert_eq!(site.postgres.query("SELECT count(*) FROM current"), "2");
    assert_eq!(sink.metric("gaps"), Some(1));
}
