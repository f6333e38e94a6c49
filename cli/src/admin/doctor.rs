//! `quorate doctor`: checks a cluster for common problems, and suggests remedies.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use quorate_admin::health::{CHECK_NETWORK, Health, Obstacle, Reach, ShardsHealth, Warning};
use quorate_admin::{Access, NoServer, NodeReport, Operator};
use quorate_client::router::{Level, ReadOptions, Router, ShardId};
use quorate_client::{ConnectError, Error};
use quorate_protocol::metrics::{BUCKETS_US, Metrics, now_ms};
use quorate_protocol::rpc::kv::{NodeStatus, Refused, Role};
use quorate_protocol::settings::Settings;
use quorate_protocol::shard::Site;
use quorate_protocol::units::counted;

use super::machine_table::certificate_expiry;
use super::{observers, upgrade, zones};
use quorate_cli_common::args::OperatorArgs;
use quorate_cli_common::connect::{ClusterTarget, data_dir};
use quorate_cli_common::exit::{Code, Failure};
use quorate_cli_common::local::runtime::RuntimeFile;
use quorate_cli_common::output::{print_data, print_message};

/// The maximum acceptable clock difference. A larger difference makes logs hard to compare, and can make certificates
/// expire early.
const CLOCK_MS_MAX: u64 = 1_000;

/// The minimum disk space that should remain free when the log reaches its maximum size.
const DISK_FREE_MIN: u64 = 1 << 30;

const MAKE_ROOM: &str = "delete keys that you no longer need, or raise state_bytes_max if every \
    machine has enough memory; see docs/runbooks/store-full.md";

/// The result of one check. `remedy` is set if the check found a problem.
struct Finding {
    what: String,
    remedy: Option<String>,
}

pub(crate) async fn doctor(args: OperatorArgs) -> Result<Code, Failure> {
    let (code, summary) = examine(&ClusterTarget::with_login(&args.connect)?, args.timeout).await?;
    print_message(&summary);
    Ok(code)
}

/// Prints the findings. Returns the exit code and a summary.
pub(crate) async fn examine(
    target: &ClusterTarget,
    timeout: Duration,
) -> Result<(Code, String), Failure> {
    let client = target.client_of(&target.addresses)?;
    let health = Health::diagnose(&client, timeout).await;
    if let Err(why @ NoServer::Unreachable(ConnectError::CertificateRevoked)) = &health.found.server
    {
        return Err(why.clone().into());
    }
    // Check the login first. The status needs no login but the metrics do, so a wrong password would look like
    // unresponsive nodes.
    if target.credentials.login.is_some()
        && let Err(why @ Error::Refused(Refused::Denied(_))) = Access::new(&client)
            .check_login(ReadOptions::default().level(Level::Weak).timeout(timeout))
            .await
    {
        return Err(why.into());
    }
    let mut findings = check_machines(target, &client, &health, timeout).await?;
    if let Some(shards) = ShardsHealth::take(&client, &health, timeout).await {
        findings = name_shard(shards.own, findings);
        findings.extend(check_shards(target, &client, &shards, timeout).await?);
    }
    let troubles = findings.iter().filter(|finding| finding.remedy.is_some()).count();
    for Finding { what, remedy } in &findings {
        let mark = if remedy.is_some() { "!" } else { "ok" };
        print_data(format!("{mark:<3} {what}\n"))?;
        if let Some(remedy) = remedy {
            print_data(format!("    -> {remedy}\n"))?;
        }
    }
    let summary = match troubles {
        0 => "no problems found".to_owned(),
        _ => format!("problems found in {troubles} of {}", counted(findings.len(), "check")),
    };
    let code = match health.outage() {
        Some(_) => Code::Unavailable,
        None if troubles == 0 => Code::Done,
        None => Code::Degraded,
    };
    Ok((code, summary))
}

