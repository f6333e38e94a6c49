//! Parses the statements of `txn` and `add`, which change keys atomically. `add` is a transaction with one statement.

use std::time::Duration;

use quorate_admin::json::item_json;
use quorate_client::router::command::{
    Add, Compare, Delete, Get, Lifetime, Operation, OperationResult, Publish, Put, Range, Relation,
    Target, Txn,
};
use quorate_client::{Key, Revision};
use serde::Serialize;
use serde_json::Value as Json;

use super::lines::item_text;
use super::value::{read_file, take_value};
use super::words::split_words;
use crate::args;
use crate::exit::Failure;
use crate::output::CommandOutput;

/// The parsed lines of a transaction.
#[derive(Debug, Default)]
pub struct Statements(Txn);

impl Statements {
    /// Reads and parses the arguments of `txn`: its lines, `-` for standard input, or a file.
    pub fn take(
        lines: &[String],
        file: Option<&str>,
        stdin_is_free: bool,
    ) -> Result<Self, Failure> {
        let text = match (file, lines) {
            (Some(file), _) => Some(read_file(file)?),
            (None, [dash]) if dash == "-" => Some(take_value("-", stdin_is_free)?),
            (None, _) => None,
        };
        let parsed = match text {
            Some(text) => parse(String::from_utf8(text).map_err(Failure::usage)?.lines()),
            None => parse(lines.iter().map(String::as_str)),
        };
        parsed.map_err(|why| {
            // Every line but `else` has several words.
            let is_word = |line: &String| !line.contains(' ') && line != "else";
            Failure::usage(match lines.len() > 1 && lines.iter().any(is_word) {
                true => {
                    "put each line in quotes: quorate txn 'add acct/ada -100' 'add acct/bob 100'"
                }
                false => why.as_str(),
            })
        })
    }

    /// Creates the transaction for the `add` command.
    pub fn add(key: Key, amount: i64, ttl: Option<Duration>) -> Self {
        Self(Txn::of([Operation::Add(Add { key, amount, ttl: ttl.map(Into::into) })]))
    }

    /// Whether any line gives a key a TTL.
    pub fn has_ttl(&self) -> bool {
        self.0.footprints().any(|it| it.ttl.is_some())
    }

    pub fn txn(&self) -> Txn {
        self.0.clone()
    }
}

#[derive(Serialize)]
struct NotAddedJson<'a> {
    key: &'a str,
    done: bool,
    lock_lost: bool,
}

#[derive(Serialize)]
struct AddedJson<'a> {
    key: &'a str,
    value: i64,
    revision: u64,
}

#[derive(Serialize)]
struct NotAppliedJson {
    held: bool,
    lock_lost: bool,
}

#[derive(Serialize)]
struct TxnJson {
    held: bool,
    revision: u64,
    results: Vec<ResultJson>,
}

#[derive(Serialize)]
#[serde(untagged)]
enum ResultJson {
    Items(Vec<Json>),
    Delete { deleted: u64 },
    Put { written: bool },
    Add { value: i64 },
    Publish { published: bool },
}

/// The output of a `txn` that was applied.
pub fn txn_output(
    statements: &Statements,
    (held, outcomes): (bool, &[OperationResult]),
    revision: Revision,
) -> CommandOutput {
    let mut lines = Vec::new();
    let mut results = Vec::new();
    for done in outcomes {
        match done {
            OperationResult::Get(got) => {
                let json = |item| item_json(item, Some(&item.value));
                results.push(ResultJson::Items(got.items.iter().map(json).collect()));
                lines.extend(got.items.iter().map(item_text));
            }
            OperationResult::Delete { count, .. } => {
                results.push(ResultJson::Delete { deleted: *count });
            }
            OperationResult::Put { .. } => results.push(ResultJson::Put { written: true }),
            OperationResult::Add(value) => results.push(ResultJson::Add { value: *value }),
            OperationResult::Publish => results.push(ResultJson::Publish { published: true }),
            OperationResult::Txn { .. } | OperationResult::Cursor(_) => {}
        }
    }
    let json = TxnJson { held, revision: revision.0, results };
    if !held && statements.0.otherwise.is_empty() {
        let why = "not done: a condition of the transaction is false".to_owned();
        return CommandOutput::unmet(why, json);
    }
    let note = if held { "done" } else { "done: ran the else branch" };
    let data = (!lines.is_empty()).then(|| lines.join("\n").into_bytes());
    CommandOutput { data, ..CommandOutput::done(note, json) }
}

