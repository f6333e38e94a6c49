//! Rules about the source text.
//!
//! * The `core` modules are pure: they use no clock, socket, thread, file, async runtime, RPC, randomness, logging, or
//!   map with a random order.
//! * Sibling modules do not import one another in a circle.
//! * Files and functions are short enough to read.
//! * No system test is ignored, or includes a file by its path.
//! * Every golden script that `docs/internals/protocol.md` names exists, and so does every test, script and path that
//!   `docs/internals/guarantees.md` names as proof.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use regex::Regex;

use quorate_tidy::{root, sources, without_comments};

/// Words that no core may contain.
const IMPURE: &[&str] = &[
    "std::time",
    "std::net",
    "std::thread",
    "std::fs",
    "tokio",
    "tarpc",
    "rand::",
    "getrandom",
    "tracing",
    "HashMap",
    "HashSet",
    "Instant",
    "SystemTime",
];

/// The core folders.
const CORES: &[&str] = &[
    "server/src/core",
    "coordinator/src",
    "node/src/core",
    "common/store/src",
    "layers/archive/src/core",
    "layers/mqtt/src/core",
    "client/src/connection/core",
    "client/src/shards/core",
    "layers/shards/src/recovery/core",
    "layers/ledger/src/state",
    "layers/ledger/src/core",
    "layers/ledger/src/caller",
];

/// The maximum length of a file: enough for one concept with its types, impls and unit tests. Most files are half as
/// long.
const FILE_LINES_MAX: usize = 640;

/// The maximum length of a function, about one and a half screens of 60 lines. This leaves space for a `match` with one
/// arm per variant, which would no longer be visibly exhaustive if it were split up.
const FUNCTION_LINES_MAX: usize = 95;

