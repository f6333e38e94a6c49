//! `quorate machine`: adds, removes, replaces and drains machines.

use quorate_admin::membership::Registry;
use quorate_cli_io::address::server_address;
use quorate_cli_io::args::OperatorArgs;
use quorate_cli_io::connect::ClusterTarget;
use quorate_cli_io::exit::{Code, Failure};
use quorate_cli_io::output::{Terminal, print_message};

use crate::args::MachineCommand;

pub(crate) async fn machine(command: MachineCommand, args: &OperatorArgs) -> Result<Code, Failure> {
    let target = ClusterTarget::with_login(&args.connect)?;
    let given = target.connect(args.timeout).await?;
    let has_tls = target.credentials.tls.is_some();
    let registry = Registry::connect(&given, has_tls, args.timeout, &Terminal).await?;
    match command {
        MachineCommand::Drain { machine } => {
            registry.drain(&machine).await?;
            return Ok(Code::Done);
        }
        MachineCommand::Add { addresses } => {
            let addresses = addresses.iter().map(|args| server_address(args));
            for address in addresses.collect::<Result<Vec<_>, _>>()? {
                registry.add(&address).await?;
            }
        }
        MachineCommand::Remove { machines } => registry.remove(&machines).await?,
        MachineCommand::Replace { old, new } => {
            registry.replace(old, server_address(&new)?).await?;
        }
    }
    let health = registry.health().await;
    print_message(&format!("cluster size: {}", health.tolerance()));
    if let Some(server) = health.server() {
        let servers: Vec<_> = server.servers.iter().map(|member| member.address.as_str()).collect();
        print_message(&format!(
            "the registry members are now {}; update --cluster on each machine before its next start, \
             and --server on the clients",
            servers.join(",")
        ));
    }
    Ok(Code::Done)
}
