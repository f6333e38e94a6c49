//! Describes a recovery to the operator.

use std::collections::BTreeSet;

use quorate_cli_io::args::Format;
use quorate_cli_io::data::time;
use quorate_cli_io::exit::Failure;
use quorate_cli_io::output::{json_line, table};
use quorate_mqtt::core::{CURSOR, records};
use quorate_mqtt::devices::shared_subscriptions_warning;
use quorate_protocol::rpc::bulk::Period;
use quorate_protocol::rpc::recovery::Founding;
use quorate_protocol::units::counted;
use quorate_server::recovery::{Findings, Obstacle, RecoverySource};
use quorate_store::Store;

use serde::Serialize;

use super::machines::Machines;
use super::survey::Survey;
use super::users::AccessRecords;
use crate::sources::SourceJson;

/// The maximum number of users and roles that a plan names.
const NAMED_MAX: usize = 20;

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

    /// Returns what the command prints at its end.
    pub(super) fn text(&self, format: Format) -> String {
        if format == Format::Json { json_line(self) } else { String::new() }
    }
}

/// Lists the sources, and the machines that have not answered.
pub(super) fn sources(survey: &Survey, machines: &Machines) -> String {
    let mut rows = vec![["SOURCE", "CLUSTER", "KEYS", "REVISION", "LAST WRITE"].map(String::from)];
    for RecoverySource { name, state, .. } in &survey.findings.sources {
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
    let earlier = survey
        .earlier
        .iter()
        .map(|it| format!("The archive also has the replaced cluster {it}.\n"));
    let silent =
        machines.silent.iter().map(|(address, why)| format!("{address} has not answered: {why}\n"));
    [table(&rows)].into_iter().chain(earlier).chain(silent).collect()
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
        Obstacle::Unreachable(hidden) => {
            unchanged(&format!("these machines are running, but this command cannot reach them: {}", hidden.join(" ")))
                .hint("check the firewall, or run the command on one of the machines")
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
    survey: &Survey,
    kept: Option<usize>,
    store: &Store,
    machines: &Machines,
) -> String {
    let findings = &survey.findings;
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
    lines.extend(losses(findings, source, kept.is_some()));
    if kept.is_some() {
        lines.extend(undone_access(survey, source, store));
    } else if findings.machines.iter().any(|it| it.is_called) {
        lines.push(
            "DATA MAY BE LEFT: an observer or a shard of the old cluster still calls these machines. Give an observer's \
             address in --from, or it cannot follow the new cluster. For a shard, see docs/runbooks/shard-lost.md."
                .to_owned(),
        );
    }
    let unread: Vec<_> = store
        .cursors()
        .into_iter()
        .filter(|it| it.behind > 0 && it.cursor.name.as_str() != CURSOR)
        .map(|it| it.cursor.name.to_string())
        .collect();
    lines.push(
        "The history of old values is dropped. Watches end, and locks and leases expire after their TTL. A lock that was \
         taken after the kept state is free at once, so stop the clients that may hold one."
            .to_owned(),
    );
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
        "A new cluster starts on {}, and stores each write on at least {}. Their old data is set \
         aside, not deleted.",
        founders.join(", "),
        counted(nodes / 2 + 1, "machine")
    ));
    if let Some(shard) = store.shard_id() {
        lines.push(format!(
            "This is {shard}. Its clients also reach the other shards, so do not use it for a test."
        ));
    }
    if survey.has_foreign_archive {
        lines.push(
            "NOTHING IS ARCHIVED until you give the machines a new path in --archive, because the archive belongs to a \
             cluster at other addresses."
                .to_owned(),
        );
    } else if findings.has_archive() {
        lines.push(
            "The new cluster takes over the archive. If this is a test, start the machines without --archive first."
                .to_owned(),
        );
    }
    lines.extend(old_machines(findings, machines));
    if kept.is_none() || !findings.loses_nothing(source) {
        lines.push(
            "A majority of the old machines that is only frozen or cut off can still accept writes. Unless this is a \
             test, make sure that they are down."
                .to_owned(),
        );
    }
    lines.into_iter().map(|line| line + "\n").collect()
}

