//! `ledger verify` checks a receipt, and says in words what it proves. `ledger renew` has it signed again.

use std::path::Path;

use quorate_admin::json::{BytesField, to_json};
use quorate_client::Revision;
use quorate_client::router::command::{
    Compare, Get, GetResult, Operation, OperationResult, Range, Relation, Target, Txn,
};
use quorate_ledger::client::Renewal;
use quorate_ledger::format::{Action, Outcome, Seat};
use quorate_ledger::{LedgerFile, PublicKey, Receipt};
use quorate_protocol::units::counted;
use serde::Serialize;
use serde_json::Value as Json;

use super::describe;
use super::expectation::unproven;
use crate::args::LedgerOptions;
use crate::connect::{FoundLedger, failure};
use crate::files::NewFile;
use quorate_cli_io::exit::{Code, Failure};
use quorate_cli_io::output::CommandOutput;

/// The maximum length of a value shown as text. Longer values are shown in full only with `--json`.
const SHOWN_BYTES_MAX: usize = 200;

/// Reads and verifies a receipt. Returns the receipt, and the machines whose signatures on it are accepted.
pub(super) fn read(path: &Path, trusted: &LedgerFile) -> Result<(Receipt, Vec<Seat>), Failure> {
    let bytes = std::fs::read(path)
        .map_err(|error| Failure::usage(format!("cannot read {}: {error}", path.display())))?;
    let checked = Receipt::verify(&String::from_utf8_lossy(&bytes))
        .and_then(|it| Ok((it.signers(trusted)?, it)));
    let (signers, receipt) = checked
        .map_err(|why| Failure::refused(format!("{} proves nothing: {why}", path.display())))?;
    Ok((receipt, signers))
}

#[derive(Serialize)]
struct ReceiptJson<'a> {
    /// The keys of `--expect` whose values the receipt does not prove.
    unmet: Vec<&'a str>,
    valid: bool,
    strong: bool,
    retired: Vec<String>,
    fingerprint: String,
    ledger: String,
    block: u64,
    index: u64,
    writer: PublicKey,
    signers: Vec<String>,
    facts: Vec<Json>,
}

pub(super) fn verify(
    path: &Path,
    expected: &[(String, String)],
    options: &LedgerOptions,
) -> Result<CommandOutput, Failure> {
    let found = FoundLedger::require(&options.which);
    let file = found
        .map_err(|it| {
            it.hint(
                "a receipt proves nothing without the ledger file, because anybody \
            can create a ledger",
            )
        })?
        .file;
    let (receipt, signers) = read(path, &file)?;
    let is_strong = signers.len() >= file.strong_quorum() && receipt.stands_alone(&file);
    let mut facts = Facts::default();
    let actions = receipt.request.decode_actions().unwrap_or_default();
    let outcomes = receipt.decode_outcomes();
    for (action, outcome) in actions.iter().zip(&outcomes) {
        facts.action(action, outcome);
    }
    let names = |seats: &[Seat]| seats.iter().map(Seat::to_string).collect::<Vec<_>>();
    let writer = receipt.request.writer;
    let retired = names(&receipt.retired(&file));
    let liars = file.liars_max();
    let stands_alone = receipt.stands_alone(&file);
    let mut text = format!(
        "{}: signed by {} of the {} machines of the ledger '{}', file version {} ({})\n\
         block {} contains a request signed by the key {writer}:\n\
         {}",
        if stands_alone { "valid" } else { "doubtful" },
        names(&signers).join(", "),
        file.machines(),
        file.name(),
        file.number(),
        file.fingerprint(),
        receipt.height,
        facts.text,
    );
    if !retired.is_empty() {
        text += &format!(
            "Of those, {} signed with a key that has since been retired.\n",
            retired.join(", ")
        );
    }
    text += &match is_strong {
        _ if !stands_alone => {
            "Too few of the current machines have signed. If the key of a replaced machine has leaked, \
             this receipt may be forged. `quorate ledger renew` has the current machines confirm it."
                .to_owned()
        }
        true => format!(
            "This result is final unless more than {liars} of the machines lied. Even then, a \
             second strong receipt that contradicts this one exposes the fork."
        ),
        false => format!(
            "This is a weak receipt. The result is final unless more than {liars} of the machines \
             lied."
        ),
    };
    text += "\n\
         The receipt does not prove when the request was made, or that the keys have not changed \
         since.";
    if !file.extends(&receipt.file) {
        text += "\n\
             The receipt refers to a newer ledger file than yours, so only the machines in both \
             files count; run `quorate ledger update`.";
    }
    let unmet = unproven(expected, &actions, &outcomes);
    for key in &unmet {
        text += &format!(
            "\nThe receipt does NOT prove the expected value of {}.",
            quoted(key.as_bytes())
        );
    }
    let code = match stands_alone {
        _ if !unmet.is_empty() => Code::Unmet,
        true => Code::Done,
        false => Code::Degraded,
    };
    let json = ReceiptJson {
        unmet,
        valid: stands_alone,
        strong: is_strong,
        retired,
        fingerprint: file.fingerprint(),
        ledger: file.id().to_string(),
        block: receipt.height.0,
        index: receipt.index,
        writer,
        signers: names(&signers),
        facts: facts.json,
    };
    Ok(CommandOutput { code, ..CommandOutput::text(text, json) })
}

