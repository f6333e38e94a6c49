//! Checks that a process that refuses to start changes no file.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::{Path, PathBuf};

use crate::process::{assert_exit, exit_of};

/// Runs a process that must exit with this code, log these words, and change nothing in `dir`.
pub async fn leaves_alone(dir: &Path, args: Vec<OsString>, code: i32, words: &[&str]) {
    let before = fingerprint(dir);
    let exit = exit_of(args).await;
    assert_exit(&exit, code, words);
    let after = fingerprint(dir);
    let changed: Vec<_> = before
        .keys()
        .chain(after.keys())
        .filter(|path| before.get(*path) != after.get(*path))
        .collect();
    assert!(changed.is_empty(), "it changed {changed:?}, and logged: {}", exit.1);
}

/// Every file and directory below `dir`, with the length and hash of each file.
fn fingerprint(dir: &Path) -> BTreeMap<PathBuf, (u64, u64)> {
    let mut found = BTreeMap::new();
    let mut left = vec![dir.to_owned()];
    while let Some(path) = left.pop() {
        if path.is_dir() {
            left.extend(fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()));
            found.insert(path, (0, 0));
        } else {
            let bytes = fs::read(&path).unwrap();
            let mut hasher = DefaultHasher::new();
            bytes.hash(&mut hasher);
            found.insert(path, (bytes.len() as u64, hasher.finish()));
        }
    }
    found
}
