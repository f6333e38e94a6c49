//! Parses the statements of `txn` and `add`, which change keys atomically. `add` is a transaction with one statement.
//!
//! The store can compare values but cannot do arithmetic. The client therefore reads the numeric keys first, and
//! retries the transaction if one of them has changed since.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_admin::json::item_json;
use quorate_client::router::command::{
    Compare, Delete, Get, Item, Operation, OperationResult, Publish, Put, Range, Relation, Target,
    Txn, TxnResult,
};
use quorate_client::{Key, Lease, Revision};
use serde::Serialize;
use serde_json::Value as Json;

use super::lines::item_text;
use super::value::{read_file, take_value};
use super::words::split_words;
use crate::args;
use crate::exit::Failure;
use crate::output::CommandOutput;

/// The error message for a transaction that timed out because other clients kept changing its numeric keys.
pub const CONTENDED: &str =
    "not done: other clients kept changing these keys until the timeout; try again";

/// The parsed lines of a transaction.
#[derive(Debug, Default)]
pub struct Statements {
    /// Conditions that the store can check.
    compares: Vec<Compare>,
    number_conditions: Vec<NumberCondition>,
    then: Branch,
    otherwise: Branch,
}

/// `if KEY >= N`.
#[derive(Debug)]
struct NumberCondition {
    key: Key,
    is: fn(&i64, &i64) -> bool,
    than: i64,
}

#[derive(Debug, Default)]
struct Branch {
    operations: Vec<Operation>,
    adds: Vec<AddLine>,
    /// The `--ttl` of writes, by their index in `operations`.
    ttls: BTreeMap<usize, Duration>,
}

/// `add KEY N`.
#[derive(Debug)]
struct AddLine {
    key: Key,
    more: i64,
    /// Applies only if the key is new.
    ttl: Option<Duration>,
    /// The number of other operations that precede this line.
    after: usize,
}

/// The keys that must hold numbers, as they were read. A missing key maps to `None`.
pub type Numbers = BTreeMap<Key, Option<Item>>;

/// The lease for each key that gets a time to live.
pub type Leases = BTreeMap<(Key, Duration), Lease>;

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
    pub fn add(key: Key, more: i64, ttl: Option<Duration>) -> Self {
        let mut then = Branch::default();
        then.add(key, more, ttl);
        Self { then, ..Self::default() }
    }

    /// Whether any line has `--ttl`.
    pub fn has_ttl(&self) -> bool {
        let has_ttl = |branch: &Branch| {
            !branch.ttls.is_empty() || branch.adds.iter().any(|add| add.ttl.is_some())
        };
        has_ttl(&self.then) || has_ttl(&self.otherwise)
    }

    /// Reads the keys that must hold numbers, calling `query` at most once.
    pub async fn read_numbers<Answer: Future<Output = Result<TxnResult, Failure>>>(
        &self,
        query: impl FnOnce(Txn) -> Answer,
    ) -> Result<Numbers, Failure> {
        let adds = self.then.adds.iter().chain(&self.otherwise.adds).map(|add| &add.key);
        let compared = self.number_conditions.iter().map(|condition| &condition.key);
        let keys: BTreeSet<_> = compared.chain(adds).cloned().collect();
        if keys.is_empty() {
            return Ok(Numbers::new());
        }
        let gets = keys.iter().map(|key| Operation::Get(Get::of(Range::Key(key.clone()))));
        let gets = Txn::of(gets.collect::<Vec<_>>());
        let items = query(gets).await?.results.into_iter().map(|done| match done {
            OperationResult::Get(got) => got.items.into_iter().next(),
            _ => None,
        });
        Ok(keys.into_iter().zip(items).collect())
    }

    /// Returns the keys that need a lease: in the `then` branch if `held` is true, otherwise in the `else` branch.
    pub fn ttls(&self, held: bool, numbers: &Numbers) -> Vec<(Key, Duration)> {
        self.branch(held).ttls(numbers)
    }

    /// Fails if the store took a branch in which a sum could not be computed. Nothing was changed in that case, because
    /// such a branch is sent without its operations.
    pub fn check_taken(&self, held: bool, numbers: &Numbers) -> Result<(), Failure> {
        self.branch(held).sums(numbers).map(drop)
    }

    fn branch(&self, held: bool) -> &Branch {
        if held { &self.then } else { &self.otherwise }
    }

    /// Builds the transaction from the values in `numbers`. It is nested in an outer transaction, which checks that
    /// those keys have not changed since they were read.
    ///
    /// Only the store knows which branch it will take. A branch whose sums cannot be computed is therefore not an error
    /// yet, and is sent without operations.
    pub fn txn(&self, numbers: &Numbers, leases: &Leases) -> Result<Txn, Failure> {
        let operations = |branch: &Branch| branch.operations(numbers, leases).unwrap_or_default();
        let mut inner = Txn {
            compares: self.compares.clone(),
            then: operations(&self.then),
            otherwise: operations(&self.otherwise),
        };
        for condition in &self.number_conditions {
            if !condition.holds(numbers)? {
                inner.compares.push(never(&condition.key));
            }
        }
        let unchanged = numbers.iter().map(|(key, item)| Compare {
            range: Range::Key(key.clone()),
            relation: Relation::Equal,
            target: Target::Modified(item.as_ref().map_or(Revision(0), |item| item.modified)),
        });
        Ok(Txn { compares: unchanged.collect(), ..Txn::of([Operation::Txn(Box::new(inner))]) })
    }
}

