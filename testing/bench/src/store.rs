//! The traits that each benchmarked store implements: one for its three-process cluster, and one for a connection.

use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use serde::Serialize;

use crate::processes::Processes;
use crate::testbed::Testbed;

/// A cluster of three processes on loopback.
pub(crate) trait Store: Sized + Send + Sync {
    type Connection: Connection;

    /// The store's name on the command line and in the results.
    const NAME: &'static str;

    /// The timeout of a write in the failover trials. A long timeout would inflate the measured outage for clients that
    /// do not retry by themselves.
    const WRITE_TIMEOUT: Duration = Duration::from_millis(300);

    fn facts(testbed: &Testbed) -> Result<Facts>;

    /// Starts the cluster, and returns once it is available.
    async fn start(testbed: &Testbed) -> Result<Self>;

    fn processes(&mut self) -> &mut Processes;

    /// Opens a connection, to the leader if there is one.
    async fn connect(&self) -> Result<Self::Connection>;

    /// Returns the index of the leader's process. Fails for a store that does not elect leaders.
    async fn leader(&self) -> Result<usize>;

    /// Whether all three processes run and have caught up.
    async fn is_healthy(&self) -> bool;

    /// Opens a connection that keeps working after the leader is lost.
    async fn connect_with_failover(&self) -> Result<Self::Connection> {
        self.connect().await
    }
}

/// A connection. Clones share it.
pub(crate) trait Connection: Clone + Send + 'static {
    /// Writes a value. When this returns, the write is as durable as the store allows.
    fn write(&mut self, key: &str, value: Bytes) -> impl Future<Output = Result<()>> + Send;

    /// Reads a key, and returns the length of its value.
    fn read(&mut self, key: &str) -> impl Future<Output = Result<usize>> + Send;

    /// Writes a new key. Only ZooKeeper has a separate call for that.
    fn create(&mut self, key: &str, value: Bytes) -> impl Future<Output = Result<()>> + Send {
        self.write(key, value)
    }

    /// Reconnects after an error, if the client does not do that by itself.
    fn reconnect(&mut self) -> impl Future<Output = Result<()>> + Send {
        async { Ok(()) }
    }
}

/// The description of a store in the tables.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct Facts {
    /// The name on the command line and in the samples.
    pub(crate) name: String,
    pub(crate) store: String,
    pub(crate) version: String,
    /// The flags and settings, without addresses and directories.
    pub(crate) flags: String,
    /// The guarantee for an acknowledged write.
    pub(crate) durability: String,
    /// The consistency of a read.
    pub(crate) reads: String,
}