#[derive(Serialize)]
struct RenewedJson {
    block: u64,
    signers: Vec<String>,
}

pub(super) async fn renew(path: &Path, options: &LedgerOptions) -> Result<CommandOutput, Failure> {
    let found = FoundLedger::require(&options.which)?;
    let (receipt, _) = read(path, &found.file)?;
    let new = NewFile::public(path)?;
    let renewal = found.connect()?.renew(&receipt, options.timeout).await.map_err(failure)?;
    let Renewal::Renewed(renewed) = renewal else {
        return Err(Failure::refused(format!(
            "the ledger does not contain this receipt, so it is forged or the ledger was rewritten; \
             keep it, and run `quorate ledger audit --receipt {}`",
            path.display()
        )));
    };
    new.save(renewed.to_text())?;
    let signers: Vec<_> = renewed.signatures.iter().map(|(seat, _)| seat.to_string()).collect();
    let note = format!("{} is now signed by {}", path.display(), signers.join(", "));
    Ok(CommandOutput::done(note, RenewedJson { block: renewed.height.0, signers }))
}

/// The facts that a receipt proves about a request, one per line.
#[derive(Default)]
struct Facts {
    text: String,
    json: Vec<Json>,
    /// The revision after the transaction.
    revision: u64,
    /// The revision that the transaction's reads see. `None` after the transaction's first write, because later reads
    /// see a state that matches no revision.
    read_at: Option<u64>,
}

#[derive(Serialize)]
#[serde(tag = "fact", rename_all = "snake_case")]
enum Fact {
    Failed { why: String },
    Motion { action: String },
    Conditions { held: bool, conditions: Vec<String> },
    Deleted { revision: u64, range: String, count: u64 },
    ReadBetweenChanges { range: String },
    Listed { revision: u64, range: String, count: usize },
}

/// A fact about one key.
#[derive(Serialize)]
struct KeyFact<'a> {
    fact: &'a str,
    revision: u64,
    #[serde(flatten)]
    key: BytesField<'a>,
    #[serde(flatten)]
    value: Option<BytesField<'a>>,
}

impl Facts {
    fn add(&mut self, line: &str, fact: impl Serialize) {
        self.text += &format!("  {line}\n");
        self.json.push(to_json(fact));
    }

    fn action(&mut self, action: &Action, outcome: &Outcome) {
        match (action, outcome) {
            (_, Outcome::Failed(why)) => {
                self.add(
                    &format!(
                        "this action was refused, and changed nothing: {}",
                        why.to_string().escape_debug()
                    ),
                    Fact::Failed { why: why.to_string() },
                );
            }
            (Action::Txn(txn), Outcome::Txn(result)) => {
                self.revision = result.revision.0;
                self.read_at = self.revision.checked_sub(result.results.iter().any(changes).into());
                self.txn(txn, result.succeeded, &result.results);
            }
            (Action::Txn(_), Outcome::Done) => {}
            (Action::Administer(signed), _) => {
                let action = describe::action(&signed.motion.action);
                self.add(
                    &format!("the ledger applied the motion to {action}"),
                    Fact::Motion { action },
                );
            }
        }
    }

    fn txn(&mut self, txn: &Txn, succeeded: bool, results: &[OperationResult]) {
        if !txn.compares.is_empty() {
            let conditions: Vec<_> = txn.compares.iter().map(condition).collect();
            let verdict = if succeeded { "held" } else { "did not hold" };
            let line = format!("this condition {verdict}: {}", conditions.join(", and "));
            self.add(&line, Fact::Conditions { held: succeeded, conditions });
        }
        let operations = if succeeded { &txn.then } else { &txn.otherwise };
        for pair in operations.iter().zip(results) {
            match pair {
                (Operation::Txn(inner), OperationResult::Txn { succeeded, results }) => {
                    self.txn(inner, *succeeded, results);
                }
                (Operation::Put(put), _) => {
                    self.key(
                        ("written", "was set"),
                        self.revision,
                        put.key.as_bytes(),
                        put.value.as_ref().map(|it| ("to", it.as_bytes())),
                    );
                }
                (Operation::Add(add), OperationResult::Add(sum)) => {
                    let sum = sum.to_string();
                    let value = Some(("to", sum.as_bytes()));
                    self.key(("written", "was set"), self.revision, add.key.as_bytes(), value);
                }
                (Operation::Publish(event), _) => {
                    self.key(
                        ("published", "had an event"),
                        self.revision,
                        event.key.as_bytes(),
                        Some(("with", event.value.as_bytes())),
                    );
                }
                (Operation::Delete(delete), OperationResult::Delete { count, .. }) => {
                    let range = keys(&delete.range);
                    let revision = self.revision;
                    let line = format!(
                        "at revision {revision}, the request deleted {}: {range}",
                        counted(count, "key")
                    );
                    self.add(&line, Fact::Deleted { revision, range, count: *count });
                }
                (Operation::Get(get), OperationResult::Get(got)) => self.read(get, got),
                _ => {}
            }
            self.read_at = self.read_at.filter(|_| !changes(pair.1));
        }
    }

