//! Tracing of messages: the events that a traced process records, and the stamps (vector clocks) that its messages
//! carry.
//!
//! A traced process has one [`Recorder`] for all connections; [`record`] sets it before the first one. Each
//! message it sends carries a stamp and is recorded before it leaves. Each message it receives is recorded with
//! its stamp. An untraced process sends no stamps and ignores those it receives.
//!
//! A message without a stamp shows that the peer is untraced. From then on, messages to that peer carry no stamp
//! either. Those messages are recorded as local events, because no other trace will show their arrival.
//!
//! Without the feature `trace` no connection has a recorder, and the compiler removes all of this.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::OnceLock;

use quorate_traces::{Fields, Host, Level, Recorder, Stamp};

use crate::wire::frame::IN_FLIGHT_MAX;
use quorate_protocol::entry::Token;
use quorate_protocol::record::Key;

/// The information that a trace shows about a message.
pub trait Traced {
    /// The name of the call, such as `replica.append`. Replies take it from their request.
    fn rpc(&self) -> &'static str {
        ""
    }

    /// The trace level of the call. Replies take it from their request.
    fn level(&self) -> Level {
        Level::Debug
    }

    /// The key of the request, if it has one.
    fn key(&self) -> Option<Key> {
        None
    }

    /// The token of the request, if it has one.
    fn token(&self) -> Option<Token> {
        None
    }

    /// Returns the approximate memory use of the decoded message, in addition to the length of its frame.
    fn overhead(&self) -> usize {
        0
    }

    /// Returns the maximum length of the response to this request. A longer response ends the connection.
    fn response_bytes_max(&self) -> usize {
        crate::wire::frame::FRAME_BYTES_MAX
    }

    /// Writes the remaining fields.
    fn write_fields<'a, 'b>(&self, out: &'a mut Fields<'b>) -> &'a mut Fields<'b> {
        out
    }
}

static RECORDER: OnceLock<Recorder> = OnceLock::new();

/// Records all messages on connections opened from now on. Only the first call of a process has an effect.
pub fn record(recorder: Recorder) {
    let _ = RECORDER.set(recorder);
}

/// The recorder of this process, if it is traced.
#[must_use]
pub fn recorder() -> Option<&'static Recorder> {
    if cfg!(feature = "trace") { RECORDER.get() } else { None }
}

/// The trace of one connection.
pub(crate) struct ConnectionTrace {
    recorder: Recorder,
    peer: Remote,
    /// Calls without a reply so far. The oldest are dropped: the peer may never answer them.
    calls: BTreeMap<u64, TracedCall>,
    /// Whether there are events that are not in the file yet.
    unflushed: bool,
}

/// The other end of the connection.
enum Remote {
    /// Nothing was received yet. Contains the peer's address, if we dialed it.
    Unknown(Option<String>),
    Traced(Host),
    Untraced,
}

#[derive(Clone)]
struct TracedCall {
    rpc: &'static str,
    level: Level,
    /// Shortened for display, so that a large key is not kept in memory.
    key: Option<Box<str>>,
    token: Option<Token>,
}

/// A message as it appears in a trace.
pub enum LoggedMessage<'a> {
    /// A request.
    Request {
        /// The id of the call on its connection.
        id: u64,
        /// The request itself.
        body: &'a dyn Traced,
    },
    /// A reply, or an error instead of one.
    Reply {
        /// The id of the call on its connection.
        id: u64,
        /// The reply itself, or the error.
        body: Result<&'a dyn Traced, &'a str>,
    },
}

impl ConnectionTrace {
    /// The trace of a new connection, if this process is traced.
    pub(crate) fn begin() -> Option<Box<Self>> {
        recorder().map(|recorder| Box::new(Self::of(recorder.clone())))
    }

    pub(crate) fn of(recorder: Recorder) -> Self {
        Self { recorder, peer: Remote::Unknown(None), calls: BTreeMap::new(), unflushed: false }
    }

    /// Notes that this process dialed the connection.
    pub(crate) fn dialed(&mut self, address: &str) {
        self.peer = Remote::Unknown(Some(address.to_owned()));
    }

