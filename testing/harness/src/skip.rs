//! Skipping a test whose tool is missing.

/// Prints why a test is skipped. If `QUORATE_SKIP_NOTHING` is set, as it is in the CI gate, the test fails instead.
#[track_caller]
pub fn skip(why: &str) {
    let is_allowed = std::env::var_os("QUORATE_SKIP_NOTHING").is_none();
    assert!(is_allowed, "QUORATE_SKIP_NOTHING is set, but {why}");
    eprintln!("skipped: {why}");
}
