//! The commands that read and write keys. Their output matches that of the cluster commands with the same names.
//!
//! * `session`: the requests of one command, and its receipt.
//! * `keys`: `read`, `write`, `delete`, `txn` and `add`, which can have a receipt.
//! * `ranges`: `list`, `history`, `watch`, `export` and `import`, which print as they go.

mod session;
mod keys;
mod ranges;

use quorate_cli_io::data::statements::Statements;
use quorate_cli_io::exit::{Code, Failure};
use quorate_cli_io::logging;
use quorate_cli_io::output::{CommandOutput, print_data, print_error, print_message};
use quorate_ledger::format::RECEIPT_MARK;

use crate::args::DataCommand;
use crate::connect::FoundLedger;
use crate::files::NewFile;
use session::CommandSession;

pub(crate) async fn run(command: DataCommand) -> Result<Code, Failure> {
    let (request, receipt) = command.request();
    let _trace = logging::trace_only("client", &request.tracing);
    let found = FoundLedger::require(&request.ledger.which)?;
    if let DataCommand::Export { file, force, prefix, from: Some(dir), .. } = &command {
        return ranges::export_from(dir, &found.file, (file, *force), prefix).map(|()| Code::Done);
    }
    let mut session = CommandSession {
        ledger: found.connect()?,
        options: request.options(),
        format: request.format(),
        receipt_file: receipt
            .map(|path| NewFile::replacing(path, RECEIPT_MARK, "a receipt"))
            .transpose()?,
    };
    let is_raw = matches!(command, DataCommand::Read { raw: true, .. });
    let output = answer(&mut session, command).await;
    session.warn_of_false_answers();
    if found.file.has_retired_keys(&session.ledger.file()) {
        print_message("warning: a machine has been replaced; run `quorate ledger update`");
    }
    let Some(mut output) = output? else { return Ok(Code::Done) };
    let data = if is_raw { output.data.take() } else { output.for_command(session.format) };
    data.map(print_data).transpose()?;
    if output.code != Code::Done {
        print_error(session.format, output.code, &output.note);
    }
    Ok(output.code)
}

/// Returns `None` if the command has printed its output already.
async fn answer(
    session: &mut CommandSession,
    command: DataCommand,
) -> Result<Option<CommandOutput>, Failure> {
    match command {
        DataCommand::Read { key, at, .. } => keys::read(session, &key, at).await.map(Some),
        DataCommand::Write { key, value, if_absent, conditions, .. } => {
            keys::write(session, &key, &value, if_absent, &conditions).await.map(Some)
        }
        DataCommand::Delete { key: Some(key), conditions, .. } => {
            keys::delete(session, &key, &conditions).await.map(Some)
        }
        // `--all` has no prefix.
        DataCommand::Delete { prefix, .. } => {
            keys::delete_prefix(session, &prefix.unwrap_or_default()).await.map(Some)
        }
        DataCommand::Txn { lines, file, .. } => {
            let statements = Statements::take(&lines, file.as_deref(), true)?;
            keys::txn(session, &statements).await.map(Some)
        }
        DataCommand::Add { key, number, .. } => keys::add(session, &key, number).await.map(Some),
        DataCommand::List(args) => ranges::list(session, &args).await.map(|()| None),
        DataCommand::History { keys, .. } => ranges::history(session, &keys).await.map(|()| None),
        DataCommand::Watch(args) => ranges::watch(session, &args).await.map(|()| None),
        DataCommand::Export { file, force, prefix, .. } => {
            ranges::export(session, &file, force, &prefix).await.map(|()| None)
        }
        DataCommand::Import { file, merge, skip, .. } => {
            ranges::import(session, &file, merge, skip).await.map(|()| None)
        }
    }
}
