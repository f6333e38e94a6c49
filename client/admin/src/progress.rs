//! Reports the steps of a long procedure to its caller.

/// Receives the steps of a procedure while it runs. The command line prints them on standard error.
pub trait Progress: Sync {
    /// Reports a finished step or a notice for the operator. `text` is one human-readable sentence.
    fn message(&self, text: &str);

    /// Reports the progress of a long step. `what` names the things that are counted.
    fn count(&self, _done: u64, _all: u64, _what: &str) {}
}
