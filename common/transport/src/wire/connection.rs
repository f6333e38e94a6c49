//! A connection after its hello: a stream and a sink of messages.

use std::fmt;
use std::io;
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, BytesMut};
use futures::{Sink, Stream};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::{Sleep, sleep};
use tokio_util::io::poll_read_buf;

use crate::admission::budget::Held;
#[cfg(feature = "server")]
use crate::admission::dialer::Dialer;
use crate::tls::Socket;
use crate::wire::frame::{self, FRAME_BYTES_MAX, FrameError};
use crate::wire::hello::Hello;
use crate::wire::trace_context::TraceSlot;
use crate::wire::{Call, Reply, Wire};
use quorate_protocol::since::with_protocol_version;

/// The limit on unsent output. At the limit, no more messages are accepted until the peer has read some. A slow reader
/// therefore uses at most this much memory, plus one frame.
pub const WRITE_BUFFER_BYTES: usize = 256 << 10;

/// Once this much output is buffered, writing starts without waiting for a flush. The peer can then process the first
/// messages while later messages are being encoded.
const EARLY_WRITE_BYTES: usize = 16 << 10;

/// The minimum free buffer space for a read.
pub const READ_CHUNK_BYTES: usize = 64 << 10;

/// A buffer that grew larger than this for one frame is freed afterwards.
pub const BUFFER_KEPT_BYTES: usize = 1 << 20;

/// The connection ends if the peer reads nothing for this long while output is waiting.
pub const WRITE_STALL_MS_MAX: u64 = 30_000;

/// The connection ends if a frame, or the next [`READ_CHUNK_BYTES`] of a long frame, takes longer than this to arrive.
/// Slow senders would tie up memory.
pub const FRAME_MS_MAX: u64 = 30_000;

/// TCP keepalive: the idle time before the first probe, the interval, and how many probes may stay unanswered.
const KEEPALIVE_IDLE_S: u64 = 20;
const KEEPALIVE_INTERVAL_S: u64 = 5;
const KEEPALIVE_PROBES: u32 = 4;

/// The dialer's end of a connection.
pub type ClientConnection<Req, Resp, S = Socket> = Connection<Reply<Resp>, Call<Req>, S>;

/// The acceptor's end of a connection.
pub type ServerConnection<Req, Resp, S = Socket> = Connection<Call<Req>, Reply<Resp>, S>;

/// A connection after its hello. Messages are encoded into one buffer, and a flush writes them all together. An
/// error ends the connection.
pub struct Connection<In, Out, S = Socket> {
    stream: S,
    peer: Hello,
    input: BytesMut,
    output: BytesMut,
    /// Something was written since the last flush of the stream.
    needs_flush: bool,
    /// The timer that runs while the socket accepts no output.
    write_timeout: Option<Pin<Box<Sleep>>>,
    /// The length of the last received frame.
    pub(crate) last_frame_bytes: usize,
    frame_bytes_max: usize,
    read_ended: bool,
    /// Whether the input has ended because the peer broke the protocol.
    pub(crate) has_invalid_input: bool,
    /// The timer that runs while an incoming frame is incomplete.
    frame_timeout: Option<Pin<Box<Sleep>>>,
    /// On an accepted connection, the resources of its dialer.
    #[cfg(feature = "server")]
    pub(crate) dialer: Dialer,
    /// The reservation for the frame being read, if that frame is long.
    frame_held: Option<Held>,
    pub(crate) tracing: TraceSlot,
    messages: PhantomData<fn(Out) -> In>,
}

impl<In, Out, S> Connection<In, Out, S> {
    /// Wraps a stream on which the hellos are done.
    pub(crate) fn new(stream: S, peer: Hello) -> Self {
        Self {
            stream,
            peer,
            input: BytesMut::new(),
            output: BytesMut::new(),
            needs_flush: false,
            write_timeout: None,
            last_frame_bytes: 0,
            frame_bytes_max: FRAME_BYTES_MAX,
            read_ended: false,
            has_invalid_input: false,
            frame_timeout: None,
            #[cfg(feature = "server")]
            dialer: Dialer::default(),
            frame_held: None,
            tracing: TraceSlot::default(),
            messages: PhantomData,
        }
    }

