//! The programs beside a crowd: one holds a lock, and one reads. They have the crowd's first user and address, use its
//! machine, and use its port unless that is MQTT.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use quorate_client::LeaseId;
use quorate_client::router::Leases;
use quorate_harness::attacks::client::{Api, FRIEND, Outcome, Version};
use quorate_harness::connect_as;
use serde_json::json;
use tokio::time::{sleep, timeout};

use crate::member::Kind;
use crate::store::{Access, Program, call};

const LEASE: u64 = 77;
const LOCK: &str = "app/lock";
const TTL: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(crate) struct Shared {
    pub(crate) machine: AtomicUsize,
    pub(crate) failed_reads: AtomicUsize,
    pub(crate) longest_read_ms: AtomicUsize,
    is_over: AtomicBool,
}

pub(crate) struct Neighbour {
    pub(crate) shared: Arc<Shared>,
    thread: JoinHandle<bool>,
}

impl Neighbour {
    /// Returns once the lock is taken. The programs have a thread of their own, so that the crowd's clients do not delay them.
    pub(crate) fn start(access: Access, kind: Kind) -> Self {
        let shared = Arc::new(Shared::default());
        let (own, (started, has_started)) = (shared.clone(), std::sync::mpsc::channel());
        let thread = std::thread::spawn(move || {
            crate::runtime().block_on(async {
                let (client, token) = access.log_in(&access.users[0].0).await.unwrap();
                let ask = async |path, body| call(&client, &token, path, body).await.unwrap();
                let key = BASE64.encode(LOCK);
                ask("lease/grant", json!({ "ID": LEASE, "TTL": TTL.as_secs() })).await;
                ask("kv/put", json!({ "key": key, "lease": LEASE })).await;
                started.send(()).unwrap();
                let work = |is_reader| work(&access, kind, &own, &token, is_reader);
                tokio::join!(work(false), work(true));
                ask("kv/range", json!({ "key": key })).await["kvs"].is_array()
            })
        });
        has_started.recv().unwrap();
        Self { shared, thread }
    }

    /// Returns whether the lock was kept.
    pub(crate) fn stop(self) -> bool {
        self.shared.is_over.store(true, Relaxed);
        self.thread.join().unwrap_or(false)
    }
}

/// Reads five times a second, or renews the lock every second. A request is repeated only if its machine is unavailable.
async fn work(access: &Access, kind: Kind, shared: &Shared, token: &str, is_reader: bool) {
    let api = if kind == Kind::Http && access.program == Program::Quorate {
        Api::Http
    } else {
        Api::Etcd
    };
    let servers = access.machines.iter().map(|it| &it.server);
    let native = match kind {
        Kind::Native | Kind::Mqtt => connect_as(servers, access.users[0].1.clone()).await.map(Some),
        Kind::Http | Kind::Etcd => Ok(None),
    };
    let (native, mut open) = (native.unwrap(), None);
    let mut attempt = async || -> Outcome<u16> {
        match &native {
            Some(client) if is_reader => return Ok(client.read(LOCK).await.map(|_| 200)?),
            Some(client) => {
                let leases = Leases::new(client.router());
                return Ok(leases.keep_alive(LeaseId(LEASE), TTL).await.map(|_| 200)?);
            }
            None => {}
        }
        let at = shared.machine.load(Relaxed);
        if open.as_ref().is_none_or(|(of, _)| *of != at) {
            let ports = &access.machines[at];
            let port = if api == Api::Http { &ports.http } else { &ports.etcd };
            open = Some((at, access.open(port, FRIEND, Version::Http1).await?));
        }
        let ask = if is_reader { api.read(token, LOCK) } else { api.renew(token, LEASE) };
        Ok(open.as_ref().unwrap().1.call(ask).await?.0)
    };
    while !shared.is_over.load(Relaxed) {
        let began = Instant::now();
        let request = async {
            loop {
                match attempt().await {
                    Ok(status @ ..500) => return status,
                    _ => sleep(Duration::from_millis(50)).await,
                }
            }
        };
        let status = timeout(TTL, request).await;
        if is_reader {
            shared.failed_reads.fetch_add(usize::from(!matches!(status, Ok(200 | 404))), Relaxed);
            shared.longest_read_ms.fetch_max(began.elapsed().as_millis() as usize, Relaxed);
        }
        sleep(Duration::from_millis(if is_reader { 200 } else { 1_000 })).await;
    }
}