    /// Records a message that is about to be sent, and returns its stamp.
    pub(crate) fn record_send(&mut self, message: &LoggedMessage<'_>) -> Option<Stamp> {
        let Self { recorder, peer, calls, unflushed } = self;
        let call = find_call(calls, message)?;
        *unflushed = true;
        let kind = kind(call.rpc);
        let write = |out: &mut Fields<'_>| {
            match &peer {
                Remote::Unknown(None) => {}
                Remote::Unknown(Some(address)) => {
                    out.field("to", address);
                }
                Remote::Traced(host) => {
                    out.word("to", host.as_str());
                }
                Remote::Untraced => {
                    out.word("peer", "untraced");
                }
            }
            call.write_fields(message, out);
        };
        if matches!(peer, Remote::Untraced) {
            recorder.local_event(call.level, kind, write);
            return None;
        }
        recorder.prepare_send(call.level, kind, write)
    }

    /// Records a received message.
    pub(crate) fn record_receive(&mut self, message: &LoggedMessage<'_>, stamp: Option<&Stamp>) {
        let Self { recorder, peer, calls, .. } = self;
        let Some(call) = find_call(calls, message) else { return };
        match (stamp, &*peer) {
            (Some(stamp), Remote::Traced(host)) if host == stamp.host() => {}
            (Some(stamp), _) => *peer = Remote::Traced(stamp.host().clone()),
            (None, _) => *peer = Remote::Untraced,
        }
        let kind = kind(call.rpc);
        match stamp {
            Some(stamp) => {
                let write = |out: &mut Fields<'_>| call.write_fields(message, out);
                recorder.unpack_receive(stamp, call.level, kind, write);
            }
            None => recorder.local_event(call.level, kind, |out| {
                out.word("peer", "untraced");
                call.write_fields(message, out);
            }),
        }
    }

    /// Writes recorded events to the file. Must run before the messages leave.
    pub(crate) fn flush(&mut self) {
        if std::mem::take(&mut self.unflushed) {
            self.recorder.flush();
        }
    }
}

/// Finds the call that a message belongs to. A request starts a call, and a reply ends it.
fn find_call<'a>(
    calls: &'a mut BTreeMap<u64, TracedCall>,
    message: &LoggedMessage<'_>,
) -> Option<Cow<'a, TracedCall>> {
    match message {
        LoggedMessage::Request { id, body } => {
            if calls.len() >= IN_FLIGHT_MAX {
                calls.pop_first();
            }
            calls.insert(*id, TracedCall::of(*body));
            calls.get(id).map(Cow::Borrowed)
        }
        LoggedMessage::Reply { id, .. } => calls.remove(id).map(Cow::Owned),
    }
}

