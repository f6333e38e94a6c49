//! Generates the keys and values of a run, and fills a store with them. Every store gets the same data.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use bytes::Bytes;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::store::{Connection, Store};

/// The default number of keys. A benchmark row can override it.
pub(crate) const KEYS: usize = 20_000;

pub(crate) const VALUE_BYTES: usize = 256;

/// The number of distinct values.
const VALUES: usize = 64;

/// The base timeout for filling a store. Each key adds `FILL_TIMEOUT_PER_KEY` to it.
const FILL_TIMEOUT: Duration = Duration::from_secs(120);
const FILL_TIMEOUT_PER_KEY: Duration = Duration::from_micros(150);

/// The number of keys written between two progress reports.
const FILL_REPORT_EVERY: usize = 1_000_000;

/// The keys and values of a run.
#[derive(Debug)]
pub(crate) struct Data {
    /// All keys, concatenated, because ten million separate `String`s would take far more memory. All keys have the
    /// same length.
    text: String,
    key_bytes: usize,
    keys: usize,
    values: Vec<Bytes>,
}

impl Data {
    pub(crate) fn new(keys: usize) -> Self {
        let digits = keys.saturating_sub(1).to_string().len().max(5);
        let text: String = (0..keys).map(|at| format!("key-{at:0digits$}")).collect();
        let mut rng = Rng(0x5eed);
        // Values contain only letters, because every store accepts letters.
        let letter = |rng: &mut Rng| b'a' + u8::try_from(rng.below(26)).unwrap_or(0);
        let values = (0..VALUES).map(|_| (0..VALUE_BYTES).map(|_| letter(&mut rng)).collect());
        Self { text, key_bytes: 4 + digits, keys, values: values.collect() }
    }

    /// Returns a random key.
    pub(crate) fn key(&self, rng: &mut Rng) -> &str {
        self.key_at(rng.below(self.keys))
    }

    /// Returns a random value.
    pub(crate) fn value(&self, rng: &mut Rng) -> Bytes {
        self.values[rng.below(self.values.len())].clone()
    }

    fn key_at(&self, at: usize) -> &str {
        &self.text[at * self.key_bytes..(at + 1) * self.key_bytes]
    }
}

/// A pseudo-random generator (xorshift).
#[derive(Debug)]
pub(crate) struct Rng(pub(crate) u64);

impl Rng {
    pub(crate) fn below(&mut self, bound: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        usize::try_from(self.0 % bound as u64).unwrap_or(0)
    }
}

/// The connections to fill a store with.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Filling {
    /// 64 connections, with one request in flight on each.
    Separate,
    /// One connection, with 256 requests in flight.
    Shared,
}

/// Writes every key once, in order. Returns how long that took.
pub(crate) async fn fill<S: Store>(
    store: &S,
    data: &Arc<Data>,
    filling: Filling,
) -> Result<Duration> {
    let (connections, in_flight) = match filling {
        Filling::Separate => (64, 1),
        Filling::Shared => (1, 256),
    };
    let began = Instant::now();
    let next = Arc::new(AtomicUsize::new(0));
    let mut workers = JoinSet::<Result<()>>::new();
    for _ in 0..connections {
        let connection = store.connect().await?;
        for _ in 0..in_flight {
            workers.spawn(fill_worker(connection.clone(), next.clone(), data.clone()));
        }
    }
    let all = async {
        while let Some(ended) = workers.join_next().await {
            ended??;
        }
        Ok::<_, anyhow::Error>(())
    };
    let each = FILL_TIMEOUT_PER_KEY * u32::try_from(data.keys).unwrap_or(u32::MAX);
    let filled = timeout(FILL_TIMEOUT + each, all).await;
    let reached = || format!("filling, at key {}", next.load(Ordering::Relaxed));
    filled.context("it took too long").and_then(|filled| filled).with_context(reached)?;
    Ok(began.elapsed())
}

async fn fill_worker<C: Connection>(
    mut connection: C,
    next: Arc<AtomicUsize>,
    data: Arc<Data>,
) -> Result<()> {
    loop {
        let at = next.fetch_add(1, Ordering::Relaxed);
        if at >= data.keys {
            return Ok(());
        }
        if at > 0 && at.is_multiple_of(FILL_REPORT_EVERY) {
            eprintln!("filling: {at} keys");
        }
        connection.create(data.key_at(at), data.values[at % VALUES].clone()).await?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_keys_have_the_same_length() {
        let few = Data::new(20_000);
        assert_eq!((few.key_at(0), few.key_at(19_999)), ("key-00000", "key-19999"));
        let many = Data::new(1_000_001);
        assert_eq!((many.key_at(7), many.key_at(1_000_000)), ("key-0000007", "key-1000000"));
    }
}
