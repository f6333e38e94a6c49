//! Describes a recovery to the operator.

use quorate_cli_io::data::time;
use quorate_cli_io::exit::Failure;
use quorate_cli_io::output::table;
use quorate_mqtt::core::records;
use quorate_mqtt::devices::shared_subscriptions_warning;
use quorate_protocol::rpc::recovery::Founding;
use quorate_protocol::units::counted;
use quorate_server::recovery::{Findings, Obstacle, RecoverySource};
use quorate_store::Store;

use serde::Serialize;

use super::machines::Machines;
use crate::sources::SourceJson;

/// The output of `--json`.
#[derive(Serialize)]
pub(super) struct RecoveryJson<'a> {
    sources: Vec<SourceJson<'a>>,
    not_answering: Vec<&'a str>,
    kept: Option<&'a str>,
    /// Later writes may be lost. `None` if no write is.
    may_lose_after: Option<u64>,
    /// The new cluster and its first revision. `None` in a dry run.
    cluster: Option<String>,
    revision: Option<u64>,
}

impl<'a> RecoveryJson<'a> {
    pub(super) fn of(
        findings: &'a Findings,
        kept: Option<usize>,
        machines: &'a Machines,
        founding: Option<&Founding>,
    ) -> Self {
        let kept = kept.map(|index| &findings.sources[index]);
        let may_lose_after = match kept {
            Some(kept) if findings.loses_nothing(kept) => None,
            kept => Some(kept.map_or(0, |it| it.state.committed.0)),
        };
        Self {
            sources: findings
                .sources
                .iter()
                .map(|it| SourceJson::of(&it.name, &it.state))
                .collect(),
            not_answering: machines.silent.iter().map(|(address, _)| address.as_str()).collect(),
            kept: kept.map(|it| it.name.as_str()),
            may_lose_after,
            cluster: founding.map(|it| it.cluster.to_string()),
            revision: founding.map(|it| it.first.index.0),
        }
    }
}

/// Lists the sources, and the machines that have not answered.
pub(super) fn sources(findings: &Findings, machines: &Machines) -> String {
    let mut rows = vec![["SOURCE", "CLUSTER", "KEYS", "REVISION", "LAST WRITE"].map(String::from)];
    for RecoverySource { name, state, .. } in &findings.sources {
        let last = state.last_write.map_or("-".to_owned(), time::local);
        let damage = if state.is_intact { "" } else { " (has lost data)" };
        let (cluster, revision) = (state.end.cluster.to_string(), state.end.revision.to_string());
        rows.push([
            name.clone(),
            cluster,
            state.keys.to_string(),
            revision,
            format!("{last}{damage}"),
        ]);
    }
    let silent =
        machines.silent.iter().map(|(address, why)| format!("{address} has not answered: {why}\n"));
    [table(&rows)].into_iter().chain(silent).collect()
}

pub(super) fn refusal(obstacle: Obstacle, findings: &Findings, named: &[String]) -> Failure {
    let unchanged = |why: &str| Failure::refused(format!("nothing was changed: {why}"));
    match obstacle {
        Obstacle::NotNamed(others) => {
            let mut reached = findings.machines.iter().flat_map(|it| &it.reaches);
            let (relation, remedy) = match reached.any(|(address, _)| others.contains(address)) {
                true => (
                    "are in one cluster with the named ones",
                    "if test machines have joined that cluster by mistake, first remove them from it with `quorate machine \
                     remove`. Then start them empty, with their own --cluster list",
                ),
                false => (
                    "belong to the cluster or to its --cluster lists",
                    "to test a backup, start the test machines with their own --cluster list instead. If one of those \
                     addresses now belongs to another cluster, remove it from the --cluster lists",
                ),
            };
            let others = others.join(" ");
            unchanged(&format!("these machines {relation}, but were not named: {others}")).hint(format!(
                "{remedy}. To REPLACE the cluster, name all its machines, even lost ones; they give up their data. \
                 Repeat this command with these addresses: {} {others}",
                named.join(" ")
            ))
        }
        Obstacle::NoServer => unchanged("no server has answered").hint("start one, and name its address too"),
        Obstacle::NoNode => unchanged("no node has answered").hint("start the nodes, and name their addresses too"),
        Obstacle::ArchiveInUse(cluster) => {
            unchanged(&format!("cluster {cluster} runs on other machines, and writes to the archive of these")).hint(
                "to test a restore, start these machines without --archive, and name the archive with --from. To REPLACE that \
                 cluster, stop its machines first. If you cannot, give these machines another path in --archive, and use --from",
            )
        }
        Obstacle::NotNeeded(cluster) => {
            unchanged("the cluster is available, or can become so with these machines").hint(format!(
                "see `quorate status`, and replace lost machines with `quorate machine replace`. To give up the \
                 cluster all the same, for example to go back to an earlier state or because its disks were rolled back, add --force {cluster}"
            ))
        }
    }
}

