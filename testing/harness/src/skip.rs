//! Skipping a test whose tool is missing.

/// Prints why a test is skipped. If `QUORATE_SKIP_NOTHING` is set, as it is in the CI gate, the test fails instead.
#[track_caller]
pub fn skip(why: &str) {
    let is_allowed = std::env::var_os("QUORATE_SKIP_NOTHING").is_none();
    assert!(is_allowed, "QUORATE_SKIP_NOTHING is set, but {why}");
    eprintln!("skipped: {why}");
}

/// Returns whether a program is in the path. If it is not, reports that the test is skipped.
pub fn is_installed(program: &str) -> bool {
    let is_installed = std::process::Command::new(program).arg("--version").output().is_ok();
    if !is_installed {
        skip(&format!("there is no {program} in the path"));
    }
    is_installed
}