impl NumberCondition {
    fn holds(&self, numbers: &Numbers) -> Result<bool, Failure> {
        let number = whole_number(numbers, &self.key)?;
        Ok((self.is)(&number, &self.than))
    }
}

/// Returns a condition on this key that is always false, because no revision is below zero.
fn never(key: &Key) -> Compare {
    Compare {
        range: Range::Key(key.clone()),
        relation: Relation::Less,
        target: Target::Modified(Revision(0)),
    }
}

impl Branch {
    fn is_empty(&self) -> bool {
        self.operations.is_empty() && self.adds.is_empty()
    }

    /// Returns the new numbers. Fails if a key does not hold a number, or a sum overflows.
    fn sums(&self, numbers: &Numbers) -> Result<Vec<i64>, Failure> {
        self.adds.iter().map(|add| sum(numbers, &add.key, add.more)).collect()
    }

    fn add(&mut self, key: Key, more: i64, ttl: Option<Duration>) {
        self.adds.push(AddLine { key, more, ttl, after: self.operations.len() });
    }

    /// The keys that need a lease, with its time to live.
    fn ttls(&self, numbers: &Numbers) -> Vec<(Key, Duration)> {
        let new_counters = self.adds.iter().filter(|add| numbers[&add.key].is_none());
        let written = self.ttls.iter().filter_map(|(at, ttl)| match &self.operations[*at] {
            Operation::Put(put) => Some((put.key.clone(), *ttl)),
            _ => None,
        });
        new_counters.filter_map(|add| Some((add.key.clone(), add.ttl?))).chain(written).collect()
    }

    /// All operations, in the order of their lines.
    fn operations(&self, numbers: &Numbers, leases: &Leases) -> Result<Vec<Operation>, Failure> {
        let mut operations = self.operations.clone();
        for (at, ttl) in &self.ttls {
            if let Operation::Put(put) = &mut operations[*at] {
                put.lease = Some(leases[&(put.key.clone(), *ttl)].id());
            }
        }
        for (add, sum) in self.adds.iter().zip(self.sums(numbers)?).rev() {
            let put = Put::of(add.key.clone(), sum.to_string().into());
            let lease = match (&numbers[&add.key], add.ttl) {
                // `None` keeps the existing lease of a key. A new key has no lease to keep.
                (Some(_), _) => None,
                (None, Some(ttl)) => Some(leases[&(add.key.clone(), ttl)].id()),
                (None, None) => put.lease,
            };
            operations.insert(add.after, Operation::Put(Put { lease, ..put }));
        }
        Ok(operations)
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
            OperationResult::Publish => results.push(ResultJson::Publish { published: true }),
            OperationResult::Txn { .. } | OperationResult::Cursor(_) => {}
        }
    }
    let json = TxnJson { held, revision: revision.0, results };
    if !held && statements.otherwise.is_empty() {
        let why = "not done: a condition of the transaction is false".to_owned();
        return CommandOutput::unmet(why, json);
    }
    let note = if held { "done" } else { "done: ran the else branch" };
    let data = (!lines.is_empty()).then(|| lines.join("\n").into_bytes());
    CommandOutput { data, ..CommandOutput::done(note, json) }
}

/// The output of a `txn` that was not applied.
pub fn not_applied_output(why: &str, lock_lost: bool) -> CommandOutput {
    CommandOutput::unmet(why.to_owned(), NotAppliedJson { held: false, lock_lost })
}

/// The output of an `add` that was applied to `numbers`.
pub fn add_output(
    key: &str,
    more: i64,
    numbers: &Numbers,
    revision: Revision,
) -> Result<CommandOutput, Failure> {
    let value = sum(numbers, &key.into(), more)?;
    Ok(CommandOutput::text(value.to_string(), AddedJson { key, value, revision: revision.0 }))
}

