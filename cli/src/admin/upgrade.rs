//! `quorate upgrade finish`: raises the state machine version. After that, no machine can be downgraded to an older
//! release.

use quorate_admin::health::Health;
use quorate_client::router::ChangeOptions;
use quorate_client::router::command::Command;

use quorate_cli_io::args::OperatorArgs;
use quorate_cli_io::connect::ClusterTarget;
use quorate_cli_io::exit::{Code, Failure};
use quorate_cli_io::output::print_message;

pub(crate) async fn finish(args: &OperatorArgs) -> Result<Code, Failure> {
    let client = ClusterTarget::with_login(&args.connect)?.connect(args.timeout).await?;
    let health = Health::take(&client, args.timeout).await;
    // Only the registry leader knows all nodes.
    if health.found.server.clone()?.1.is_leaderless() {
        return Err(Failure::unavailable(
            "the registry has no leader; start a majority of the machines",
        ));
    }
    let to = known_to_all(&health)?;
    let had = health.newest_state().map_or(0, |state| state.state_machine_version);
    // Send the command even if the version seems current. The status may be stale, and a redundant command changes
    // nothing.
    client
        .command(Command::RaiseVersion { to }, ChangeOptions::default().timeout(args.timeout))
        .await?;
    print_message(&match had < to {
        true => format!("the upgrade is finished: the cluster now uses state machine version {to}"),
        false => format!(
            "nothing to finish: the cluster already uses state machine version {to}, the newest \
             version that its nodes support"
        ),
    });
    // The upgrade does not wait for observers, because the cluster does not know all of them.
    for finding in health.outdated_observers() {
        print_message(&format!("warning: {finding}"));
    }
    Ok(Code::Done)
}

/// Returns the newest state machine version, or fails unless every node supports it. A node without support would stop
/// when the version is raised.
fn known_to_all(health: &Health) -> Result<u32, Failure> {
    let newest = health
        .newest_supported_version()
        .ok_or_else(|| Failure::unavailable("no node answers; see `quorate status`"))?;
    for node in &health.found.nodes {
        let name = node.name();
        let why = match &node.status {
            Ok(status) if status.supported_version == newest => continue,
            Ok(_) => format!("{name} runs an older release; upgrade it first"),
            Err(_) if node.node.is_some_and(|id| health.is_heard(id) != Some(false)) => format!(
                "{name} does not answer this client, so it may still run an older release; start it, \
                 or check the network"
            ),
            Err(_) => format!(
                "{name} does not answer, so it may still run an older release; start it first, or \
                 remove it with `quorate machine remove`"
            ),
        };
        return Err(Failure::refused(why));
    }
    Ok(newest)
}

#[cfg(test)]
mod tests {
    use quorate_admin::{ClusterStatus, NoServer, NodeReport};
    use quorate_protocol::ids::{DiskId, NodeId};
    use quorate_protocol::rpc::kv::{NodeStatus, ObserverReport};

    use super::*;

    /// Creates nodes that use state machine version 2 and support the versions in `known`. `None` is an unresponsive
    /// node.
    fn health_of(known: [Option<u32>; 3]) -> Health {
        let report = |(id, known): (_, Option<u32>)| {
            let status = known.map(|supported_version| NodeStatus {
                state_machine_version: 2,
                supported_version,
                ..NodeStatus::default()
            });
            NodeReport {
                node: Some(NodeId(id)),
                address: format!("host-{id}"),
                status: status.ok_or(quorate_admin::NoStatus::NoAddress),
            }
        };
        Health::of(ClusterStatus {
            cluster: None,
            server: Err(NoServer::OnlyNodes),
            nodes: (1..).zip(known).map(report).collect(),
            silent: Default::default(),
            ..ClusterStatus::default()
        })
    }

    #[test]
    fn the_version_is_raised_only_if_every_node_supports_it() {
        let why = |known| known_to_all(&health_of(known)).unwrap_err().to_string();
        assert!(why([Some(3), Some(2), Some(3)]).starts_with("n2 runs an older release"));
        assert!(why([Some(3), Some(3), None]).starts_with("n3 does not answer"));
        assert_eq!(known_to_all(&health_of([Some(3); 3])).unwrap(), 3);
    }

    #[test]
    fn an_observer_with_an_older_release_is_named_and_holds_up_nothing() {
        let mut found = health_of([Some(3); 3]).found;
        let report = |supported_version: u32| ObserverReport {
            observer: NodeId::of_observer(DiskId(supported_version.into())),
            address: "office".to_owned(),
            supported_version,
            ..ObserverReport::default()
        };
        found.nodes[1].status.as_mut().unwrap().observers = vec![report(2), report(3)];
        let health = Health::of(found);
        assert_eq!(known_to_all(&health).unwrap(), 3);
        let warnings: Vec<_> = health.outdated_observers().map(|it| it.what).collect();
        assert_eq!(warnings.len(), 1);
        assert!(
            warnings[0].contains("o-00000002 at office does not support state machine version 3")
        );
    }
}