/// The findings for one cluster, or one shard.
async fn check_machines(
    target: &ClusterTarget,
    client: &Router,
    health: &Health,
    timeout: Duration,
) -> Result<Vec<Finding>, Failure> {
    let outage = health.outage();
    let mut findings = match health.is_of_observers() {
        true => observer_routes(client, health, timeout).await,
        false => vec![servers(health)],
    };
    if let Some(why) = outage.as_ref().filter(|_| health.is_unknown()) {
        findings.push(bad(why.clone(), CHECK_NETWORK));
    } else if let Some(why) = outage.as_ref().filter(|_| !health.is_of_observers()) {
        let waits = health.server().and_then(|server| server.waiting_for.as_deref());
        let waits = waits.map(|what| format!("the cluster is waiting for {what}"));
        let remedy = health.majority_remedy().or(waits.as_deref());
        let remedy = remedy.unwrap_or("start the machines that do not answer");
        findings.push(bad(format!("the cluster is unavailable: {why}"), remedy));
    }
    findings.extend(cluster_findings(health));
    findings.extend(zone_findings(client, health, timeout).await?);
    let settings = Operator::new(client).settings(timeout).await.unwrap_or_else(|why| {
        let remedy = if health.majority_remedy().is_some() {
            "fix the problem above"
        } else if health.may_lack_route() {
            CHECK_NETWORK
        } else {
            "start a majority of the machines"
        };
        findings.push(bad(
            format!("cannot read the settings: {why}"),
            &format!("{remedy}; until then, the checks assume the default settings"),
        ));
        Settings::default()
    });
    let mut versions = Vec::new();
    for node in health.current_nodes() {
        let name = node.node.map_or_else(|| node.address.clone(), |id| id.to_string());
        let answer = match &node.status {
            Ok(status) => {
                let measured = measure(client, &node.address, timeout).await;
                measured.map(|measured| (status, measured)).map_err(|why| why.to_string())
            }
            Err(why) => Err(why.clone()),
        };
        match answer {
            Err(why) => findings.push(silence(target, health, node, &name, &why)),
            Ok((status, (metrics, clock_ms))) => {
                findings.extend(node_findings(&name, status, &metrics, clock_ms, &settings));
                if has_reported(&metrics) {
                    versions.push(format!("{name} {}", metrics.version));
                }
                versions.dedup_by_key(|it| it.rsplit(' ').next().map(str::to_owned));
            }
        }
    }
    findings.extend(match versions.len() {
        0 => None,
        1 if health.is_of_observers() => None,
        1 => Some(good("all reachable nodes run the same version".to_owned())),
        _ => Some(bad(
            format!("nodes run different versions: {}", versions.join(", ")),
            "upgrade the older nodes, because a release is compatible only with the previous and the \
             next release; see docs/guides/upgrades.md",
        )),
    });
    findings.extend(observer_findings(health));
    findings.extend(security(target, health));
    Ok(findings)
}

/// Returns the findings for the other shards and for cross-shard operations.
async fn check_shards(
    target: &ClusterTarget,
    client: &Router,
    shards: &ShardsHealth,
    timeout: Duration,
) -> Result<Vec<Finding>, Failure> {
    if let Err(why) = &shards.all {
        let what = format!("cannot check the other shards: {why}");
        let is_refused = matches!(why, Error::Refused(_));
        let remedy = if is_refused { "log in with --user root" } else { CHECK_NETWORK };
        let warnings = shards.warnings().into_iter().map(|it| bad(it.what, &it.remedy));
        return Ok(warnings.chain([bad(what, remedy)]).collect());
    }
    let mut findings = Vec::new();
    let mut revoked = Vec::new();
    for shard in shards.iter().filter(|it| it.health.reached()) {
        let client = client.shard(shard.id)?;
        if shard.id != shards.own {
            let target = ClusterTarget { addresses: shard.addresses.clone(), ..target.clone() };
            let found = check_machines(&target, &client, &shard.health, timeout).await?;
            findings.extend(name_shard(shard.id, found));
        }
        revoked.extend(
            Operator::new(&client).settings(timeout).await.map(|it| (shard.id, it.revoked)),
        );
    }
    let all: BTreeSet<_> = revoked.iter().flat_map(|(_, serials)| serials.iter()).collect();
    for (id, serials) in &revoked {
        for serial in all.iter().filter(|serial| !serials.contains(serial)) {
            let what =
                format!("{id} accepts certificate {serial}, which another shard has revoked");
            findings.push(bad(what, &format!("run `quorate certs revoke {serial}`")));
        }
    }
    let warnings = shards.warnings();
    if warnings.is_empty() && shards.iter().all(|it| it.outage().is_none()) {
        findings
            .push(good(format!("all shards are available ({} in total)", shards.iter().count())));
    }
    // The checks of a shard's machines may already have reported the same problem.
    for Warning { what, remedy } in warnings {
        if findings.iter().all(|found| found.what != what) {
            findings.push(bad(what, &remedy));
        }
    }
    Ok(findings)
}

