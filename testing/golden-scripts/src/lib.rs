//! Helpers for the golden scripts of the cores: run a folder of scripts, parse their arguments,
//! print protocol types.
//!
//! * [`run_all`]: runs every script of a folder. The file name states the claim that the script tests.
//! * [`Args`]: the arguments of one command. Lists use commas; a flag is written `word=`.
//! * [`members`], [`promise`], [`view`], [`directory`]: protocol types that one word cannot express.
//! * [`mod@print`]: formats answers in a few words.
//!
//! Events and effects are handled by the script runner of each core. This crate is only a dev-dependency, so no product
//! build contains it.

pub mod print;

use std::error::Error;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::str::FromStr;

use goldenscript::{ArgumentConsumer, Command, Runner};
use quorate_protocol::entry_id::Promise;
use quorate_protocol::ids::{DiskId, NodeId};
use quorate_protocol::view::{Directory, Members, Registration, View};

/// The result of a script command. An error describes a mistake in the script.
pub type ScriptResult<T> = Result<T, Box<dyn Error>>;

/// Runs every script in a folder with a new runner each, then fails with the names of all scripts
/// whose output differs. `UPDATE_GOLDENFILES=1` rewrites the expected outputs.
///
/// # Panics
///
/// Panics if a script fails, or if the folder has no scripts.
pub fn run_all<R: Runner>(folder: &str, runner: impl Fn() -> R) {
    let entries = std::fs::read_dir(folder).expect("the folder of scripts is there");
    let mut scripts: Vec<_> =
        entries.map(|entry| entry.expect("the folder can be listed").path()).collect();
    scripts.sort();
    assert!(!scripts.is_empty(), "no script in {folder}");
    let passes = |script: &std::path::PathBuf| {
        let run = || goldenscript::run(&mut runner(), script).expect("the script can be run");
        catch_unwind(AssertUnwindSafe(run)).is_ok()
    };
    let failed: Vec<_> = scripts.iter().filter(|script| !passes(script)).collect();
    let names: Vec<_> = failed.iter().filter_map(|script| script.file_name()).collect();
    assert!(names.is_empty(), "these scripts failed: {names:?}");
}

/// The arguments of one command. Reading an argument consumes it.
pub struct Args<'a>(ArgumentConsumer<'a>);

impl<'a> Args<'a> {
    /// The arguments of `command`.
    #[must_use]
    pub fn of(command: &'a Command) -> Self {
        Self(command.consume_args())
    }

    /// The next word, if there is one.
    pub fn word(&mut self) -> Option<&'a str> {
        self.0.next_pos()
    }

    /// Parses the next word as a `T`.
    ///
    /// # Errors
    ///
    /// Fails if there is no next word, or if it cannot be parsed.
    pub fn take<T: FromStr<Err: Error + 'static>>(&mut self) -> ScriptResult<T> {
        self.take_as(parse)
    }

    /// Parses the next word with `read`.
    ///
    /// # Errors
    ///
    /// Fails if there is no next word, or if `read` fails.
    pub fn take_as<T>(&mut self, read: impl FnOnce(&str) -> ScriptResult<T>) -> ScriptResult<T> {
        read(self.word().ok_or("an argument is missing")?)
    }

    /// Parses all remaining words.
    ///
    /// # Errors
    ///
    /// Fails if a word cannot be parsed.
    pub fn rest<T, C>(&mut self) -> ScriptResult<C>
    where
        T: FromStr<Err: Error + 'static>,
        C: FromIterator<T>,
    {
        std::iter::from_fn(|| self.word()).map(parse).collect()
    }

    /// Parses the value of `key=…`, if given, as a `T`.
    ///
    /// # Errors
    ///
    /// Fails if the value cannot be parsed.
    pub fn key<T: FromStr<Err: Error + 'static>>(&mut self, key: &str) -> ScriptResult<Option<T>> {
        self.key_as(key, parse)
    }

    /// Parses the value of `key=…`, if given, with `read`.
    ///
    /// # Errors
    ///
    /// Fails if `read` fails.
    pub fn key_as<T>(
        &mut self,
        key: &str,
        read: impl FnOnce(&str) -> ScriptResult<T>,
    ) -> ScriptResult<Option<T>> {
        self.text(key).map(read).transpose()
    }

    /// The value of `key=…`, if given.
    pub fn text(&mut self, key: &str) -> Option<&'a str> {
        self.0.take_key(key)
    }

    /// Whether the flag `word=` is given.
    pub fn flag(&mut self, word: &str) -> bool {
        self.text(word).is_some()
    }

    /// The next remaining `key=value` pair.
    pub fn pair(&mut self) -> Option<(&'a str, &'a str)> {
        self.0.next_key()
    }

    /// Checks that every argument was taken.
    ///
    /// # Errors
    ///
    /// Fails if an argument is left, which means that the script has a typo or the command does not support the
    /// argument.
    pub fn finish(self) -> ScriptResult<()> {
        self.0.reject_next()
    }
}

/// Parses one word.
///
/// # Errors
///
/// Fails if the word cannot be parsed. The error message includes the word.
pub fn parse<T: FromStr<Err: Error + 'static>>(text: &str) -> ScriptResult<T> {
    Ok(text.parse::<T>().map_err(|error| format!("{text}: {error}"))?)
}

/// Parses `a,b,c`. An empty text gives an empty list.
///
/// # Errors
///
/// Fails if an item cannot be parsed.
pub fn list<T, C>(text: &str) -> ScriptResult<C>
where
    T: FromStr<Err: Error + 'static>,
    C: FromIterator<T>,
{
    text.split(',').filter(|word| !word.is_empty()).map(parse).collect()
}

/// Parses `n1,n2`.
///
/// # Errors
///
/// Fails if an item is not a node id.
pub fn members(text: &str) -> ScriptResult<Members> {
    list::<NodeId, _>(text)
}

/// Parses `e3/n1`.
///
/// # Errors
///
/// Fails if the text is not a valid promise.
pub fn promise(text: &str) -> ScriptResult<Promise> {
    let (epoch, coordinator) = text.split_once('/').ok_or("a promise is EPOCH/NODE")?;
    Ok(Promise { epoch: parse(epoch)?, coordinator: parse(coordinator)? })
}

/// Builds a view from a promise and its members.
#[must_use]
pub fn view(promise: Promise, members: Members) -> View {
    let Promise { epoch, coordinator } = promise;
    View { epoch, coordinator, members }
}

/// Returns the node directory that scripts assume: `n2` listens at `host2` and has disk id 2, and so on.
#[must_use]
pub fn directory(nodes: &Members) -> Directory {
    let registration = |node: NodeId| Registration {
        address: format!("host{}", node.0),
        disk_id: DiskId(node.0.into()),
        ..Registration::default()
    };
    nodes.iter().map(|node| (node, registration(node))).collect()
}
