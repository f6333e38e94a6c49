//! Tests the rows that a sink writes.

use quorate_client::router::command::{Delete, Operation, Put, Range};
use quorate_harness::{Fleet, free_address, quorate, stderr, wait_until};

use super::site::{Running, Site, key, put, reading};

#[test]
fn a_sink_writes_every_change_and_no_payload_stops_it() {
    let site = Site::start();
    writes_changes_and_current(&site);
    takes_any_payload(&site);
    shows_each_reading_once(&site);
    keeps_a_large_revision_whole(&site);
    goes_on_at_an_observer(&site);
    refuses_another_prefix_or_cluster(&site);
}

fn writes_changes_and_current(site: &Site) {
    let url = site.postgres.url();
    let outside = Operation::Put(Put::of("other".into(), "x".into()));
    site.apply([put("a", "1"), outside, put("b", "two"), put("c", "3")]);
    site.catch_up(&url, &[]);
    let delete = |name| Operation::Delete(Delete::of(Range::Key(key(name))));
    site.apply([delete("a"), put("b", "{\"n\": 2}"), delete("c")]);
    site.apply([put("c", "again"), reading("b", 1, "event")]);
    site.catch_up(&url, &[]);
    let changes = "SELECT ordinal, kind, key_text, value_text, value_json FROM changes
        WHERE time > now() - interval '1 hour' AND cluster = (SELECT cluster FROM sink) ORDER BY revision, ordinal";
    let expected = [
        "0|put|sensors/a|1|1",
        "1|put|sensors/b|two|",
        "2|put|sensors/c|3|3",
        "0|delete|sensors/a||",
        "1|put|sensors/b|{\"n\": 2}|{\"n\": 2}",
        "2|delete|sensors/c||",
        "0|put|sensors/c|again|",
        "1|event|sensors/b|event|",
    ];
    assert_eq!(site.postgres.query(changes), expected.join("\n"));
    let current = site.postgres.query("SELECT key_text, value_text FROM current ORDER BY 1");
    assert_eq!(current, "sensors/b|{\"n\": 2}\nsensors/c|again");
    assert_eq!(site.postgres.query("SELECT count(*) FROM gaps"), "0");
}

