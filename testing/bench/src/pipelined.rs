//! A pipelined connection, for protocols that answer requests in order.

use std::collections::VecDeque;
use std::net::Ipv4Addr;

use anyhow::{Context, Result, anyhow};
use bytes::BytesMut;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, oneshot};

/// The maximum number of queued requests. Further callers wait.
const QUEUE_MAX: usize = 1_024;

/// Splits the received bytes into replies.
pub(crate) trait Decoder: Send + 'static {
    type Reply: Send + 'static;

    /// Removes the next reply from the input. Returns `None` while it is incomplete.
    fn decode(input: &mut BytesMut) -> Result<Option<Self::Reply>>;
}

/// A pipelined connection. Clones share it.
pub(crate) struct Pipe<D: Decoder> {
    queue: mpsc::Sender<Request<D::Reply>>,
}

impl<D: Decoder> Clone for Pipe<D> {
    fn clone(&self) -> Self {
        Self { queue: self.queue.clone() }
    }
}

struct Request<R> {
    bytes: Vec<u8>,
    /// The number of replies to expect. Redis sends two for a write.
    replies: usize,
    answer: oneshot::Sender<Vec<R>>,
}

/// A request that was sent and is not fully answered.
struct InFlight<R> {
    replies: usize,
    received: Vec<R>,
    answer: oneshot::Sender<Vec<R>>,
}

/// Connects to a port on loopback, without Nagle's algorithm.
pub(crate) async fn dial(port: u16) -> Result<TcpStream> {
    let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

impl<D: Decoder> Pipe<D> {
    pub(crate) fn new(stream: TcpStream) -> Self {
        let (queue, requests) = mpsc::channel(QUEUE_MAX);
        tokio::spawn(serve::<D>(stream, requests));
        Self { queue }
    }

    /// Sends a request and waits for its replies.
    pub(crate) async fn ask(&self, bytes: Vec<u8>, replies: usize) -> Result<Vec<D::Reply>> {
        let (answer, answered) = oneshot::channel();
        let request = Request { bytes, replies, answer };
        self.queue.send(request).await.map_err(|_| anyhow!("the connection is closed"))?;
        answered.await.context("the connection was closed")
    }
}

/// Sends all queued requests with one write, and matches the replies to them in order. Ends when the last clone
/// is dropped or the connection fails; callers then see their channel close.
async fn serve<D: Decoder>(mut stream: TcpStream, mut requests: mpsc::Receiver<Request<D::Reply>>) {
    let mut input = BytesMut::with_capacity(1 << 18);
    let mut output = Vec::with_capacity(1 << 18);
    let mut in_flight = VecDeque::<InFlight<D::Reply>>::new();
    loop {
        tokio::select! {
            first = requests.recv() => {
                let Some(first) = first else { return };
                let mut next = Some(first);
                while let Some(Request { bytes, replies, answer }) = next {
                    output.extend_from_slice(&bytes);
                    in_flight.push_back(InFlight { replies, received: Vec::new(), answer });
                    next = requests.try_recv().ok();
                }
                // This write cannot deadlock with a server that is waiting for us to read, because 256 requests take
                // less than 100 KB.
                if stream.write_all(&output).await.is_err() {
                    return;
                }
                output.clear();
            }
            read = stream.read_buf(&mut input) => {
                if !matches!(read, Ok(bytes) if bytes > 0) {
                    return;
                }
                loop {
                    let reply = match D::decode(&mut input) {
                        Ok(Some(reply)) => reply,
                        Ok(None) => break,
                        Err(_) => return,
                    };
                    let Some(first) = in_flight.front_mut() else { return };
                    first.received.push(reply);
                    if first.received.len() == first.replies
                        && let Some(InFlight { received, answer, .. }) = in_flight.pop_front()
                    {
                        // The caller may have given up.
                        let _ = answer.send(received);
                    }
                }
            }
        }
    }
}
