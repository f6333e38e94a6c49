//! `ledger audit`.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use quorate_ledger::audit::Audit;
use quorate_ledger::client::{AuditReport, Finding};
use quorate_ledger::format::{Hash, Height};
use quorate_ledger::{LedgerFile, PublicKey};
use quorate_protocol::units::counted;
use serde::Serialize;

use super::verify;
use crate::args::LedgerAudit;
use crate::connect::{FoundLedger, failure};
use crate::files::NewFile;
use quorate_cli_common::exit::{Code, Failure};
use quorate_cli_common::output::{CommandOutput, progress, progress_bar};

#[derive(Serialize)]
struct AuditJson<'a> {
    verdict: &'static str,
    from: u64,
    blocks: u64,
    requests: u64,
    root: String,
    findings: Vec<String>,
    proven_liars: BTreeSet<&'a PublicKey>,
}

pub(super) async fn audit(args: &LedgerAudit) -> Result<CommandOutput, Failure> {
    let found = FoundLedger::require(&args.options.which)?;
    let ledger = found.connect()?;
    let path = args.audit_state.clone().unwrap_or_else(|| found.path.with_added_extension("audit"));
    let earlier = read_state(&path, &found.file)?;
    let next = NewFile::public(&path);
    let next = next.map_err(|it| {
        it.hint("use --audit-state to choose the file in which the audit saves its progress")
    })?;
    let receipts =
        args.receipt.iter().map(|it| Ok(verify::read(it, &found.file).map_err(Failure::usage)?.0));
    let receipts = receipts.collect::<Result<Vec<_>, Failure>>()?;
    let show = |done: Height, all: Height| {
        progress_bar(done.0, all.0.max(done.0), "blocks");
    };
    let report = ledger.audit(earlier, &receipts, args.options.timeout, show).await;
    progress("");
    let report = report.map_err(|error| failure(quorate_ledger::Error::NotApplied(error)))?;
    let is_broken = report.is_broken();
    let AuditReport { mut audit, from, findings } = report;
    if !is_broken {
        let state = audit.save();
        next.save([&Hash::of(&[&state]).0[..], &state].concat())?;
    }
    let state = audit.state();
    let file = ledger.file();
    let height = state.tip().height;
    let requests = state.head().size;
    let totals = format!("{} with {}", counted(height.0, "block"), counted(requests, "request"));
    let mut lines = vec![match from.0 {
        0 => format!("checked the whole ledger: {totals}"),
        _ => format!(
            "checked {} since the last audit; the ledger has {totals}",
            counted(height.0 - from.0, "block")
        ),
    }];
    let found: Vec<_> = findings.iter().map(|finding| describe(finding, &file)).collect();
    lines.extend(found.iter().cloned());
    if !findings.iter().any(|it| matches!(it, Finding::LacksReceipt(_))) {
        lines.extend(
            args.receipt
                .iter()
                .map(|it| format!("the ledger matches the receipt {}", it.display())),
        );
    }
    let (code, verdict, words) = match (is_broken, findings.is_empty()) {
        (true, _) => (
            Code::Refused,
            "broken",
            "the ledger's integrity is broken; keep the audit's state file and all receipts, \
             because they are the evidence",
        ),
        (false, false) => (
            Code::Degraded,
            "held",
            "the ledger is intact; if a machine listed here is still a member, replace it with \
             `quorate ledger replace`",
        ),
        (false, true) => (Code::Done, "sound", "all signatures, results and root hashes are valid"),
    };
    lines.push(words.to_owned());
    let liars = findings.iter().filter_map(|finding| match finding {
        Finding::BothHistories(key) => Some(key),
        Finding::Evidence(evidence) => Some(&evidence.key),
        _ => None,
    });
    let json = AuditJson {
        verdict,
        from: from.0,
        blocks: height.0,
        requests,
        root: state.head().root.to_string(),
        findings: found,
        proven_liars: liars.collect::<BTreeSet<_>>(),
    };
    Ok(CommandOutput { code, ..CommandOutput::text(lines.join("\n"), json) })
}

/// Reads the saved audit state. Fails if the file is damaged. Silently starting over would discard the record of what
/// the ledger has already signed.
fn read_state(path: &Path, file: &LedgerFile) -> Result<Option<Audit>, Failure> {
    let wrong = |why: &str| {
        Failure::usage(format!(
            "cannot use {}: {why}; delete it to start over, or choose another file with \
             --audit-state",
            path.display()
        ))
    };
    let bytes = match std::fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        read => read.map_err(|error| wrong(&error.to_string()))?,
    };
    let whole =
        bytes.split_first_chunk().filter(|(hash, state)| Hash(**hash) == Hash::of(&[state]));
    let audit = whole
        .and_then(|(_, state)| Audit::load(state))
        .ok_or_else(|| wrong("it is damaged, or is not an audit state file"))?;
    if audit.state().file().id() == file.id() {
        Ok(Some(audit))
    } else {
        Err(wrong("it belongs to another ledger"))
    }
}

fn describe(finding: &Finding, file: &LedgerFile) -> String {
    let name = |key: &PublicKey| match file.seat_ever_of(key) {
        Some(seat) if file.seat_of(key).is_none() => format!("the former {seat} ({key:.16})"),
        Some(seat) => format!("{seat} ({key:.16})"),
        None => format!("{key:.16}"),
    };
    match finding {
        Finding::FalseBlock(seat, height) => {
            format!("{seat} sent a block {height} that was never decided")
        }
        Finding::OtherHistory(key) => {
            format!("{} signed a history that contradicts these blocks", name(key))
        }
        Finding::BothHistories(key) => format!(
            "proof against {}: it signed two histories that contradict each other",
            name(key)
        ),
        Finding::Evidence(evidence) => {
            format!("proof against {}: it has {evidence}", name(&evidence.key))
        }
        Finding::LacksReceipt(height) => {
            format!("these blocks contradict the receipt for block {height}")
        }
        Finding::BrokenBlock(height, validation_error) => {
            format!("block {height} was decided, but {validation_error}")
        }
        Finding::Fork => format!(
            "the ledger has forked: more than {} of its machines have signed two histories",
            file.liars_max()
        ),
        Finding::RolledBack(height) => {
            format!(
                "most machines are missing block {height}, although an earlier audit or a \
                 receipt includes it; they were rolled back"
            )
        }
    }
}
