//! Checks a response of `/metrics` against the frozen list of metrics, and against the reference page.

use std::collections::BTreeMap;
use std::fs::{self, File};

const REFERENCE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/metrics.md");

/// The reference page's table starts after this line.
const TABLE_RULE: &str = "| --- | --- | --- | --- |\n";

/// Asserts that the reference page describes every metric in `text`. With `UPDATE_GOLDENFILES`, updates the page instead.
///
/// No process exports all metrics, so each test contributes the ones that it sees.
fn assert_documented(text: &str) {
    let lock = File::open(REFERENCE).unwrap();
    lock.lock().unwrap();
    let page = fs::read_to_string(REFERENCE).unwrap();
    let (head, table) = page.split_once(TABLE_RULE).unwrap();
    let mut rows = BTreeMap::new();
    for row in table.lines() {
        rows.insert(row.split('`').nth(1).unwrap(), row.to_owned());
    }
    let is_update = std::env::var_os("UPDATE_GOLDENFILES").is_some();
    for line in text.lines().filter_map(|line| line.strip_prefix("# HELP ")) {
        let (name, help) = line.split_once(' ').unwrap();
        let type_prefix = format!("# TYPE {name} ");
        let kind = text.lines().find_map(|line| line.strip_prefix(&type_prefix)).unwrap();
        let labels = series(text, name, kind).first().map(|line| labels(line).join(", "));
        // A metric with labels may have no series yet. Its row then keeps the labels that it has.
        let known = rows.get(name).map(|row| row.split('|').nth(3).unwrap().trim().to_owned());
        let labels = labels.or(known).unwrap_or_default();
        let row = format!("| `{name}` | {kind} | {labels} | {help} |");
        let old = rows.insert(name, row.clone());
        assert!(is_update || old == Some(row), "run this with UPDATE_GOLDENFILES=1 for {name}");
    }
    if is_update {
        let table: String = rows.into_values().map(|row| row + "\n").collect();
        fs::write(REFERENCE, format!("{head}{TABLE_RULE}{table}")).unwrap();
    }
}

/// Returns one line of `text` for each series of a metric.
fn series<'a>(text: &'a str, name: &str, kind: &str) -> Vec<&'a str> {
    let sample = if kind == "histogram" { format!("{name}_count") } else { name.to_owned() };
    text.lines().filter(|line| line.split([' ', '{']).next() == Some(&sample)).collect()
}

fn labels(series: &str) -> Vec<&str> {
    let pairs = series.split(['{', ',']).skip(1);
    pairs.filter_map(|pair| Some(pair.split_once("=\"")?.0)).collect()
}

/// Asserts that `text` has every frozen metric in `group`, with the same type and labels, and
/// that all of its metrics are documented.
pub fn assert_frozen_metrics(text: &str, group: &str) {
    assert_documented(text);
    let frozen = include_str!("../../system/program/frozen/metrics.txt").lines();
    let frozen = frozen.map(|line| line.split(' ').collect::<Vec<_>>());
    let frozen: Vec<_> = frozen.filter(|words| words[0] == group).collect();
    assert!(!frozen.is_empty(), "there is no group {group}");
    for words in frozen {
        let [_, kind, name, frozen_labels @ ..] = &words[..] else {
            panic!("too short: {words:?}")
        };
        assert!(text.contains(&format!("# TYPE {name} {kind}\n")), "no {kind} {name}:\n{text}");
        let series = series(text, name, kind);
        // A metric with labels may have no series yet.
        assert!(!series.is_empty() || !frozen_labels.is_empty(), "no value of {name}:\n{text}");
        for line in series {
            assert_eq!(labels(line), frozen_labels, "{line}");
        }
    }
}
