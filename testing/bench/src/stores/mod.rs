//! The stores: how each cluster is started, and how requests are sent to it.

pub(crate) mod etcd;
pub(crate) mod nats;
pub(crate) mod quorate;
pub(crate) mod redis;
pub(crate) mod zookeeper;

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};

use crate::processes::Processes;

const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Polls until a condition holds. Fails if a process ends before that.
pub(crate) async fn wait_until(
    processes: &mut Processes,
    condition: impl AsyncFn() -> Result<bool>,
) -> Result<()> {
    let began = Instant::now();
    loop {
        let answer = condition().await;
        if matches!(answer, Ok(true)) {
            return Ok(());
        }
        processes.check()?;
        if began.elapsed() > START_TIMEOUT {
            let why = answer.map_or_else(|error| format!("{error:#}"), |_| "not yet".to_owned());
            bail!("the store is still unavailable after {} s: {why}", START_TIMEOUT.as_secs());
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Returns the first line that a program prints.
fn first_line(program: &Path, args: &[&str]) -> Result<String> {
    let ran = Command::new(program).args(args).output();
    let ran = ran.with_context(|| format!("running {}", program.display()))?;
    let text = String::from_utf8_lossy(&ran.stdout).into_owned();
    Ok(text.lines().next().unwrap_or("unknown").trim().to_owned())
}

pub(crate) fn strings<const N: usize>(args: [&str; N]) -> Vec<String> {
    args.map(str::to_owned).to_vec()
}
