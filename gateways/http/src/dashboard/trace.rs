//! Records the cluster, and returns the viewer's page.

use std::time::Duration;

use quorate_admin::recording::{Recorded, Recording};
use quorate_client::router::Level;
use quorate_trace_viewer::{Trace, print, view};

use super::options;
use crate::caller::HttpCaller;
use crate::problem::{Code, Problem};

const LENGTH: Duration = Duration::from_secs(10);

/// The size at which the recording ends. This machine needs several times as much to build the page.
const BYTES_MAX: usize = 16 << 20;

pub(crate) async fn record(caller: HttpCaller) -> Result<Vec<u8>, Problem> {
    caller.check_administrator(options().level(Level::Stale)).await?;
    let started = Recording::start(&caller.client).await;
    let recording = started.map_err(|why| Problem::new(Code::Unavailable, why.to_string()))?;
    let recorded = recording.until(tokio::time::sleep(LENGTH), BYTES_MAX).await;
    let page = tokio::task::spawn_blocking(|| page_of(recorded)).await;
    page.ok().flatten().ok_or_else(|| Problem::new(Code::Unavailable, "no event was recorded"))
}

fn page_of(Recorded { logs, warnings }: Recorded) -> Option<Vec<u8>> {
    let trace = Trace::of_logs(logs.into_values().map(|[events, _]| events), warnings)?;
    let mut document = Vec::new();
    print::page(&trace, "timeline", &mut document).ok()?;
    Some(view::page(&String::from_utf8_lossy(&document), "timeline").into_bytes())
}
