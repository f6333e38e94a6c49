//! Makes calls one after the other over one connection, to count the instructions of a call. Used by
//! `traces/recorder/examples/cost.sh`.
//!
//! ```text
//! cargo run --release -p quorate-transport --example calls -- CALLS [TRACE_DIR]
//! ```
//!
//! If a directory is given, the process is traced. With the feature `trace`, each call also emits the spans and events
//! of a write in a real cluster.

use std::error::Error;
use std::path::Path;
use std::time::Duration;

use quorate_protocol::command::{Answer, Command, Txn};
use quorate_protocol::entry::Token;
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{ClientId, Index, RequestNumber};
use quorate_protocol::rpc::kv::{Change, ChangeReply, KvRequest, KvResponse};
use quorate_traces::{Options, ProcessIdentity, Recorder};
use quorate_transport::{KnownCluster, Link, Listener, Service, serve_channel};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

const CALLS_MAX: u64 = 1_000_000;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let calls: u64 = args.first().ok_or("how many calls?")?.parse()?;
    if let Some(dir) = args.get(1) {
        let dir = Path::new(dir);
        let options = Options::default();
        quorate_traces::current::set(Some(Recorder::start(
            dir,
            "calls",
            ProcessIdentity::default(),
            options,
        )?));
    }
    // Log `info` and above, as a node does.
    let logs = tracing_subscriber::fmt::layer().with_writer(std::io::stderr);
    let filter = "info,tarpc=off".parse::<tracing_subscriber::filter::Targets>()?;
    tracing_subscriber::registry().with(logs.with_filter(filter)).init();
    let cluster = KnownCluster::default();
    let mut listener = Listener::bind("127.0.0.1:0", Service::OF_NODE, cluster.clone()).await?;
    let address = listener.local_address()?.to_string();
    tokio::spawn(async move {
        let Ok(accepted) = listener.accept().await else { return };
        let connection = accepted.into_connection::<KvRequest, KvResponse>();
        let _ = serve_channel(connection, |_, responder| {
            let entry_id = EntryId::new(1, 1);
            let answer = Answer::Done;
            responder.send(KvResponse::Change(ChangeReply::Applied {
                entry_id,
                answer,
                timing: Default::default(),
            }));
        })
        .await;
    });
    let link = Link::<KvRequest, KvResponse>::new(address, Service::Kv, cluster);
    for number in 0..calls.min(CALLS_MAX) {
        let client = ClientId(7);
        let request = RequestNumber(number);
        let token = Token { client, request, done: request, start_index: Index(1) };
        let put = Txn::put("key/of-usual-length", vec![7; 256]);
        let change = Change::new(token, Command::Txn(put));
        record_write(&change);
        link.call(KvRequest::Change { change, user: None }, Duration::from_secs(10)).await?;
    }
    Ok(())
}

/// Emits the spans and events that a write produces in the client, the coordinator and the members.
#[cfg(feature = "trace")]
fn record_write(change: &Change) {
    let request = change.token.id();
    let key = change.command.first_key();
    let _client = tracing::debug_span!(parent: None, "client request", ?key, %request);
    let _order = tracing::debug_span!(parent: None, "order", %request, ?key);
    tracing::debug!(%request, ?key, "order");
    let _commit = tracing::debug_span!(parent: None, "commit", %request);
    for to in 2..4 {
        let _append = tracing::debug_span!(parent: None, "append", to);
    }
    for member in 1..4 {
        let _fsync = tracing::debug_span!(parent: None, "fsync", member);
        tracing::debug!(member, "fsync");
        let _apply = tracing::debug_span!(parent: None, "apply", member);
        tracing::debug!(member, "apply");
    }
    tracing::debug!(%request, "commit");
}

#[cfg(not(feature = "trace"))]
fn record_write(_: &Change) {}
