//! The memory of a node with many keys.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use serde::Serialize;
use tokio::time::sleep;

use crate::data::{Data, Filling, fill};
use crate::store::Store;
use crate::testbed::Testbed;

/// The time that a store stays idle after it was filled.
const REST: Duration = Duration::from_secs(10);

/// The resident memory of one store. In each pair, the first value is measured right after filling the store, and the
/// second after an idle period.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct ManyKeys {
    pub(crate) store: String,
    pub(crate) keys: u32,
    pub(crate) fill_seconds: f64,
    pub(crate) largest_mb: [f64; 2],
    /// The resident memory of the largest process, excluding memory-mapped files.
    pub(crate) largest_own_mb: [f64; 2],
    pub(crate) total_mb: [f64; 2],
}

pub(crate) async fn measure<S: Store>(
    testbed: &Testbed,
    data: &Arc<Data>,
    keys: u32,
) -> Result<ManyKeys> {
    let mut store = S::start(testbed).await?;
    let took = fill(&store, data, Filling::Shared).await?;
    let filled = store.processes().resident();
    sleep(REST).await;
    let rested = store.processes().resident();
    store.processes().check()?;
    let both = [filled, rested];
    let mb = |kb: u64| kb as f64 / 1_024.0;
    Ok(ManyKeys {
        store: S::NAME.to_owned(),
        keys,
        fill_seconds: took.as_secs_f64(),
        largest_mb: both.map(|resident| mb(resident.largest_kb)),
        largest_own_mb: both.map(|resident| mb(resident.largest_anon_kb)),
        total_mb: both.map(|resident| mb(resident.total_kb)),
    })
}