fn name_shard(shard: ShardId, findings: Vec<Finding>) -> Vec<Finding> {
    let named = |it: Finding| Finding { what: format!("{shard}: {}", it.what), ..it };
    findings.into_iter().map(named).collect()
}

/// Checks that each observer follows the cluster, and can still do so after an upgrade.
fn observer_findings(health: &Health) -> Vec<Finding> {
    let each = health.observers.iter().map(|it| match it.trouble() {
        None => good(format!("the observer {} is following the cluster", it.name())),
        Some(why) => bad(
            format!("the observer {} is not following the cluster: {why}", it.name()),
            observers::remedy(it),
        ),
    });
    let outdated = observers::outdated(health, upgrade::newest_known(health).unwrap_or(0));
    each.chain(outdated.map(|what| bad(what, observers::UPGRADE))).collect()
}

/// Checks that the queried observers can reach the coordinator. An observer can follow another node without being able
/// to reach the coordinator.
async fn observer_routes(client: &Router, health: &Health, timeout: Duration) -> Vec<Finding> {
    let mut findings = vec![match &health.found.server {
        Err(NoServer::Unreachable(ConnectError::Unavailable { why })) => {
            bad(format!("only observers answer: {why}"), "start the cluster's machines, or check the network")
        }
        _ => good(
            "only observers were checked; to check the cluster's machines, specify one of them with \
             --server".to_owned(),
        ),
    }];
    for observer in health.observers.iter().filter(|it| it.trouble().is_none()) {
        let Ok(client) = client.via(&observer.report.address) else { continue };
        let id = observer.report.observer;
        findings.extend(
            match Access::new(&client).check_login(ReadOptions::default().timeout(timeout)).await {
                Ok(()) => Some(good(format!("{id}: can reach the coordinator"))),
                // The cluster refuses this check without a login. That refusal does not indicate a network problem.
                Err(Error::Refused(_)) => None,
                Err(why) => Some(bad(
                    format!("{id}: cannot forward writes or confirm reads: {why}"),
                    "allow the observer to connect to the port of every node, because any node can \
                     become the coordinator",
                )),
            },
        );
    }
    findings
}

/// Checks that connections are encrypted and that access control is on.
fn security(target: &ClusterTarget, health: &Health) -> Option<Finding> {
    if target.credentials.tls.is_none() {
        let remedy = "create certificates with `quorate certs`, and pass them with --tls; see \
            docs/guides/tls-and-access-control.md";
        return (!is_local(target, health))
            .then(|| bad("connections are not encrypted".to_owned(), remedy));
    }
    Some(match health.newest_state().filter(|_| health.outage().is_none())?.access_is_on {
        true => good("access control is on".to_owned()),
        false => bad(
            "access control is off: every client with a certificate has full access".to_owned(),
            "enable it with `quorate user add root`, or with `quorate auth enable` if the user root \
             already exists",
        ),
    })
}

