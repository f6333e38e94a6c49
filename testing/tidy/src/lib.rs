//! The source files of the project, for the tests that read them as text.
//!
//! The tests of this crate check the layout, the imports and the links. They build none of Quorate's other crates.

#![allow(clippy::unwrap_used, reason = "test helpers may panic, like tests")]

use std::fs;
use std::path::{Path, PathBuf};

pub fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap().to_owned()
}

/// Every Rust file below `dir`.
pub fn sources(dir: &Path) -> Vec<PathBuf> {
    let mut found = files(dir);
    found.retain(|file| file.extension().is_some_and(|it| it == "rs"));
    assert!(!found.is_empty(), "no source below {}", dir.display());
    found
}

/// Every file below `dir`, apart from build output, generated code and hidden folders.
pub fn files(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut left = vec![dir.to_owned()];
    while let Some(dir) = left.pop() {
        for entry in fs::read_dir(&dir).unwrap() {
            let path = entry.unwrap().path();
            let name = path.file_name().unwrap().to_string_lossy().into_owned();
            let is_left_out = name == "target" || name == "generated" || name.starts_with('.');
            if path.is_dir() && !is_left_out {
                left.push(path);
            } else if path.is_file() {
                found.push(path);
            }
        }
    }
    found.sort();
    found
}

pub fn without_comments(text: &str) -> Vec<&str> {
    text.lines().map(|line| line.split("//").next().unwrap_or_default()).collect()
}