/// The output of a `txn` that was not applied, because its lock was lost.
pub fn not_applied_output(why: &str) -> CommandOutput {
    CommandOutput::unmet(why.to_owned(), NotAppliedJson { held: false, lock_lost: true })
}

/// The output of an `add` that was applied.
pub fn add_output(
    key: &str,
    results: &[OperationResult],
    revision: Revision,
) -> Result<CommandOutput, Failure> {
    let &[OperationResult::Add(value)] = results else {
        return Err(Failure::refused("the response has no sum; check that the releases match"));
    };
    Ok(CommandOutput::text(value.to_string(), AddedJson { key, value, revision: revision.0 }))
}

/// The output of an `add` that was not applied, because its lock was lost.
pub fn not_added_output(key: &str, why: &str) -> CommandOutput {
    CommandOutput::unmet(why.to_owned(), NotAddedJson { key, done: false, lock_lost: true })
}

/// Rejects an argument with an unquoted line break. The argument may come from a variable, and must not be able to
/// inject a statement.
fn check_line_breaks(line: &str, words: &[String]) -> Result<(), String> {
    let quoted: usize = words.iter().map(|word| word.matches('\n').count()).sum();
    if line.trim_ascii().matches('\n').count() > quoted {
        return Err(
            "an argument contains a line break outside quotes; quote values that contain line breaks, \
             and pass several lines as separate arguments or on standard input with `quorate txn -`"
                .to_owned(),
        );
    }
    Ok(())
}

fn parse<'a>(lines: impl Iterator<Item = &'a str>) -> Result<Statements, String> {
    let mut txn = Txn::default();
    let mut is_else = false;
    for line in lines {
        let words = split_words(line)?;
        check_line_breaks(line, &words)?;
        let words: Vec<_> = words.iter().map(String::as_str).collect();
        match words.as_slice() {
            [] => {}
            ["else"] if !is_else => is_else = true,
            ["if", ..] if is_else || !txn.then.is_empty() => {
                return Err(format!(
                    "'{line}' must come before the commands; conditions come first, because they are \
                     checked against the values from before the transaction"
                ));
            }
            ["if", condition @ ..] => txn.compares.push(parse_condition(condition, line)?),
            command => {
                let branch = if is_else { &mut txn.otherwise } else { &mut txn.then };
                branch.push(parse_operation(command, line)?);
            }
        }
    }
    if txn.count() == 0 { Err("the transaction is empty".to_owned()) } else { Ok(Statements(txn)) }
}

fn parse_ttl(time: &str, line: &str) -> Result<Duration, String> {
    args::parse_duration(time).map_err(|why| format!("invalid TTL in '{line}': {why}"))
}

/// Takes `--ttl TIME` off the end of a `write` or an `add`.
fn split_ttl<'a>(
    words: &'a [&'a str],
    line: &str,
) -> Result<(&'a [&'a str], Option<Duration>), String> {
    match words {
        ["write" | "put" | "set" | "add", _, .., "--ttl", time] => {
            Ok((&words[..words.len() - 2], Some(parse_ttl(time, line)?)))
        }
        _ => Ok((words, None)),
    }
}

fn parse_number(text: &str) -> Result<i64, String> {
    text.parse().map_err(|_| format!("'{text}' is not an integer"))
}

