//! Reports the steps of a long procedure to its caller.

/// Receives the steps of a procedure while it runs. The command line prints them on standard error.
pub trait Progress: Sync {
    /// A step has finished, or the operator should know of something. The text is one sentence for people.
    fn message(&self, text: &str);

    /// A restore has written `done` of `all` keys.
    fn keys_written(&self, _done: u64, _all: u64) {}
}
