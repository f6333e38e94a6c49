//! Fake servers and nodes with scripted answers, over the real transport.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_client::Revision;
use quorate_client::router::EntryId;
use quorate_protocol::command::{Answer, GetResult, OperationResult, TxnResult};
use quorate_protocol::entry::Token;
use quorate_protocol::ids::{ClusterId, Epoch, Index, NodeId};
use quorate_protocol::rpc::kv::{Change, ChangeReply, KvRequest, KvResponse, ReadReply, Refused};
use quorate_protocol::rpc::registry::{CoordinatorInfo, RegistryRequest, RegistryResponse};
use quorate_transport::{
    Accepted, KnownCluster, Listener, Message, Responder, Service, serve_channel,
};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;

const CLUSTER: ClusterId = ClusterId(1);

/// The reaction of a fake process to a request.
pub(crate) enum Do<Resp> {
    Answer(Resp),
    /// Never answers.
    Hold,
    /// Reads the request, then closes the connection.
    Cut,
}

/// A fake process. It ends when dropped.
pub(crate) struct Fake {
    pub(crate) address: String,
    _tasks: JoinSet<()>,
}

/// Starts a fake server that reports the coordinator given by `answer`, and has the default settings.
pub(crate) async fn server(answer: impl Fn() -> CoordinatorInfo + Send + Sync + 'static) -> Fake {
    start(CLUSTER, Service::OF_SERVER, move |request| match request {
        RegistryRequest::Coordinator {} => Do::Answer(RegistryResponse::Coordinator(answer())),
        RegistryRequest::Settings {} => {
            Do::Answer(RegistryResponse::Settings(Ok(Default::default())))
        }
        _ => Do::Hold,
    })
    .await
}

/// A node that reacts to requests with `answer`.
pub(crate) async fn node(
    answer: impl Fn(KvRequest) -> Do<KvResponse> + Send + Sync + 'static,
) -> Fake {
    node_of(CLUSTER, answer).await
}

pub(crate) async fn node_of(
    cluster: ClusterId,
    answer: impl Fn(KvRequest) -> Do<KvResponse> + Send + Sync + 'static,
) -> Fake {
    start(cluster, Service::OF_NODE, answer).await
}

async fn start<Req: Message, Resp: Message>(
    cluster: ClusterId,
    services: &'static [Service],
    answer: impl Fn(Req) -> Do<Resp> + Send + Sync + 'static,
) -> Fake {
    let mut listener =
        Listener::bind("127.0.0.1:0", services, KnownCluster::new(cluster)).await.unwrap();
    let address = listener.local_address().unwrap().to_string();
    let answer = Arc::new(answer);
    let mut tasks: JoinSet<()> = JoinSet::new();
    tasks.spawn(async move {
        let mut connections = JoinSet::new();
        loop {
            if let Ok(accepted) = listener.accept().await {
                connections.spawn(serve(accepted, answer.clone()));
            }
        }
    });
    Fake { address, _tasks: tasks }
}

async fn serve<Req: Message, Resp: Message>(
    accepted: Accepted,
    answer: Arc<impl Fn(Req) -> Do<Resp> + Send + Sync + 'static>,
) {
    let cut = Arc::new(Notify::new());
    let held: Arc<Mutex<Vec<Responder<Resp>>>> = Arc::default();
    let inbox = {
        let cut = cut.clone();
        move |request, responder: Responder<Resp>| match answer(request) {
            Do::Answer(answer) => responder.send(answer),
            Do::Hold => held.lock().unwrap().push(responder),
            Do::Cut => {
                held.lock().unwrap().push(responder);
                cut.notify_one();
            }
        }
    };
    tokio::select! {
        _ = serve_channel(accepted.into_connection::<Req, Resp>(), inbox) => {}
        () = cut.notified() => {}
    }
}

/// A proxy that can blackhole its existing connections: they stay open, but no more data passes. New connections still
/// work.
pub(crate) struct Gateway {
    pub(crate) address: String,
    forgotten: watch::Sender<()>,
    _tasks: JoinSet<()>,
}

