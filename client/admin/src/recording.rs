//! Fetches a trace from every process of a cluster while they record it.
//!
//! Each process is asked several times a second. So little is lost if it dies, and a restarted one is recorded again.

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::future::join_all;
use quorate_client::router::Router;
use quorate_protocol::rpc::kv::KvClient;
use quorate_protocol::rpc::registry::RegistryClient;
use quorate_protocol::rpc::trace::{CHUNK_BYTES, TraceFetch, TraceReply};
use quorate_protocol::units::size;
use quorate_transport::CallError;
use quorate_transport::dial::stub::{unwrap_error, within};

use crate::{AdminError, Operator};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
const CALL_TIMEOUT: Duration = Duration::from_secs(4);

/// Set when the processes should stop. Holds the reason, if that is earlier than planned.
type Ended = OnceLock<Option<String>>;

/// The result of a recording.
#[derive(Debug, Default)]
pub struct Recorded {
    /// The events and the spans of each run of a process, by its name in vector clocks.
    pub logs: BTreeMap<String, [Vec<u8>; 2]>,
    /// The reasons why the trace is incomplete.
    pub warnings: Vec<String>,
}

/// A recording that has begun. The processes stop by themselves if it is dropped.
#[derive(Debug)]
pub struct Recording<'a> {
    sources: Vec<RecordedProcess<'a>>,
}

/// One process.
#[derive(Debug)]
struct RecordedProcess<'a> {
    client: &'a Router,
    id: u64,
    name: String,
    address: String,
    is_node: bool,
    /// The events and the spans of each run. The last one is being fetched.
    runs: Vec<[Vec<u8>; 2]>,
    /// The reason why the last call has failed.
    problem: Option<String>,
}

/// The outcome of one call.
enum Fetched {
    Bytes { count: usize, is_recording: bool },
    Failed,
    Ended,
}

impl<'a> Recording<'a> {
    /// Makes all processes that respond begin to record. Fails if no node does.
    pub async fn start(client: &'a Router) -> Result<Self, AdminError> {
        let status = Operator::new(client).status(CALL_TIMEOUT / 4).await;
        let id = getrandom::u64().map_err(AdminError::unavailable)?;
        let source = |name, address: &String, is_node| RecordedProcess {
            client,
            id,
            name,
            address: address.clone(),
            is_node,
            runs: vec![Default::default()],
            problem: None,
        };
        let mut sources: Vec<_> =
            status.nodes.iter().map(|it| source(it.name(), &it.address, true)).collect();
        if let Ok((_, registry)) = &status.server {
            let alone =
                registry.servers.iter().filter(|it| registry.nodes.beside(&it.address).is_empty());
            sources.extend(
                alone
                    .zip(1..)
                    .map(|(it, number)| source(format!("server{number}"), &it.address, false)),
            );
        }
        // A silent node would only delay the start. It is asked during the recording.
        let mut asked: Vec<_> = sources
            .iter_mut()
            .zip(&status.nodes)
            .filter(|(_, it)| it.status.is_ok())
            .map(|(it, _)| it)
            .collect();
        join_all(Vec::from_iter(asked.iter_mut().map(|it| it.fetch(false)))).await;
        if asked.iter().all(|it| it.problem.is_some()) {
            let why = asked.iter().find_map(|it| it.warning());
            return Err(why.map_or_else(
                || AdminError::unavailable("no node responds; see `quorate status`"),
                AdminError::refused,
            ));
        }
        Ok(Self { sources })
    }

    /// Fetches the trace until `end` completes, or until the trace has about `bytes_max`.
    pub async fn until(mut self, end: impl Future<Output = ()>, bytes_max: usize) -> Recorded {
        let ended = Ended::new();
        let bytes = AtomicUsize::new(0);
        let following = join_all(Vec::from_iter(
            self.sources.iter_mut().map(|it| it.follow(&ended, &bytes, bytes_max)),
        ));
        let ending = async {
            end.await;
            ended.get_or_init(|| None);
            std::future::pending::<()>().await;
        };
        tokio::select! {
            _ = following => {}
            () = ending => {}
        }
        let early = ended
            .into_inner()
            .flatten()
            .map(|why| format!("the recording ended early, because {why}"));
        let mut recorded = Recorded { warnings: Vec::from_iter(early), ..Recorded::default() };
        for source in self.sources {
            recorded.warnings.extend(source.warning());
            let runs = source.runs.into_iter().zip(1..).filter(|(run, _)| !run[0].is_empty());
            recorded
                .logs
                .extend(runs.map(|(run, number)| (format!("{}.{number}", source.name), run)));
        }
        recorded
    }
}

impl RecordedProcess<'_> {
    async fn follow(&mut self, ended: &Ended, bytes: &AtomicUsize, bytes_max: usize) {
        loop {
            let stops = ended.get().is_some();
            match self.fetch(stops).await {
                Fetched::Ended => return,
                Fetched::Failed if ended.get().is_some() => return,
                Fetched::Failed => {}
                Fetched::Bytes { count, is_recording } => {
                    if !is_recording {
                        ended.get_or_init(|| {
                            Some(format!(
                                "{} recorded faster than its trace could be fetched",
                                self.name
                            ))
                        });
                    }
                    if bytes.fetch_add(count, Ordering::Relaxed) > bytes_max {
                        ended
                            .get_or_init(|| Some(format!("it reached {}", size(bytes_max as u64))));
                    }
                    if count >= CHUNK_BYTES {
                        continue;
                    }
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn fetch(&mut self, stops: bool) -> Fetched {
        let host = format!("{}.{}", self.name, self.runs.len());
        let run = self.runs.last_mut().expect("there is always a run");
        let fetch = TraceFetch {
            id: self.id,
            host,
            offsets: run.each_ref().map(|it| it.len() as u64),
            stops,
        };
        let links = self.client.connection().links();
        let context = within(CALL_TIMEOUT);
        let reply = match self.is_node {
            true => {
                KvClient::from(links.node(&self.address))
                    .trace(context, fetch, self.client.acts_for())
                    .await
            }
            false => {
                RegistryClient::from(links.registry(&self.address)).trace(context, fetch).await
            }
        };
        self.problem = None;
        let why = match reply.map_err(unwrap_error::<CallError>) {
            Ok(TraceReply::Chunks { chunks, is_recording }) => {
                for (all, chunk) in run.iter_mut().zip(&chunks) {
                    all.extend_from_slice(chunk);
                }
                return Fetched::Bytes { count: chunks[0].len() + chunks[1].len(), is_recording };
            }
            Ok(TraceReply::Ended) => return Fetched::Ended,
            Ok(TraceReply::Gone) => {
                self.runs.push(Default::default());
                "it has restarted, or was out of reach".to_owned()
            }
            Ok(TraceReply::Later) => {
                "it has not caught up, so it cannot check permissions".to_owned()
            }
            Ok(TraceReply::Refused(why)) => {
                self.problem = Some(why);
                return Fetched::Ended;
            }
            Err(error) => quorate_client::connection::failure_of(&error).explain(),
        };
        self.problem = Some(why);
        Fetched::Failed
    }

    fn warning(&self) -> Option<String> {
        let what = if self.runs[0][0].is_empty() {
            "was not recorded"
        } else {
            "was not recorded to the end"
        };
        let gap = || {
            format!("the trace of {} has a gap: it restarted, or was not asked for 10 s", self.name)
        };
        let problem = self.problem.as_ref().map(|why| format!("{} {what}: {why}", self.name));
        problem.or_else(|| (self.runs.len() > 1).then(gap))
    }
}
