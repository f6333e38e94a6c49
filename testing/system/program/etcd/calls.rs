//! The calls that many tests make.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::Instant;

use futures::channel::mpsc::{UnboundedSender, unbounded};
use quorate_etcd::pb;
use quorate_etcd::pb::request_op::Request as Operation;
use quorate_etcd::pb::watch_request::RequestUnion;
use quorate_harness::TIMEOUT;
use tokio::time::timeout;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};
use tonic_prost::ProstCodec;
use tonic_prost::prost::Message;

use super::call;

/// Names and values that are sent with a call.
pub(super) type Metadata<'a> = &'a [(&'static str, &'a str)];

/// Connects as soon as the port is open.
pub(super) async fn connect(port: u16) -> Channel {
    let endpoint = Channel::from_shared(format!("http://127.0.0.1:{port}")).unwrap();
    let deadline = Instant::now() + TIMEOUT;
    loop {
        if let Ok(channel) = endpoint.connect().await {
            return channel;
        }
        assert!(Instant::now() < deadline, "port {port} stays closed");
    }
}

/// Sends a request in HTTP/1, and returns the status and the body.
pub(super) fn http(port: u16, method: &str, path: &str, body: &str) -> (u16, String) {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    let head = format!("{method} {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n");
    write!(stream, "{head}Content-Length: {}\r\n\r\n{body}", body.len()).unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    let (head, body) = answer.split_once("\r\n\r\n").unwrap();
    (head.split(' ').nth(1).unwrap().parse().unwrap(), body.to_owned())
}

/// The code and the message of a call that must have failed.
#[track_caller]
pub(super) fn error<T>(outcome: Result<T, Status>) -> (Code, String) {
    let status = outcome.err().expect("the call fails");
    (status.code(), status.message().to_owned())
}

/// A gRPC call of any kind. Its requests and responses are treated as streams.
pub(super) struct Exchange<Req, Resp> {
    requests: UnboundedSender<Req>,
    responses: Streaming<Resp>,
}

impl<Req: Message + 'static, Resp: Message + Default + 'static> Exchange<Req, Resp> {
    pub(super) async fn begin(
        channel: &Channel,
        method: &'static str,
        metadata: Metadata<'_>,
        first: Req,
    ) -> Result<Self, Status> {
        let (requests, queued) = unbounded();
        requests.unbounded_send(first).unwrap();
        let mut request = tonic::Request::new(queued);
        for (name, value) in metadata {
            request.metadata_mut().insert(*name, value.parse().unwrap());
        }
        let mut client = Grpc::new(channel.clone()).max_decoding_message_size(usize::MAX);
        client.ready().await.unwrap();
        let path = PathAndQuery::from_static(method);
        let codec = ProstCodec::default();
        let responses = client.streaming(request, path, codec).await?.into_inner();
        Ok(Self { requests, responses })
    }

    pub(super) fn send(&self, request: Req) {
        self.requests.unbounded_send(request).unwrap();
    }

    /// The next response; `None` at the end.
    pub(super) async fn try_next(&mut self) -> Result<Option<Resp>, Status> {
        timeout(TIMEOUT / 2, self.responses.message()).await.expect("a response in time")
    }

    pub(super) async fn next(&mut self) -> Resp {
        self.try_next().await.unwrap().expect("the stream continues")
    }
}

/// A stream of watches.
pub(super) type Watches = Exchange<pb::WatchRequest, pb::WatchResponse>;

impl Watches {
    /// Opens a stream and asks for its first watch, without reading the response.
    pub(super) async fn ask(
        channel: &Channel,
        metadata: Metadata<'_>,
        first: pb::WatchCreateRequest,
    ) -> Result<Self, Status> {
        let first = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(first)) };
        Self::begin(channel, "/etcdserverpb.Watch/Watch", metadata, first).await
    }

    /// Opens a stream, and waits until its first watch is created.
    pub(super) async fn open(
        channel: &Channel,
        metadata: Metadata<'_>,
        first: pb::WatchCreateRequest,
    ) -> Self {
        let mut watches = Self::ask(channel, metadata, first).await.unwrap();
        let created = watches.next().await;
        assert!(created.created && !created.canceled, "{created:?}");
        watches
    }

    pub(super) fn create(&self, create: pb::WatchCreateRequest) {
        self.send(pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) });
    }

    pub(super) fn ask_for_progress(&self) {
        let progress = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
        self.send(pb::WatchRequest { request_union: Some(progress) });
    }

    /// Reads until there is an event of this revision.
    pub(super) async fn events_through(&mut self, revision: i64) -> Vec<pb::Event> {
        let mut events = Vec::new();
        while events.last().is_none_or(|event| revision_of(event) < revision) {
            let response = self.next().await;
            assert!(!response.canceled, "{response:?}");
            events.extend(response.events);
        }
        events
    }

    /// Reads until there is an event of this revision, and returns the revisions of all events read.
    pub(super) async fn revisions_through(&mut self, revision: i64) -> Vec<i64> {
        self.events_through(revision).await.iter().map(revision_of).collect()
    }
}