fn parse_operation(words: &[&str], line: &str) -> Result<Operation, String> {
    let (words, ttl) = split_ttl(words, line)?;
    let add = |key: &str, amount| {
        Operation::Add(Add { key: key.into(), amount, ttl: ttl.map(Into::into) })
    };
    let touch = |key: &str, lifetime| Operation::Put(Put { lifetime, ..Put::touch(key.into()) });
    Ok(match words {
        ["add", key] => add(key, 1),
        ["add", key, amount] => add(key, parse_number(amount)?),
        ["expire", key, time] => touch(key, Lifetime::Ttl(parse_ttl(time, line)?.into())),
        ["keep", key] => touch(key, Lifetime::PERMANENT),
        ["write" | "put" | "set", key, value] => {
            let value = take_value(value, false).map_err(|failure| failure.to_string())?;
            Operation::Put(Put {
                lifetime: Lifetime::of_ttl(ttl),
                ..Put::of((*key).into(), value.into())
            })
        }
        ["publish", key, value] => {
            let value = take_value(value, false).map_err(|failure| failure.to_string())?;
            Operation::Publish(Publish::of((*key).into(), value.into()))
        }
        ["delete" | "del", "--all"] => Operation::Delete(Delete::of(Range::all())),
        ["delete" | "del", "--prefix"] => {
            return Err(format!("'{line}' has no prefix; to delete all keys, use --all"));
        }
        ["delete" | "del", key] => Operation::Delete(Delete::of(Range::Key((*key).into()))),
        ["delete" | "del", "--prefix", prefix] => {
            let prefix = args::parse_delete_prefix(prefix)
                .map_err(|why| format!("invalid prefix in '{line}': {why}"))?;
            Operation::Delete(Delete::of(Range::prefix(&prefix.into())))
        }
        ["read" | "get", key] => Operation::Get(Get::of(Range::Key((*key).into()))),
        ["list", prefix] => Operation::Get(Get::of(Range::prefix(&(*prefix).into()))),
        _ => {
            return Err(format!(
                "'{line}' is not a valid command; expected write KEY VALUE, add KEY N, delete KEY, \
                 delete --prefix P, delete --all, expire KEY TIME, keep KEY, publish KEY VALUE, \
                 read KEY, list PREFIX, if ..., or else. A value with spaces needs quotes"
            ));
        }
    })
}

fn parse_condition(words: &[&str], line: &str) -> Result<Compare, String> {
    let unknown = || {
        format!(
            "'{line}' is not a valid condition; expected if KEY = VALUE (or !=), if KEY >= N (or >, <, \
             <=), if KEY exists, if KEY absent, or if KEY revision = N (or !=, <, >). Put spaces \
             around the operator, because a key may contain the same characters. A value with spaces \
             needs quotes"
        )
    };
    let relation = |sign: &str| match sign {
        "=" => Ok(Relation::Equal),
        "!=" => Ok(Relation::NotEqual),
        "<" => Ok(Relation::Less),
        ">" => Ok(Relation::Greater),
        _ => Err(unknown()),
    };
    let compare = |key: &str, relation, target| {
        Ok(Compare { range: Range::Key(key.into()), relation, target })
    };
    match *words {
        // In comparisons, the creation revision of a missing key is zero.
        [key, "exists"] => compare(key, Relation::NotEqual, Target::Created(Revision(0))),
        [key, "absent"] => compare(key, Relation::Equal, Target::Created(Revision(0))),
        [key, "revision", sign, number] => {
            let number = number.parse().map_err(|_| format!("'{number}' is not a revision"))?;
            compare(key, relation(sign)?, Target::Modified(Revision(number)))
        }
        [key, sign @ ("<" | ">"), number] => {
            compare(key, relation(sign)?, Target::Number(parse_number(number)?))
        }
        [key, sign @ ("<=" | ">="), number] => {
            let bound = parse_number(number)?.checked_add(if sign == "<=" { 1 } else { -1 });
            let bound =
                bound.ok_or_else(|| format!("'{line}' holds for every number; remove it"))?;
            compare(key, relation(&sign[..1])?, Target::Number(bound))
        }
        [key, sign @ ("=" | "!="), value] => {
            compare(key, relation(sign)?, Target::Value(value.into()))
        }
        _ => Err(unknown()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_line_names_the_correct_forms() {
        let table = [
            ("", "empty"),
            ("wriet a b", "write KEY VALUE"),
            ("write a b c", "needs quotes"),
            ("if a", "if KEY exists"),
            ("if a ~ b", "if KEY = VALUE"),
            ("if a>=10", "spaces around the operator"),
            ("if a = b c", "needs quotes"),
            ("if a revision = x", "not a revision"),
            ("write a 'b", "not closed"),
            ("if a > b", "not an integer"),
            ("delete --prefix ''", "--all"),
            ("write a b --ttl soon", "invalid TTL"),
            ("delete a --ttl 1s", "write KEY VALUE"),
            ("if a = 1\nelse\nif b = 1", "conditions come first"),
            ("add a -3\nif a >= 0", "conditions come first"),
            ("if a = 1\nread a\nif b = 1", "'if b = 1' must come before"),
        ];
        for (text, hint) in table {
            let why = parse(text.lines()).unwrap_err();
            assert!(why.contains(hint), "{text}: {why}");
        }
    }
}
