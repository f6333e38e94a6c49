//! The macro [`invariant!`](crate::invariant!).

/// Asserts a numbered invariant (see "Invariants" in `ARCHITECTURE.md`), in release builds too.
#[macro_export]
macro_rules! invariant {
    ($holds:expr, $($why:tt)+) => {
        assert!($holds, $($why)+)
    };
}