/// Says what the new cluster keeps, and what it loses.
pub(super) fn describe(
    findings: &Findings,
    kept: Option<usize>,
    store: &Store,
    machines: &Machines,
) -> String {
    let empty = RecoverySource::default();
    let source = kept.map_or(&empty, |index| &findings.sources[index]);
    let mut lines = vec![String::new()];
    lines.push(match kept {
        Some(_) => format!(
            "Keep {}: {} at revision {}.",
            source.name,
            counted(source.state.keys, "key"),
            source.state.end.revision
        ),
        None if store.access_is_on() => {
            "Start without any keys, and with only the user root.".to_owned()
        }
        None => "Start without any keys or users.".to_owned(),
    });
    lines.extend(losses(findings, source, store, kept.is_some()));
    let unread: Vec<_> = store
        .cursors()
        .into_iter()
        .filter(|it| it.behind > 0)
        .map(|it| it.cursor.name.to_string())
        .collect();
    lines.push("The history of old values is dropped. Watches end, and locks and leases expire after their TTL.".to_owned());
    if !unread.is_empty() {
        lines.push(format!(
            "The readers of these cursors lose the changes that they have not read: {}.",
            unread.join(", ")
        ));
    }
    lines.extend(shared_subscriptions_warning(store.items(&records::all_keys()).map(|it| it.key)));
    let founders: Vec<_> = machines.founders().map(|it| it.address.as_str()).collect();
    let nodes = machines.founders().filter(|it| it.survey.node.is_some()).count();
    lines.push(format!(
        "A new cluster starts on {}, and stores each write on {} until more machines join. Their old data is set \
         aside, not deleted.",
        founders.join(", "),
        counted(nodes / 2 + 1, "machine")
    ));
    if let Some(shard) = store.shard_id() {
        lines.push(format!(
            "This is {shard}. Its clients also reach the other shards, so do not use it for a test."
        ));
    }
    if findings.has_archive() {
        lines.push(
            "The new cluster takes over the archive, if it shares an address with the old one. If this is a test, start the \
             machines without --archive first."
                .to_owned(),
        );
    }
    let silent: Vec<_> = machines.silent.iter().map(|(address, _)| address.as_str()).collect();
    if !silent.is_empty() {
        lines.push(format!(
            "These machines have not answered: {}. When they return, they set their data aside if it is of a cluster \
             listed above. Otherwise they continue their own cluster, so empty them first.",
            silent.join(", ")
        ));
    }
    if kept.is_none() || !findings.loses_nothing(source) {
        lines.push(
            "A majority of the old machines that is only frozen or cut off can accept writes until it has found the new \
             cluster. Unless this is a test, make sure that they are down."
                .to_owned(),
        );
    }
    lines.into_iter().map(|line| line + "\n").collect()
}

fn losses(
    findings: &Findings,
    kept: &RecoverySource,
    store: &Store,
    has_source: bool,
) -> Vec<String> {
    if has_source && findings.loses_nothing(kept) {
        return vec!["No write is lost, unless the disks themselves were rolled back: every node has answered intact.".to_owned()];
    }
    let lost = |other: &RecoverySource| {
        let after = if has_source {
            kept.lacks(other)?
        } else {
            other.state.has_writes.then(Default::default)?
        };
        let RecoverySource { name, state, .. } = other;
        let has_parted = state.end.cluster == kept.state.end.cluster
            && state.is_rolled_back != kept.state.is_rolled_back;
        Some(match after < state.end.revision {
            _ if has_parted => format!(
                "LOST: the writes that {name} has had since the point to which the disks were rolled back."
            ),
            true => {
                format!("LOST: revisions {} to {} of {name}.", after.next(), state.end.revision)
            }
            false => format!("LOST: any later writes of {name}."),
        })
    };
    // Later entries of the source may never have been committed, and others may have been in their place.
    let committed = kept.state.committed;
    let time =
        store.time_at(committed).map_or_else(String::new, |at| format!(" ({})", time::local(at)));
    let unseen = format!(
        "MAY BE LOST: writes after revision {committed}{time} that only other machines stored, including changes to \
         passwords and revocations. If you have a later backup, use --from."
    );
    let has_lost = has_source && !kept.state.is_intact;
    let damaged = has_lost
        .then(|| format!("LOST: the later writes that {} had before it was damaged.", kept.name));
    findings.sources.iter().filter_map(lost).chain(damaged).chain([unseen]).collect()
}