pub(super) fn revision_of(event: &pb::Event) -> i64 {
    event.kv.as_ref().unwrap().mod_revision
}

/// Returns the `key` and `range_end` that select all keys with a prefix.
pub(super) fn span(prefix: &str) -> (Vec<u8>, Vec<u8>) {
    (prefix.into(), [prefix.as_bytes(), b"\xff"].concat())
}

/// Builds a request to watch a prefix. A start revision of zero means "from now on".
pub(super) fn watch_of(prefix: &str, start_revision: i64) -> pb::WatchCreateRequest {
    let (key, range_end) = span(prefix);
    pb::WatchCreateRequest { key, range_end, start_revision, ..Default::default() }
}

pub(super) fn range_of(prefix: &str) -> pb::RangeRequest {
    let (key, range_end) = span(prefix);
    pb::RangeRequest { key, range_end, ..Default::default() }
}

pub(super) fn delete_of(prefix: &str) -> pb::DeleteRangeRequest {
    let (key, range_end) = span(prefix);
    pb::DeleteRangeRequest { key, range_end, prev_kv: false }
}

pub(super) fn put_of(key: &str, value: impl Into<Vec<u8>>) -> pb::PutRequest {
    pb::PutRequest { key: key.into(), value: value.into(), ..Default::default() }
}

/// A transaction without conditions.
pub(super) fn txn_of(operations: impl IntoIterator<Item = Operation>) -> pb::TxnRequest {
    let success = operations.into_iter().map(|it| pb::RequestOp { request: Some(it) }).collect();
    pb::TxnRequest { success, ..Default::default() }
}

/// Puts a value, and returns its revision.
pub(super) async fn write(channel: &Channel, key: &str, value: impl Into<Vec<u8>>) -> i64 {
    let put = call::<_, pb::PutResponse>(channel, "/etcdserverpb.KV/Put", put_of(key, value));
    put.await.unwrap().header.unwrap().revision
}

pub(super) async fn delete(
    channel: &Channel,
    request: pb::DeleteRangeRequest,
) -> Result<pb::DeleteRangeResponse, Status> {
    call(channel, "/etcdserverpb.KV/DeleteRange", request).await
}

pub(super) async fn range(
    channel: &Channel,
    request: pb::RangeRequest,
) -> Result<pb::RangeResponse, Status> {
    call(channel, "/etcdserverpb.KV/Range", request).await
}

/// Calls `RangeStream`, and merges the chunks. Also returns their number.
pub(super) async fn range_stream(
    channel: &Channel,
    request: pb::RangeRequest,
) -> Result<(pb::RangeResponse, usize), Status> {
    let method = "/etcdserverpb.KV/RangeStream";
    let mut stream =
        Exchange::<_, pb::RangeStreamResponse>::begin(channel, method, &[], request).await?;
    let mut merged = pb::RangeResponse::default();
    let mut chunks = 0;
    while let Some(response) = stream.try_next().await? {
        let rest = (merged.header, merged.count, merged.more);
        assert_eq!(rest, (None, 0, false), "only the last chunk has more than keys");
        let chunk = response.range_response.unwrap();
        merged.kvs.extend(chunk.kvs);
        merged = pb::RangeResponse { kvs: merged.kvs, ..chunk };
        chunks += 1;
    }
    assert!(merged.header.is_some(), "the last chunk has the header");
    Ok((merged, chunks))
}

pub(super) async fn txn(
    channel: &Channel,
    request: pb::TxnRequest,
) -> Result<pb::TxnResponse, Status> {
    call(channel, "/etcdserverpb.KV/Txn", request).await
}

pub(super) async fn compact(channel: &Channel, revision: i64) {
    let request = pb::CompactionRequest { revision, physical: true };
    let _: pb::CompactionResponse =
        call(channel, "/etcdserverpb.KV/Compact", request).await.unwrap();
}

pub(super) async fn grant(channel: &Channel, id: i64, ttl: i64) -> pb::LeaseGrantResponse {
    let request = pb::LeaseGrantRequest { ttl, id };
    call(channel, "/etcdserverpb.Lease/LeaseGrant", request).await.unwrap()
}

pub(super) async fn status(channel: &Channel) -> pb::StatusResponse {
    call(channel, "/etcdserverpb.Maintenance/Status", pb::StatusRequest {}).await.unwrap()
}
