//! `undo`: puts keys back as they were at an earlier revision, in one transaction.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_admin::json::BytesField;
use quorate_cli_common::args::Format;
use quorate_cli_common::exit::{Code, Failure};
use quorate_cli_common::output::{
    CommandOutput, confirm_at_terminal, escaped, json_line, print_data, print_message,
};
use quorate_client::router::command::{
    COMMAND_BYTES_MAX, CommandError, Compare, Delete, Item, KeyChange, OPERATIONS_MAX, Operation,
    Put, Range, Relation, Target, Txn,
};
use quorate_client::router::{Changes, Leases, Part, ReadOptions, Router};
use quorate_client::shards::core::one_revision;
use quorate_client::{Error, Key, LeaseId, Revision};
use serde::Serialize;

use super::at;
use super::delete::counted;
use super::keys::{LOCK_LOST, fence, prefix_range, reply_to};
use crate::args;

/// A key as it was, and as it is. `None` means that it is missing.
struct Difference {
    old: Option<Item>,
    now: Option<Item>,
}

type Differences = BTreeMap<Key, Difference>;

#[derive(Serialize)]
struct UndoneJson {
    to: u64,
    changed: usize,
}

pub(super) async fn undo(
    client: &Router,
    args: &args::Undo,
    may_ask: bool,
) -> Result<CommandOutput, Failure> {
    let request = args.common.request;
    let range = match &args.key {
        Some(key) => Range::Key(key.as_str().into()),
        None => prefix_range(args.prefix.as_deref().unwrap_or_default()),
    };
    let options = ReadOptions::default().timeout(request.timeout);
    let to = at::revision(client, args.to, &range, options).await?;
    let parts = Part::all(client, range.clone(), options).await?;
    let [part] = &parts[..] else { return Err(one_revision(&range).into()) };
    let to = match to {
        Some(to) if to > part.revision => {
            return Err(Error::Failed(CommandError::Future { newest: part.revision }).into());
        }
        Some(to) => to.max(Revision(1)),
        None => before_last_change(part).await?,
    };
    let differences = differences_since(part, to).await?;
    if differences.is_empty() {
        let why = format!("nothing to undo: {range} is as it was at revision {to}");
        print_message(&why);
        return Ok(CommandOutput::done(why, UndoneJson { to: to.0, changed: 0 }));
    }
    check_leases(client, &differences, request.timeout).await?;
    let txn = transaction(part, &differences, fence(&args.holding)?, to)?;
    print_data(lines(&differences, request.format()))?;
    let keys = counted(differences.len() as u64);
    if args.dry_run {
        print_message(&format!("would put {keys} back to revision {to}"));
        return Ok(CommandOutput::done("nothing was changed", UndoneJson { to: to.0, changed: 0 }));
    }
    match (args.yes, may_ask) {
        (true, _) => {}
        (false, true) => confirm_at_terminal(&format!("Put {keys} back to revision {to}?"))?,
        (false, false) => {
            return Err(Failure::usage("nothing was changed; add --yes to undo this"));
        }
    }
    let committed = super::shards::commit(client, txn, request.timeout).await?;
    if !committed.result.succeeded {
        let or_lock = args.holding.holding.as_ref().map(|_| format!("{LOCK_LOST}, or "));
        let start = or_lock.unwrap_or_else(|| "not done: ".to_owned());
        return Err(Failure::new(Code::Unmet, format!("{start}{range} has changed meanwhile")));
    }
    Ok(reply_to(&committed, "undone", UndoneJson { to: to.0, changed: differences.len() }))
}

impl Difference {
    /// Whether undoing it would bring back a key that expires, or delete one. Under a prefix, such keys are locks and
    /// registrations, which belong to running programs.
    fn is_temporary(&self) -> bool {
        self.old.as_ref().or(self.now.as_ref()).is_some_and(|item| item.lease != LeaseId::NONE)
    }

    fn is_empty(&self) -> bool {
        let content = |it: &Item| (it.value.clone(), it.headers.clone(), it.lease);
        self.old.as_ref().map(content) == self.now.as_ref().map(content)
    }

    fn needs_undo(&self, range: &Range) -> bool {
        let is_skipped = matches!(range, Range::Span(..)) && self.is_temporary();
        !self.is_empty() && !is_skipped
    }
}

