//! Tracing of messages: the events that a traced process records, and the stamps (vector clocks) that its messages
//! carry.
//!
//! A traced process has one [`Recorder`] for all connections. Each
//! message it sends carries a stamp and is recorded before it leaves. Each message it receives is recorded with
//! its stamp. An untraced process sends no stamps and ignores those it receives.
//!
//! A message without a stamp shows that the peer is untraced. Replies to that peer carry no stamp either, and are
//! recorded as local events. Requests always carry one, because the peer may have begun to record.
//!
//! Without the feature `trace` no connection has a recorder, and the compiler removes all of this.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use quorate_traces::{Fields, Host, Level, Recorder, Stamp, current};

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

    /// Returns whether the request is served even if the process has no room for its connection: a lease renewal, a
    /// health check, or the search for the node that takes them.
    fn is_urgent(&self) -> bool {
        false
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

/// Returns a number that identifies the recording of this process, or zero if it is not traced.
#[inline]
#[must_use]
pub fn recording() -> u32 {
    if cfg!(feature = "trace") { current::number() } else { 0 }
}

/// Records how long a caller has waited for a slow request. The request's messages show neither the wait for a connection
/// nor when the caller gave up.
///
/// The time is recorded repeatedly, because the process or its trace may end first. The last event of a wait counts.
pub struct Wait {
    id: u64,
    rpc: &'static str,
    key: Option<Key>,
    began: Instant,
    failure: Option<String>,
}

impl Wait {
    const SLOW: Duration = Duration::from_millis(50);

    #[must_use]
    pub fn begin(rpc: &'static str, key: Option<Key>) -> Self {
        static NEXT_ID: AtomicU64 = AtomicU64::new(1);
        let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        Self { id, rpc, key, began: Instant::now(), failure: Some("the caller gave up".to_owned()) }
    }

    /// Waits for the outcome of the request. `failure` returns the reason why an outcome is not an answer.
    pub async fn until<T>(
        mut self,
        outcome: impl Future<Output = T>,
        failure: impl FnOnce(&T) -> Option<String>,
    ) -> T {
        let mut outcome = std::pin::pin!(outcome);
        loop {
            let pause = Self::SLOW.max(self.began.elapsed() / 10);
            if let Ok(outcome) = tokio::time::timeout(pause, &mut outcome).await {
                self.failure = failure(&outcome);
                return outcome;
            }
            self.record(Some("still waiting when the caller's trace ended"));
        }
    }

    fn record(&self, failure: Option<&str>) {
        let waited = self.began.elapsed();
        let Some(recorder) = current::get().filter(|_| waited >= Self::SLOW) else { return };
        recorder.local_event(Level::Debug, "waited", |out| {
            out.word("for", kind(self.rpc)).field("wait", self.id).field("us", waited.as_micros());
            if let Some(key) = &self.key {
                out.field("key", key);
            }
            if let Some(why) = failure {
                out.field("failed", why);
            }
        });
        recorder.flush();
    }
}

impl Drop for Wait {
    fn drop(&mut self) {
        self.record(self.failure.as_deref());
    }
}

/// Gives a connection a trace for as long as the process records.
#[derive(Default)]
pub(crate) struct TraceSlot {
    recording: u32,
    /// The peer's address, if we dialed it.
    pub(crate) dialed: Option<Box<str>>,
    pub(crate) trace: Option<Box<ConnectionTrace>>,
}

impl TraceSlot {
    #[inline]
    pub(crate) fn current(&mut self) -> Option<&mut ConnectionTrace> {
        if self.recording != recording() {
            self.follow();
        }
        self.trace.as_deref_mut()
    }

    #[cold]
    fn follow(&mut self) {
        self.recording = recording();
        self.trace =
            current::get().map(|it| Box::new(ConnectionTrace::of(it, self.dialed.clone())));
    }
}

/// The trace of one connection.
pub(crate) struct ConnectionTrace {
    recorder: Recorder,
    dialed: Option<Box<str>>,
    /// The peer's name, if its last message had a stamp.
    peer: Option<Host>,
    /// Calls without a reply so far. The oldest are dropped: the peer may never answer them.
    calls: BTreeMap<u64, TracedCall>,
    /// Whether there are events that are not in the file yet.
    unflushed: bool,
}

#[derive(Clone)]
struct TracedCall {
    rpc: &'static str,
    level: Level,
    /// Shortened for display, so that a large key is not kept in memory.
    key: Option<Box<str>>,
    token: Option<Token>,
    /// Tells the reads of this process apart, because they have no token.
    read: Option<u64>,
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
    fn of(recorder: Recorder, dialed: Option<Box<str>>) -> Self {
        Self { recorder, dialed, peer: None, calls: BTreeMap::new(), unflushed: false }
    }

    /// Records a message that is about to be sent, and returns its stamp.
    pub(crate) fn record_send(&mut self, message: &LoggedMessage<'_>) -> Option<Stamp> {
        let Self { recorder, dialed, peer, calls, unflushed } = self;
        let call = find_call(calls, message)?;
        *unflushed = true;
        let kind = kind(call.rpc);
        let is_untraced = peer.is_none() && matches!(message, LoggedMessage::Reply { .. });
        let write = |out: &mut Fields<'_>| {
            match &peer {
                Some(host) => out.word("to", host.as_str()),
                None if is_untraced => out.word("peer", "untraced"),
                None => out.field("to", dialed.as_deref().unwrap_or("unknown")),
            };
            call.write_fields(message, out);
        };
        if is_untraced {
            recorder.local_event(call.level, kind, write);
            return None;
        }
        recorder.prepare_send(call.level, kind, write)
    }

    /// Records a received message.
    pub(crate) fn record_receive(&mut self, message: &LoggedMessage<'_>, stamp: Option<&Stamp>) {
        let Self { recorder, peer, calls, .. } = self;
        let Some(call) = find_call(calls, message) else { return };
        if peer.as_ref() != stamp.map(Stamp::host) {
            *peer = stamp.map(|it| it.host().clone());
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
        static READS: AtomicU64 = AtomicU64::new(1);
        Self {
            rpc: request.rpc(),
            level: request.level(),
            key: request.key().map(|key| key.to_string().into()),
            token: request.token(),
            read: (request.rpc() == "store.read").then(|| READS.fetch_add(1, Ordering::Relaxed)),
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
        if let Some(read) = self.read {
            out.field("call", read);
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
        let said = said.filter_map(|line| line.split(" call=").next());
        said.map(str::to_owned).collect()
    }

    fn ends(a: Option<&Recorder>, b: Option<&Recorder>) -> (Dialer, Acceptor) {
        let (to_b, to_a) = duplex(1 << 16);
        let hello = Hello::new(Service::Kv, ClusterId(1));
        let mut dialer = Dialer::new(to_b, hello);
        let mut acceptor = Acceptor::new(to_a, hello);
        dialer.tracing.trace =
            a.map(|it| Box::new(ConnectionTrace::of(it.clone(), Some("there:1".into()))));
        acceptor.tracing.trace = b.map(|it| Box::new(ConnectionTrace::of(it.clone(), None)));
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
        KvResponse::Change(ChangeReply::Applied { entry_id, answer, timing: Default::default() })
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

        // In the opposite direction, every request carries a stamp.
        let (mut dialer, mut acceptor) = ends(Some(&a), None);
        for number in [1, 2] {
            dialer.send(request(number, write(number))).await.unwrap();
            assert!(acceptor.next().await.unwrap().is_ok());
            let reply = Reply::Done { id: number, body: written() };
            acceptor.send(reply).await.unwrap();
            assert!(dialer.next().await.unwrap().is_ok());
        }
        let sent = logged(&a)[2..].iter().filter(|said| said.contains(" to=")).count();
        assert_eq!(sent, 2, "{:?}", logged(&a));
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
        let mut trace = ConnectionTrace::of(recorder(dir.path(), "a"), None);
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