/// Returns the finding for an unresponsive node. Suggests removing the node only if the cluster is available without
/// it, and considers it down.
fn silence(
    target: &ClusterTarget,
    health: &Health,
    report: &NodeReport,
    name: &str,
    why: &str,
) -> Finding {
    let what = format!("{name} does not answer: {why}");
    // The servers know all machines, and can change the membership, only while they have a leader.
    let has_leader = health.server().is_some_and(|server| !server.is_leaderless());
    if report.node.is_none() && has_leader && !health.may_lack_route() {
        return bad(what, "this address is not part of the cluster; remove it from --server");
    }
    if let Some(obstacle) = health.obstacle_at(&report.address) {
        let remedy = match obstacle {
            Obstacle::EmptyDisk => {
                "the machine is running, but has lost its registry files; it cannot join until the \
                 registry has a leader"
            }
            Obstacle::Rejected => {
                "the machine is running, but the connection was rejected; fix the cause, such as an \
                 expired certificate"
            }
        };
        return bad(what, remedy);
    }
    let Some(node) = report.node else {
        return bad(what, "start the machine, or check the network");
    };
    let is_silent = |node| health.is_heard(node) == Some(false);
    match health.reach(node) {
        Reach::Unreachable => bad(
            format!(
                "{name} is unreachable from this client, but the cluster is in contact with it: {why}"
            ),
            CHECK_NETWORK,
        ),
        Reach::Answers | Reach::Unknown => bad(what, CHECK_NETWORK),
        Reach::Down if has_leader && health.outage().is_none() && is_silent(node) => {
            let how = if is_run_by_up(target) { " with `quorate up restart`" } else { "" };
            let remedy = format!(
                "start the machine{how}; if it is permanently lost, use `quorate machine replace` or \
                 `quorate machine remove`; see docs/runbooks/machine-down.md"
            );
            bad(what, &remedy)
        }
        Reach::Down => bad(what, "start the machine, or check the network"),
    }
}

/// Whether `target` is the cluster that `quorate up` runs in this directory.
fn is_run_by_up(target: &ClusterTarget) -> bool {
    let runtime = RuntimeFile::read(&data_dir()).ok().flatten();
    runtime.is_some_and(|it| it.addresses().iter().any(|at| target.addresses.contains(at)))
}

/// Whether all servers and nodes are on this machine, where connections need no encryption.
fn is_local(target: &ClusterTarget, health: &Health) -> bool {
    let servers = health.server().into_iter().flat_map(|server| &server.servers);
    let nodes = health.found.nodes.iter().map(|node| &node.address);
    let all = servers.map(|member| &member.address).chain(nodes).chain(&target.addresses);
    // The address of a node that does not answer may be unknown.
    all.filter(|address| !address.is_empty()).all(|address| is_loopback(address))
}

fn is_loopback(address: &str) -> bool {
    address.starts_with("localhost:")
        || address.parse::<SocketAddr>().is_ok_and(|at| at.ip().is_loopback())
}

/// The metrics of a node, and the difference between its clock and ours in milliseconds.
async fn measure(
    client: &Router,
    address: &str,
    timeout: Duration,
) -> Result<(Metrics, u64), Failure> {
    let before = now_ms();
    let metrics = Operator::new(client).metrics_of(address, timeout).await?;
    // The node read its clock at some point during the RPC. Assume the midpoint.
    let between = before.midpoint(now_ms());
    let differs = metrics.now_ms.abs_diff(between);
    Ok((metrics, differs))
}

/// Returns whether `metrics` contains data. A node returns empty metrics until it has joined, and to users who lack
/// permission.
fn has_reported(metrics: &Metrics) -> bool {
    !metrics.version.is_empty()
}

