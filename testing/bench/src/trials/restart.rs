//! Measures how long a machine with many keys takes from startup until it is available. The cluster has only one
//! machine, so every response comes from the restarted machine.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use serde::Serialize;
use tokio::time::timeout;

use crate::data::{Data, Filling, Rng, VALUE_BYTES, fill};
use crate::store::{Connection, Store};
use crate::stores::quorate::{Quorate, Setup};
use crate::testbed::Testbed;

const ROUNDS: u64 = 5;

/// The timeout of one attempt. Each attempt uses a new client, so that client backoff does not affect the result.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(50);

const START_TIMEOUT: Duration = Duration::from_secs(120);

/// The time until the first majority read was answered, in each round.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Restarts {
    pub(crate) keys: u32,
    pub(crate) seconds: Vec<f64>,
}

pub(crate) async fn measure(testbed: &Testbed, keys: u32) -> Result<Restarts> {
    let mut store = Quorate::start_with(testbed, Setup { nodes: 1, ..Setup::default() }).await?;
    let data = Arc::new(Data::new(usize::try_from(keys)?));
    fill(&store, &data, Filling::Shared).await?;
    let mut seconds = Vec::new();
    for round in 1..=ROUNDS {
        store.processes().kill(0)?;
        let began = Instant::now();
        store.processes().restart(0)?;
        let key = data.key(&mut Rng(round));
        let bytes = loop {
            let mut client = quorate_client::Client::from(store.observer()?);
            if let Ok(read) = timeout(ATTEMPT_TIMEOUT, Connection::read(&mut client, key)).await {
                break read?;
            }
            store.processes().check()?;
            ensure!(
                began.elapsed() < START_TIMEOUT,
                "the store is still unavailable after {START_TIMEOUT:?}"
            );
        };
        ensure!(bytes == VALUE_BYTES, "{key} is lost");
        seconds.push(began.elapsed().as_secs_f64());
    }
    Ok(Restarts { keys, seconds })
}
