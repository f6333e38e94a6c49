//! The commands of a ledger's administrator, writers and auditors.
//!
//! The modules are:
//! * `setup`: creates keys and the first ledger file, and replaces machines.
//! * `writers`: manages write permissions.
//! * `verify`, `audit`: check a receipt, and the whole ledger.
//! * [`status`]: shows the state of all machines.

mod setup;
mod writers;
mod verify;
mod audit;
pub(crate) mod status;

use std::time::Duration;

use quorate_ledger::format::{Action, Outcome};
use quorate_ledger::{Ledger, Options};

use crate::args::{AdminCommand, LedgerOptions};
use crate::connect::failure;
use quorate_cli_common::exit::{Code, Failure};
use quorate_cli_common::output::{CommandOutput, print_data, print_message};

/// The time to wait for a machine that may be down.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) async fn run(command: AdminCommand) -> Result<Code, Failure> {
    let (reply, format) = match &command {
        AdminCommand::Keygen { file, data, output } => {
            (setup::keygen(file.as_deref(), data.as_deref()), output)
        }
        AdminCommand::Init { name, machines, options } => {
            (setup::init(name, machines, options), &options.output)
        }
        AdminCommand::Allow { key, prefixes, name, quota, options } => {
            (writers::allow(*key, prefixes, (name.clone(), *quota), options).await, &options.output)
        }
        AdminCommand::Revoke { writer, prefixes, options } => {
            (writers::revoke(writer, prefixes, options).await, &options.output)
        }
        AdminCommand::Writers(options) => (writers::list(options).await, &options.output),
        AdminCommand::Replace { seat, member, force, options } => {
            (setup::replace(*seat, member, *force, options).await, &options.output)
        }
        AdminCommand::Update(options) => (setup::update(options).await, &options.output),
        AdminCommand::Verify { receipt, options } => {
            (verify::verify(receipt, options), &options.output)
        }
        AdminCommand::Audit(args) => (audit::audit(args).await, &args.options.output),
    };
    let reply: CommandOutput = reply?;
    match reply.for_command(format.format()) {
        Some(data) => print_data(data)?,
        None => print_message(&reply.note),
    }
    Ok(reply.code)
}

/// Submits one administrator action to the ledger.
async fn administer(
    ledger: &Ledger,
    action: Action,
    options: &LedgerOptions,
) -> Result<(), Failure> {
    let submitted = ledger.submit(vec![action], Options::strong(options.timeout)).await;
    match submitted.map_err(failure)?.decode_outcomes().pop() {
        Some(Outcome::Failed(failure)) => Err(Failure::refused(failure)),
        _ => Ok(()),
    }
}
