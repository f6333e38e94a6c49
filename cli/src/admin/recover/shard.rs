//! Refuses the state of a shard that does not belong on the named machines.

use quorate_cli_io::connect::{ClusterTarget, STATUS_TIMEOUT};
use quorate_cli_io::exit::Failure;
use quorate_client::ErrorKind;
use quorate_store::Store;
use quorate_transport::dial::keeper::identify_all;

use super::survey::Survey;

pub(super) async fn check(
    target: &ClusterTarget,
    survey: &Survey,
    kept: &Store,
) -> Result<(), Failure> {
    let Some(status) = kept.shard_status() else { return Ok(()) };
    let shard = status.id;
    if let Some(own) = survey.shards.first().filter(|_| !survey.shards.contains(&shard)) {
        return Err(Failure::refused(format!(
            "nothing was changed: the source is {shard}, but these machines or their archive belong to {own}"
        ))
        .hint("check the addresses of the machines, their --archive, and --from"));
    }
    // A copy has the shard map, which would send the writes of a test to the real shards.
    let Some(site) = status.map.shards.get(&shard) else { return Ok(()) };
    for (address, found) in identify_all(&site.addresses, &target.credentials).await {
        let is_named = survey.findings.machines.iter().any(|it| it.disk.id == found.disk.id);
        let is_shard = found.disk.cluster == site.cluster || found.lineage.succeeds(site.cluster);
        if is_named || !is_shard {
            continue;
        }
        let client = target.client_of(std::slice::from_ref(&address))?;
        let answer = client.connection().committed(STATUS_TIMEOUT).await;
        if answer.err().is_none_or(|error| error.kind() == ErrorKind::PermissionDenied) {
            return Err(Failure::refused(format!(
                "nothing was changed: the source is {shard}, which is still available at {address}"
            ))
            .hint(
                "the clients of a copy would write to the other shards. To test the source, use `quorate verify` or \
                 `quorate export FILE --from`. To REPLACE the shard, name its machines",
            ));
        }
    }
    Ok(())
}
