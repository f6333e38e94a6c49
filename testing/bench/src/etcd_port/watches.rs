//! Many watches on one cluster. Each stream has its own connection.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use etcd_client::{Client, WatchOptions, WatchStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::cluster::{Cluster, TIMEOUT};

/// The time limit for requesting watches. Watches that have not been requested by then are not created.
const CREATE_TIMEOUT: Duration = Duration::from_secs(15);

/// The additional time allowed for the last confirmations after `CREATE_TIMEOUT`.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(3);

/// The number of watches that a stream requests before it waits for their confirmations.
const CREATE_BATCH: usize = 100;

/// The key or prefix to watch.
#[derive(Clone, Debug)]
pub(super) struct WatchTarget {
    pub(super) key: String,
    pub(super) is_prefix: bool,
}

/// A set of open watch streams. Dropping it closes them.
pub(super) struct Watches {
    progress: watch::Receiver<Progress>,
    _streams: JoinSet<()>,
}

/// The sums over all streams.
#[derive(Debug, Default)]
struct Progress {
    created: usize,
    /// The number of streams that have finished requesting watches.
    streams_ready: usize,
    events: usize,
    error: Option<String>,
}

impl Watches {
    /// Distributes the watches over the streams, and creates as many as [`CREATE_TIMEOUT`] allows.
    pub(super) async fn create(
        cluster: &Cluster,
        targets: &[WatchTarget],
        streams: usize,
    ) -> Result<Self> {
        let mut clients = Vec::new();
        for number in 0..streams {
            clients.push(cluster.connect(number).await?);
        }
        let (sender, progress) = watch::channel(Progress::default());
        let deadline = Instant::now() + CREATE_TIMEOUT;
        let mut tasks = JoinSet::new();
        for (number, client) in clients.into_iter().enumerate() {
            let own: Vec<_> = targets.iter().skip(number).step_by(streams).cloned().collect();
            let sender = sender.clone();
            tasks.spawn(async move {
                if let Err(error) = follow(client, &own, deadline, &sender).await {
                    sender.send_modify(|progress| {
                        progress.error.get_or_insert_with(|| format!("{error:#}"));
                    });
                }
            });
        }
        let mut watches = Self { progress, _streams: tasks };
        let ready = watches.wait(|now| now.streams_ready == streams);
        // An overloaded cluster may never confirm the last batches. The caller continues with the watches created so
        // far.
        let ready = timeout(CREATE_TIMEOUT + CONFIRM_TIMEOUT, ready).await.unwrap_or(Ok(()));
        ready.with_context(|| format!("after {} watches were created", watches.created()))?;
        ensure!(watches.created() > 0, "no watch was created");
        Ok(watches)
    }

    pub(super) fn created(&self) -> usize {
        self.progress.borrow().created
    }

    /// Waits until the watches have received `events` events in total. Fails if they receive more.
    pub(super) async fn expect_events(&mut self, events: usize) -> Result<()> {
        let arrived = self.wait(|now| now.events >= events);
        timeout(TIMEOUT, arrived).await.context("events are missing")??;
        let received = self.progress.borrow().events;
        ensure!(received == events, "{received} events arrived instead of {events}");
        Ok(())
    }

    async fn wait(&mut self, is_done: impl Fn(&Progress) -> bool) -> Result<()> {
        let progress = self.progress.wait_for(|now| now.error.is_some() || is_done(now)).await?;
        match &progress.error {
            Some(error) => bail!("{error}"),
            None => Ok(()),
        }
    }
}

impl WatchTarget {
    fn options(&self) -> Option<WatchOptions> {
        self.is_prefix.then(|| WatchOptions::new().with_prefix())
    }
}

/// Creates watches on one stream, and then counts their events until the stream fails.
async fn follow(
    mut client: Client,
    targets: &[WatchTarget],
    deadline: Instant,
    progress: &watch::Sender<Progress>,
) -> Result<()> {
    let (first, others) = targets.split_first().context("a stream has no watch")?;
    let mut stream = client.watch(first.key.as_str(), first.options()).await?;
    confirm(&mut stream, 1, progress).await?;
    for batch in others.chunks(CREATE_BATCH) {
        if Instant::now() > deadline {
            break;
        }
        for target in batch {
            stream.watch(target.key.as_str(), target.options()).await?;
        }
        confirm(&mut stream, batch.len(), progress).await?;
    }
    progress.send_modify(|progress| progress.streams_ready += 1);
    loop {
        receive(&mut stream, progress).await?;
    }
}

/// Reads responses until the server has confirmed the creation of `watches` watches.
async fn confirm(
    stream: &mut WatchStream,
    watches: usize,
    progress: &watch::Sender<Progress>,
) -> Result<()> {
    let mut confirmed = 0;
    while confirmed < watches {
        confirmed += receive(stream, progress).await?;
    }
    Ok(())
}

/// Reads and counts one response. Returns how many watches it confirms.
async fn receive(stream: &mut WatchStream, progress: &watch::Sender<Progress>) -> Result<usize> {
    let response = stream.message().await?.context("a stream has ended")?;
    ensure!(!response.canceled(), "a watch was cancelled: {}", response.cancel_reason());
    let created = usize::from(response.created());
    progress.send_modify(|progress| {
        progress.created += created;
        progress.events += response.events().len();
    });
    Ok(created)
}
