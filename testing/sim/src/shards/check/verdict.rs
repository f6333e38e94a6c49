//! The result of a check.

use crate::check::Violation;

pub(crate) type Verdict = Result<(), Violation>;

pub(crate) fn require(
    holds: bool,
    checker: &'static str,
    what: impl FnOnce() -> String,
) -> Verdict {
    if holds { Ok(()) } else { Err(Violation { checker, what: what() }) }
}