fn servers(health: &Health) -> Finding {
    let start = health
        .majority_remedy()
        .unwrap_or("start a majority of the machines, or check the network");
    match &health.found.server {
        Err(why @ NoServer::OnlyNodes) => {
            bad(why.to_string(), "specify the addresses of the servers with --server")
        }
        Err(NoServer::Unreachable(ConnectError::Unavailable { why })) => {
            bad(format!("no server answers: {why}"), start)
        }
        Err(why) => bad(format!("no server answers: {why}"), start),
        Ok((_, server)) if server.is_leaderless() => {
            let waiting = server.waiting_for.as_deref().unwrap_or_default();
            let what = format!("the registry has no leader, and is waiting for {waiting}");
            if let Some(remedy) = health.majority_remedy() {
                return bad(what, remedy);
            }
            if server.servers.iter().all(|member| member.heard) {
                return bad(what, "if this persists, see docs/runbooks/registry-lost.md");
            }
            // A missing response does not prove that a machine is lost. It may be unreachable or have an expired
            // certificate.
            bad(
                what,
                &format!(
                    "{start}; if machines are permanently lost, see docs/runbooks/quorum-lost.md"
                ),
            )
        }
        Ok((_, server)) => {
            let silent: Vec<_> = server.servers.iter().filter(|member| !member.votes).collect();
            if silent.is_empty() {
                return good(format!(
                    "all servers answer ({} in total)",
                    server.servers.len().max(1)
                ));
            }
            let remedy = match silent.iter().any(|member| member.heard) {
                true => {
                    "start those servers, check the network, or wait until they have caught up and vote"
                }
                false if health.outage().is_some() => "start those servers, or check the network",
                false => "start those servers, or replace them with `quorate machine replace`",
            };
            let silent: Vec<_> = silent.iter().map(|member| member.address.as_str()).collect();
            bad(
                format!(
                    "these servers do not answer, or do not vote in the registry yet: {}",
                    silent.join(", ")
                ),
                remedy,
            )
        }
    }
}

/// Checks the fault tolerance of the cluster as a whole, and whether it accepts writes.
fn cluster_findings(health: &Health) -> Vec<Finding> {
    let mut findings = Vec::new();
    if health.outage().is_none() && health.server().is_some() {
        findings.push(match health.degraded() {
            Some(why) => bad(
                why,
                "start the machines that are down, check the network, or wait until they have caught up",
            ),
            None => good(format!("cluster size: {}", health.tolerance())),
        });
    }
    findings.extend(health.one_copy_risk().map(|risk| match health.has_one_copy() {
        true => bad(risk, "start another machine that stores data"),
        false => good(risk),
    }));
    findings.extend(health.list_warnings().map(|it| bad(it.what, &it.remedy)));
    findings.extend(health.backlog_warnings().map(|it| bad(it.what, &it.remedy)));
    findings.extend(health.full().map(|what| bad(what, MAKE_ROOM)));
    // A node that has restarted without a majority may not have applied its log yet.
    let unfinished = upgrade::unfinished(health).filter(|_| health.outage().is_none());
    findings.extend(unfinished.map(|what| bad(what, upgrade::FINISH)));
    findings
}

/// Checks that the cluster tolerates the outage of a zone. Returns no findings unless a machine has `--zone`.
async fn zone_findings(
    client: &Router,
    health: &Health,
    timeout: Duration,
) -> Result<Vec<Finding>, Failure> {
    let Some(mut server) = health.server().filter(|it| !it.zones.is_empty()).cloned() else {
        return Ok(Vec::new());
    };
    // Each server knows only its own zone, and --server may not list all servers.
    let unasked = Site { cluster: server.cluster, addresses: zones::unknown(&server) };
    if !unasked.addresses.is_empty()
        && let Ok((_, others)) =
            Operator::new(&client.open_site(&unasked)?).status(timeout).await.server
    {
        server.zones.extend(others.zones);
    }
    let warnings = zones::warnings(&server).into_iter();
    let mut findings: Vec<_> = warnings.map(|it| bad(it.what, &it.remedy)).collect();
    let unknown = zones::unknown(&server);
    if !unknown.is_empty() {
        let what = format!("the zone of {} is unknown", unknown.join(" and "));
        findings
            .push(bad(what, "start every machine with --zone, and list all machines in --server"));
    }
    if findings.is_empty() && server.servers.len() >= 3 {
        findings.push(good("the registry keeps its majority if any one zone fails".to_owned()));
    }
    Ok(findings)
}

