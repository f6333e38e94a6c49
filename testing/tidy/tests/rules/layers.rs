//! Checks that the core can be read and built without the layers, and that the top-level folders form no cycle.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use regex::Regex;

use quorate_tidy::{files, root};

use crate::code::assert_no_cycle;

/// The folders whose crates may depend on a layer.
const MAY_USE_LAYERS: &[&str] = &["cli", "layers", "testing"];

const CORE_FOLDERS: &[&str] = &["server", "coordinator", "node", "common"];

/// The layer-specific names of settings and fields that the core still has. These names and their doc comments are
/// allowed to mention a layer.
const ALLOWED_NAMES: &[&str] =
    &["mqtt_port", "mqtt_prefix", "mqtt_log_bytes", "mqtt_log_keep_ms", "mqtt_log_keep"];

fn manifests(dir: &Path) -> Vec<PathBuf> {
    files(dir).into_iter().filter(|file| file.ends_with("Cargo.toml")).collect()
}

fn package_name(manifest: &Path) -> String {
    let text = fs::read_to_string(manifest).unwrap();
    let name = text.lines().find_map(|line| line.strip_prefix("name = "));
    name.unwrap().trim_matches('"').to_owned()
}

#[test]
fn only_the_command_line_and_the_tests_depend_on_layers() {
    let layers: Vec<_> =
        manifests(&root().join("layers")).iter().map(|it| package_name(it)).collect();
    assert!(layers.len() >= 5, "only these layers were found: {layers:?}");
    let mut wrong = Vec::new();
    for manifest in manifests(&root()) {
        let may_use = MAY_USE_LAYERS.iter().any(|folder| manifest.starts_with(root().join(folder)));
        if may_use || manifest == root().join("Cargo.toml") {
            continue;
        }
        let text = fs::read_to_string(&manifest).unwrap();
        let used = layers.iter().filter(|layer| text.contains(*layer));
        wrong.extend(used.map(|layer| format!("{} depends on {layer}", manifest.display())));
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn top_level_folders_depend_in_one_direction() {
    let mut all = manifests(&root());
    all.retain(|manifest| *manifest != root().join("Cargo.toml"));
    let folder_of = |manifest: &Path| -> PathBuf {
        manifest.strip_prefix(root()).unwrap().iter().take(1).collect()
    };
    let mut uses: BTreeMap<PathBuf, BTreeSet<PathBuf>> = BTreeMap::new();
    for manifest in &all {
        let text = fs::read_to_string(manifest).unwrap();
        let (_, dependencies) = text.split_once("[dependencies]").unwrap_or_default();
        let lines = dependencies.lines().take_while(|line| !line.starts_with('['));
        let names: Vec<_> = lines.filter_map(|line| line.split(['.', ' ']).next()).collect();
        let used = all.iter().filter(|other| names.contains(&package_name(other).as_str()));
        let folder = folder_of(manifest);
        let others = used.map(|other| folder_of(other)).filter(|other| *other != folder);
        uses.entry(folder.clone()).or_default().extend(others);
    }
    assert!(uses[Path::new("cli")].contains(Path::new("layers")), "{uses:?}");
    assert_no_cycle(uses);
}

/// The numbers of the lines that mention a layer.
fn mentions(text: &str) -> Vec<usize> {
    static MENTION: LazyLock<Regex> =
        LazyLock::new(|| Regex::new(r"(?i)\w*(mqtt|postgres|ledger)\w*").unwrap());
    // The default of the setting `mqtt_prefix`.
    let text = text.replace(r#"mqtt_prefix: String = "mqtt/""#, "mqtt_prefix");
    let lines: Vec<_> = text.lines().map(str::trim).collect();
    let is_allowed = |at: usize| {
        let item = lines[at..].iter().position(|line| !line.starts_with("///")).unwrap_or(0);
        match item {
            0 => MENTION.find_iter(lines[at]).all(|word| ALLOWED_NAMES.contains(&word.as_str())),
            _ => {
                !MENTION.is_match(lines[at])
                    || ALLOWED_NAMES.iter().any(|name| lines[at + item].contains(name))
            }
        }
    };
    (0..lines.len()).filter(|at| !is_allowed(*at)).map(|at| at + 1).collect()
}

#[test]
fn the_core_does_not_mention_layers() {
    assert_eq!(mentions("/// MQTT\nmqtt_port: u16,\n/// MQTT\nport: u16,\nLedger,"), [3, 5]);
    let mut wrong = Vec::new();
    for file in CORE_FOLDERS.iter().flat_map(|folder| files(&root().join(folder))) {
        let lines = mentions(&String::from_utf8_lossy(&fs::read(&file).unwrap()));
        wrong.extend(lines.iter().map(|line| format!("{}:{line}", file.display())));
    }
    assert!(
        wrong.is_empty(),
        "MQTT, PostgreSQL or the ledger is mentioned at:\n{}",
        wrong.join("\n")
    );
}
