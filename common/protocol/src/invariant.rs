//! The macro [`invariant!`](crate::invariant!).

/// Asserts a numbered invariant of the protocol (`docs/internals/protocol.md`), in release builds too.
#[macro_export]
macro_rules! invariant {
    ($holds:expr, $($why:tt)+) => {
        assert!($holds, $($why)+)
    };
}