fn takes_any_payload(site: &Site) {
    site.fleet.run_ok(&["settings", "set", "key_bytes_max", "65000B"]);
    let nested = |depth: usize| "[".repeat(depth) + &"]".repeat(depth);
    let limit = format!("[{0}.{0}e1000, 0.{0}e-1000]", "9".repeat(490));
    // Each value, and whether it is text and JSON.
    let table = [
        (br#""\u0000""#.to_vec(), "t|f"),
        (br#"{"\ud800": 1}"#.to_vec(), "t|f"),
        (b"1e1000000".to_vec(), "t|f"),
        (b"1e-1000000".to_vec(), "t|f"),
        (nested(200_000).into_bytes(), "t|f"),
        (b"'); DROP TABLE changes; --\n\\.\n".to_vec(), "t|f"),
        (Vec::new(), "t|f"),
        (b"a\0b".to_vec(), "f|f"),
        (b"\xff\xfe\xed\xa0\x80".to_vec(), "f|f"),
        (nested(128).into_bytes(), "t|t"),
        (limit.into_bytes(), "t|t"),
        (br#"{"at": 1e300, "\ud83d\ude00": "\uffff\\u0000"}"#.to_vec(), "t|t"),
        (br#"{"at": 18446744073709551615}"#.to_vec(), "t|t"),
        (br#"{"at": 9.9e16}"#.to_vec(), "t|t"),
    ];
    let revision = site
        .apply(table.iter().zip(0..).map(|((value, _), n)| put(format!("v{n}"), value.clone())));
    // Random, so that PostgreSQL cannot compress it to fit into an index.
    let mut noise = vec![0; 60_000];
    getrandom::fill(&mut noise).unwrap();
    let long: Vec<u8> = noise.iter().map(|byte| b'!' + byte % 90).collect();
    let names = [&long[..], &long[..2_040], b"\xff", b"\0"];
    wait_until("long keys are allowed", || {
        let key = "k".repeat(60_000);
        site.fleet.run(&["write", &key, "v"]).status.success()
    });
    let keys = site.apply(names.iter().flat_map(|name| [put(name, "v"), reading(name, 5, "v")]));
    site.catch_up(&site.postgres.url(), &["--time-field", "at"]);

    let sql = format!(
        "SELECT length(value), value_text IS NOT NULL, value_json IS NOT NULL FROM changes
        WHERE revision = {revision} ORDER BY ordinal"
    );
    let expected: Vec<_> =
        table.iter().map(|(value, form)| format!("{}|{form}", value.len())).collect();
    assert_eq!(site.postgres.query(&sql), expected.join("\n"));
    let sql = format!(
        "SELECT length(key), key_text IS NOT NULL FROM current WHERE revision = {keys} ORDER BY 1"
    );
    assert_eq!(site.postgres.query(&sql), "9|f\n9|f\n2048|t\n60008|f");
}

fn shows_each_reading_once(site: &Site) {
    let first = site.apply([
        reading("r", 30, "third"),
        reading("r", 30, "repeated"),
        reading("s", 30, "other"),
    ]);
    site.apply([reading("r", 10, "first"), reading("r", 30, "repeated"), put("r", "no time")]);
    site.apply([reading("r", 99, r#"{"at": "1970-01-01T00:00:20Z"}"#)]);
    site.apply([
        reading(b"\xfe", 40, "binary"),
        reading(b"\xfd", 40, "other binary"),
        reading(b"\xfe", 40, "repeated"),
    ]);
    site.catch_up(&site.postgres.url(), &["--time-field", "at"]);
    let sql = format!(
        "SELECT extract(epoch FROM device_time)::int, value_text FROM readings WHERE revision >= {first}
        ORDER BY device_time, key"
    );
    let expected = "10|first\n20|{\"at\": \"1970-01-01T00:00:20Z\"}\n30|third\n30|other\n40|other binary\n40|binary";
    assert_eq!(site.postgres.query(&sql), expected);
}

/// Tests a revision so large that it needs several responses from the cluster, and several SQL statements.
fn keeps_a_large_revision_whole(site: &Site) {
    let mut sink = site.spawn(&site.postgres.url(), &[]);
    let name = |n: u32| format!("many/{n:0>60}");
    for part in 0..3 {
        site.apply((part * 3_000..(part + 1) * 3_000).map(|n| put(name(n), "v")));
    }
    let revision = site.apply([Operation::Delete(Delete::of(Range::prefix(&key("many/"))))]);
    site.wait_for(&format!("SELECT revision >= {revision} FROM sink"), "t");
    let sql = format!(
        "SELECT count(*), max(ordinal), count(DISTINCT xmin::text) FROM changes WHERE revision = {revision}"
    );
    assert_eq!(site.postgres.query(&sql), "9000|8999|1");
    assert_eq!(
        site.postgres.query("SELECT count(*) FROM current WHERE key_text LIKE '%many%'"),
        "0"
    );
    assert_eq!(sink.terminate(), 0);
}

fn goes_on_at_an_observer(site: &Site) {
    let address = free_address();
    let args = ["observe", &site.fleet.addresses[0], "--listen", &address];
    let _observer = Running::start(quorate(site.fleet.dir(), &args), site.fleet.dir());
    let revision = site.apply([put("far", "away")]);
    site.catch_up(&site.postgres.url(), &["--server", &address]);
    assert_eq!(site.postgres.query("SELECT count(*) FROM changes WHERE value_text = 'away'"), "1");
    assert_eq!(site.postgres.query("SELECT count(*) FROM gaps"), "0");
    assert!(site.cursors()[0]["revision"].as_u64() >= Some(revision));
}

fn refuses_another_prefix_or_cluster(site: &Site) {
    let url = site.postgres.url();
    let rows = site.postgres.query("SELECT count(*) FROM changes");
    let other = Fleet::founded(1);
    let table = [(&site.fleet, "other", "check --prefix"), (&other, "sensors/", "check --server")];
    for (fleet, prefix, hint) in table {
        let output = fleet.run(&["sink", "postgres", &url, "--once", "--prefix", prefix]);
        assert_eq!(output.status.code(), Some(2), "{}", stderr(&output));
        assert!(stderr(&output).contains(hint), "{}", stderr(&output));
    }
    assert_eq!(site.postgres.query("SELECT count(*) FROM changes"), rows);
}