    fn read(&mut self, get: &Get, got: &GetResult) {
        let Some(at) = get.at.map(|at| at.0).or(self.read_at) else {
            let line = format!("the request read {} between its own changes", keys(&get.range));
            return self.add(&line, Fact::ReadBetweenChanges { range: keys(&get.range) });
        };
        for item in &got.items {
            let value = (!get.keys_only).then(|| ("with the value", item.value.as_bytes()));
            self.key(("read", "existed"), at, item.key.as_bytes(), value);
        }
        match &get.range {
            _ if got.more || got.next.is_some() => {}
            Range::Key(key) if got.items.is_empty() => {
                self.key(("absent", "did not exist"), at, key.as_bytes(), None);
            }
            Range::Key(_) => {}
            range => {
                let range = keys(range);
                let count = got.items.len();
                let line =
                    format!("at revision {at}, a list of {range} had {}", counted(count, "key"));
                self.add(&line, Fact::Listed { revision: at, range, count });
            }
        }
    }

    fn key(
        &mut self,
        (fact, verb): (&str, &str),
        at: u64,
        key: &[u8],
        value: Option<(&str, &[u8])>,
    ) {
        let mut line = format!("at revision {at}, {} {verb}", quoted(key));
        if let Some((word, value)) = value {
            line += &format!(" {word} {}", shortened(value));
        }
        let key = BytesField::new("key", key);
        let value = value.map(|(_, value)| BytesField::new("value", value));
        self.add(&line, KeyFact { fact, revision: at, key, value });
    }
}

/// Returns whether an operation made a change, and therefore created a revision.
fn changes(result: &OperationResult) -> bool {
    match result {
        OperationResult::Put { .. } | OperationResult::Add(_) | OperationResult::Publish => true,
        OperationResult::Delete { count, .. } => *count > 0,
        OperationResult::Txn { results, .. } => results.iter().any(changes),
        OperationResult::Get(_) | OperationResult::Cursor(_) => false,
    }
}

fn condition(Compare { range, relation, target }: &Compare) -> String {
    let sign = match relation {
        Relation::Equal => "=",
        Relation::NotEqual => "!=",
        Relation::Less => "<",
        Relation::Greater => ">",
    };
    let keys = keys(range);
    match target {
        Target::Created(Revision(0)) if *relation == Relation::Equal => format!("{keys} is absent"),
        Target::Created(at) => format!("the revision that created {keys} {sign} {at}"),
        Target::Modified(at) => format!("the revision of {keys} {sign} {at}"),
        Target::Changes(count) => format!("the number of changes of {keys} {sign} {count}"),
        Target::Number(number) => format!("the number in {keys} {sign} {number}"),
        Target::Lease(lease) => format!("the lease of {keys} {sign} {lease}"),
        Target::Value(value) => format!("{keys} {sign} {}", shortened(value.as_bytes())),
        Target::Unchanged(after) => format!("{keys} is unchanged since revision {after}"),
    }
}

fn keys(range: &Range) -> String {
    let first = quoted(range.first().as_bytes());
    match range {
        Range::Key(_) => first,
        _ if *range == Range::all() => "every key".to_owned(),
        _ if *range == Range::prefix(range.first()) => format!("every key with the prefix {first}"),
        Range::Span(_, None) => format!("every key from {first} on"),
        Range::Span(_, Some(end)) => {
            format!("every key from {first} up to, but excluding, {}", quoted(end.as_bytes()))
        }
    }
}

fn shortened(value: &[u8]) -> String {
    match value.split_at_checked(SHOWN_BYTES_MAX) {
        Some((start, rest)) if !rest.is_empty() => {
            format!("{} and {} more bytes", quoted(start), rest.len())
        }
        _ => quoted(value),
    }
}

/// Quotes and escapes bytes, so that a key cannot be mistaken for part of the surrounding sentence.
fn quoted(bytes: &[u8]) -> String {
    match std::str::from_utf8(bytes) {
        Ok(text) => format!("{text:?}"),
        Err(_) => format!("\"{}\"", bytes.escape_ascii()),
    }
}