impl Gateway {
    pub(crate) async fn before(address: &str) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let target = address.to_owned();
        let address = listener.local_addr().unwrap().to_string();
        let (forgotten, forgets) = watch::channel(());
        let mut tasks: JoinSet<()> = JoinSet::new();
        tasks.spawn(async move {
            loop {
                let (mut near, _) = listener.accept().await.unwrap();
                let mut far = TcpStream::connect(&target).await.unwrap();
                let mut forgets = forgets.clone();
                forgets.mark_unchanged();
                tokio::spawn(async move {
                    tokio::select! {
                        _ = tokio::io::copy_bidirectional(&mut near, &mut far) => {}
                        Ok(()) = forgets.changed() => {
                            let _ = tokio::io::copy(&mut near, &mut tokio::io::sink()).await;
                        }
                    }
                });
            }
        });
        Self { address, forgotten, _tasks: tasks }
    }

    pub(crate) fn forget(&self) {
        self.forgotten.send_replace(());
    }
}

/// Starts a proxy that delays each response from a process.
pub(crate) async fn far_away(address: &str, delay: Duration) -> Fake {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let target = address.to_owned();
    let address = listener.local_addr().unwrap().to_string();
    let mut tasks: JoinSet<()> = JoinSet::new();
    tasks.spawn(async move {
        loop {
            let (mut from_client, mut to_client) = listener.accept().await.unwrap().0.into_split();
            let (mut from, mut to) = TcpStream::connect(&target).await.unwrap().into_split();
            tokio::spawn(async move { tokio::io::copy(&mut from_client, &mut to).await });
            tokio::spawn(async move {
                let mut buffer = [0; 4_096];
                while let Ok(length @ 1..) = from.read(&mut buffer).await {
                    tokio::time::sleep(delay).await;
                    let _ = to_client.write_all(&buffer[..length]).await;
                }
            });
        }
    });
    Fake { address, _tasks: tasks }
}

/// Returns a discovery response in which `node` at `address` is the coordinator and the only node.
pub(crate) fn coordinates(node: u32, address: &str, epoch: u64) -> CoordinatorInfo {
    let at = (NodeId(node), address.to_owned());
    CoordinatorInfo {
        coordinator: Some(at.clone()),
        epoch: Epoch(epoch),
        electing: false,
        nodes: vec![at],
    }
}

/// Returns a discovery response without a coordinator.
pub(crate) fn electing(epoch: u64) -> CoordinatorInfo {
    CoordinatorInfo { coordinator: None, epoch: Epoch(epoch), electing: true, nodes: Vec::new() }
}

pub(crate) fn applied(index: u64) -> Do<KvResponse> {
    let entry_id = EntryId::new(1, index);
    let results = vec![OperationResult::Put { previous: None }];
    let answer = Answer::Txn(TxnResult { revision: Revision(index), succeeded: true, results });
    Do::Answer(KvResponse::Change(ChangeReply::Applied {
        entry_id,
        answer,
        timing: Default::default(),
    }))
}

pub(crate) fn refused(refused: Refused) -> Do<KvResponse> {
    Do::Answer(KvResponse::Change(ChangeReply::Refused(refused)))
}

/// Returns a read response for a key that does not exist.
pub(crate) fn found(by: u32) -> Do<KvResponse> {
    page(by, GetResult::default())
}

/// The answer to a read, at revision 3.
pub(crate) fn page(by: u32, got: GetResult) -> Do<KvResponse> {
    let results = vec![OperationResult::Get(got)];
    Do::Answer(KvResponse::Read(ReadReply::Served {
        answer: Answer::Txn(TxnResult { revision: Revision(3), succeeded: true, results }),
        applied: EntryId::new(1, 3),
        by: NodeId(by),
        heard_ms_ago: None,
        agreement: Default::default(),
    }))
}

/// Answers the requests that all fake nodes handle alike: those for the newest committed index and for the coordinator.
pub(crate) fn usual(
    request: &KvRequest,
    coordinator_info: &CoordinatorInfo,
) -> Option<Do<KvResponse>> {
    Some(Do::Answer(match request {
        KvRequest::Committed {} => KvResponse::Committed(Ok(Index(1))),
        KvRequest::Coordinator {} => KvResponse::Coordinator(coordinator_info.clone()),
        _ => return None,
    }))
}

/// Remembers the tokens of the changes it sees.
#[derive(Clone, Default)]
pub(crate) struct Seen(Arc<Mutex<Vec<Token>>>);

impl Seen {
    /// Records a change. Returns the number of changes recorded before it.
    pub(crate) fn note(&self, change: &Change) -> usize {
        let mut seen = self.0.lock().unwrap();
        seen.push(change.token);
        seen.len() - 1
    }

    pub(crate) fn tokens(&self) -> Vec<Token> {
        self.0.lock().unwrap().clone()
    }
}
