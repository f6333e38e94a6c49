//! A minimal MQTT 3.1.1 client with QoS 1. Packets are queued and written in batches to keep the load generator's
//! overhead low.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// The first byte of each packet.
const CONNECT: u8 = 0x10;
const CONNACK: u8 = 0x20;
const PUBLISH: u8 = 0x32;
const PUBACK: u8 = 0x40;
const SUBSCRIBE: u8 = 0x82;
const SUBACK: u8 = 0x90;
const DISCONNECT: u8 = 0xe0;

/// The keep-alive interval. No benchmark runs this long, so clients never have to ping.
const KEEP_ALIVE_S: u16 = 600;

/// The timeout for a response.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The contents of a CONNECT packet.
#[derive(Clone, Debug, Default)]
pub(super) struct Hello {
    pub(super) id: String,
    pub(super) is_persistent: bool,
    /// The topic of a retained will.
    pub(super) will: Option<String>,
    /// The password. The client id serves as the user name.
    pub(super) password: Option<String>,
}

pub(super) enum Packet {
    /// The payload of a PUBLISH packet. Its acknowledgement has already been queued.
    Message(Bytes),
    /// The first byte and the body of any other packet.
    Other(u8, Bytes),
}

pub(super) struct Client {
    stream: TcpStream,
    input: BytesMut,
    output: Vec<u8>,
    last_id: u16,
}

impl Client {
    pub(super) async fn connect(address: &str, hello: &Hello) -> Result<Self> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let mut client = Self { stream, input: BytesMut::new(), output: Vec::new(), last_id: 0 };
        let mut flags = if hello.is_persistent { 0 } else { 0x02 };
        let mut fields = text(&hello.id);
        if let Some(topic) = &hello.will {
            flags |= 0x2c;
            fields.extend([text(topic), text("offline")].concat());
        }
        if let Some(password) = &hello.password {
            flags |= 0xc0;
            fields.extend([text(&hello.id), text(password)].concat());
        }
        client.queue(CONNECT, &[&text("MQTT"), &[4, flags], &KEEP_ALIVE_S.to_be_bytes(), &fields]);
        let answer = client.answer(CONNACK).await?;
        ensure!(answer.get(1) == Some(&0), "the broker refuses the connection: {answer:?}");
        Ok(client)
    }

    pub(super) async fn subscribe(&mut self, filter: &str) -> Result<()> {
        let id = self.next_id();
        self.queue(SUBSCRIBE, &[&id, &text(filter), &[1]]);
        let answer = self.answer(SUBACK).await?;
        ensure!(answer.get(2) == Some(&1), "the broker refuses the subscription: {answer:?}");
        Ok(())
    }

    /// Publishes, and waits for the acknowledgement.
    pub(super) async fn publish(&mut self, topic: &str, payload: &[u8]) -> Result<()> {
        self.queue_message(topic, payload);
        self.answer(PUBACK).await.map(drop)
    }

    pub(super) async fn disconnect(mut self) -> Result<()> {
        self.queue(DISCONNECT, &[]);
        self.flush().await
    }

    pub(super) fn queue_message(&mut self, topic: &str, payload: &[u8]) {
        let id = self.next_id();
        let length = (topic.len() as u16).to_be_bytes();
        self.queue(PUBLISH, &[&length, topic.as_bytes(), &id, payload]);
    }

    pub(super) async fn flush(&mut self) -> Result<()> {
        self.stream.write_all(&self.output).await?;
        self.output.clear();
        Ok(())
    }

    /// Waits for more input. Cancel safe.
    pub(super) async fn read(&mut self) -> Result<()> {
        self.input.reserve(16 << 10);
        let bytes = self.stream.read_buf(&mut self.input).await?;
        ensure!(bytes > 0, "the broker has closed the connection");
        Ok(())
    }

    /// The next packet of the input, if it is complete.
    pub(super) fn packet(&mut self) -> Option<Packet> {
        let digits = self.input.iter().skip(1).position(|digit| *digit < 0x80)? + 1;
        let add = |sum, digit: &u8| sum << 7 | usize::from(digit & 0x7f);
        let length = self.input[1..=digits].iter().rev().fold(0, add);
        if self.input.len() < 1 + digits + length {
            return None;
        }
        let first = self.input[0];
        self.input.advance(1 + digits);
        let mut body = self.input.split_to(length).freeze();
        // Ignore the DUP and RETAIN flags.
        if first & !0x09 != PUBLISH {
            return Some(Packet::Other(first, body));
        }
        let topic_bytes = body.get_u16();
        body.advance(topic_bytes.into());
        self.queue(PUBACK, &[&body.get_u16().to_be_bytes()]);
        Some(Packet::Message(body))
    }

    /// Sends the queued packets, and returns the body of the next packet of type `kind`.
    async fn answer(&mut self, kind: u8) -> Result<Bytes> {
        self.flush().await?;
        loop {
            match self.packet() {
                Some(Packet::Other(first, body)) if first == kind => return Ok(body),
                Some(_) => {}
                None => timeout(TIMEOUT, self.read()).await.context("no answer came")??,
            }
        }
    }

    fn next_id(&mut self) -> [u8; 2] {
        self.last_id = self.last_id.checked_add(1).unwrap_or(1);
        self.last_id.to_be_bytes()
    }

    fn queue(&mut self, first: u8, parts: &[&[u8]]) {
        self.output.push(first);
        let mut length: usize = parts.iter().map(|part| part.len()).sum();
        while length >= 0x80 {
            self.output.push(length as u8 | 0x80);
            length >>= 7;
        }
        self.output.push(length as u8);
        parts.iter().for_each(|part| self.output.put_slice(part));
    }
}

fn text(text: &str) -> Vec<u8> {
    [&(text.len() as u16).to_be_bytes(), text.as_bytes()].concat()
}
