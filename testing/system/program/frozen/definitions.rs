//! Compares the source text of serialized types with frozen copies. Postcard has no field names, so two swapped fields
//! can still decode, but to the wrong values. No other test would notice, because in all other tests the same build
//! encodes and decodes the data.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

use quorate_protocol::since::PROTOCOL_VERSION;

use super::{frozen_dir, is_to_freeze};
use quorate_tidy::{root, sources, without_comments};

/// The folders with types that are sent or stored. A type may move between them.
const FOLDERS: &[&str] =
    &["common", "server", "node", "client", "layers", "traces/recorder", "cli-support", "cli"];

const RULE: &str = "A message or a file format has changed. See \"Change a message or a file format\" in CONTRIBUTING.md.";

/// Returns whether an item that determines an encoding starts on this line.
fn begins_definition(line: &str) -> bool {
    let is_derived = line.starts_with("#[derive(") && line.contains("Deserialize");
    let is_by_hand = line.starts_with("impl") && line.contains(" Serialize for ");
    is_derived || is_by_hand || line.starts_with("#[tarpc::service") || line == "settings! {"
}

/// Returns the definitions in a file, one per line. Omits any text that does not affect the encoding.
fn definitions(text: &str) -> Vec<String> {
    let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
    let mut lines = without_comments(code).into_iter().map(str::trim);
    let mut found = Vec::new();
    while let Some(first) = lines.find(|line| begins_definition(line)) {
        let mut kept = Vec::new();
        // The number of open brackets, and whether the current line belongs to an attribute that is left out.
        let mut depth = 0;
        let mut is_left_out = false;
        for line in std::iter::once(first).chain(lines.by_ref()) {
            is_left_out |= line.starts_with("#[") && !line.starts_with("#[serde");
            if is_left_out {
                is_left_out = !line.ends_with(']');
                continue;
            }
            kept.extend(line.split_whitespace().filter(|word| !is_visibility(word)));
            depth += line.matches(['{', '(']).count();
            depth -= line.matches(['}', ')']).count();
            if depth == 0 && line.ends_with(['}', ';']) {
                break;
            }
        }
        found.push(kept.join(" "));
    }
    found
}

fn is_visibility(word: &str) -> bool {
    ["pub", "pub(crate)", "pub(super)"].contains(&word)
}

#[test]
fn comments_and_visibility_do_not_count_but_the_order_does() {
    let text = "
        #[derive(Debug)]
        struct Local(u8);
        /// Sent.
        #[derive(Debug, Deserialize)]
        pub enum Sent {
            #[error(
                \"too long :(\"
            )]
            A { pub(crate) a: u8 }, // First.
            #[default]
            #[serde(other)]
            B,
        }
        #[derive(Deserialize)]
        struct Id(u8);";
    let expected = ["enum Sent { A { a: u8 }, #[serde(other)] B, }", "struct Id(u8);"];
    assert_eq!(definitions(text), expected);
}

#[test]
fn what_is_sent_or_stored_is_defined_as_when_the_protocol_got_its_version() {
    let mut found = BTreeSet::new();
    for name in FOLDERS {
        let files = sources(&root().join(name));
        // The ledger is experimental, and its formats have test vectors of their own.
        let is_frozen = |file: &&PathBuf| {
            !file.iter().any(|part| part == "tests" || part == "tests.rs" || part == "ledger")
        };
        for file in files.iter().filter(is_frozen) {
            let text = fs::read_to_string(file).unwrap();
            found.extend(definitions(&text).iter().map(|it| format!("{it}\n")));
        }
    }
    let path = frozen_dir().join(format!("protocol-{PROTOCOL_VERSION}.txt"));
    if is_to_freeze(&path) {
        fs::write(&path, found.iter().cloned().collect::<String>()).unwrap();
    }
    let text = fs::read_to_string(&path).unwrap_or_else(|error| panic!("{error}\n{RULE}"));
    let frozen: BTreeSet<_> = text.split_inclusive('\n').map(str::to_owned).collect();
    let before: String = frozen.difference(&found).cloned().collect();
    let now: String = found.difference(&frozen).cloned().collect();
    assert!(found == frozen, "before:\n{before}\nnow:\n{now}\n{RULE}");
}