#[test]
fn cores_are_pure() {
    let mut wrong = Vec::new();
    for core in CORES {
        for file in sources(&root().join(core)) {
            // Tests may read files and the environment.
            let name = file.file_stem().unwrap().to_string_lossy().into_owned();
            let is_test = file.components().any(|part| part.as_os_str() == "tests");
            if is_test || name.contains("tests") {
                continue;
            }
            let text = fs::read_to_string(&file).unwrap();
            for (at, line) in without_comments(&text).iter().enumerate() {
                wrong.extend(IMPURE.iter().filter(|word| line.contains(**word)).map(|word| {
                    format!("{}:{}: a core must not name {word}", file.display(), at + 1)
                }));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn files_are_short_enough_to_read() {
    let long: Vec<_> = sources(&root())
        .into_iter()
        .filter_map(|file| {
            let lines = fs::read_to_string(&file).unwrap().lines().count();
            (lines > FILE_LINES_MAX).then(|| format!("{}: {lines} lines", file.display()))
        })
        .collect();
    assert!(long.is_empty(), "over {FILE_LINES_MAX} lines:\n{}", long.join("\n"));
}

#[test]
fn no_system_test_is_ignored() {
    let mut files = sources(&root().join("testing/system"));
    files.retain(|file| {
        let text = fs::read_to_string(file).unwrap();
        text.lines().any(|line| line.trim_start().starts_with("#[ignore"))
    });
    assert!(files.is_empty(), "make these tests faster instead of ignoring them: {files:?}");
}

#[test]
fn no_system_test_includes_a_module_by_its_path() {
    let mut files = sources(&root().join("testing/system"));
    files.retain(|file| {
        let text = fs::read_to_string(file).unwrap();
        text.lines().any(|line| line.trim_start().starts_with("#[path"))
    });
    assert!(files.is_empty(), "move the shared code to testing/harness instead: {files:?}");
}

/// The folder of a file's crate, and the path of its module in that crate.
fn module_of(file: &Path) -> (PathBuf, Vec<String>) {
    let is_root = |dir: &&Path| dir.join("lib.rs").exists() || dir.join("main.rs").exists();
    let root = file.ancestors().skip(1).find(is_root).unwrap_or(file.parent().unwrap());
    let path = file.strip_prefix(root).unwrap().with_extension("");
    let names = path.iter().map(|name| name.to_string_lossy().into_owned());
    (
        root.to_owned(),
        names.filter(|name| !["mod", "lib", "main"].contains(&name.as_str())).collect(),
    )
}

/// Returns the paths within its own crate that a module refers to, excluding its tests.
fn imports(module: &[String], text: &str) -> Vec<Vec<String>> {
    static PATH: LazyLock<Regex> =
        LazyLock::new(|| Regex::new(r"\b(crate::|(?:super::)+)([\w:]*)(\{[^;]*\})?").unwrap());
    let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
    let code = without_comments(code).join("\n");
    let mut found = Vec::new();
    for path in PATH.captures_iter(&code) {
        let start = match &path[1] {
            "crate::" => &[],
            supers => &module[..module.len().saturating_sub(supers.matches("super").count())],
        };
        let list = path.get(3).map_or("", |list| list.as_str().trim_matches(['{', '}']));
        for last in list.split(',') {
            let rest = format!("{}{}", &path[2], last.trim());
            found.push(start.iter().cloned().chain(rest.split("::").map(str::to_owned)).collect());
        }
    }
    found
}

#[test]
fn sibling_modules_import_in_one_direction() {
    let mut uses: BTreeMap<PathBuf, BTreeSet<PathBuf>> = BTreeMap::new();
    for file in sources(&root()) {
        let (dir, module) = module_of(&file);
        if module.iter().any(|name| name == "tests") {
            continue;
        }
        for import in imports(&module, &fs::read_to_string(&file).unwrap()) {
            // The two paths diverge at a pair of sibling modules.
            let Some(at) = module.iter().zip(&import).position(|(one, other)| one != other) else {
                continue;
            };
            let sibling = |path: &[String]| dir.join(path[..=at].join("/"));
            uses.entry(sibling(&module)).or_default().insert(sibling(&import));
        }
    }
    assert!(uses.len() > 100, "only {} modules import others", uses.len());
    assert_no_cycle(uses);
}

/// `uses` has, for each part, the parts that it uses.
pub(crate) fn assert_no_cycle(mut uses: BTreeMap<PathBuf, BTreeSet<PathBuf>>) {
    // Repeatedly remove a part that uses none of the remaining parts, because such a part cannot be in a cycle.
    while let Some(last) =
        uses.keys().find(|it| uses[*it].iter().all(|used| !uses.contains_key(used)))
    {
        uses.remove(&last.clone());
    }
    assert!(uses.is_empty(), "these are in a circle, or use one: {:#?}", uses.keys());
}

#[test]
fn the_scripts_that_the_protocol_names_exist() {
    let text = fs::read_to_string(root().join("docs/internals/protocol.md")).unwrap();
    let appendix = text.split("## Appendix").nth(1).unwrap();
    let named: Vec<(&str, &str)> = appendix
        .split('`')
        .filter_map(|word| word.split_once('/'))
        .filter(|(core, name)| {
            let is_name = |letter: char| letter.is_ascii_lowercase() || letter == '_';
            ["server", "coordinator", "node", "observer", "store"].contains(core)
                && name.chars().all(is_name)
        })
        .collect();
    assert!(named.len() > 50, "only {} scripts were found in the table", named.len());
    let missing: Vec<_> = named.into_iter().filter(|(core, name)| !is_script(core, name)).collect();
    assert!(
        missing.is_empty(),
        "docs/internals/protocol.md names scripts that do not exist: {missing:?}"
    );
}

fn is_script(package: &str, name: &str) -> bool {
    let dir = match package {
        "store" => "common/store/src/testscripts".to_owned(),
        "coordinator" => "coordinator/src/testscripts".to_owned(),
        "observer" => "node/src/observer/testscripts".to_owned(),
        _ => format!("{package}/src/core/testscripts"),
    };
    root().join(dir).join(name).is_file()
}

/// The names of all tests below `dir`: functions with a test attribute, and the scenarios in `testing/system/network/`.
fn tests(dir: &Path) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for file in sources(dir) {
        let text = fs::read_to_string(&file).unwrap();
        let is_scenario = [
            "scenarios.rs",
            "promises.rs",
            "network/mqtt.rs",
            "network/observers.rs",
            "tunnels.rs",
        ]
        .iter()
        .any(|name| file.ends_with(name));
        let mut is_test = false;
        for line in text.lines().map(str::trim) {
            let function = line.trim_start_matches("pub(crate) ").trim_start_matches("async ");
            match function.strip_prefix("fn ").and_then(|head| head.split('(').next()) {
                Some(name) if is_test || is_scenario => {
                    found.insert(name.to_owned());
                }
                _ => {}
            }
            is_test = line.starts_with("#[") && (is_test || line.contains("test"));
        }
    }
    found
}

#[test]
fn the_proofs_that_the_guarantees_name_exist() {
    let text = fs::read_to_string(root().join("docs/internals/guarantees.md")).unwrap();
    let tests = tests(&root());
    let mutants = fs::read_to_string(root().join("testing/mutants/protocol.patch")).unwrap();
    let exists = |word: &str| match word {
        _ if let Some((package, name)) = word.split_once('/') => {
            is_script(package, name) || root().join(word).exists()
        }
        _ if word.starts_with(char::is_uppercase) => mutants.contains(&format!("+    {word},")),
        _ => tests.contains(word),
    };
    // Check paths and long test names wherever they appear. Check short names only in the paragraphs that list proofs.
    let named = text.split("\n\n").flat_map(|paragraph| {
        let lists_proofs = paragraph.starts_with("Backed by");
        let words = paragraph.split('`').skip(1).step_by(2);
        words.filter(move |word| {
            let is_name = |letter: char| letter.is_ascii_alphanumeric() || "_/.-".contains(letter);
            let is_long = word.matches('_').count() > 2;
            word.chars().all(is_name) && (lists_proofs || is_long || word.contains('/'))
        })
    });
    let (found, missing): (Vec<_>, Vec<_>) = named.partition(|word| exists(word));
    assert!(found.len() > 100, "only {} proofs were found in the text", found.len());
    assert!(
        missing.is_empty(),
        "docs/internals/guarantees.md names what does not exist: {missing:?}"
    );
}

/// Returns whether the function that starts on the first line has a multi-line body. In a trait, it may have no body at
/// all.
fn has_lines(lines: &[&str]) -> bool {
    let end = lines.iter().map(|line| line.trim_end()).find(|line| line.ends_with(['{', ';', '}']));
    end.is_some_and(|line| line.ends_with('{'))
}

#[test]
fn functions_are_short_enough_to_read() {
    let mut long = Vec::new();
    for file in sources(&root()) {
        let text = fs::read_to_string(&file).unwrap();
        // The current function: its line, indentation and head.
        let mut begun: Option<(usize, usize, String)> = None;
        let lines: Vec<&str> = text.lines().collect();
        for (at, line) in lines.iter().enumerate() {
            let indent = line.len() - line.trim_start().len();
            let head = line.trim_start();
            let is_function = ["fn ", "pub fn ", "async fn ", "pub async fn "]
                .iter()
                .any(|start| head.starts_with(start))
                || head.starts_with("pub(") && head.contains(" fn ");
            match &begun {
                None if is_function && has_lines(&lines[at..]) => {
                    begun = Some((at, indent, head.to_owned()));
                }
                Some((start, depth, name)) if head == "}" && indent == *depth => {
                    if at - start > FUNCTION_LINES_MAX {
                        let place = format!("{}:{}", file.display(), start + 1);
                        long.push(format!("{place}: {} lines: {name}", at - start));
                    }
                    begun = None;
                }
                _ => {}
            }
        }
    }
    assert!(long.is_empty(), "over {FUNCTION_LINES_MAX} lines:\n{}", long.join("\n"));
}