/// Says what becomes of the machines that have not answered. A machine finds the new cluster only at an address that it
/// knows, which is certain only for the members of a survivor's registry.
fn old_machines(findings: &Findings, machines: &Machines) -> Vec<String> {
    let knows_a_survivor = |address: &&str| {
        let mut survivors =
            findings.machines.iter().filter(|it| it.registry.is_some() && !it.is_empty);
        survivors.any(|it| it.listed.iter().any(|listed| listed == address))
    };
    let (retiring, others): (Vec<_>, Vec<_>) =
        machines.silent.iter().map(|(address, _)| address.as_str()).partition(knows_a_survivor);
    let mut lines = Vec::new();
    if !retiring.is_empty() {
        lines.push(format!(
            "These machines have not answered: {}. When they return and reach a survivor, they set their data aside.",
            retiring.join(", ")
        ));
    }
    if !others.is_empty() {
        lines.push(format!(
            "KEEP DOWN: {}. Unless they list one of the new machines, they continue the old cluster when they return, and \
             keep serving its data. Move their directories aside before you start them.",
            others.join(", ")
        ));
    }
    lines
}

/// Lists the users and roles that a later source has changed.
fn undone_access(survey: &Survey, kept: &RecoverySource, store: &Store) -> Option<String> {
    let own = AccessRecords::of(store);
    let later = survey
        .access
        .iter()
        .filter(|(index, _)| kept.lacks(&survey.findings.sources[**index]).is_some());
    let undone: BTreeSet<_> = later.flat_map(|(_, it)| own.differences(it)).collect();
    let more = undone.len().checked_sub(NAMED_MAX + 1).map(|more| format!("{} more", more + 1));
    let named = Vec::from_iter(undone.into_iter().take(NAMED_MAX).chain(more));
    let named = (!named.is_empty()).then(|| named.join(", "))?;
    Some(match store.shard_id() {
        Some(_) => format!(
            "MAY BE UNDONE: the later changes to {named}. They stay if another shard still has them. Otherwise old \
             passwords and permissions work again. Check `quorate user list` after `shard resume`."
        ),
        None => format!(
            "UNDONE: the later changes to {named}. Revoked certificates stay revoked, but old passwords and permissions work again."
        ),
    })
}

/// Returns whether all writes that only `other` has are later than those of `kept`. After a rollback, they may be earlier.
fn continues(other: &RecoverySource, kept: &RecoverySource) -> bool {
    let kept_until = kept.state.last_write.or(kept.saved_at);
    let is_later = |it: Period| {
        it.first.index > kept.state.end.entry.index && Some(it.time) >= kept.state.last_write
    };
    other.state.last_write >= kept_until
        && (other.state.period == kept.state.period || other.state.period.is_some_and(is_later))
}

fn losses(findings: &Findings, kept: &RecoverySource, has_source: bool) -> Vec<String> {
    if has_source && findings.loses_nothing(kept) {
        return vec!["No write is lost, unless the disks themselves were rolled back: every node has answered intact.".to_owned()];
    }
    let kept_until = kept.state.last_write.or(kept.saved_at).map(time::local);
    let lost = |other: &RecoverySource| {
        let RecoverySource { name, state, .. } = other;
        let after = if has_source {
            kept.lacks(other)?
        } else {
            state.has_writes.then(Default::default)?
        };
        let is_same = state.end.cluster == kept.state.end.cluster;
        let until =
            state.last_write.map(|it| format!(", up to {}", time::local(it))).unwrap_or_default();
        let (first, last) = (kept.state.end.revision.next(), state.end.revision);
        Some(match kept_until.as_ref().filter(|_| after.0 > 0) {
            _ if is_same && state.is_rolled_back != kept.state.is_rolled_back => format!(
                "LOST: the writes that {name} has had since the point to which the disks were rolled back{until}."
            ),
            Some(from) if is_same && first <= last && continues(other, kept) => {
                format!(
                    "LOST: the writes of {name} after {from}{until} (revisions {first} to {last})."
                )
            }
            _ => format!("LOST: all writes of {name} that the kept data lacks{until}."),
        })
    };
    let since = kept_until.as_ref().map(|it| format!(" after about {it}")).unwrap_or_default();
    let unseen = format!(
        "MAY BE LOST: any writes{since} that only other machines stored, including changes to passwords and \
         revocations. If you have a later backup or an observer, use --from."
    );
    let has_lost = has_source && !kept.state.is_intact;
    let damaged = has_lost
        .then(|| format!("LOST: the later writes that {} had before it was damaged.", kept.name));
    findings.sources.iter().filter_map(lost).chain(damaged).chain([unseen]).collect()
}
