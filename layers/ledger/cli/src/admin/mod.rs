//! The commands of a ledger's administrators, writers and auditors.
//!
//! The modules are:
//! * `describe`: ledger files and motions in words.
//! * `setup`: creates keys, and creates, shows and updates the ledger file.
//! * `motions`: drafts, signs and submits administrative actions.
//! * `writers`: the motions that change permissions.
//! * `expectation`, `verify`: check and renew a receipt.
//! * `audit_files`, `audit`, `log`: check the whole ledger, and show its history.
//! * [`status`]: shows the state of all machines.

mod describe;
mod setup;
mod motions;
mod writers;
mod expectation;
mod verify;
mod audit_files;
mod audit;
mod log;
pub(crate) mod status;

use std::time::Duration;

use quorate_cli_io::exit::{Code, Failure};
use quorate_cli_io::output::{CommandOutput, print_data, print_message};
use quorate_ledger::format::{AdminAction, Administrators};

use crate::args::{AdminCommand, MotionCommand};

/// The time to wait for a machine that may be down.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) async fn run(command: AdminCommand) -> Result<Code, Failure> {
    let (reply, output) = match &command {
        AdminCommand::Keygen { file, data, output } => {
            (setup::keygen(file.as_deref(), data.as_deref()), output)
        }
        AdminCommand::Init(args) => (setup::init(args), &args.options.output),
        AdminCommand::Show { file, options } => {
            (setup::show(file.as_deref(), options), &options.output)
        }
        AdminCommand::Update(options) => (setup::update(options).await, &options.output),
        AdminCommand::Writers(options) => (writers::list(options).await, &options.output),
        AdminCommand::Motion(command) => (draft(command).await, &command.options().ledger.output),
        AdminCommand::Sign { motion, yes, options } => {
            (motions::sign(motion, *yes, options).await, &options.output)
        }
        AdminCommand::Submit { motions, force, options } => {
            (motions::submit(motions, *force, options).await, &options.output)
        }
        AdminCommand::Verify { receipt, expect, options } => {
            (verify::verify(receipt, expect, options), &options.output)
        }
        AdminCommand::Renew { receipt, options } => {
            (verify::renew(receipt, options).await, &options.output)
        }
        AdminCommand::Audit(args) => (audit::audit(args).await, &args.options.output),
        AdminCommand::Log(args) => return log::log(args),
    };
    let reply = reply?;
    match reply.for_command(output.format()) {
        Some(data) => print_data(data)?,
        None => print_message(&reply.note),
    }
    Ok(reply.code)
}

async fn draft(command: &MotionCommand) -> Result<CommandOutput, Failure> {
    let options = command.options();
    let (action, force) = match command {
        MotionCommand::Allow { key, prefixes, name, quota, .. } => {
            return writers::allow(*key, prefixes, (name.clone(), *quota), options).await;
        }
        MotionCommand::Revoke { writer, prefixes, .. } => {
            return writers::revoke(writer, prefixes, options).await;
        }
        MotionCommand::Replace { seat, member, force, .. } => {
            (AdminAction::Replace { seat: *seat, member: member.clone() }, *force)
        }
        MotionCommand::Administrators { keys, threshold, .. } => {
            let new = Administrators { threshold: *threshold, keys: keys.clone() };
            (AdminAction::SetAdministrators(new), false)
        }
        MotionCommand::Cancel(_) => (AdminAction::Cancel, false),
    };
    motions::propose(action, force, options).await
}