fn node_findings(
    name: &str,
    status: &NodeStatus,
    metrics: &Metrics,
    clock_ms: u64,
    settings: &Settings,
) -> Vec<Finding> {
    let mut findings = Vec::new();
    if let Some(expiry) = certificate_expiry(status) {
        findings.push(bad(
            format!("{name}: the TLS certificate {expiry}"),
            "run `quorate certs renew`, and copy the new files to the machine",
        ));
    }
    if !has_reported(metrics) {
        findings.push(match status.access_is_on && status.role != Role::Joining {
            true => bad(
                format!("{name}: not checked, because that requires an administrator"),
                "log in with --user root",
            ),
            false => bad(
                format!("{name}: reports no metrics"),
                "wait until the node has joined the cluster",
            ),
        });
        return findings;
    }
    let sync_us = metrics.log.quantile_us(0.99);
    let or_more = if sync_us.as_ref() == BUCKETS_US.last() { " or more" } else { "" };
    let suspect_ms = settings.suspect_after_ms.0;
    let disk = match sync_us.map(|us| us.div_ceil(1_000)) {
        Some(ms) if ms * 4 > suspect_ms => bad(
            format!("{name}: the disk is slow: p99 write latency is {ms} ms{or_more}"),
            "use a faster disk, or raise suspect_after and activation_timeout with `quorate settings \
             set`, so that a slow disk is not mistaken for a failed machine; see \
             docs/runbooks/disk-problems.md",
        ),
        Some(ms) => good(format!("{name}: p99 disk write latency is {ms} ms")),
        None => good(format!("{name}: no disk writes since it started")),
    };
    // An observer has no log.
    let has_log = status.role != Role::Observer;
    findings.extend(has_log.then_some(disk));
    if clock_ms > CLOCK_MS_MAX {
        findings.push(bad(
            format!("{name}: clock skew of {} s compared with this client", clock_ms / 1_000),
            "synchronize the clocks of all machines with an NTP service such as chrony",
        ));
    }
    let log_bytes_max = if has_log { settings.log_bytes_max } else { 0 };
    let wanted = log_bytes_max.saturating_sub(status.log_bytes) + DISK_FREE_MIN;
    if metrics.disk_free_bytes < wanted {
        findings.push(bad(
            format!("{name}: low disk space: {} MiB free", metrics.disk_free_bytes >> 20),
            "free some disk space: the log can grow to log_bytes_max, and each checkpoint is as large \
             as the stored data; see docs/runbooks/disk-problems.md",
        ));
    }
    let state_max = metrics.state_bytes_max.min(status.state_bytes_max);
    if status.live_bytes.saturating_mul(10) > state_max.saturating_mul(8) {
        let bytes = status.live_bytes >> 20;
        let max = state_max >> 20;
        let what = format!("{name}: the stored data uses {bytes} MiB of the {max} MiB limit");
        findings.push(bad(what, MAKE_ROOM));
    }
    if has_log && (status.lost_data || status.needs_snapshot) {
        findings.push(bad(
            format!("{name}: lost data, and is catching up from the other nodes"),
            "wait for the node to catch up; if this persists, check its log",
        ));
    }
    findings
}

fn good(what: String) -> Finding {
    Finding { what, remedy: None }
}

fn bad(what: String, remedy: &str) -> Finding {
    Finding { what, remedy: Some(remedy.to_owned()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_is_still_joining_is_not_judged_by_empty_measurements() {
        let status = NodeStatus::default();
        let settings = Settings::default();
        let findings = node_findings("n2", &status, &Metrics::default(), u64::MAX, &settings);
        let found: Vec<_> = findings.iter().map(|finding| finding.what.as_str()).collect();
        assert_eq!(found, ["n2: reports no metrics"]);
    }

    #[test]
    fn only_loopback_addresses_need_no_encryption() {
        for address in ["127.0.0.1:4747", "[::1]:4747", "localhost:4747"] {
            assert!(is_loopback(address), "{address}");
        }
        for address in ["10.0.0.1:4747", "localhost.example:4747", ""] {
            assert!(!is_loopback(address), "{address}");
        }
    }
}
