//! The prompt of the shell: line editing and history.
//!
//! The prompt is written to the terminal itself, because standard output is for data and may be redirected. If the
//! terminal does not support editing, plain lines are read.
//!
//! The history is in `$XDG_STATE_HOME/quorate/history`, or `~/.local/state/quorate/history`. Only its owner can read
//! it, because lines contain values. Lines that begin with a space are not saved. If the file cannot be read or
//! written, the shell works without it.

use std::io;
use std::path::PathBuf;

use rustix::termios::{OptionalActions, Termios, tcgetattr, tcsetattr};
use rustyline::config::Behavior;
use rustyline::error::ReadlineError;
use rustyline::history::FileHistory;
use rustyline::{CompletionType, Config, Editor};

use super::completion::Completion;

const PROMPT: &str = "quorate> ";

const HISTORY_LINES_MAX: usize = 1_000;

/// Restores the settings of the terminal when dropped, because the reading thread may still be editing a line.
pub(crate) struct TerminalGuard(Option<Termios>);

impl TerminalGuard {
    pub(crate) fn save() -> Self {
        Self(tcgetattr(io::stdin()).ok())
    }
}

impl Drop for TerminalGuard {
    fn drop(&mut self) {
        if let Some(saved) = &self.0 {
            // If the terminal is gone, there is nothing to restore.
            let _ = tcsetattr(io::stdin(), OptionalActions::Now, saved);
        }
    }
}

/// Reads lines at the prompt.
pub(crate) struct LineReader {
    editor: Editor<Completion, FileHistory>,
    history: Option<PathBuf>,
}

impl LineReader {
    pub(crate) fn open(completion: Completion) -> rustyline::Result<Self> {
        let config = Config::builder()
            .behavior(Behavior::PreferTerm)
            .completion_type(CompletionType::List)
            // Run pasted text line by line, like a script.
            .bracketed_paste(false)
            .history_ignore_space(true)
            .max_history_size(HISTORY_LINES_MAX)?;
        let mut editor = Editor::with_config(config.build())?;
        editor.set_helper(Some(completion));
        let history = history_file();
        if let Some(file) = &history {
            // If there is no readable file, start with an empty history.
            let _ = editor.load_history(file);
        }
        Ok(Self { editor, history })
    }

    /// Adds a line to the history, unless it repeats the last one or begins with a space. Ignores errors.
    fn save(&mut self, line: &str) {
        let is_new = self.editor.add_history_entry(line).unwrap_or(false);
        if is_new && let Some(file) = &self.history {
            if let Some(dir) = file.parent() {
                let _ = std::fs::create_dir_all(dir);
            }
            // Save after each line, so that a killed shell loses none. rustyline creates the file for its owner only.
            let _ = self.editor.append_history(file);
        }
    }
}

impl Iterator for LineReader {
    type Item = io::Result<String>;

    fn next(&mut self) -> Option<Self::Item> {
        match self.editor.readline(PROMPT) {
            Ok(line) => {
                self.save(&line);
                Some(Ok(line))
            }
            // Ctrl-C clears the line; Ctrl-D ends.
            Err(ReadlineError::Interrupted) => Some(Ok(String::new())),
            Err(ReadlineError::Eof) => None,
            Err(error) => Some(Err(io::Error::other(error))),
        }
    }
}

fn history_file() -> Option<PathBuf> {
    let absolute = |name| std::env::var_os(name).map(PathBuf::from).filter(|dir| dir.is_absolute());
    let state = absolute("XDG_STATE_HOME")
        .or_else(|| Some(absolute("HOME")?.join(".local").join("state")))?;
    Some(state.join("quorate").join("history"))
}
