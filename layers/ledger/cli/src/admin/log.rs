//! `ledger log`: prints the history that the audit has verified.

use std::io::BufRead as _;

use quorate_admin::json::{BytesField, take_bytes};
use quorate_cli_io::args::Format;
use quorate_cli_io::data::lines::change_kind;
use quorate_cli_io::exit::{Code, Failure};
use quorate_cli_io::output::{escaped, json_line, print_data, print_message};
use quorate_ledger::PublicKey;
use quorate_ledger::audit::{LogEntry, LogEvent};
use quorate_protocol::access::Name;
use serde::Serialize;
use serde_json::Value as Json;

use super::audit_files::AuditFiles;
use super::describe;
use crate::args::LedgerLog;
use crate::connect::FoundLedger;

#[derive(Serialize)]
struct ChangeJson<'a> {
    block: u64,
    revision: u64,
    signer: &'a PublicKey,
    user: Option<&'a str>,
    change: &'static str,
    #[serde(flatten)]
    key: BytesField<'a>,
    #[serde(flatten)]
    value: Option<BytesField<'a>>,
}

#[derive(Serialize)]
struct MotionJson<'a> {
    block: u64,
    motion: String,
    signer: &'a PublicKey,
    approved_by: Vec<&'a PublicKey>,
    action: String,
    failure: Option<String>,
}

/// Formats an entry as a line of the audit's log.
pub(super) fn line(LogEntry { height, signer, event }: &LogEntry) -> String {
    match event {
        LogEvent::Change(change) => json_line(ChangeJson {
            block: height.0,
            revision: change.revision.0,
            signer,
            user: change.user.as_ref().map(Name::as_str),
            change: change_kind(change),
            key: BytesField::new("key", change.key.as_bytes()),
            value: change.item.as_ref().map(|it| BytesField::new("value", it.value.as_bytes())),
        }),
        LogEvent::Motion(signed, failure) => json_line(MotionJson {
            block: height.0,
            motion: signed.motion.id().to_string(),
            signer,
            approved_by: signed.approvals.iter().map(|it| &it.key).collect(),
            action: describe::action(&signed.motion.action),
            failure: failure.as_ref().map(ToString::to_string),
        }),
    }
}

pub(super) fn log(args: &LedgerLog) -> Result<Code, Failure> {
    let found = FoundLedger::require(&args.which)?;
    let files = AuditFiles::of(&found, args.state.audit_state.as_deref());
    let fork = || files.earlier_fork().map(Failure::refused);
    let (log, height) = files.read_log(&found.file).map_err(|why| fork().unwrap_or(why))?;
    let damaged =
        || Failure::usage("the audit's log is damaged; delete it, and run `quorate ledger audit`");
    for line in log.lines() {
        let line = line.map_err(|_| damaged())?;
        let entry: Json = serde_json::from_str(&line).map_err(|_| damaged())?;
        let is_wanted = match (take_bytes(&entry, "key"), &args.key, &args.prefix) {
            (None, ..) => true,
            _ if args.motions => false,
            (Some(key), Some(wanted), _) => key == wanted.as_bytes(),
            (Some(key), None, prefix) => {
                key.starts_with(prefix.as_deref().unwrap_or("").as_bytes())
            }
        };
        match args.output.format() {
            _ if !is_wanted => {}
            Format::Json => print_data(line + "\n")?,
            Format::Text => print_data(to_text(&entry))?,
        }
    }
    if let Some(fork) = fork() {
        return Err(fork);
    }
    print_message(&format!(
        "verified up to block {height}; `quorate ledger audit` adds later blocks"
    ));
    Ok(Code::Done)
}

/// Formats the block, the revision, the author and the change, separated by tabs.
fn to_text(entry: &Json) -> String {
    let text = |name: &str| entry[name].as_str().unwrap_or("-");
    let block = &entry["block"];
    let Some(key) = take_bytes(entry, "key") else {
        let approvers = entry["approved_by"].as_array().into_iter().flatten();
        let approvers = approvers.filter_map(|key| Some(format!("{:.8}", key.as_str()?)));
        let verdict = if entry["failure"].is_null() { "motion" } else { "failed motion" };
        let approvers = Vec::from_iter(approvers).join(",");
        return format!("{block}\t-\t{approvers}\t{verdict}\t{}\n", text("action"));
    };
    let value =
        take_bytes(entry, "value").map(|it| format!("\t{}", escaped(&it))).unwrap_or_default();
    let revision = &entry["revision"];
    format!("{block}\t{revision}\t{}\t{}\t{}{value}\n", text("user"), text("change"), escaped(&key))
}