    /// The peer's hello.
    #[must_use]
    pub fn peer(&self) -> &Hello {
        &self.peer
    }

    pub(crate) fn unsent_bytes(&self) -> usize {
        self.output.len()
    }

    /// Lowers the limit for the length of incoming frames.
    pub fn limit_frames(&mut self, bytes_max: usize) {
        self.frame_bytes_max = bytes_max.min(FRAME_BYTES_MAX);
    }

    /// Stops the frame timeout. Call this when our side pauses reading, so that the peer is not timed out for our
    /// delay.
    pub(crate) fn pause_reading(&mut self) {
        self.frame_timeout = None;
    }

    /// Reserves memory for the incoming frame. Returns `Pending` while there is no room. Frames that are no longer than
    /// one read always fit.
    #[cfg(feature = "server")]
    fn poll_hold(&mut self, cx: &mut Context<'_>, frame_bytes: usize) -> Poll<()> {
        if frame_bytes > READ_CHUNK_BYTES && self.frame_held.is_none() {
            self.frame_held = Some(ready!(self.dialer.poll_hold_frame(cx, frame_bytes)));
        }
        Poll::Ready(())
    }

    /// Records that a frame is complete. From now on, its bytes count as an unanswered request.
    fn finish_frame(&mut self, frame_bytes: usize) {
        self.last_frame_bytes = frame_bytes;
        self.frame_timeout = None;
        if self.input.is_empty() {
            shrink(&mut self.input);
        }
        self.frame_held = None;
    }

    /// Ends the input because of an invalid frame. The position of the next frame is then unknown.
    pub(crate) fn reject_input(&mut self, error: FrameError) -> FrameError {
        self.has_invalid_input = true;
        self.end_input(error)
    }

    fn end_input(&mut self, error: FrameError) -> FrameError {
        self.read_ended = true;
        self.input = BytesMut::new();
        error
    }
}

impl<In, Out, S: AsyncRead + Unpin> Connection<In, Out, S> {
    /// Reads more bytes. Returns `false` at the end of the input. `missing` is the number of bytes that the frame still
    /// lacks, according to its length field. Each call at most doubles the buffer, so a forged length field alone
    /// cannot exhaust memory.
    fn poll_fill(
        &mut self,
        cx: &mut Context<'_>,
        missing: usize,
    ) -> Poll<Result<bool, FrameError>> {
        self.input.reserve(missing.min(self.input.len()).max(READ_CHUNK_BYTES));
        let read = ready!(poll_read_buf(Pin::new(&mut self.stream), cx, &mut self.input))?;
        Poll::Ready(Ok(read > 0))
    }
}

impl<In, Out, S: AsyncWrite + Unpin> Connection<In, Out, S> {
    /// Writes until at most `keep` bytes are left.
    fn poll_drain(&mut self, cx: &mut Context<'_>, keep: usize) -> Poll<Result<(), FrameError>> {
        if self.output.len() > keep
            && let Some(trace) = &mut self.tracing.trace
        {
            trace.flush();
        }
        while self.output.len() > keep {
            match Pin::new(&mut self.stream).poll_write(cx, &self.output)? {
                Poll::Ready(0) => {
                    return Poll::Ready(Err(io::Error::from(io::ErrorKind::WriteZero).into()));
                }
                Poll::Ready(written) => {
                    self.output.advance(written);
                    self.needs_flush = true;
                    self.write_timeout = None;
                }
                Poll::Pending => {
                    ready!(poll_timeout(&mut self.write_timeout, WRITE_STALL_MS_MAX, cx));
                    return Poll::Ready(Err(FrameError(format!(
                        "the peer has not read any data for {WRITE_STALL_MS_MAX} ms; the peer or \
                         the network is stalled"
                    ))));
                }
            }
        }
        if self.output.is_empty() {
            shrink(&mut self.output);
        }
        Poll::Ready(Ok(()))
    }
}