/// The part after the dot: `append` of `replica.append`.
fn kind(rpc: &'static str) -> &'static str {
    rpc.rsplit_once('.').map_or(rpc, |(_, name)| name)
}

impl TracedCall {
    fn of(request: &dyn Traced) -> Self {
        Self {
            rpc: request.rpc(),
            level: request.level(),
            key: request.key().map(|key| key.to_string().into()),
            token: request.token(),
        }
    }

    fn write_fields(&self, message: &LoggedMessage<'_>, out: &mut Fields<'_>) {
        let is_request = matches!(message, LoggedMessage::Request { .. });
        out.word("rpc", self.rpc).word("dir", if is_request { "request" } else { "reply" });
        if let Some(key) = &self.key {
            out.field("key", key);
        }
        if let Some(token) = &self.token {
            out.field("request", token.id());
        }
        match message {
            LoggedMessage::Request { body, .. } | LoggedMessage::Reply { body: Ok(body), .. } => {
                body.write_fields(out);
            }
            LoggedMessage::Reply { body: Err(why), .. } => {
                out.field("failed", why);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use futures::{SinkExt, StreamExt};
    use quorate_traces::{Options, ProcessIdentity};
    use tokio::io::{DuplexStream, duplex};

    use super::*;
    use crate::service::Service;
    use crate::wire::connection::{ClientConnection, ServerConnection};
    use crate::wire::hello::Hello;
    use crate::wire::{Call as Request, Reply};
    use quorate_protocol::command::{Answer, Command, Txn};
    use quorate_protocol::entry_id::EntryId;
    use quorate_protocol::ids::{ClientId, ClusterId, RequestNumber};
    use quorate_protocol::record::KEY_SHOWN_BYTES_MAX;
    use quorate_protocol::rpc::kv::{
        Change, ChangeReply, KvRequest, KvResponse, Read, ReadReply, Refused,
    };

    type Dialer = ClientConnection<KvRequest, KvResponse, DuplexStream>;
    type Acceptor = ServerConnection<KvRequest, KvResponse, DuplexStream>;

    fn recorder(dir: &Path, name: &str) -> Recorder {
        Recorder::start(dir, name, ProcessIdentity::default(), Options::default()).unwrap()
    }

    /// The events in a log, without times and clocks.
    fn logged(recorder: &Recorder) -> Vec<String> {
        let text = std::fs::read_to_string(recorder.file()).unwrap();
        let said = text.lines().skip(1).step_by(2).skip(1);
        said.map(str::to_owned).collect()
    }

    fn ends(a: Option<&Recorder>, b: Option<&Recorder>) -> (Dialer, Acceptor) {
        let (to_b, to_a) = duplex(1 << 16);
        let hello = Hello::new(Service::Kv, ClusterId(1));
        let mut dialer = Dialer::new(to_b, hello);
        let mut acceptor = Acceptor::new(to_a, hello);
        dialer.trace = a.map(|recorder| Box::new(ConnectionTrace::of(recorder.clone())));
        acceptor.trace = b.map(|recorder| Box::new(ConnectionTrace::of(recorder.clone())));
        if let Some(trace) = &mut dialer.trace {
            trace.dialed("there:1");
        }
        (dialer, acceptor)
    }

    fn request(id: u64, body: KvRequest) -> Request<KvRequest> {
        Request::Request { id, deadline_ms: 1_000, body }
    }

    fn write(request: u64) -> KvRequest {
        let client = ClientId(0xc0ffee << 100);
        let request = RequestNumber(request);
        let done = RequestNumber(0);
        let token = Token { client, request, done, start_index: Default::default() };
        let command = Command::Txn(Txn::put("k", "value"));
        KvRequest::Change { change: Change::new(token, command), user: None }
    }

    fn written() -> KvResponse {
        let entry_id = EntryId::new(1, 9);
        let answer = Answer::Done;
        KvResponse::Change(ChangeReply::Applied { entry_id, answer })
    }

    #[tokio::test]
    async fn both_ends_record_a_call_and_its_reply() {
        let dir = tempfile::tempdir().unwrap();
        let (a, b) = (recorder(dir.path(), "a"), recorder(dir.path(), "b"));
        let (mut dialer, mut acceptor) = ends(Some(&a), Some(&b));
        for number in [1, 2] {
            dialer.send(request(number, write(number))).await.unwrap();
            assert!(acceptor.next().await.unwrap().is_ok());
            let reply = Reply::Done { id: number, body: written() };
            acceptor.send(reply).await.unwrap();
            assert!(dialer.next().await.unwrap().is_ok());
        }
        a.flush();
        b.flush();
        let asks = "rpc=store.write dir=request key=k request=0c0ffee0.1 bytes=5";
        let says = "rpc=store.write dir=reply key=k request=0c0ffee0.1 version=1.9";
        // A vector clock counts events, and the process start is event 1. So b sees a's first message as a.1:2.
        assert_eq!(
            logged(&a)[..2],
            [format!("DEBUG write to=there:1 {asks}"), format!("DEBUG write from=b.1:3 {says}"),]
        );
        assert!(logged(&a)[2].starts_with("DEBUG write to=b.1 "), "now the peer is known");
        assert_eq!(
            logged(&b)[..2],
            [format!("DEBUG write from=a.1:2 {asks}"), format!("DEBUG write to=a.1 {says}"),]
        );
    }

    #[tokio::test]
    async fn an_untraced_peer_gets_no_stamps() {
        let dir = tempfile::tempdir().unwrap();
        let a = recorder(dir.path(), "a");
        let (mut dialer, mut acceptor) = ends(None, Some(&a));
        let read = Read::linearizable(Txn::get("k"));
        dialer.send(request(1, KvRequest::Read { read, user: None })).await.unwrap();
        assert!(acceptor.next().await.unwrap().is_ok());
        let body = KvResponse::Read(ReadReply::Refused(Refused::Busy));
        acceptor.send(Reply::Done { id: 1, body }).await.unwrap();
        assert!(dialer.next().await.unwrap().is_ok());
        a.flush();
        let what = "peer=untraced rpc=store.read";
        assert_eq!(
            logged(&a),
            [
                format!("DEBUG read {what} dir=request key=k level=Linearizable"),
                format!(
                    "DEBUG read {what} dir=reply key=k refused=\"too many requests are waiting\""
                ),
            ]
        );

        // In the opposite direction, the first request carries a stamp, because the peer is not known yet.
        let (mut dialer, mut acceptor) = ends(Some(&a), None);
        for number in [1, 2] {
            dialer.send(request(number, write(number))).await.unwrap();
            assert!(acceptor.next().await.unwrap().is_ok());
            let reply = Reply::Done { id: number, body: written() };
            acceptor.send(reply).await.unwrap();
            assert!(dialer.next().await.unwrap().is_ok());
        }
        let sent = logged(&a)[2..].iter().filter(|said| said.contains(" to=")).count();
        assert_eq!(sent, 1, "{:?}", logged(&a));
    }

    #[tokio::test]
    async fn events_are_in_the_file_before_the_messages_leave() {
        let dir = tempfile::tempdir().unwrap();
        let a = recorder(dir.path(), "a");
        let (mut dialer, _acceptor) = ends(Some(&a), None);
        for number in 0..3 {
            dialer.feed(request(number, write(number))).await.unwrap();
        }
        assert!(logged(&a).is_empty(), "nothing has left yet");
        dialer.flush().await.unwrap();
        assert_eq!(logged(&a).len(), 3);
    }

    #[tokio::test]
    async fn calls_that_never_end_are_forgotten() {
        let dir = tempfile::tempdir().unwrap();
        let mut trace = ConnectionTrace::of(recorder(dir.path(), "a"));
        let read = Read::linearizable(Txn::get("k".repeat(1 << 20)));
        let body = KvRequest::Read { read, user: None };
        for id in 0..2 * IN_FLIGHT_MAX as u64 {
            trace.record_receive(&LoggedMessage::Request { id, body: &body }, None);
        }
        assert_eq!(trace.calls.len(), IN_FLIGHT_MAX);
        let kept = trace.calls.values().filter_map(|call| call.key.as_ref());
        assert!(kept.map(|key| key.len()).max() < Some(2 * KEY_SHOWN_BYTES_MAX));
    }
}
