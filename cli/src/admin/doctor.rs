//! `quorate doctor`: lists every finding of a cluster, with its remedy.

use std::time::Duration;

use quorate_admin::health::{Health, ShardHealth, ShardsHealth};
use quorate_admin::{Access, NoServer};
use quorate_client::router::{Level, ReadOptions};
use quorate_client::{ConnectError, Error};
use quorate_protocol::finding::{Finding, Severity, kinds};
use quorate_protocol::rpc::kv::Refused;
use quorate_protocol::units::counted;

use quorate_cli_io::args::OperatorArgs;
use quorate_cli_io::connect::{ClusterTarget, data_dir};
use quorate_cli_io::exit::{Code, Failure};
use quorate_cli_io::local::runtime::RuntimeFile;
use quorate_cli_io::output::{print_data, print_message};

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
    // The status needs no login, so a wrong password would go unnoticed.
    if target.credentials.login.is_some()
        && let Err(why @ Error::Refused(Refused::Denied(_))) = Access::new(&client)
            .check_login(ReadOptions::default().level(Level::Stale).timeout(timeout))
            .await
    {
        return Err(why.into());
    }
    let shards = ShardsHealth::take(&client, &health, timeout).await;
    let mut findings = health.findings(shards.as_ref());
    if is_run_by_up(target) {
        for finding in findings.iter_mut().filter(|it| it.is(&kinds::MACHINE_DOWN)) {
            finding.remedy = "start the node with `quorate up restart`".to_owned();
        }
    }
    print_data(text(&health, shards.as_ref(), &findings))?;
    Ok(verdict(&findings))
}

/// Formats what works, and then the findings.
pub(super) fn text(health: &Health, shards: Option<&ShardsHealth>, findings: &[Finding]) -> String {
    let mut good = Vec::new();
    if health.outage().is_none() && health.server().is_some() {
        good.push(format!("the cluster is available: {}", health.tolerance()));
    }
    let following = health.observers.iter().filter(|it| it.trouble().is_none());
    good.extend(following.map(|it| format!("the observer {} is following the cluster", it.name())));
    if let Some(Ok(all)) = shards.map(|it| &it.all)
        && all.iter().all(ShardHealth::is_available)
    {
        good.push(format!("all shards are available ({} in total)", all.len()));
    }
    let good = good.into_iter().map(|what| format!("ok  {what}\n"));
    let bad =
        findings.iter().map(|it| format!("!   {} [{}]\n    -> {}\n", it.what, it.code, it.remedy));
    good.chain(bad).collect()
}

pub(super) fn verdict(findings: &[Finding]) -> (Code, String) {
    let summary = format!("{} found", counted(findings.len(), "problem"));
    match findings.iter().map(|finding| finding.severity).max() {
        None => (Code::Done, "no problems found".to_owned()),
        Some(Severity::Unavailable) => (Code::Unavailable, summary),
        Some(_) => (Code::Degraded, summary),
    }
}

/// Whether `target` is the cluster that `quorate up` runs in this directory.
fn is_run_by_up(target: &ClusterTarget) -> bool {
    let runtime = RuntimeFile::read(&data_dir()).ok().flatten();
    runtime.is_some_and(|it| it.addresses().iter().any(|at| target.addresses.contains(at)))
}
