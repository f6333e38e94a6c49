//! `ledger audit`.

use std::collections::BTreeSet;

use quorate_ledger::audit::{AuditPlan, AuditReport, Finding, Progress};
use quorate_ledger::state::Limits;
use quorate_ledger::{LedgerFile, PublicKey};
use quorate_protocol::units::counted;
use serde::Serialize;

use super::audit_files::AuditFiles;
use super::{log, verify};
use crate::args::LedgerAudit;
use crate::connect::{FoundLedger, failure};
use quorate_cli_io::exit::{Code, Failure};
use quorate_cli_io::output::{CommandOutput, progress, progress_bar};

/// The number of blocks between two updates of the progress bar.
const PROGRESS_BLOCKS: u64 = 256;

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
    let files = AuditFiles::of(&found, args.state.audit_state.as_deref());
    let outcome = run(args, &found, &files).await;
    outcome.map_err(|why| match files.earlier_fork() {
        Some(fork) => Failure::refused(fork).hint(why),
        None => why,
    })
}

async fn run(
    args: &LedgerAudit,
    found: &FoundLedger,
    files: &AuditFiles,
) -> Result<CommandOutput, Failure> {
    let ledger = found.connect()?;
    let receipts =
        args.receipt.iter().map(|it| Ok(verify::read(it, &found.file).map_err(Failure::usage)?.0));
    let receipts = receipts.collect::<Result<Vec<_>, Failure>>()?;
    let (mut writer, earlier) = files.begin(&found.file)?;
    let starts_over = writer.has_lost_log;
    let plan = AuditPlan { earlier, starts_over, receipts: &receipts, limits: Limits::REAL };
    let record = |step| match step {
        Progress::Begin(after) => writer.restart(after),
        Progress::Block { height, of, entries } => {
            entries.iter().for_each(|entry| writer.append(&log::line(entry)));
            if height.0.is_multiple_of(PROGRESS_BLOCKS) {
                progress_bar(height.0, of.0.max(height.0), "blocks");
            }
        }
    };
    let report = ledger.audit(plan, args.options.timeout, record).await;
    progress("");
    let report = report.map_err(failure)?;
    let earlier_fork = files.earlier_fork();
    let is_broken = report.is_broken() || earlier_fork.is_some();
    let is_doubted_only = earlier_fork.is_none()
        && report.findings.iter().all(|it| match it {
            Finding::LacksReceipt(height) => {
                !receipts.iter().any(|it| it.height == *height && it.stands_alone(&ledger.file()))
            }
            other => other.blamed().is_some(),
        });
    let AuditReport { mut audit, from, findings } = report;
    if !is_broken {
        writer.save(&mut audit)?;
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
    let found: Vec<_> = findings
        .iter()
        .map(|finding| describe(finding, &file))
        .chain(earlier_fork.clone())
        .collect();
    lines.extend(found.iter().cloned());
    if earlier_fork.is_none() && findings.iter().any(|it| it.is_permanent(&receipts, &file)) {
        files.save_fork(&lines).map_err(|why| Failure::refused(lines.join("\n")).hint(why))?;
    }
    if !is_broken {
        lines.extend(
            args.receipt
                .iter()
                .map(|it| format!("the ledger matches the receipt {}", it.display())),
        );
    }
    let (code, verdict, words) = verdict(&findings, is_broken, is_doubted_only);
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

/// Returns the exit code, a word for programs, and a sentence for people.
fn verdict(
    findings: &[Finding],
    is_broken: bool,
    is_doubted_only: bool,
) -> (Code, &'static str, &'static str) {
    match (is_broken, findings.is_empty()) {
        (true, _) if is_doubted_only => (
            Code::Refused,
            "broken",
            "a receipt is not in the ledger; too few of the current machines have signed it, so it \
             may have been forged with retired keys",
        ),
        (true, _) => (
            Code::Refused,
            "broken",
            "the ledger's integrity is broken; keep the audit's files, all receipts and the machines' directories, \
             because they are the evidence",
        ),
        (false, false) if findings.iter().any(|it| matches!(it, Finding::ReportsFork(_))) => (
            Code::Degraded,
            "held",
            "no fork was proved; keep that machine's directory, and pass the receipts of other parties with --receipt",
        ),
        (false, false) => (
            Code::Degraded,
            "held",
            "the ledger is intact; if a machine listed here is still a member, replace it with \
             `quorate ledger replace`",
        ),
        (false, true) => (Code::Done, "sound", "all signatures, results and root hashes are valid"),
    }
}

fn describe(finding: &Finding, file: &LedgerFile) -> String {
    let name = |key: &PublicKey| match file.seat_ever_of(key) {
        Some(seat) if file.seat_of(key).is_none() => format!("the former {seat} ({key:.16})"),
        Some(seat) => format!("{seat} ({key:.16})"),
        None => format!("{key:.16}"),
    };
    match finding {
        Finding::FalseBlock(key, height) => {
            format!("{} sent a block {height} that was never decided", name(key))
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
            format!("the ledger does not contain the receipt for block {height}")
        }
        Finding::ReportsFork(key) => format!("{} reports that the ledger has forked", name(key)),
        Finding::BrokenBlock(height, validation_error) => {
            format!("block {height} was decided, but {validation_error}")
        }
        Finding::Fork => format!(
            "the ledger has forked: more than {} of its machines have signed two histories",
            file.liars_max()
        ),
        Finding::RolledBack(height) => {
            format!(
                "the machines no longer have the block {height} that an earlier audit has verified; \
                 they were rolled back"
            )
        }
    }
}
