//! The findings of a gateway's own machine, and the verdict of its health checks.

use std::time::Duration;

use quorate_admin::Operator;
use quorate_client::router::Router;
use quorate_protocol::finding::{Finding, Severity, kinds};
use quorate_transport::OwnNode;

/// The time that the machine's node has to report its status.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the findings of this machine. `client` must have the machine's permissions.
pub async fn own_findings(client: &Router, node: &OwnNode) -> Vec<Finding> {
    match Operator::new(client).status_of(node.address(), TIMEOUT).await {
        Ok(status) => status.findings,
        Err(why) => {
            let down = kinds::MACHINE_DOWN.found(format!("the node does not answer: {why}"));
            let down = down.remedy("wait until it has started, or check the machine's log");
            node.progress().hung().into_iter().chain([down]).collect()
        }
    }
}

/// Returns whether a finding of a machine means that clients should use another one.
#[must_use]
pub fn fails_readiness(finding: &Finding) -> bool {
    finding.severity >= Severity::Unready
        || finding.is(&kinds::MACHINE_DRAINED)
        || fails_liveness(finding)
}

/// Returns whether a restart could help. It cannot help a machine that waits for a majority, for example.
#[must_use]
pub fn fails_liveness(finding: &Finding) -> bool {
    finding.is(&kinds::MACHINE_DOWN)
}

/// Fails with one line for each finding that `fails` selects.
pub fn verdict(findings: &[Finding], fails: impl Fn(&Finding) -> bool) -> Result<(), String> {
    let lines: Vec<_> = findings.iter().filter(|it| fails(it)).map(ToString::to_string).collect();
    if lines.is_empty() { Ok(()) } else { Err(lines.join("\n")) }
}