/// The revision before the newest one that has something to undo.
async fn before_last_change(part: &Part) -> Result<Revision, Failure> {
    let from = |after| Changes::new(&part.client, part.range.clone(), after).with_previous();
    // Revision 1 is the empty state, so there are no changes before it.
    let (mut changes, mut last) = (from(Revision(1)), None);
    loop {
        match changes.next_until(part.revision).await {
            Ok(None) => break,
            Ok(Some(batch)) => {
                for KeyChange { revision, previous: old, item: now, .. } in batch {
                    if (Difference { old, now }).needs_undo(&part.range) {
                        last = Some(revision);
                    }
                }
            }
            Err(Error::Compacted { oldest }) => (changes, last) = (from(oldest), None),
            Err(error) => return Err(error.into()),
        }
    }
    last.map(|last| Revision(last.0 - 1)).ok_or_else(|| {
        let why = format!("nothing to undo: the history has no change of {}", part.range);
        Failure::new(Code::Missing, why)
    })
}

async fn differences_since(part: &Part, to: Revision) -> Result<Differences, Error> {
    let mut changes = Changes::new(&part.client, part.range.clone(), to).with_previous();
    let mut differences = Differences::new();
    while let Some(batch) = changes.next_until(part.revision).await? {
        for KeyChange { key, previous: old, item, .. } in batch {
            differences.entry(key).or_insert(Difference { old, now: None }).now = item;
        }
    }
    differences.retain(|_, difference| difference.needs_undo(&part.range));
    Ok(differences)
}

/// Refuses to bring back a value that has expired, or would have by now.
async fn check_leases(
    client: &Router,
    differences: &Differences,
    timeout: Duration,
) -> Result<(), Failure> {
    let old = differences.values().filter_map(|it| it.old.as_ref());
    for Item { key, lease, modified, .. } in old.filter(|it| it.lease != LeaseId::NONE) {
        if Leases::of_key(client, key).ends(*lease, timeout).await?.is_none() {
            return Err(Failure::refused(format!(
                "the old value of {key} had a time to live, which is over; to see it, use `read --at {modified}`"
            )));
        }
    }
    Ok(())
}

/// The transaction that undoes the differences, if the range is unchanged and `compares` hold.
fn transaction(
    part: &Part,
    differences: &Differences,
    mut compares: Vec<Compare>,
    to: Revision,
) -> Result<Txn, Failure> {
    let (range, target) = (part.range.clone(), Target::Unchanged(part.revision));
    compares.push(Compare { range, relation: Relation::Equal, target });
    let operations = differences.iter().map(|(key, difference)| match difference.old.clone() {
        Some(Item { value, headers, lease, .. }) => {
            Operation::Put(Put { headers, lease: Some(lease), ..Put::of(key.clone(), value) })
        }
        None => Operation::Delete(Delete::of(Range::Key(key.clone()))),
    });
    let txn = Txn { compares, ..Txn::of(operations.collect::<Vec<_>>()) };
    if txn.count() > OPERATIONS_MAX || txn.bytes() > COMMAND_BYTES_MAX {
        return Err(Failure::refused(format!(
            "{} differ, which is too much for one transaction. Undo a longer prefix at a time, or save the \
             old keys with `export FILE --prefix PREFIX --at {to}`, and load them with `import FILE --merge`",
            counted(differences.len() as u64)
        )));
    }
    Ok(txn)
}

#[derive(Serialize)]
struct LineJson<'a> {
    change: &'static str,
    #[serde(flatten)]
    key: BytesField<'a>,
    #[serde(flatten)]
    current: Option<BytesField<'a>>,
    #[serde(flatten)]
    value: Option<BytesField<'a>>,
}

/// As text, a line with `-` for each value that goes, and one with `+` for each that comes back.
fn lines(differences: &Differences, format: Format) -> String {
    let mut text = String::new();
    for (key, Difference { old, now }) in differences {
        let [now, old] = [now, old].map(|item| item.as_ref().map(|item| item.value.as_bytes()));
        if format == Format::Json {
            text += &json_line(LineJson {
                change: if old.is_some() { "write" } else { "delete" },
                key: BytesField::new("key", key.as_bytes()),
                current: now.map(|value| BytesField::new("current", value)),
                value: old.map(|value| BytesField::new("value", value)),
            });
            continue;
        }
        for (sign, value) in [('-', now), ('+', old)] {
            let Some(value) = value else { continue };
            text += &format!("{sign} {}\t{}\n", escaped(key.as_bytes()), escaped(value));
        }
    }
    text
}
