//! Checks the table in `.ci/parts`, which chooses the parts of `.ci/long` for a change.

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;

use regex::Regex;

use quorate_tidy::root;

fn parts(args: &[&str]) -> BTreeSet<String> {
    let output = Command::new(root().join(".ci/parts")).args(args).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap().lines().map(str::to_owned).collect()
}

/// Returns the words in the first group of each match of `pattern` in a file.
fn words(file: &str, pattern: &str) -> BTreeSet<String> {
    let text = fs::read_to_string(root().join(file)).unwrap();
    let pattern = Regex::new(pattern).unwrap();
    let groups = pattern.captures_iter(&text).map(|it| it.get(1).unwrap().as_str());
    groups.flat_map(str::split_whitespace).map(str::to_owned).collect()
}

#[test]
fn a_change_of_the_coordinator_needs_the_simulations_and_no_deployment() {
    let needed = parts(&["coordinator/src/round.rs", "CHANGELOG.md"]);
    assert_eq!(Vec::from_iter(needed), ["gray", "mutants", "network", "seeds", "seeds-shards"]);
}

#[test]
fn a_change_of_a_document_needs_nothing() {
    assert_eq!(parts(&["README.md", "docs/guides/mqtt.md"]), BTreeSet::new());
}

#[test]
fn a_path_that_the_table_lacks_needs_everything() {
    assert_eq!(parts(&["new/src/lib.rs"]), parts(&["--all"]));
    assert_eq!(parts(&["Cargo.lock"]), parts(&["--all"]));
}

#[test]
fn the_table_names_only_parts_and_paths_that_exist() {
    let all = parts(&["--all"]);
    assert!(all.is_subset(&words(".ci/long", r"(?m)^([\w-]+)\(\) \{")));
    let mut named = words(".ci/parts", r#"\) echo "?([^";]*)"? ;;"#);
    named.extend(words(".ci/parts", r#"(?m)^\w+="([\w\s-]*)""#));
    named.retain(|part| !part.starts_with('$'));
    assert_eq!(named, all);
    for pattern in words(".ci/parts", r"(?m)^    ([^ ][^)\n]*)\) (?:echo .*)?;;$") {
        let is_path = pattern != "|" && !pattern.starts_with('*');
        assert!(!is_path || root().join(pattern.trim_end_matches('*')).exists(), "{pattern}");
    }
}

#[test]
fn the_nightly_workflow_runs_every_part() {
    let nightly = words(".github/workflows/nightly.yaml", r"(?m)^ {10}- ([\w -]+)$");
    assert_eq!(nightly, parts(&["--all"]));
}
