//! Connects to the cluster, and runs a subcommand of `quorate device`.

use std::pin::Pin;

use quorate_cli_io::args::{Format, OperatorArgs};
use quorate_cli_io::connect::ClusterTarget;
use quorate_cli_io::exit::{Code, Failure};

use super::args::DeviceCommand;
use super::command::Admin;
use super::{add, import, limit, remove};

/// Runs `quorate device`.
pub fn device(
    command: DeviceCommand,
    args: &OperatorArgs,
    format: Format,
) -> Pin<Box<dyn Future<Output = Result<Code, Failure>> + '_>> {
    Box::pin(run(command, args, format))
}

async fn run(command: DeviceCommand, args: &OperatorArgs, format: Format) -> Result<Code, Failure> {
    let client = ClusterTarget::with_login(&args.connect)?.connect(args.timeout).await?;
    let admin = Admin { client, timeout: args.timeout, format };
    match command {
        DeviceCommand::Add(new) => add::add(&admin, &new).await?,
        DeviceCommand::Import(args) => import::import(&admin, &args).await?,
        DeviceCommand::List => admin.list().await?,
        DeviceCommand::Password { name } => admin.set_password(&name).await?,
        DeviceCommand::Limit { name, limits } => limit::limit(&admin, &name, &limits).await?,
        DeviceCommand::Remove { name, purge } => remove::remove(&admin, &name, purge).await?,
        DeviceCommand::Forget { client_id, of } => admin.forget(&client_id, of.as_ref()).await?,
    }
    Ok(Code::Done)
}