impl<In: Wire, Out, S: AsyncRead + Unpin> Connection<In, Out, S> {
    /// Waits until a whole frame has arrived. `length_max` is given the part that has arrived so far, and returns the
    /// limit for the frame's length. Returns `None` at the end of the input.
    pub(crate) fn poll_frame(
        &mut self,
        cx: &mut Context<'_>,
        length_max: impl Fn(&[u8]) -> Result<usize, FrameError>,
    ) -> Poll<Option<Result<(), FrameError>>> {
        while !self.read_ended {
            let end = length_max(&self.input).and_then(|max| frame::end_of_first(&self.input, max));
            let end = match end {
                Ok(end) if end <= self.input.len() => return Poll::Ready(Some(Ok(()))),
                Ok(end) => end,
                Err(error) => return Poll::Ready(Some(Err(self.reject_input(error)))),
            };
            #[cfg(feature = "server")]
            if self.poll_hold(cx, end).is_pending() {
                self.pause_reading();
                return Poll::Pending;
            }
            let chunks = self.input.len() / READ_CHUNK_BYTES;
            let error = match self.poll_fill(cx, end - self.input.len()) {
                Poll::Ready(Ok(true)) => {
                    if self.input.len() / READ_CHUNK_BYTES > chunks {
                        self.frame_timeout = None;
                    }
                    continue;
                }
                Poll::Ready(Ok(false)) if self.input.is_empty() => break,
                Poll::Ready(Ok(false)) => {
                    FrameError("the connection closed in the middle of a frame".to_owned())
                }
                Poll::Ready(Err(error)) => error,
                Poll::Pending if self.input.is_empty() => return Poll::Pending,
                Poll::Pending => {
                    ready!(poll_timeout(&mut self.frame_timeout, FRAME_MS_MAX, cx));
                    FrameError(format!(
                        "a frame made too little progress within {FRAME_MS_MAX} ms; the network is \
                         too slow or stalled"
                    ))
                }
            };
            return Poll::Ready(Some(Err(self.end_input(error))));
        }
        self.read_ended = true;
        Poll::Ready(None)
    }

    /// The bytes that have arrived, starting with the next frame.
    pub(crate) fn input(&self) -> &[u8] {
        &self.input
    }

    /// Decodes the frame that [`poll_frame`](Self::poll_frame) has found.
    pub(crate) fn decode_frame(&mut self) -> Result<In, FrameError> {
        let before = self.input.len();
        let mut stamp = None;
        let wanted_stamp = self.tracing.current().map(|_| &mut stamp);
        let decoded = with_protocol_version(self.peer.version, || {
            frame::decode::<In>(&mut self.input, wanted_stamp)
        });
        let message = decoded.map_err(|error| self.reject_input(error))?.expect("it is complete");
        if let Some(trace) = &mut self.tracing.trace
            && let Some(logged) = message.logged()
        {
            trace.record_receive(&logged, stamp.as_ref());
        }
        self.finish_frame(before - self.input.len());
        Ok(message)
    }

    /// Drops the frame that [`poll_frame`](Self::poll_frame) has found.
    pub(crate) fn skip_frame(&mut self) -> Result<(), FrameError> {
        let end = frame::end_of_first(&self.input, FRAME_BYTES_MAX)?;
        self.input.advance(end);
        self.finish_frame(end);
        Ok(())
    }
}

impl<In: Wire, Out, S: AsyncRead + Unpin> Stream for Connection<In, Out, S> {
    type Item = Result<In, FrameError>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        let length_max = this.frame_bytes_max;
        let frame = ready!(this.poll_frame(cx, |_| Ok(length_max)));
        Poll::Ready(frame.map(|arrived| arrived.and_then(|()| this.decode_frame())))
    }
}