/// The output of an `add` that was not applied.
pub fn not_added_output(key: &str, why: &str, lock_lost: bool) -> CommandOutput {
    CommandOutput::unmet(why.to_owned(), NotAddedJson { key, done: false, lock_lost })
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
    let mut txn = Statements::default();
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
            ["if", key, sign @ ("<" | "<=" | ">" | ">="), than] => {
                let is = match *sign {
                    "<" => i64::lt,
                    "<=" => i64::le,
                    ">" => i64::gt,
                    _ => i64::ge,
                };
                let key = (*key).into();
                let than = parse_number(than)?;
                txn.number_conditions.push(NumberCondition { key, is, than });
            }
            ["if", condition @ ..] => txn.compares.push(parse_condition(condition, line)?),
            command => {
                let branch = if is_else { &mut txn.otherwise } else { &mut txn.then };
                let (command, ttl) = split_ttl(command, line)?;
                match command {
                    ["add", key] => branch.add((*key).into(), 1, ttl),
                    ["add", key, number] => branch.add((*key).into(), parse_number(number)?, ttl),
                    _ => {
                        branch.ttls.extend(ttl.map(|ttl| (branch.operations.len(), ttl)));
                        branch.operations.push(parse_operation(command, line)?);
                    }
                }
            }
        }
    }
    check_adds(&txn.then)?;
    check_adds(&txn.otherwise)?;
    let is_empty = txn.compares.is_empty()
        && txn.number_conditions.is_empty()
        && txn.then.is_empty()
        && txn.otherwise.is_empty();
    if is_empty { Err("the transaction is empty".to_owned()) } else { Ok(txn) }
}

/// Takes `--ttl TIME` off the end of a `write` or an `add`.
fn split_ttl<'a>(
    words: &'a [&'a str],
    line: &str,
) -> Result<(&'a [&'a str], Option<Duration>), String> {
    match words {
        ["write" | "put" | "set" | "add", _, .., "--ttl", time] => {
            let ttl = crate::args::parse_duration(time)
                .map_err(|why| format!("invalid --ttl in '{line}': {why}"))?;
            Ok((&words[..words.len() - 2], Some(ttl)))
        }
        _ => Ok((words, None)),
    }
}

/// Parses the number in a key. A missing key counts as 0.
fn whole_number(numbers: &Numbers, key: &Key) -> Result<i64, Failure> {
    let Some(Item { value, .. }) = &numbers[key] else { return Ok(0) };
    value.as_str().ok().and_then(|text| text.trim().parse().ok()).ok_or_else(|| {
        let shown: String = value.escaped().to_string().chars().take(40).collect();
        Failure::refused(format!("the value of {key} is '{shown}', which is not an integer"))
    })
}

/// The number in a key, plus `more`.
fn sum(numbers: &Numbers, key: &Key, more: i64) -> Result<i64, Failure> {
    let old = whole_number(numbers, key)?;
    old.checked_add(more).ok_or_else(|| {
        Failure::refused(format!(
            "cannot add {more} to {key}: its value is {old}, and the result would overflow a 64-bit integer"
        ))
    })
}

fn parse_number(text: &str) -> Result<i64, String> {
    text.parse().map_err(|_| format!("'{text}' is not an integer"))
}

/// Checks that no other line of the branch changes the key of an `add`. The `add` would ignore that change, because it
/// uses the value from before the transaction.
fn check_adds(branch: &Branch) -> Result<(), String> {
    let changes = branch.operations.iter().filter(|it| !matches!(it, Operation::Publish(_)));
    let others = Txn::of(changes.cloned().collect::<Vec<_>>());
    let mut seen = BTreeSet::new();
    for AddLine { key, .. } in &branch.adds {
        let is_added_twice = !seen.insert(key);
        let is_changed = others.footprints().any(|it| it.writes && it.range.contains(key));
        if is_added_twice || is_changed {
            return Err(format!(
                "{key} is changed by an `add` and by another line; combine the two lines into one"
            ));
        }
    }
    Ok(())
}

fn parse_operation(words: &[&str], line: &str) -> Result<Operation, String> {
    Ok(match words {
        ["write" | "put" | "set", key, value] => {
            let value = take_value(value, false).map_err(|failure| failure.to_string())?;
            Operation::Put(Put::of((*key).into(), value.into()))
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
                 delete --prefix P, delete --all, publish KEY VALUE, read KEY, list PREFIX, if ..., or \
                 else. A value with spaces needs quotes"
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
    fn a_number_may_end_with_a_newline() {
        let item = Item {
            key: "a".into(),
            value: "41\n".into(),
            headers: Vec::new().into(),
            created: Revision(1),
            modified: Revision(1),
            changes: 1,
            lease: quorate_client::LeaseId::NONE,
            time: quorate_protocol::time::Timestamp::default(),
        };
        let numbers = Numbers::from([("a".into(), Some(item))]);
        assert_eq!(sum(&numbers, &"a".into(), 1).ok(), Some(42));
    }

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
            ("add a\ndelete --prefix a", "another line"),
            ("write a b --ttl soon", "invalid --ttl"),
            ("delete a --ttl 1s", "write KEY VALUE"),
            ("add a\nadd a", "another line"),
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
