//! Reads and writes the bytes of one connection, with or without WebSocket.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use quorate_transport::tls::Socket;
use quorate_transport::wire::wrong_port::HelloGuard;
use tokio::io::{AsyncReadExt as _, AsyncWrite as _, AsyncWriteExt as _};
use tokio::time::timeout;
use tokio_util::io::poll_read_buf;

use super::websocket::{self, Frames};

/// The size of one read: small for a quiet device, and larger for a device that has filled the buffer.
const READ_BYTES_MIN: usize = 512;
const READ_BYTES_MAX: usize = 32 << 10;

/// The timeout for writing the last packets.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(super) struct Wire {
    socket: HelloGuard<Socket>,
    frames: Option<Box<Frames>>,
    /// The bytes of packets that have arrived.
    pub(super) input: BytesMut,
    read_bytes: usize,
    /// Nothing more will arrive.
    pub(super) is_at_end: bool,
    output: VecDeque<Bytes>,
    /// Whether output has been queued since the last complete write.
    is_writing: bool,
    /// Whether a write has failed. The device's remaining input is still read.
    is_broken: bool,
}

/// An event on the socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Event {
    /// More input has arrived, or the input has ended.
    Read,
    Drained,
}

impl Wire {
    pub(super) fn new(socket: Socket) -> Self {
        let socket = HelloGuard::new(socket, *b"MQTT");
        Self {
            socket,
            frames: None,
            input: BytesMut::new(),
            read_bytes: READ_BYTES_MIN,
            is_at_end: false,
            output: VecDeque::new(),
            is_writing: false,
            is_broken: false,
        }
    }

    /// Switches to WebSocket frames, including for the input that is already buffered.
    pub(super) fn use_frames(&mut self) {
        let frames = self.frames.insert(Box::default());
        frames.raw = std::mem::take(&mut self.input);
        self.is_at_end |= frames.unwrap_into(&mut self.input).is_err();
    }

    /// Whether anything that was queued is not written yet.
    pub(super) fn is_writing(&self) -> bool {
        self.is_writing
    }

    pub(super) fn queue(&mut self, chunks: impl IntoIterator<Item = Bytes>) {
        for chunk in chunks {
            self.is_writing = true;
            match &self.frames {
                // Combine the header and the chunk into one write.
                Some(_) if chunk.len() < READ_BYTES_MAX => {
                    self.output.push_back([websocket::header(chunk.len()), chunk].concat().into());
                }
                Some(_) => self.output.extend([websocket::header(chunk.len()), chunk]),
                None => self.output.push_back(chunk),
            }
        }
    }

    /// Writes what is queued, and reads while the input is shorter than `input_max`. Cancel safe.
    pub(super) async fn next(&mut self, input_max: usize) -> Event {
        poll_fn(|cx| {
            if self.is_writing && self.poll_write(cx).is_ready() {
                return Poll::Ready(Event::Drained);
            }
            if self.is_at_end || self.input.len() >= input_max {
                return Poll::Pending;
            }
            self.poll_read(cx, input_max - self.input.len()).map(|()| Event::Read)
        })
        .await
    }

    fn poll_write(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        while let Some(chunk) = self.output.front_mut().filter(|_| !self.is_broken) {
            match ready!(Pin::new(&mut self.socket).poll_write(cx, chunk)) {
                Ok(0) | Err(_) => self.is_broken = true,
                Ok(count) if count < chunk.len() => chunk.advance(count),
                Ok(_) => drop(self.output.pop_front()),
            }
        }
        if !self.is_broken {
            self.is_broken = ready!(Pin::new(&mut self.socket).poll_flush(cx)).is_err();
        }
        self.output.clear();
        self.output.shrink_to(4);
        self.is_writing = false;
        Poll::Ready(())
    }

    fn poll_read(&mut self, cx: &mut Context<'_>, room: usize) -> Poll<()> {
        let wanted = self.read_bytes.min(room);
        let buffer = self.frames.as_mut().map_or(&mut self.input, |frames| &mut frames.raw);
        buffer.reserve(wanted);
        let Poll::Ready(read) =
            poll_read_buf(Pin::new(&mut self.socket), cx, &mut buffer.limit(wanted))
        else {
            // An idle connection keeps no buffer.
            for buffer in
                self.frames.iter_mut().map(|frames| &mut frames.raw).chain([&mut self.input])
            {
                if buffer.is_empty() {
                    *buffer = BytesMut::new();
                }
            }
            return Poll::Pending;
        };
        let count = read.unwrap_or(0);
        self.is_at_end = count == 0;
        self.read_bytes = (2 * count).clamp(READ_BYTES_MIN, READ_BYTES_MAX);
        if let Some(frames) = &mut self.frames {
            self.is_at_end |= frames.unwrap_into(&mut self.input).is_err();
            // Send no more pongs to a client that is not reading.
            if let Some(pong) = frames.pong.take().filter(|_| self.output.len() < 64) {
                self.output.push_back(pong);
                self.is_writing = true;
            }
        }
        Poll::Ready(())
    }

    /// Writes the remaining output, and closes the socket.
    pub(super) async fn close(mut self) {
        self.input = BytesMut::new();
        if self.frames.is_some() {
            self.output.push_back(websocket::close());
        }
        let close = async {
            poll_fn(|cx| self.poll_write(cx)).await;
            // These calls fail if the device has disconnected, which is harmless.
            let _ = self.socket.shutdown().await;
            // Drain the input: closing with unread input would send a TCP reset, which could destroy our last packet.
            let mut rest = vec![0; READ_BYTES_MIN];
            while matches!(self.socket.read(&mut rest).await, Ok(1..)) {}
        };
        let _ = timeout(CLOSE_TIMEOUT, close).await;
    }
}