impl<In, Out, S> Sink<Out> for Connection<In, Out, S>
where
    Out: Wire,
    S: AsyncWrite + Unpin,
{
    type Error = FrameError;

    fn poll_ready(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<(), FrameError>> {
        let this = self.get_mut();
        if this.output.len() >= EARLY_WRITE_BYTES
            && let Poll::Ready(drained) = this.poll_drain(cx, 0)
        {
            return Poll::Ready(drained);
        }
        this.poll_drain(cx, WRITE_BUFFER_BYTES)
    }

    fn start_send(self: Pin<&mut Self>, message: Out) -> Result<(), FrameError> {
        let this = self.get_mut();
        let stamp = this.tracing.current().and_then(|trace| trace.record_send(&message.logged()?));
        with_protocol_version(this.peer.version, || {
            frame::encode(&message, stamp.as_ref(), &mut this.output)
        })
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<(), FrameError>> {
        let this = self.get_mut();
        ready!(this.poll_drain(cx, 0))?;
        if this.needs_flush {
            ready!(Pin::new(&mut this.stream).poll_flush(cx))?;
            this.needs_flush = false;
        }
        Poll::Ready(Ok(()))
    }

    fn poll_close(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<(), FrameError>> {
        let this = self.get_mut();
        ready!(this.poll_drain(cx, 0))?;
        Pin::new(&mut this.stream).poll_shutdown(cx).map_err(FrameError::from)
    }
}

impl<In, Out, S> fmt::Debug for Connection<In, Out, S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connection")
            .field("peer", &self.peer)
            .field("unread_bytes", &self.input.len())
            .field("unsent_bytes", &self.output.len())
            .finish_non_exhaustive()
    }
}

/// Sets the options of a new socket: no delay for small writes, and probes that detect a dead machine.
pub(crate) fn prepare(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let probes = TcpKeepalive::new()
        .with_time(Duration::from_secs(KEEPALIVE_IDLE_S))
        .with_interval(Duration::from_secs(KEEPALIVE_INTERVAL_S))
        .with_retries(KEEPALIVE_PROBES);
    SockRef::from(stream).set_tcp_keepalive(&probes)
}

/// Starts the timer if it is not running. Returns `Ready` once the timer has expired.
fn poll_timeout(
    timer: &mut Option<Pin<Box<Sleep>>>,
    after_ms: u64,
    cx: &mut Context<'_>,
) -> Poll<()> {
    let limit = Duration::from_millis(after_ms);
    timer.get_or_insert_with(|| Box::pin(sleep(limit))).as_mut().poll(cx)
}

/// Frees an empty buffer that has grown too large.
fn shrink(buffer: &mut BytesMut) {
    if buffer.try_reclaim(BUFFER_KEPT_BYTES + 1) {
        *buffer = BytesMut::new();
    }
}

#[cfg(test)]
mod tests {
    use bytes::{BufMut, Bytes};
    use futures::{SinkExt, StreamExt};
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};

    use super::*;
    use crate::admission::account::Accounts;
    use crate::admission::limits::Limits;
    use crate::service::Service;
    use quorate_protocol::access::Principal;
    use quorate_protocol::ids::ClusterId;

    type Server<S = DuplexStream> = ServerConnection<Bytes, Bytes, S>;

    fn connection<S>(stream: S) -> Server<S> {
        Server::new(stream, Hello::new(Service::Kv, ClusterId(1)))
    }

    fn request(message: Bytes) -> BytesMut {
        let mut frame = BytesMut::new();
        let request = Call::Request { id: 1, deadline_ms: 1_000, body: message };
        frame::encode(&request, None, &mut frame).unwrap();
        frame
    }

    fn answer(body: Bytes) -> Reply<Bytes> {
        Reply::Done { id: 1, body }
    }

    #[tokio::test]
    async fn a_cut_or_bad_frame_ends_the_input() {
        let cases = [
            (&[9, 0][..], "in the middle of a frame"),
            (&[9, 0, 0, 0, 0], "in the middle of a frame"),
            (&[2, 0, 0, 0, 0, 99, 0, 0, 0, 0], "an invalid frame"),
        ];
        for (sent, expected) in cases {
            let (mut peer, stream) = duplex(1024);
            peer.write_all(sent).await.unwrap();
            drop(peer);
            let mut connection = connection(stream);
            let error = connection.next().await.unwrap().unwrap_err();
            assert!(error.to_string().contains(expected), "{error}");
            assert!(connection.next().await.is_none());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_frame_ends_the_input_and_an_idle_connection_does_not() {
        let (mut peer, stream) = duplex(1024);
        let mut connection = connection(stream);
        let idle = Duration::from_millis(10 * FRAME_MS_MAX);
        assert!(tokio::time::timeout(idle, connection.next()).await.is_err());
        let trickle = tokio::spawn(async move {
            let frame = [&[100, 0, 0, 0][..], &[0; 100]].concat();
            for byte in frame {
                if peer.write_u8(byte).await.is_err() {
                    return;
                }
                tokio::time::sleep(Duration::from_millis(FRAME_MS_MAX / 10)).await;
            }
            panic!("the whole frame was waited for");
        });
        let error = connection.next().await.unwrap().unwrap_err();
        assert!(error.to_string().contains("too little progress"), "{error}");
        drop(connection);
        trickle.await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_frame_that_makes_progress_has_no_time_limit() {
        let (mut peer, stream) = duplex(READ_CHUNK_BYTES);
        let mut connection = connection(stream);
        let sending = async {
            peer.write_u32_le(4 * READ_CHUNK_BYTES as u32).await.unwrap();
            for _ in 0..4 {
                tokio::time::sleep(Duration::from_millis(FRAME_MS_MAX / 2 + 1)).await;
                peer.write_all(&[0; READ_CHUNK_BYTES]).await.unwrap();
            }
        };
        let receiving = async {
            let frame =
                std::future::poll_fn(|cx| connection.poll_frame(cx, |_| Ok(FRAME_BYTES_MAX)));
            frame.await.unwrap().unwrap();
        };
        tokio::join!(sending, receiving);
    }

    #[tokio::test(start_paused = true)]
    async fn a_pause_in_reading_stops_the_frame_timeout() {
        let (mut peer, stream) = duplex(1024);
        let mut connection = connection(stream);
        peer.write_all(&[100, 0, 0, 0, 0]).await.unwrap();
        assert!(futures::poll!(connection.next()).is_pending());
        connection.pause_reading();
        tokio::time::sleep(Duration::from_millis(2 * FRAME_MS_MAX)).await;
        assert!(futures::poll!(connection.next()).is_pending());
    }

    #[tokio::test]
    async fn a_large_frame_is_read_only_when_the_process_may_hold_it() {
        let limits = Limits::for_memory(256 << 20);
        let account = Accounts::new(limits).of(&Principal::Unknown, [10, 0, 0, 1].into());
        let greedy = account.requests.hold(limits.client_bytes);
        let (mut peer, stream) = duplex(1 << 20);
        let mut connection = connection(stream);
        connection.dialer = Dialer::default().charged_to(account, limits.call_bytes);
        let frame = request(Bytes::from(vec![7; 2 * READ_CHUNK_BYTES + 1]));
        peer.write_all(&frame).await.unwrap();
        assert!(futures::poll!(connection.next()).is_pending());
        assert!(connection.input.len() <= 2 * READ_CHUNK_BYTES, "{}", connection.input.len());
        let waiting = tokio::spawn(async move { connection.next().await });
        tokio::task::yield_now().await;
        drop(greedy);
        assert!(matches!(waiting.await.unwrap(), Some(Ok(Call::Request { .. }))));
    }

    #[tokio::test]
    async fn memory_grows_with_received_and_not_with_claimed_bytes() {
        let (mut peer, stream) = duplex(READ_CHUNK_BYTES);
        let mut connection = connection(stream);
        peer.write_u32_le(FRAME_BYTES_MAX as u32).await.unwrap();
        let mut sent = 4;
        for _ in 0..40 {
            assert!(futures::poll!(connection.next()).is_pending());
            assert_eq!(connection.input.len(), sent);
            assert!(connection.input.capacity() <= 4 * (sent + READ_CHUNK_BYTES));
            peer.write_all(&[0; READ_CHUNK_BYTES]).await.unwrap();
            sent += READ_CHUNK_BYTES;
        }
    }

    #[tokio::test]
    async fn a_large_frame_does_not_keep_its_memory() {
        let (mut peer, stream) = duplex(READ_CHUNK_BYTES);
        let mut connection = connection(stream);
        let body = Bytes::from(vec![7; 4 * BUFFER_KEPT_BYTES]);
        let frame = request(body.clone());
        let (sent, message) = tokio::join!(peer.write_all(&frame), connection.next());
        sent.unwrap();
        let Some(Ok(Call::Request { body: received, .. })) = message else { panic!("no request") };
        assert_eq!(received, body);
        assert_eq!(connection.last_frame_bytes, frame.len());
        assert!(connection.input.capacity() <= BUFFER_KEPT_BYTES);

        let reading = async {
            let mut back = vec![0; body.len()];
            peer.read_exact(&mut back).await.unwrap();
            let _ = peer.read(&mut [0; 64]).await.unwrap();
        };
        let (flushed, ()) = tokio::join!(connection.send(answer(body.clone())), reading);
        flushed.unwrap();
        assert!(connection.output.capacity() <= BUFFER_KEPT_BYTES);
    }

    #[tokio::test]
    async fn a_slow_reader_blocks_further_messages() {
        let (mut peer, stream) = duplex(1024);
        let mut connection = connection(stream);
        let body = Bytes::from(vec![0; 10_000]);
        let frame_bytes = body.len() + 64;
        let mut taken = 0;
        while let Poll::Ready(ready) = futures::poll!(futures::future::poll_fn(|cx| {
            Pin::new(&mut connection).poll_ready(cx)
        })) {
            ready.unwrap();
            connection.start_send_unpin(answer(body.clone())).unwrap();
            taken += 1;
            assert!(taken < 1000, "nothing holds it back");
            assert!(connection.output.len() <= WRITE_BUFFER_BYTES + frame_bytes);
        }
        let reading = async {
            for _ in 0..taken {
                let length = peer.read_u32_le().await.unwrap();
                let mut frame = vec![0; length as usize];
                peer.read_exact(&mut frame).await.unwrap();
            }
        };
        let (flushed, ()) = tokio::join!(connection.flush(), reading);
        flushed.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_peer_that_reads_nothing_is_given_up() {
        let (_peer, stream) = duplex(16);
        let mut connection = connection(stream);
        let error = connection.send(answer(Bytes::from(vec![0; 100]))).await.unwrap_err();
        assert!(error.to_string().contains("has not read any data"), "{error}");
    }

    #[tokio::test]
    async fn many_answers_leave_in_one_write() {
        /// Counts the writes.
        struct Writes(usize, BytesMut);

        impl AsyncWrite for Writes {
            fn poll_write(
                mut self: Pin<&mut Self>,
                _: &mut Context<'_>,
                bytes: &[u8],
            ) -> Poll<io::Result<usize>> {
                self.0 += 1;
                self.1.put_slice(bytes);
                Poll::Ready(Ok(bytes.len()))
            }

            fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
                Poll::Ready(Ok(()))
            }

            fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
                Poll::Ready(Ok(()))
            }
        }

        let mut connection = connection(Writes(0, BytesMut::new()));
        for _ in 0..1000 {
            connection.feed(answer(Bytes::from_static(b"done"))).await.unwrap();
        }
        assert_eq!(connection.stream.0, 0);
        connection.flush().await.unwrap();
        assert_eq!(connection.stream.0, 1);
        let mut arrived = 0;
        while let Ok(Ok(_)) = frame::decode::<Reply<Bytes>>(&mut connection.stream.1, None) {
            arrived += 1;
        }
        assert_eq!(arrived, 1000);

        // Large output is written in parts, before the flush.
        let large = Bytes::from(vec![0; EARLY_WRITE_BYTES / 4]);
        for _ in 0..10 {
            connection.feed(answer(large.clone())).await.unwrap();
            assert!(connection.output.len() < 2 * EARLY_WRITE_BYTES, "{}", connection.output.len());
        }
        assert_eq!(connection.stream.0, 3);
    }
}
