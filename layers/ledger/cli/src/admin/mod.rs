//! `quorate ledger`: what the administrator, the writers and the auditors of a ledger type.
//!
//! * `setup`: keys, the first file, and replacements.
//! * `writers`: who may write.
//! * `verify`, `audit`: receipts, and the whole ledger.
//! * [`status`]: `quorate status` for a ledger.

mod setup;
mod writers;
mod verify;
mod audit;
pub(crate) mod status;

use std::time::Duration;

use quorate_ledger::Ledger;
use quorate_ledger::format::{Action, Outcome};

use crate::args::{LedgerCommand, LedgerOptions};
use quorate_cli_common::exit::{Code, Failure};
use quorate_cli_common::output::{CommandOutput, print_data, print_message};

/// How long to wait for a machine that may be down.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(2);

/// All commands but `up` and `serve`.
pub(crate) async fn ledger(command: LedgerCommand) -> Result<Code, Failure> {
    let (reply, format) = match &command {
        LedgerCommand::Up(_) | LedgerCommand::Serve(_) => unreachable!("they run processes"),
        LedgerCommand::Keygen { file, data, output } => {
            (setup::keygen(file.as_deref(), data.as_deref()), output)
        }
        LedgerCommand::Init { name, machines, options } => {
            (setup::init(name, machines, options), &options.output)
        }
        LedgerCommand::Allow { key, prefixes, name, quota, options } => {
            (writers::allow(*key, prefixes, (name.clone(), *quota), options).await, &options.output)
        }
        LedgerCommand::Revoke { writer, prefixes, options } => {
            (writers::revoke(writer, prefixes, options).await, &options.output)
        }
        LedgerCommand::Writers(options) => (writers::list(options).await, &options.output),
        LedgerCommand::Replace { seat, member, force, options } => {
            (setup::replace(*seat, member, *force, options).await, &options.output)
        }
        LedgerCommand::Update(options) => (setup::update(options).await, &options.output),
        LedgerCommand::Verify { receipt, options } => {
            (verify::verify(receipt, options), &options.output)
        }
        LedgerCommand::Audit(args) => (audit::audit(args).await, &args.options.output),
    };
    let reply: CommandOutput = reply?;
    match reply.for_command(format.format()) {
        Some(data) => print_data(data)?,
        None => print_message(&reply.note),
    }
    Ok(reply.code)
}

/// Has one action of the administrator ordered.
async fn administer(
    ledger: &Ledger,
    action: Action,
    options: &LedgerOptions,
) -> Result<(), Failure> {
    match ledger.submit(vec![action], options.timeout).await?.decode_outcomes().pop() {
        Some(Outcome::Failed(failure)) => Err(Failure::refused(failure)),
        _ => Ok(()),
    }
}
