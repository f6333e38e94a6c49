//! Tab completion at the prompt: command names, and keys up to the next `/`.

use std::time::Duration;

use quorate_client::Key;
use quorate_client::router::{ReadOptions, Router};
use rustyline::completion::Completer;
use rustyline::highlight::Highlighter;
use rustyline::hint::Hinter;
use rustyline::validate::Validator;
use rustyline::{Context, Helper};
use tokio::runtime::Handle;

use super::grammar::Grammar;
use crate::data::tree::Children;
use quorate_cli_io::data::words::{last_word, quote, split_words};

/// The timeout for looking up keys, during which the prompt is frozen. On timeout, no completions are offered.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// The maximum number of completion candidates. If there are more, none are offered. A truncated list could complete to
/// a prefix that the omitted keys do not have.
const CANDIDATES_MAX: usize = 1_000;

pub(crate) struct Completion {
    grammar: Grammar,
    client: Router,
    /// A handle to the async runtime. It is needed because the prompt runs on a separate thread, outside the runtime.
    runtime: Handle,
}

impl Completion {
    pub(crate) fn new(grammar: Grammar, client: Router) -> Self {
        Self { grammar, client, runtime: Handle::current() }
    }

    /// The keys and directories that begin with `prefix`. Errors yield none.
    fn keys(&self, prefix: String) -> Vec<Key> {
        let client = self.client.clone();
        let lookup = async move {
            let mut children = Children::of(&client, &prefix, None, ReadOptions::default());
            let mut found = Vec::new();
            while found.len() <= CANDIDATES_MAX {
                let Some(page) = children.next_page().await.ok()? else { return Some(found) };
                found.extend(page);
            }
            None
        };
        let (sender, answer) = std::sync::mpsc::channel();
        self.runtime.spawn(async move {
            // The prompt may be gone by now.
            let _ = sender.send(tokio::time::timeout(LOOKUP_TIMEOUT, lookup).await);
        });
        answer.recv().ok().and_then(Result::ok).flatten().unwrap_or_default()
    }
}

impl Completer for Completion {
    type Candidate = String;

    fn complete(
        &self,
        line: &str,
        at: usize,
        _: &Context<'_>,
    ) -> rustyline::Result<(usize, Vec<String>)> {
        let typed = line.get(..at).unwrap_or_default();
        let (start, word) = last_word(typed);
        let Ok(before) = split_words(&typed[..start]) else { return Ok((at, Vec::new())) };
        let candidates = if before.is_empty() || before == ["help"] {
            let names = self.grammar.names().into_iter();
            let matching = names.filter(|name| name.starts_with(&word.to_ascii_lowercase()));
            matching.map(|name| format!("{name} ")).collect()
        } else if self.grammar.expects_key(&before) {
            self.keys(word).iter().filter_map(|key| candidate(key.as_bytes())).collect()
        } else {
            Vec::new()
        };
        Ok((start, candidates))
    }
}

/// Formats a key as it must be typed, or returns `None` if it cannot be typed. A directory gets no trailing space, so
/// that the next Tab continues inside it.
fn candidate(key: &[u8]) -> Option<String> {
    let key = std::str::from_utf8(key).ok().filter(|key| !key.contains(char::is_control))?;
    let mut typed = quote(key);
    if !key.ends_with('/') {
        typed.push(' ');
    }
    Some(typed)
}

impl Hinter for Completion {
    type Hint = String;
}

impl Highlighter for Completion {}

impl Validator for Completion {}

impl Helper for Completion {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_completed_key_is_one_word() {
        for key in ["a", "a b/", "#it's \"x\"", r"a\b/"] {
            let line = format!("read {}", candidate(key.as_bytes()).unwrap());
            assert_eq!(split_words(&line).unwrap(), ["read", key]);
            assert_eq!(last_word(line.trim_end()), ("read ".len(), key.to_owned()));
        }
        assert_eq!(last_word("read 'a b"), ("read ".len(), "a b".to_owned()));
        assert_eq!(last_word("read "), ("read ".len(), String::new()));
        assert_eq!(candidate(b"a\x1b[2J"), None);
    }
}
